//! Many commands on one connection. `tests/processes/redis/pipelined.rs` has the
//! cases with a slow command.

use std::time::Duration;

use raftlock_redis::Settings;
use tokio::net::TcpSocket;
use tokio::time::Instant;

use crate::support::{RELEASE, RENEW, Redis, assert_starts, request, simple, start};

/// Sends all commands in one write, and checks their replies.
async fn check(redis: &mut Redis, dialog: &[(Vec<&str>, &str)]) {
    redis.write(&dialog.iter().flat_map(|(words, _)| request(words)).collect::<Vec<_>>()).await;
    for (words, expected) in dialog {
        assert_eq!(redis.reply().await, *expected, "{words:?}");
    }
}

#[tokio::test]
async fn replies_keep_their_order_and_so_do_the_commands_on_each_lock() {
    raftlock_harness::cpu::reserve_core();
    let (_cluster, _, mut redis) = simple().await;
    let keys: Vec<String> = (0..200).map(|at| format!("k{at}")).collect();
    let values: Vec<String> = keys.iter().map(|key| format!("\"{key}\"")).collect();
    let mut dialog = Vec::new();
    // Each lock gets five commands. For the first 190 locks, send all the `SET`s, then all the
    // `GET`s, and so on. For the other locks, send each lock's five commands in a row.
    for group in keys.chunks(190) {
        let steps = |key| {
            let value = &values[keys.iter().position(|other| other == key).expect("listed")];
            [
                (vec!["SET", key, key, "NX", "EX", "600"], "OK"),
                (vec!["GET", key], value.as_str()),
                (vec!["EVAL", RENEW, "1", key, key, "900000"], "1"),
                (vec!["EVAL", RELEASE, "1", key, key], "1"),
                (vec!["EXISTS", key], "0"),
            ]
        };
        let steps: Vec<_> = group.iter().map(String::as_str).map(steps).collect();
        match group.len() {
            190 => dialog
                .extend((0..5).flat_map(|step| steps.iter().map(move |all| all[step].clone()))),
            _ => dialog.extend(steps.into_iter().flatten()),
        }
    }
    check(&mut redis, &dialog).await;
}

#[tokio::test]
async fn commands_on_one_lock_stay_ordered_across_databases_and_undeclared_script_keys() {
    let (_cluster, _, mut redis) = simple().await;
    let in_database = "redis.call('select', 3) return redis.call('get', KEYS[1])";
    let undeclared = "return redis.call('del', ARGV[1])";
    let round = [
        (vec!["SET", "job@db3", "v", "NX", "EX", "600"], "OK"),
        (vec!["EVAL", in_database, "1", "job"], "\"v\""),
        (vec!["EVAL", undeclared, "1", "declared", "job@db3"], "1"),
        (vec!["SET", "job@db3", "w", "NX", "EX", "600"], "OK"),
        (vec!["SELECT", "3"], "OK"),
        (vec!["DEL", "job"], "1"),
        (vec!["SELECT", "0"], "OK"),
    ];
    // In the second round, the scripts are already cached.
    check(&mut redis, &[round.clone(), round].concat()).await;
}

#[tokio::test]
async fn without_a_leader_pipelined_commands_fail_together() {
    let closed = TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let mut settings = Settings::new(vec![closed.local_addr().expect("bound").to_string()]);
    settings.listen = "127.0.0.1:0".to_owned();
    let (mut redis, began) = (Redis::connect(&start(settings).await).await, Instant::now());
    let keys = ["a", "b", "a"].repeat(8);
    redis.write(&keys.iter().flat_map(|key| request(&["GET", key])).collect::<Vec<_>>()).await;
    for _ in &keys {
        assert_starts(&redis.any_reply().await, "-NOLEADER");
    }
    assert!(began.elapsed() < Duration::from_secs(40), "5 s each would be 120 s");
}

/// The releases wait in the socket, so they seem to have arrived before their grants.
#[tokio::test]
async fn no_release_is_rejected_in_a_burst_of_10000() {
    raftlock_harness::cpu::reserve_core();
    let (_cluster, _, mut redis) = simple().await;
    let keys = || (0..10_000).map(|at| format!("k{at}"));
    assert_eq!(redis.eval(RELEASE, "1 k v").await, "0");
    let acquires = keys().flat_map(|key| request(&["SET", &key, "v", "NX", "EX", "600"]));
    let releases = keys().flat_map(|key| request(&["EVAL", RELEASE, "1", &key, "v"]));
    // The replies are small enough to wait in the socket.
    redis.write(&acquires.chain(releases).collect::<Vec<_>>()).await;
    for expected in ["OK", "1"] {
        for key in keys() {
            assert_eq!(redis.reply().await, expected, "{key}");
        }
    }
}
