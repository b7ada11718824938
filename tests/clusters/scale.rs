//! Behavior at scale: a session with thousands of locks, thousands of waiting calls on a follower,
//! and very large read responses.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::raw::{Stream, acquire, lock, patient, reason};
use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::*;
use tokio::sync::mpsc;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_session_with_many_locks_resumes_through_a_follower() {
    // A client that resumes its session is sent a list of its locks, here in ten messages. That
    // exercises flow control, because the leader pauses after eight unread messages.
    const LOCKS: u64 = 10_000;
    const PER_MESSAGE: u64 = 1_000;
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let mut stream = Stream::open(&cluster, follower).await;
    let session = stream.session().await;
    for first in (1..=LOCKS).step_by(PER_MESSAGE as usize) {
        let mut missing: BTreeSet<u64> = (first..first + PER_MESSAGE).collect();
        // A leader whose commits are slow rejects some acquires, and the client retries those.
        eventually("all are granted", async || {
            stream
                .say(missing.iter().map(|ticket| acquire(session, *ticket, format!("n{ticket}"))))
                .await;
            for _ in 0..missing.len() {
                let outcome =
                    |event| if let Event::Outcome(outcome) = event { Some(outcome) } else { None };
                let TicketOutcome { ticket, outcome, .. } = stream.until(outcome).await;
                match outcome {
                    Some(ticket_outcome::Outcome::Granted(_)) => assert!(missing.remove(&ticket)),
                    Some(ticket_outcome::Outcome::Error(error)) if error.reason == "QUEUE_BUSY" => {
                    }
                    other => panic!("{other:?}"),
                }
            }
            missing.is_empty().then_some(())
        })
        .await;
    }
    let mut again = Stream::open(&cluster, follower).await;
    let held = again.resume(session).await;
    assert!(held.iter().map(|held| held.ticket).eq(1..=LOCKS), "{} tickets", held.len());

    // Resuming a large session is expensive, so if several resumes arrive together, the leader
    // responds only to the last.
    const TOGETHER: u64 = 1_000;
    let secret = || vec![7; 16].into();
    let resume = |key| {
        Op::Resume(ResumeSession {
            key,
            session,
            secret: secret(),
            attachment: 3,
            ..Default::default()
        })
    };
    again.say((1..=TOGETHER).map(resume)).await;
    let first =
        again.until(|event| if let Event::Resumed(part) = event { Some(part.key) } else { None });
    assert_eq!(first.await, TOGETHER);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_follower_limits_waiting_calls_so_that_other_calls_still_reach_the_leader() {
    // A follower forwards at most 3,072 concurrent waiting calls to the leader.
    const WAITS: usize = 3_072;
    const TOO_MANY: usize = 20;
    // On a busy machine, this load can delay heartbeats for seconds.
    let cluster = TestCluster::start_with(3, |config| {
        (config.election_min, config.election_max) =
            (Duration::from_secs(20), Duration::from_secs(30));
    })
    .await;
    let follower = cluster.follower().await;
    let mut client = cluster.client(follower).await;
    assert!(client.lock(lock("busy", "a")).await.expect("granted").into_inner().success);
    let (responses, mut received) = mpsc::channel(WAITS + TOO_MANY);
    let waits: Vec<_> = (0..WAITS + TOO_MANY)
        .map(|at| {
            let (mut client, responses) = (client.clone(), responses.clone());
            let request = LockRequest { wait_ms: 600_000, ..lock("busy", &format!("w-{at}")) };
            tokio::spawn(async move { responses.send(client.lock(patient(request)).await).await })
        })
        .collect();
    for _ in 0..TOO_MANY {
        let response = soon("rejected in time", received.recv()).await;
        let status = response.expect("the channel is open").expect_err("no slot is left");
        assert_eq!((status.code(), &*reason(&status)), (Code::Unavailable, "QUEUE_BUSY"));
    }
    // Calls and sessions that do not wait still succeed. The leader may reject them until it has
    // queued the waiters.
    let granted = eventually("a call that does not wait succeeds", async || {
        match client.lock(lock("free", "a")).await {
            Err(status) if reason(&status) == "QUEUE_BUSY" => None,
            response => Some(response.expect("a response")),
        }
    });
    assert!(granted.await.into_inner().success);
    let mut stream = Stream::open(&cluster, follower).await;
    let session = stream.session().await;
    stream.say([acquire(session, 1, "s".into())]).await;
    stream.granted(1).await;
    // Canceling a waiting call frees its slot for another.
    waits.iter().for_each(|wait| wait.abort());
    let request = LockRequest { wait_ms: 1, ..lock("busy", "late") };
    eventually("a waiting call gets a slot", async || {
        let response = client.lock(request.clone()).await.ok()?.into_inner();
        (!response.success).then_some(())
    })
    .await;
    cluster.end().await;
}

/// Reads a lock whose holders have a megabyte of metadata, and lists many locks with long names.
/// Neither may exceed the client's message size limit.
#[tokio::test]
async fn very_large_lock_states_and_listings_can_be_read() {
    const HOLDERS: usize = 300;
    const NAMES: usize = 600;
    let cluster = TestCluster::start(1).await;
    let client = cluster.client(0).await;
    let take = async |request: LockRequest| {
        // The TTL is long enough that no lock expires during the test, even on a slow disk.
        let request = LockRequest { ttl_seconds: 600, ..request };
        assert!(client.clone().lock(request).await.expect("a response").into_inner().success);
    };
    for holder in 0..HOLDERS {
        let metadata = [("m".to_owned(), "x".repeat(4_000))].into();
        let owner = format!("{holder:03}");
        take(LockRequest { mode: Mode::Shared.into(), metadata, ..lock("shared", &owner) }).await;
    }
    for name in 0..NAMES {
        take(lock(&format!("long-{name:03}-{}", "x".repeat(500)), &"o".repeat(256))).await;
    }
    let sdk = raftlock::Client::connect(cluster.endpoints()).await.expect("it serves");
    let seen = sdk.get("shared").await.expect("read");
    let owners = seen.holders.iter().map(|holder| holder.owner.as_str());
    assert!(
        owners.eq((0..HOLDERS).map(|holder| format!("{holder:03}")).collect::<Vec<_>>()),
        "{}",
        seen.holders.len()
    );
    assert_eq!(sdk.list("long-").await.expect("read").len(), NAMES);
    sdk.close().await;
    cluster.end().await;
}
