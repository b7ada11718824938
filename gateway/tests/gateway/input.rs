//! Malformed, oversized and excessive input.

use raftlock_testing::Cluster;
use raftlock_testing::wait::eventually;

use crate::support::{Redis, assert_starts, request, settings, simple, start};

#[tokio::test]
async fn a_bad_request_gets_an_error_and_closes_only_its_connection() {
    let (_cluster, address, mut redis) = simple().await;
    let web_page =
        [&b"POST / HTTP/1.1\r\n\r\n"[..], &request(&["SET", "k", "v", "NX", "EX", "600"])].concat();
    let too_long = request(&["GET".to_owned(), "k".repeat(70_000)]);
    for input in [
        &web_page[..],
        &b"*1\r\n".repeat(20_000),
        b"*999999999\r\n",
        b"*1\r\n$999999999\r\n",
        &too_long,
    ] {
        let mut bad = Redis::connect(&address).await;
        bad.write(input).await;
        assert_starts(&bad.reply().await, "-REFUSED");
        assert_eq!(bad.reply().await, "closed");
    }
    for (key, value) in [
        (vec![b'k'; 513], 1),
        (b"a\nb".to_vec(), 1),
        (vec![0xff], 1),
        (Vec::new(), 1),
        (b"k".to_vec(), 3_001),
    ] {
        assert_starts(
            &redis.call(&[&b"SET"[..], &key, &vec![b'v'; value], b"NX", b"EX", b"600"]).await,
            "-NOTALOCK",
        );
    }
    redis.check("GET k => nil").await;
}

#[tokio::test]
async fn random_commands_each_get_one_reply_in_order() {
    const COMMANDS: &str = "SET SETNX SETEX MSET MSETNX GET MGET GETRANGE DEL DELEX DELIFEQ EXPIRE PEXPIRE TTL PTTL FENCINGTOKEN EVAL EVALSHA \
                            SCRIPT HELLO CLIENT SENTINEL SELECT";
    const WORDS: &str = "a b NX XX GET EX PX IFEQ KEEPTTL LOAD SETNAME 0 1 2 -1 600 9223372036854775807 -9223372036854775808 é \r\n ";
    let (_cluster, _, mut redis) = simple().await;
    let (commands, words): (Vec<_>, Vec<_>) =
        (COMMANDS.split(' ').collect(), WORDS.split(' ').collect());
    let mut random = fastrand::Rng::with_seed(49);
    for round in 0..60 {
        let mut pipeline = Vec::new();
        for _ in 0..50 {
            let mut command = vec![commands[random.usize(..commands.len())]];
            command.extend((0..random.usize(..6)).map(|_| words[random.usize(..words.len())]));
            pipeline.extend(request(&command));
        }
        redis.write(&pipeline).await;
        for _ in 0..50 {
            assert_ne!(redis.reply().await, "closed", "round {round}");
        }
        assert_eq!(redis.ask("PING").await, "PONG", "round {round}");
    }
}

#[tokio::test]
async fn connections_beyond_the_limit_are_rejected() {
    let cluster = Cluster::start(1).await;
    let mut settings = settings(&cluster);
    settings.connections_max = 1;
    let address = start(settings).await;
    let mut first = Redis::connect(&address).await;
    first.check("PING => PONG").await;
    assert_starts(
        &Redis::connect(&address).await.reply().await,
        "-REFUSED the gateway has reached its limit of 1",
    );
    drop(first);
    eventually("there is room", async || {
        (Redis::connect(&address).await.ask("PING").await == "PONG").then_some(())
    })
    .await;
}
