//! `raftlock watch` prints one line for each state of a lock.

use std::process::{Command, Stdio};

use crate::support::cli::{Running, Server, finish, raftlock};
use crate::support::one_way_link::OneWayLink;

#[test]
fn each_change_prints_one_line() {
    let server = Server::start();
    let watch = Running::printing(server.command(["watch", "scheduler"]));
    let next = || watch.line(|line| Some(line.split_once("Z ")?.1.to_owned()));
    assert_eq!(next(), "scheduler  free");
    let taken = server
        .run(["lock", "scheduler", "--id", "n3", "--metadata", "addr=n3:80", "--json"])
        .exits(0)
        .json();
    assert_eq!(
        next(),
        format!("scheduler  held by n3, token {}, addr=n3:80", taken["fencing_token"])
    );
    server.run(["unlock", "scheduler", "--id", "n3", "--keep", "1h"]).exits(0);
    assert_eq!(next(), "scheduler  done by n3, closed for 1h more, addr=n3:80");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_leaves_a_follower_that_the_leader_cannot_dial() {
    let link = OneWayLink::start().await;
    let watch = Running::printing(raftlock(["watch", "elected", "--endpoints", &link.endpoints()]));
    let next = || watch.line(|line| Some(line.split_once("Z ")?.1.to_owned()));
    assert_eq!(next(), "elected  free");

    let (_holder, guard) = link.block("elected").await;
    let state = next();
    assert!(state.contains(&format!("token {}", guard.token())), "{state}");
}

#[test]
fn watch_exits_when_its_stdout_is_closed() {
    let server = Server::start();
    let mut first = Command::new("head")
        .arg("-1")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("head");
    let mut watch = server.command(["watch", "k"]);
    watch.stdout(first.stdin.take().expect("a pipe"));
    let mut watch = Running::start(watch);
    assert_eq!(watch.wait().code(), Some(0));
    first.wait().expect("our child");
}

#[test]
fn newlines_in_metadata_are_escaped() {
    let server = Server::start();
    server.run(["lock", "k", "--metadata", "v=1\nscheduler  free"]).exits(0);
    let watch = Running::printing(server.command(["watch", "k"]));
    assert!(watch.line(|line| Some(line.to_owned())).ends_with("v=1\\nscheduler  free"));
}

#[test]
fn watch_requires_exactly_one_valid_name_or_prefix() {
    let server = Server::start();
    server.run(["watch"]).exits(2);
    server.run(["watch", "k", "--prefix", "k"]).exits(2);
    server.run(["watch", &"x".repeat(513)]).exits(2).complains(&["512 bytes"]);
    finish(server.command(["watch", "--prefix", &"x".repeat(513)]))
        .exits(2)
        .complains(&["512 bytes"]);
}
