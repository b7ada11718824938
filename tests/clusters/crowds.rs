//! Behavior at scale: a session with thousands of locks, thousands of waiting calls on a follower, and very large read responses.

use std::collections::BTreeSet;

use crate::raw::{Stream, acquire, lock, patient, reason};
use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::*;
use tokio::sync::mpsc;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_session_with_many_locks_resumes_through_a_follower() {
    // The response to the resume takes ten messages. That exercises flow control: the leader sends at most eight unread messages.
    const LOCKS: u64 = 10_000;
    const A_MESSAGE: u64 = 1_000;
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let mut stream = Stream::open(&cluster, follower).await;
    let session = stream.session().await;
    for first in (1..=LOCKS).step_by(A_MESSAGE as usize) {
        let mut missing: BTreeSet<u64> = (first..first + A_MESSAGE).collect();
        // A leader whose commits are slow rejects some acquires, and the client retries those.
        eventually("all are granted", async || {
            stream.say(missing.iter().map(|ticket| acquire(session, *ticket, format!("n{ticket}")))).await;
            for _ in 0..missing.len() {
                let outcome = |event| if let Event::Outcome(outcome) = event { Some(outcome) } else { None };
                let TicketOutcome { ticket, outcome, .. } = stream.until(outcome).await;
                match outcome {
                    Some(ticket_outcome::Outcome::Granted(_)) => assert!(missing.remove(&ticket)),
                    Some(ticket_outcome::Outcome::Error(error)) if error.reason == "QUEUE_BUSY" => {}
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

    // Resuming a large session is expensive, so if several resumes arrive together, the leader responds only to the last.
    const TOGETHER: u64 = 1_000;
    let secret = || vec![7; 16].into();
    let resume = |key| {
        Op::Resume(ResumeSession { key, session, secret: secret(), attachment: 3, ..Default::default() })
    };
    again.say((1..=TOGETHER).map(resume)).await;
    let first = again.until(|event| if let Event::Resumed(part) = event { Some(part.key) } else { None });
    assert_eq!(first.await, TOGETHER);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn calls_that_wait_leave_room_for_others_on_the_way_to_the_leader() {
    // A follower forwards at most 3,072 concurrent waiting calls to the leader.
    const WAITS: usize = 3_072;
    const TOO_MANY: usize = 20;
    let cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let mut client = cluster.client(follower).await;
    assert!(client.lock(lock("busy", "a")).await.expect("granted").into_inner().success);
    // On a busy machine the follower may drop its connection to the leader, which fails all waiting calls. The test then retries.
    let mut tries = 0;
    let waits = loop {
        tries += 1;
        let (answers, mut answered) = mpsc::channel(WAITS + TOO_MANY);
        let waits: Vec<_> = (0..WAITS + TOO_MANY)
            .map(|at| {
                let (mut client, answers) = (client.clone(), answers.clone());
                let request = LockRequest { wait_ms: 600_000, ..lock("busy", &format!("w-{at}")) };
                tokio::spawn(async move { answers.send(client.lock(patient(request)).await).await })
            })
            .collect();
        let mut refusals = Vec::new();
        for _ in 0..TOO_MANY {
            let answer = soon("refused in time", answered.recv()).await;
            let status = answer.expect("held here").expect_err("no place is left");
            refusals.push((status.code(), reason(&status)));
        }
        if refusals.iter().all(|refusal| *refusal == (Code::Unavailable, "QUEUE_BUSY".to_owned())) {
            break waits;
        }
        assert!(tries < 5, "{refusals:?}");
        waits.iter().for_each(|wait| wait.abort());
        cluster.ready().await;
    };
    // Calls and sessions that do not wait still succeed. The call is retried, because this load can delay heartbeats enough to
    // cause an election.
    let granted =
        eventually("a call that does not wait succeeds", async || client.lock(lock("free", "a")).await.ok());
    assert!(granted.await.into_inner().success);
    let mut stream = Stream::open(&cluster, follower).await;
    let session = stream.session().await;
    stream.say([acquire(session, 1, "s".into())]).await;
    stream.granted(1).await;
    // Canceling a waiting call frees its slot for another.
    waits.iter().for_each(|wait| wait.abort());
    let request = LockRequest { wait_ms: 1, ..lock("busy", "late") };
    eventually("a wait finds a place", async || {
        let answer = client.lock(request.clone()).await.ok()?.into_inner();
        (!answer.success).then_some(())
    })
    .await;
    cluster.end().await;
}

/// Reads a lock whose holders have a megabyte of metadata, and lists many locks with long names. Neither may exceed the client's
/// message size limit.
#[tokio::test]
async fn whatever_was_locked_can_be_read() {
    const HOLDERS: usize = 300;
    const NAMES: usize = 600;
    let cluster = TestCluster::start(1).await;
    let client = cluster.client(0).await;
    let take = async |request: LockRequest| {
        // The TTL is long enough that no lock expires during the test, even on a slow disk.
        let request = LockRequest { ttl_seconds: 600, ..request };
        assert!(client.clone().lock(request).await.expect("answered").into_inner().success);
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
