//! The commands that find a hung holder, and explain it afterward.

#![cfg(target_os = "linux")]

use std::net::TcpListener;
use std::thread;

use jiff::Timestamp;
use raftlock::Client;
use serde_json::Value;

use crate::support::cli::{Running, Server, finish, raftlock, until};

fn server_with_history() -> Server {
    Server::with(|serve| _ = serve.arg("--history=16MiB"))
}

fn utc(unix_ms: i64, format: &str) -> String {
    Timestamp::from_millisecond(unix_ms).expect("a time").strftime(format).to_string()
}

fn holds(server: &Server, flags: &[&str]) -> Vec<Value> {
    let history = server.run(["history", "job", "--json"].iter().chain(flags)).exits(0).json();
    history["holds"].as_array().expect("a list").clone()
}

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

#[test]
fn a_newer_holder_of_a_semaphore_does_not_hide_a_hung_one() {
    let server = Server::start();
    let permit =
        |owner| ["lock", "export", "--permits=1/2", "--ttl=1h", "--wait=10m", "--id", owner];
    let summary = |flags: &[&str]| {
        server.run(["list", "--json"].iter().chain(flags)).exits(0).json()[0].take()
    };

    server.run(permit("hung")).exits(0);
    until("the hold has aged", || summary(&[])["held_ms"].as_u64() >= Some(1_000));
    server.run(permit("healthy")).exits(0);
    let _waiter = Running::start(server.command(permit("next")));
    until("it waits", || summary(&[])["queue_length"] == 1);

    for flags in [&[][..], &["--waiting"]] {
        let lock = summary(flags);
        let [held, longest] = ["held_ms", "longest_held_ms"].map(|key| lock[key].as_u64().unwrap());
        assert!(lock["owner"] == "healthy" && longest >= held + 1_000, "{lock}");
    }
}

#[test]
fn a_time_finds_the_holders_of_its_last_written_unit() {
    let server = server_with_history();
    server.run(["run", "job", "--id=ann", "--", "true"]).exits(0);
    let ended = holds(&server, &[])[0]["held"]["to_ms"].as_i64().expect("a time");

    for format in ["%F", "%H:%M", "%F %H:%M", "%F %T"] {
        for flag in ["--at", "--until"] {
            let found = holds(&server, &[flag, &utc(ended, format)]);
            assert!(found.len() == 1 && found[0]["owner"] == "ann", "{flag} {format}: {found:?}");
        }
    }

    let searched = |flag| server.run(["history", "job", flag]).exits(0).stdout;
    let day = searched("--at=2020-01-31");
    assert!(
        day.contains("Searched from 2020-01-31 00:00:00 to 2020-01-31 23:59:59 (UTC)"),
        "{day}"
    );
    assert!(searched("--until=9999-12-31 23:00-10:00").contains("until 9999-12-31 23:59:59"));

    let instant = utc(ended + 1, "%F %T%.3f");
    let empty = server.run(["history", "job", "--at", &instant]).exits(0).stdout;
    assert!(empty.starts_with("No matching") && empty.contains("--since and --until"), "{empty}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn later_grants_do_not_hide_a_range_and_a_truncated_result_says_so() {
    let server = server_with_history();
    server.run(["run", "job", "--id=ann", "--", "true"]).exits(0);
    let ended = holds(&server, &[])[0]["held"]["to_ms"].as_i64().expect("a time");
    // The server's timestamps can differ from this clock by a tick.
    until("a second has passed", || crate::cli::history::unix_ms() > ended + 1_000);

    let client = Client::connect([&server.address]).await.unwrap();
    for _ in 0..20 {
        let readers = (0..500).map(async |_| client.lock("job").shared().await?.release().await);
        futures_util::future::try_join_all(readers).await.unwrap();
    }
    server.run(["lock", "job"]).exits(0);

    let until = utc(ended, "%F %T%.3f");
    let range = holds(&server, &["--since=1h", "--until", &until]);
    assert_eq!(Vec::from_iter(range.iter().map(|hold| &hold["owner"])), ["ann"]);

    let minute = server.run(["history", "job", "--at", &utc(ended, "%H:%M")]).exits(0).stdout;
    assert!(minute.contains(" ann ") || minute.contains("Raise --limit"), "{minute}");
    let all = server.run(["history", "job", "--until=0"]).exits(0).stdout;
    assert!(all.contains("Showing only 100 grants"), "{all}");

    let reversed = server.run(["history", "job", "--since=1m", "--until=2m"]);
    reversed.exits(2).complains(&["is before --since"]);
}

#[test]
fn why_names_the_last_holder_of_a_free_lock_only_if_all_holds_are_recorded() {
    for (server, has_history) in [(server_with_history(), true), (Server::start(), false)] {
        assert_eq!(server.run(["why", "job"]).exits(0).stdout, "job is free\n");

        // Without a history, a server remembers only the first of these holds.
        server.run(["lock", "job", "--id=ann"]).exits(0);
        server.run(["revoke", "job", "--now"]).exits(0);
        server.run(["run", "job", "--id=bob", "--", "true"]).exits(0);

        let why = server.run(["why", "job"]).exits(0).stdout;
        if has_history {
            assert!(why.contains("Last held by bob") && why.ends_with("(released)\n"), "{why}");
        } else {
            assert_eq!(why, "job is free\n");
        }
    }
}

#[test]
fn a_hold_that_ends_during_the_search_is_shown_once() {
    let server = server_with_history();
    server.run(["lock", "job", "--id=ann"]).exits(0);

    // The search waits for this endpoint until it closes.
    let slow = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = format!("--endpoints={},{}", server.address, slow.local_addr().unwrap());
    let search = raftlock(["history", "job", "--json", &endpoints]);
    let search = thread::spawn(|| finish(search));

    let connection = slow.accept().unwrap();
    server.run(["unlock", "job", "--id=ann"]).exits(0);
    drop((slow, connection));

    let history = search.join().unwrap().exits(0).json();
    assert_eq!(history["holds"].as_array().map(Vec::len), Some(1), "{history}");
}
