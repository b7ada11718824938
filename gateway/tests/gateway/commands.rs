//! Keys as locks: what each command does, and what is rejected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftlock_server::clock::DT_MAX;
use raftlock_server::node::Environment;
use raftlock_testing::Cluster;
use raftlock_testing::wait::eventually;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use crate::support::{RELEASE, RENEW, Redis, assert_starts, request, settings, simple, start};

#[tokio::test]
async fn a_key_is_acquired_read_renewed_and_released() {
    let (_cluster, _, mut redis) = simple().await;
    redis
        .check(
            r#"SET k value NX EX 600 => OK
            SET k value NX EX 600 => nil
            SET k other NX PX 600000 GET => "value"
            MGET k free => ["value", nil]
            GETRANGE k 1 -2 => "alu"
            EXISTS k free k => 2
            TYPE k => string
            PTTL free => -2
            PEXPIRE free 1000 => 0
            SET k value XX EX 700 => OK
            SET k value IFEQ other EX 800 => nil
            SET k value IFEQ value KEEPTTL => OK
            FENCINGTOKEN k other => nil
            DELIFEQ k other => 0
            SELECT 3 => OK
            SET k third NX EX 600 => OK
            SELECT 0 => OK
            GET k@db3 => "third"
            DELEX k IFEQ value => 1
            DEL k k@db3 k@db3 => 1
            SET k next NX EX 600 => OK
            EXPIRE k 0 => 1
            GET k => nil"#,
        )
        .await;
    assert_eq!(redis.call(&[&b"SET"[..], b"k", b"\xff\0\r\n", b"NX", b"EX", b"600"]).await, "OK");
    assert_eq!(redis.ask("GET k").await, r#""\xff\x00\r\n""#);
}

#[tokio::test]
async fn commands_that_are_not_lock_operations_are_rejected_without_effect() {
    let (_cluster, _, mut redis) = simple().await;
    redis
        .check(
            r#"SET k v EX 600 => -NOTALOCK unconditional writes
            SETEX k 600 v => -NOTALOCK unconditional writes
            MSET k v => -NOTALOCK unconditional writes
            SET k v NX => -NOTALOCK "k" would never expire
            SETNX k v => -NOTALOCK "k" would never expire
            SET k v NX EXAT 9 => -NOTALOCK SET with EXAT
            SET k v NX EX 90000 => -REFUSED the TTL of "k" must be at most 24 hours
            SET k v NX EX 0 => -ERR invalid expire time
            SET k v NX EX 9223372036854775807 => -ERR invalid expire time
            SET k v NX XX EX 1 => -ERR syntax error
            GET => -ERR wrong number of arguments
            FLUSHDB => -NOTALOCK 'flushdb' is not a lock command
            KEYS * => -NOTALOCK to list locks, use `raftlock list`
            HSET h f v => -ERR unknown command 'hset'
            GET k => nil
            SET k v NX EX 600 => OK
            SET k w XX EX 600 => -NOTALOCK "k" is held with another value
            PERSIST k => -NOTALOCK "k" would never expire
            EXPIRE k 9 GT => -NOTALOCK EXPIRE with GT
            MULTI => -NOTALOCK MULTI"#,
        )
        .await;
    assert_eq!(redis.reply().await, "closed");
}

#[tokio::test]
async fn pttl_never_overstates_a_lease() {
    let (cluster, _, mut redis) = simple().await;
    assert_eq!(redis.ask("SET k v NX EX 100").await, "OK");
    let token = redis.number("FENCINGTOKEN k v").await;
    assert_eq!(redis.eval(RENEW, "1 k v 600000").await, "1");
    let after_pttl = "redis.call('pttl', KEYS[1]) return redis.call('pexpire', KEYS[1], 1000)";
    assert_eq!(redis.eval(after_pttl, "1 k").await, "1");
    // The servers' clock lags real time by up to `DT_MAX`, so they can overstate the remaining
    // lease by that much. `PTTL` must subtract it.
    let client = cluster.connect().await;
    for _ in 0..20 {
        let on_server = client.get("k").await.expect("a response").holders[0].remaining;
        let at_most = on_server.min(Duration::from_secs(600)) - DT_MAX;
        let remaining = Duration::from_millis(redis.number("PTTL k").await.cast_unsigned());
        assert!(
            (Duration::from_secs(500)..=at_most).contains(&remaining),
            "{remaining:?} of {on_server:?}"
        );
    }
    assert_eq!(redis.eval(RENEW, "1 k v 200000").await, "1");
    let remaining = client.get("k").await.expect("a response").holders[0].remaining;
    assert!(remaining <= Duration::from_secs(200), "{remaining:?}");
    assert_eq!(redis.number("FENCINGTOKEN k v").await, token);
    assert_eq!(redis.eval(RELEASE, "1 k v").await, "1");
    assert_eq!(redis.eval(RENEW, "1 k v 600000").await, "0");
}

/// The server is limited to an old state machine version at first, like a 0.1.9 server with
/// old data.
#[tokio::test]
async fn an_extension_that_the_cluster_ignores_is_refused_until_the_version_is_upgraded() {
    for version in [1, 2] {
        let is_upgraded = Arc::new(AtomicBool::new(false));
        let flag = is_upgraded.clone();
        let environment = move |_, environment| match flag.load(Ordering::Relaxed) {
            true => environment,
            false => Environment { rules: version..=version, ..environment },
        };
        let mut cluster = Cluster::start_on(1, |_| {}, environment).await;
        let mut redis = Redis::connect(&start(settings(&cluster)).await).await;
        assert_eq!(redis.ask("SET k v NX EX 300").await, "OK");
        assert_starts(&redis.eval(RENEW, "1 k v 3600000").await, "-REFUSED \"k\" was not extended");
        assert!((1..=300_000).contains(&redis.number("PTTL k").await));

        cluster.stop(0).await;
        is_upgraded.store(true, Ordering::Relaxed);
        cluster.restart(0).await;
        cluster.ready().await;

        // The hold has no lease version yet.
        let mut redis = Redis::connect(&start(settings(&cluster)).await).await;
        assert!(redis.number("PTTL k").await > 100_000);
        let shorten = async || (redis.eval(RENEW, "1 k v 100000").await == "1").then_some(());
        eventually("the TTL is shortened", shorten).await;
        assert!((1..=100_000).contains(&redis.number("PTTL k").await));
        assert_eq!(redis.eval(RENEW, "1 k v 3600000").await, "1");
        assert!(redis.number("PTTL k").await > 3_000_000);
        assert_eq!(redis.eval(RELEASE, "1 k v").await, "1");
    }
}

#[tokio::test]
async fn extending_a_lease_relative_to_its_pttl_loses_no_time() {
    let (cluster, _, mut redis) = simple().await;
    let (client, started) = (cluster.connect().await, Instant::now());
    assert_eq!(redis.ask("SET k v NX EX 100").await, "OK");
    for _ in 0..10 {
        assert_eq!(
            redis
                .eval(
                    "return redis.call('pexpire', KEYS[1], ARGV[1] + redis.call('pttl', KEYS[1]))",
                    "1 k 10000"
                )
                .await,
            "1"
        );
    }
    let remaining = client.get("k").await.expect("a response").holders[0].remaining;
    assert!(
        remaining + 2 * started.elapsed() + Duration::from_millis(50) >= Duration::from_secs(200),
        "{remaining:?}"
    );
}

#[tokio::test]
async fn a_lock_without_a_ttl_gets_the_configured_one() {
    let cluster = Cluster::start(1).await;
    let mut settings = settings(&cluster);
    settings.ttl_if_missing = Some(Duration::from_secs(600));
    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check("SETNX k v => 1\n SETNX k v => 0\n TTL k => -1").await;
    let remaining =
        cluster.connect().await.get("k").await.expect("a response").holders[0].remaining;
    assert!((500..=600).contains(&remaining.as_secs()), "{remaining:?}");
    redis.check("EXPIRE k 900 => 1").await;
    assert!(redis.number("TTL k").await > 800);
    let clean_up =
        "if redis.call('ttl', KEYS[1]) == -1 then return redis.call('del', KEYS[1]) end return 0";
    assert_eq!(redis.eval(clean_up, "1 k").await, "0", "the lock has a TTL by now");

    redis.check("SETNX short v => 1\n PERSIST short => 0\n EXPIRE short 100 => 1").await;
    assert!((1..=100).contains(&redis.number("TTL short").await));
    redis.check("PERSIST short => 1\n TTL short => -1\n PERSIST free => 0").await;
}

#[tokio::test]
async fn native_and_redis_clients_exclude_each_other() {
    let (cluster, _, mut redis) = simple().await;
    let client = cluster.connect().await;
    let guard = client.lock("native").await.expect("it is free");
    redis
        .check("SET native v NX EX 600 => nil\n DEL native => -NOTALOCK\n EXPIRE native 600 => -NOTALOCK")
        .await;
    assert_starts(&redis.ask("GET native").await, "\"raftlock:");
    assert!(guard.is_held());

    redis.check("SET redis v NX EX 600 => OK").await;
    assert!(client.lock("redis").try_acquire().await.expect("a response").is_none());
}

#[tokio::test]
async fn a_release_frees_a_lock_that_was_reacquired_through_another_gateway() {
    let (cluster, _, mut one) = simple().await;
    let mut other = Redis::connect(&start(settings(&cluster)).await).await;
    one.check("SET k v NX EX 600 => OK").await;
    other.check("DEL k => 1\n SET k v NX EX 600 => OK").await;
    let client = cluster.connect().await;
    let is_old = async || {
        (client.get("k").await.ok()?.holders[0].held > Duration::from_secs(5)).then_some(())
    };
    eventually("the hold is clearly older than the release", is_old).await;
    assert_eq!(one.eval(RELEASE, "1 k v").await, "1");
    other.check("GET k => nil").await;
}

#[tokio::test]
async fn an_acquire_is_dropped_if_its_client_has_already_hung_up() {
    let (_cluster, address, mut redis) = simple().await;
    let reentrant = "local v = redis.call('get', KEYS[1]) if not v or v == 'v' then return redis.call('set', KEYS[1], 'v', 'ex', 600) end";
    for words in [&["SET", "k", "v", "NX", "EX", "600"][..], &["EVAL", reentrant, "1", "k"]] {
        let mut leaving = Redis::connect(&address).await;
        leaving.write(&request(words)).await;
        leaving.0.shutdown().await.expect("the sending side closes");
        assert_starts(&leaving.reply().await, "-REFUSED the client closed");
        redis.check("GET k => nil").await;
    }
}

#[tokio::test]
async fn sentinel_returns_the_gateways_address_and_connection_commands_work() {
    let (_cluster, address, mut redis) = simple().await;
    let port = address.rsplit(':').next().expect("a port");
    assert_eq!(
        redis.ask("SENTINEL get-master-addr-by-name any").await,
        format!(r#"["127.0.0.1", "{port}"]"#)
    );
    assert!(redis.ask("HELLO 3 SETNAME worker").await.contains(r#""proto", 3"#));
    redis.write(b"PING\r\n").await;
    assert_eq!(redis.reply().await, "PONG");
    redis
        .check("HELLO 4 => -NOPROTO\n CLIENT GETNAME => \"worker\"\n PING => PONG\n QUIT => OK")
        .await;
    assert_eq!(redis.reply().await, "closed");
}
