//! Tests that a leader election candidate keeps retrying while no server is reachable, or a quota,
//! the lock table, a wait queue or the disk is full.

use raftlock::{CancellationToken, Error};
use raftlock_proto::reason;
use raftlock_testing::Cluster;
use raftlock_testing::wait::{eventually, soon};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::support::*;

const RETRYING: &str = "cannot join the election yet";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lead_retries_until_a_full_quota_has_room() {
    let acl = format!("{}/quota-{}.toml", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&acl, "[anonymous]\nlock = [\"*\"]\nlocks = 1\n").unwrap();
    let cluster = Cluster::start_with(1, |config| config.auth = Some(acl.clone().into())).await;
    let client = cluster.connect().await;
    let other = client.lock("other").await.unwrap();
    let (warnings, _collecting) = Warnings::collect();

    let make_room = async {
        eventually("the candidate logs why", async || (warnings.count(RETRYING) > 0).then_some(()))
            .await;
        other.release().await.unwrap();
    };
    let leading = async { client.lock("k").lead(async |_| 7).await.unwrap() };
    assert_eq!(soon("the candidate leads", async { tokio::join!(leading, make_room).0 }).await, 7);
    cluster.end().await;
    std::fs::remove_file(acl).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_candidate_retries_about_once_a_second_and_logs_once_a_minute() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let (warnings, _collecting) = Warnings::collect();
    let stop = CancellationToken::new();
    let leading = tokio::spawn(client.lock("k").until(stop.clone()).lead(async |_| ()));
    stream.open(1).await;
    let started = Instant::now();
    for why in [reason::LIMIT_REACHED, reason::QUEUE_FULL, reason::DISK_LOW].repeat(30) {
        let ticket = stream.acquire().await.ticket;
        stream.error(1, ticket, why).await;
    }
    assert!((s(70.0)..s(110.0)).contains(&started.elapsed()), "{:?}", started.elapsed());
    assert_eq!(warnings.count(RETRYING), 2);

    settle().await;
    let stopped = Instant::now();
    stop.cancel();
    assert!(matches!(leading.await.unwrap(), Err(Error::Stopped)));
    assert_eq!(stopped.elapsed(), s(0.0), "the pause is canceled too");
}

#[tokio::test(start_paused = true)]
async fn a_candidate_returns_the_capacity_error_when_its_wait_times_out() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let started = Instant::now();
    let leading = tokio::spawn(client.lock("k").wait(s(5.0)).lead(async |_| ()));
    stream.open(1).await;
    tokio::spawn(async move {
        loop {
            let ticket = stream.acquire().await.ticket;
            stream.error(1, ticket, reason::QUEUE_FULL).await;
        }
    });
    assert!(matches!(leading.await.unwrap(), Err(Error::QueueFull(_))));
    assert!((s(5.0)..s(5.1)).contains(&started.elapsed()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_new_candidate_keeps_retrying_while_the_stream_quota_is_full() {
    let (_net, mut server, client) = pair().await;
    server.reject(Some(Status::resource_exhausted("too many streams")));
    let leading = tokio::spawn(client.lock("k").lead(async |_| ()));
    sleep(s(20.0)).await;
    assert!(!leading.is_finished(), "{:?}", leading.await);
    server.reject(None);
    let mut stream = server.stream().await;
    stream.open(1).await;
    assert_eq!(stream.acquire().await.names, ["k"]);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_that_starts_before_its_server_leads() {
    let (_net, mut server, client) = pair().await;
    let (warnings, _collecting) = Warnings::collect();
    server.set(State::Down);
    let limited = client.lock("k").wait(s(7.0)).lead(async |_| ()).await;
    assert!(matches!(limited, Err(Error::Unavailable(_))), "{limited:?}");

    let leading = tokio::spawn(client.lock("k").lead(async |_| 7));
    tokio::time::sleep(s(30.0)).await;
    assert!(!leading.is_finished());
    assert_eq!(warnings.count("cannot join the election"), 1);

    server.set(State::Up);
    server.serve_sessions(&table::Table::default());
    assert_eq!(leading.await.unwrap().unwrap(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_candidate_with_denied_credentials_gives_up() {
    let (_net, server, client) = pair().await;
    server.reject(Some(tonic::Status::unauthenticated("unknown auth token")));
    let led = client.lock("k").lead(async |_| ()).await;
    assert!(matches!(led, Err(Error::PermissionDenied(_))), "{led:?}");
}
