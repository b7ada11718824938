//! The commands that find a hung holder, and explain it afterward.

use crate::cli_support::{Server, until};

#[test]
fn list_shows_how_long_each_lock_has_been_held() {
    let server = Server::start();
    server.run(["once", "finished", "--keep=1h", "--", "true"]).exits(0);
    server.run(["lock", "hung", "--ttl=1h"]).exits(0);

    until("the lock has been held for a second", || {
        let table = server.run(["list"]).exits(0).stdout;
        let last_column =
            Vec::from_iter(table.lines().filter_map(|row| row.split_whitespace().last()));
        assert_eq!(last_column[..2], ["HELD", "-"], "{table}");
        humantime::parse_duration(last_column[2]).expect("a duration").as_secs() >= 1
    });
}
