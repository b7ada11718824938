//! Which server the gateway uses, and what it does when none responds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raftlock::environment::{Connection, dial_tcp};
use raftlock_redis::{Gateway, Settings};
use raftlock_testing::Cluster;
use raftlock_testing::wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use crate::support::{RELEASE, Redis, settings, start};

/// Observes the connections between the gateway and the servers, and injects faults.
#[derive(Default)]
struct Tap {
    /// How many bytes the gateway has sent to each address.
    sent: Mutex<BTreeMap<String, usize>>,
    /// While this is set, responses are dropped. A connection that has lost one response also loses
    /// all later ones.
    drops_responses: AtomicBool,
}

/// A request with this value sets [`Tap::drops_responses`].
const DROP_TRIGGER: &str = "drop-reply";

fn tap(settings: &mut Settings) -> Arc<Tap> {
    let tap = Arc::new(Tap::default());
    let shared = tap.clone();
    settings.environment.dial = Arc::new(move |target| {
        let tap = shared.clone();
        Box::pin(async move {
            let (mut from_server, mut to_server) =
                tokio::io::split(dial_tcp(target.address.clone()).await?);
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let (mut from_gateway, mut to_gateway) = tokio::io::split(theirs);
            tokio::spawn(async move {
                let requests = async {
                    let mut buffer = [0; 4_096];
                    while let Ok(count @ 1..) = from_gateway.read(&mut buffer).await {
                        *tap.sent
                            .lock()
                            .expect("not poisoned")
                            .entry(target.address.clone())
                            .or_default() += count;
                        if buffer[..count]
                            .windows(DROP_TRIGGER.len())
                            .any(|bytes| bytes == DROP_TRIGGER.as_bytes())
                        {
                            tap.drops_responses.store(true, Ordering::SeqCst);
                        }
                        let _ = to_server.write_all(&buffer[..count]).await;
                    }
                };
                let responses = async {
                    let (mut buffer, mut is_lost) = ([0; 4_096], false);
                    while let Ok(count @ 1..) = from_server.read(&mut buffer).await {
                        is_lost |= tap.drops_responses.load(Ordering::SeqCst);
                        if !is_lost {
                            let _ = to_gateway.write_all(&buffer[..count]).await;
                        }
                    }
                };
                tokio::select! {
                    () = requests => {}
                    () = responses => {}
                }
            });
            Ok(Box::new(ours) as Connection)
        })
    });
    tap
}

#[tokio::test]
async fn a_lock_with_an_unknown_outcome_is_kept_because_a_retry_can_recognize_it() {
    let cluster = Cluster::start(1).await;
    let mut other = Redis::connect(&start(settings(&cluster)).await).await;
    let (mut settings, stop) = (settings(&cluster), CancellationToken::new());
    let tap = tap(&mut settings);
    let gateway = Gateway::bind(settings).await.expect("the gateway starts");
    let mut redis = Redis::connect(&gateway.address()).await;
    let serving = tokio::spawn(gateway.serve(stop.clone().cancelled_owned()));

    redis.expect_no_leader(&["SET", "k", DROP_TRIGGER, "NX", "EX", "600"]).await;
    assert_eq!(other.ask("GET k").await, format!("\"{DROP_TRIGGER}\""));
    tap.drops_responses.store(false, Ordering::SeqCst);
    // A shutdown waits for background releases, so a wrongly started release would finish before
    // the check below.
    stop.cancel();
    serving.await.expect("the gateway stops");
    other.check("SET k second NX EX 600 => nil").await;
}

#[tokio::test]
async fn calls_go_to_the_leader_before_and_after_a_failover() {
    let mut cluster = Cluster::start(3).await;
    let mut settings = settings(&cluster);
    let counts = &tap(&mut settings).sent;
    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check("SET held v NX EX 600 => OK").await;
    for _ in 0..2 {
        eventually("the leader gets the calls", async || {
            counts.lock().expect("not poisoned").clear();
            redis.call(&["SET", "big", &"v".repeat(3_000), "NX", "EX", "1"]).await;
            redis.ask("DEL big").await;
            let leader = cluster.address(cluster.leader().await);
            counts
                .lock()
                .expect("not poisoned")
                .get(&leader)
                .filter(|bytes| **bytes > 3_000)
                .map(drop)
        })
        .await;
        let leader = cluster.leader().await;
        cluster.kill(leader).await;
        cluster.leader().await;
        cluster.restart(leader).await;
    }
    cluster.ready().await;
    assert_eq!(redis.eval(RELEASE, "1 held v").await, "1");
}

#[tokio::test]
async fn the_gateway_works_with_a_follower_as_its_only_endpoint() {
    let cluster = Cluster::start(3).await;
    let mut settings = settings(&cluster);
    settings.endpoints = vec![cluster.address(cluster.follower().await)];
    Redis::connect(&start(settings).await)
        .await
        .check("SET k v NX EX 600 => OK\n DEL k => 1")
        .await;
}

#[tokio::test]
async fn the_gateway_never_switches_to_another_cluster() {
    let (mut first, mut second) = (Cluster::start(1).await, Cluster::start(1).await);
    let mut settings = settings(&first);
    settings.endpoints.push(second.address(0));
    second.stop(0).await;
    let mut redis = Redis::connect(&start(settings).await).await;
    redis.check("SET k v NX EX 600 => OK").await;
    first.stop(0).await;
    second.restart(0).await;
    second.ready().await;
    let reply = redis.expect_no_leader(&["SET", "k", "w", "NX", "EX", "600"]).await;
    assert!(reply.contains("restart the gateway"), "{reply}");
    assert!(second.connect().await.get("k").await.expect("a response").holders.is_empty());
}

#[tokio::test]
async fn unrelated_single_servers_grant_nothing() {
    let (first, second) = (Cluster::start(1).await, Cluster::start(1).await);
    let mut settings = settings(&first);
    settings.endpoints.push(second.address(0));
    let mut redis = Redis::connect(&start(settings).await).await;
    let reply = redis.expect_no_leader(&["SET", "k", "v", "NX", "EX", "600"]).await;
    assert!(reply.contains("--seeds"), "{reply}");
}

#[tokio::test]
async fn a_partitioned_gateway_fails_health_checks_and_recovers() {
    let cluster = Cluster::start(1).await;
    let mut settings = settings(&cluster);
    let tap = tap(&mut settings);
    let address = start(settings).await;
    let (mut checker, mut client) =
        (Redis::connect(&address).await, Redis::connect(&address).await);
    client.check("GET k => nil").await;
    tap.drops_responses.store(true, Ordering::SeqCst);
    // A short outage, such as an election, does not fail the health check.
    checker.check("PING => PONG").await;
    let mut ping = async || {
        checker.write(b"PING\r\n").await;
        checker.any_reply().await
    };
    eventually("PING fails", async || ping().await.starts_with("-NOLEADER").then_some(())).await;
    client.check("SENTINEL get-master-addr-by-name mymaster => nil").await;
    assert!(client.ask("SENTINEL masters").await.contains("s_down"));
    client.expect_no_leader(&["GET", "k"]).await;
    assert_eq!(client.reply().await, "closed", "a Sentinel client must look for another primary");

    tap.drops_responses.store(false, Ordering::SeqCst);
    eventually("PING succeeds", async || (ping().await == "PONG").then_some(())).await;
    assert!(!checker.ask("SENTINEL masters").await.contains("s_down"));
}

#[tokio::test]
async fn a_search_finds_a_server_at_its_new_address() {
    let cluster = Cluster::start(1).await;
    let address = cluster.configs[0].listen.clone();
    let old = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let resolved =
        std::sync::Arc::new(std::sync::Mutex::new(old.local_addr().unwrap().to_string()));

    let mut settings = raftlock_redis::Settings::new(vec!["server.test:1".to_owned()]);
    settings.listen = "127.0.0.1:0".to_owned();
    let record = resolved.clone();
    settings.environment.resolve = Some(std::sync::Arc::new(move |_| {
        Box::pin(std::future::ready(Ok(vec![record.lock().unwrap().clone()])))
    }));
    let mut redis = Redis::connect(&start(settings).await).await;

    let moves = async {
        let _silent = old.accept().await.expect("the gateway dials the old address");
        *resolved.lock().unwrap() = address;
    };
    tokio::join!(redis.check("SET k v NX EX 600 => OK"), moves);
}
