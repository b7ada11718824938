//! Invalid requests and exceeded limits: each gets the documented error, and the server continues
//! to serve.

use std::time::Duration;

use crate::raw::{Stream, reason};
use prost::Message;
use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_harness::raw_codec::RawCodec;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::v1::*;
use tonic::{Code, Status};
use tonic_types::StatusExt;

async fn single_server() -> TestCluster {
    TestCluster::start(1).await
}

fn good(name: &str) -> LockRequest {
    LockRequest {
        resource_id: name.into(),
        client_id: "me".into(),
        ttl_seconds: 30,
        ..Default::default()
    }
}

/// Checks that every bad Lock request fails with INVALID_ARGUMENT and a message that contains
/// `expected`, and that a good one is granted afterwards.
async fn assert_rejected(
    cluster: &TestCluster,
    bad: impl IntoIterator<Item = LockRequest>,
    expected: &str,
) {
    let mut client = cluster.client(0).await;
    for request in bad {
        let shown = format!("{request:?}");
        let status = client.lock(request).await.expect_err(&shown);
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?} for {shown:.200}");
        assert!(
            status.message().contains(expected),
            "{:?} does not say {expected:?}",
            status.message()
        );
        assert!(!reason(&status).is_empty(), "no machine-readable reason: {status:?}");
    }
    still_serves(cluster).await;
}

async fn still_serves(cluster: &TestCluster) {
    let mut client = cluster.client(0).await;
    let name = "still-serving";
    assert!(client.lock(good(name)).await.expect("it serves").into_inner().success);
    let unlock =
        UnlockRequest { resource_id: name.into(), client_id: "me".into(), ..Default::default() };
    assert!(client.unlock(unlock).await.expect("it serves").into_inner().success);
}

fn acquire(session: u64, ticket: u64, names: &[&str]) -> Acquire {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    Acquire { session, ticket, names, ..Default::default() }
}

fn error_reason(outcome: Outcome) -> String {
    match outcome {
        Outcome::Error(error) => error.reason,
        other => panic!("no error: {other:?}"),
    }
}

#[tokio::test]
async fn empty_names_and_owners_are_rejected() {
    let cluster = single_server().await;
    assert_rejected(&cluster, [LockRequest { resource_id: "".into(), ..good("k") }], "resource_id")
        .await;
    assert_rejected(&cluster, [LockRequest { client_id: "".into(), ..good("k") }], "client_id")
        .await;
    cluster.end().await;
}

#[tokio::test]
async fn names_over_their_byte_limits_are_rejected() {
    let cluster = single_server().await;
    assert_rejected(&cluster, [good(&"x".repeat(513)), good(&"ü".repeat(257))], "512").await;
    assert_rejected(&cluster, [LockRequest { client_id: "x".repeat(257), ..good("k") }], "256")
        .await;
    assert_rejected(&cluster, [LockRequest { request_id: "x".repeat(257), ..good("k") }], "256")
        .await;
    let longest = "y".repeat(512);
    assert!(
        cluster
            .client(0)
            .await
            .lock(good(&longest))
            .await
            .expect("512 bytes are fine")
            .into_inner()
            .success
    );
    cluster.end().await;
}

#[tokio::test]
async fn names_with_control_or_formatting_characters_are_rejected() {
    let cluster = single_server().await;
    let bad = [
        "a\0b",
        "a\nb",
        "a\u{7f}",
        "a\u{85}",
        "a\u{2028}b",
        "a\u{2029}b",
        "a\u{202e}b",
        "a\u{2066}b",
        "a\u{ffff}",
    ];
    assert_rejected(&cluster, bad.map(good), "resource_id").await;
    cluster.end().await;
}

#[tokio::test]
async fn invalid_utf8_is_rejected() {
    let cluster = single_server().await;
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.address(0)))
        .expect("an address")
        .connect()
        .await
        .expect("it listens");
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await.expect("connected");
    // Three payloads: field 1 with invalid UTF-8, field 1 with a lone surrogate, and bytes that are
    // not protobuf at all.
    for bytes in
        [&[0x0a, 0x02, 0xff, 0xfe][..], &[0x0a, 0x03, 0xed, 0xa0, 0x80][..], &[0xff; 7][..]]
    {
        let path = "/raftlock.v1.RaftLock/Lock".parse().expect("a path");
        let sent: Result<tonic::Response<Vec<u8>>, Status> =
            grpc.unary(tonic::Request::new(bytes.to_vec()), path, RawCodec).await;
        let status = sent.expect_err("no protobuf message");
        assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
        grpc.ready().await.expect("the connection stays open");
    }
    still_serves(&cluster).await;
    cluster.end().await;
}

#[tokio::test]
async fn unusual_lock_names_are_neither_normalized_nor_interpreted() {
    let cluster = single_server().await;
    let mut client = cluster.client(0).await;
    let names = ["é", "e\u{301}", "É", "../x", "'; DROP TABLE log; --", "%s%n", "a/b//c/../../d"];
    for name in names {
        assert!(client.lock(good(name)).await.expect("any text").into_inner().success, "{name:?}");
    }
    let listed = client.list_locks(ListLocksRequest::default()).await.expect("listed").into_inner();
    let mut listed: Vec<String> = listed.locks.into_iter().map(|lock| lock.resource_id).collect();
    let mut names = names.map(str::to_owned).to_vec();
    names.sort();
    listed.sort();
    assert_eq!(listed, names, "each name is a separate lock");
    cluster.end().await;
}

#[tokio::test]
async fn a_ttl_of_0_is_the_default_for_unary_calls_and_an_error_on_a_stream() {
    let cluster = single_server().await;
    let request = LockRequest { ttl_seconds: 0, ..good("k") };
    let granted = cluster.client(0).await.lock(request).await.expect("the default").into_inner();
    assert_eq!((granted.success, granted.remaining_ms), (true, 30_000));
    let mut stream = Stream::open(&cluster, 0).await;
    let open = OpenSession {
        key: 5,
        secret: vec![1; 16].into(),
        owner: "me".into(),
        ..Default::default()
    };
    stream.say([Op::Open(open)]).await;
    match stream.next().await.expect("a response") {
        Event::Error(error) => {
            let said = error.error.expect("why");
            assert_eq!((error.key, said.reason.as_str()), (5, "INVALID_ARGUMENT"));
            assert!(said.message.contains("ttl_ms"), "{}", said.message);
        }
        other => panic!("opened without a TTL: {other:?}"),
    }
    cluster.end().await;
}

#[tokio::test]
async fn out_of_range_ttls_are_rejected() {
    let cluster = single_server().await;
    let ttls = [
        (-1, 0),
        (0, -5),
        (0, 999),
        (24 * 3600 + 1, 0),
        (i64::MAX, 0),
        (0, i64::MAX),
        (i64::MIN, 0),
    ];
    let bad = ttls.map(|(ttl_seconds, ttl_ms)| LockRequest { ttl_seconds, ttl_ms, ..good("k") });
    assert_rejected(&cluster, bad, "between 1 second and 24 hours").await;
    assert_rejected(
        &cluster,
        [LockRequest { ttl_seconds: 5, ttl_ms: 5_000, ..good("k") }],
        "not both",
    )
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn out_of_range_waits_are_rejected() {
    let cluster = single_server().await;
    let bad = [-1, 600_001, i64::MAX].map(|wait_ms| LockRequest { wait_ms, ..good("k") });
    assert_rejected(&cluster, bad, "600000").await;
    cluster.end().await;
}

#[tokio::test]
async fn out_of_range_waits_through_a_follower_are_rejected_without_crashing_it() {
    let cluster = TestCluster::start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = cluster.client(follower).await;
    for wait_ms in [600_001, i64::MAX] {
        let rejected =
            client.lock(LockRequest { wait_ms, ..good("k") }).await.expect_err("it is too long");
        assert_eq!(rejected.code(), Code::InvalidArgument, "{rejected}");
    }
    assert!(client.lock(good("k")).await.expect("it still serves").into_inner().success);
    cluster.end().await;
}

#[tokio::test]
async fn a_wait_without_a_grpc_deadline_times_out_after_wait_ms() {
    let cluster = single_server().await;
    let mut client = cluster.client(0).await;
    client.lock(good("k")).await.expect("granted");
    let waits = LockRequest { client_id: "other".into(), wait_ms: 400, ..good("k") };
    let waited = client.lock(waits).await.expect("OK").into_inner();
    assert!(!waited.success);
    assert_eq!(waited.holder, "me");
    cluster.end().await;
}

#[tokio::test]
async fn trying_a_held_lock_returns_the_holder_instead_of_an_error() {
    let cluster = single_server().await;
    let mut client = cluster.client(0).await;
    let granted = client.lock(good("k")).await.expect("granted").into_inner();
    let held = client
        .lock(LockRequest { client_id: "b".into(), ..good("k") })
        .await
        .expect("OK")
        .into_inner();
    assert!(!held.success && held.remaining_ms > 0);
    assert_eq!((held.holder.as_str(), held.fencing_token), ("me", granted.fencing_token));
    assert_eq!((held.holder_count, held.queue_length), (1, 0));
    cluster.end().await;
}

#[tokio::test]
async fn resuming_an_unknown_session_reports_it_as_lost() {
    let cluster = single_server().await;
    let mut stream = Stream::open(&cluster, 0).await;
    stream
        .say([Op::Resume(ResumeSession {
            key: 3,
            session: 4711,
            secret: vec![1; 16].into(),
            attachment: 1,
            ..Default::default()
        })])
        .await;
    match stream.next().await.expect("a response") {
        Event::Lost(lost) => {
            assert_eq!((lost.key, lost.reason()), (3, session_lost::Reason::Expired))
        }
        other => panic!("{other:?}"),
    }
    // Resuming an existing session with the wrong secret gets the same response.
    let session = stream.session().await;
    let mut thief = Stream::open(&cluster, 0).await;
    thief
        .say([Op::Resume(ResumeSession {
            key: 4,
            session,
            secret: vec![9; 16].into(),
            attachment: 2,
            ..Default::default()
        })])
        .await;
    assert!(matches!(thief.next().await, Ok(Event::Lost(lost)) if lost.key == 4));
    cluster.end().await;
}

#[tokio::test]
async fn a_release_or_renewal_with_the_wrong_fencing_token_or_owner_has_no_effect() {
    let cluster = single_server().await;
    let mut client = cluster.client(0).await;
    let granted = client.lock(good("k")).await.expect("granted").into_inner();
    let tries =
        [("me", granted.fencing_token + 1), ("me", u64::MAX), ("other", granted.fencing_token)];
    for (owner, token) in tries {
        let unlock = UnlockRequest {
            resource_id: "k".into(),
            client_id: owner.into(),
            fencing_token: token,
            ..Default::default()
        };
        let response = client.unlock(unlock).await.expect("OK").into_inner();
        assert!(!response.success && response.message.contains("me"), "{response:?}");
        let renew = RenewRequest {
            resource_id: "k".into(),
            client_id: owner.into(),
            fencing_token: token,
            ..Default::default()
        };
        assert!(!client.renew(renew).await.expect("OK").into_inner().success);
    }
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    let Outcome::Granted(granted) = stream.acquire(session, 1, &["s"]).await else {
        panic!("granted")
    };
    let release = |token| Op::Release(Release { session, ticket: 1, token, acked: 0, keep_ms: 0 });
    stream.say([release(granted.token + 1)]).await;
    assert!(matches!(stream.outcome().await, Outcome::NotHolder(_)));
    for _ in 0..2 {
        stream.say([release(granted.token)]).await;
        let outcome = stream.outcome().await;
        let how = finished::How::Released;
        assert!(
            matches!(outcome, Outcome::Finished(done) if done.how() == how),
            "a retry gets the same response"
        );
    }
    cluster.end().await;
}

#[tokio::test]
async fn releasing_an_unknown_lock_reports_that_it_is_free() {
    let cluster = single_server().await;
    let unlock =
        UnlockRequest { resource_id: "never".into(), client_id: "me".into(), ..Default::default() };
    let response = cluster.client(0).await.unlock(unlock).await.expect("OK").into_inner();
    assert!(!response.success && response.message.contains("free"), "{response:?}");
    cluster.end().await;
}

#[tokio::test]
async fn reusing_a_request_id_with_different_arguments_is_rejected() {
    let cluster = single_server().await;
    let mut client = cluster.client(0).await;
    client.lock(LockRequest { request_id: "r".into(), ..good("k") }).await.expect("granted");
    let other = LockRequest { request_id: "r".into(), mode: Mode::Shared.into(), ..good("k") };
    let status = client.lock(other).await.expect_err("reused");
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::InvalidArgument, "REQUEST_ID_REUSED")
    );
    let longer = LockRequest { request_id: "r".into(), ttl_seconds: 60, ..good("k") };
    assert!(client.lock(longer).await.expect("the TTL may differ").into_inner().success);
    let unlock =
        UnlockRequest { resource_id: "k".into(), client_id: "me".into(), ..Default::default() };
    assert!(client.unlock(unlock).await.expect("held").into_inner().success);
    let late = LockRequest { request_id: "r".into(), ..good("k") };
    let status = client.lock(late).await.expect_err("it comes after its unlock");
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::FailedPrecondition, "REQUEST_ID_FINISHED")
    );

    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    assert!(matches!(stream.acquire(session, 1, &["a"]).await, Outcome::Granted(_)));
    assert_eq!(error_reason(stream.acquire(session, 1, &["b"]).await), "REQUEST_ID_REUSED");
    cluster.end().await;
}

#[tokio::test]
async fn tickets_outside_the_session_window_are_not_executed() {
    let cluster = single_server().await;
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    stream.say([Op::Acquire(Acquire { acked: 10, ..acquire(session, 10, &["a"]) })]).await;
    assert!(matches!(stream.outcome().await, Outcome::Granted(_)));
    let old = stream.acquire(session, 3, &["never"]).await;
    assert!(
        matches!(old, Outcome::Finished(done) if done.how() == finished::How::Forgotten),
        "never executed"
    );
    assert_eq!(error_reason(stream.acquire(session, 10 + 65_536, &["b"]).await), "TICKET_GAP");
    let free = cluster
        .client(0)
        .await
        .get_lock(GetLockRequest { resource_id: "never".into(), ..Default::default() })
        .await
        .expect("read");
    assert_eq!(free.into_inner().holder_count, 0);
    cluster.end().await;
}

#[tokio::test]
async fn an_acquire_with_duplicate_too_many_or_no_names_is_rejected() {
    let cluster = single_server().await;
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    assert_eq!(
        error_reason(stream.acquire(session, 1, &["a", "b", "a"]).await),
        "INVALID_ARGUMENT"
    );
    let many: Vec<String> = (0..65).map(|at| format!("n{at}")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(error_reason(stream.acquire(session, 2, &many).await), "INVALID_ARGUMENT");
    assert_eq!(error_reason(stream.acquire(session, 3, &[]).await), "INVALID_ARGUMENT");
    assert!(
        matches!(stream.acquire(session, 4, &many[..64]).await, Outcome::Granted(_)),
        "64 are fine"
    );
    cluster.end().await;
}

#[tokio::test]
async fn metadata_above_4_kib_is_rejected() {
    let cluster = single_server().await;
    let metadata = [("k".to_owned(), "v".repeat(4_096))].into();
    assert_rejected(&cluster, [LockRequest { metadata, ..good("k") }], "4096").await;
    cluster.end().await;
}

#[tokio::test]
async fn a_waiter_is_rejected_when_the_queue_is_full() {
    let cluster = TestCluster::start_with(1, |config| config.limits.waiters_per_lock_max = 2).await;
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    assert!(matches!(stream.acquire(session, 1, &["k"]).await, Outcome::Granted(_)));
    for ticket in 2..4 {
        let wait = Some(acquire::Wait::WaitForever(true));
        stream.say([Op::Acquire(Acquire { wait, ..acquire(session, ticket, &["k"]) })]).await;
        assert!(matches!(stream.outcome().await, Outcome::Queued(_)));
    }
    let waits = LockRequest { client_id: "late".into(), wait_ms: 1_000, ..good("k") };
    let status = cluster.client(0).await.lock(waits).await.expect_err("full");
    assert_eq!((status.code(), reason(&status).as_str()), (Code::ResourceExhausted, "QUEUE_FULL"));
    cluster.end().await;
}

#[tokio::test]
async fn sessions_and_locks_over_the_limits_are_rejected() {
    let cluster = TestCluster::start_with(1, |config| {
        config.limits.sessions_max = 3;
        config.limits.locks_per_session_max = 2;
    })
    .await;
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    assert!(matches!(stream.acquire(session, 1, &["a", "b"]).await, Outcome::Granted(_)));
    assert_eq!(error_reason(stream.acquire(session, 2, &["c"]).await), "LIMIT_REACHED");
    let mut client = cluster.client(0).await;
    for name in ["u1", "u2"] {
        assert!(client.lock(good(name)).await.expect("granted").into_inner().success);
    }
    let status = client.lock(good("u3")).await.expect_err("too many sessions");
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::ResourceExhausted, "LIMIT_REACHED")
    );
    cluster.end().await;
}

#[tokio::test]
async fn acquires_are_rejected_while_the_proposal_queue_is_full() {
    let cluster = TestCluster::start(3).await;
    let leader = cluster.leader().await;
    let mut stream = Stream::open(&cluster, leader).await;
    let session = stream.session().await;
    let peers: Vec<String> =
        cluster.configs.iter().map(|config| config.peer_listen.clone()).collect();
    cluster.switchboard.isolate(&peers[leader], &peers);
    // The partitioned leader cannot commit, so commands pile up in its queue. A message that does
    // not fit is rejected as a whole.
    let mut ticket = 0;
    let busy = async {
        loop {
            let ops = (0..1_000).map(|at| Op::Acquire(acquire(session, ticket + at, &["k"])));
            stream.say(ops.collect::<Vec<_>>()).await;
            ticket += 1_000;
            while let Ok(event) =
                tokio::time::timeout(Duration::from_millis(1), stream.next()).await
            {
                match event.expect("the stream lives") {
                    Event::Outcome(TicketOutcome {
                        outcome: Some(Outcome::Error(error)), ..
                    }) => {
                        return error;
                    }
                    _ => continue,
                }
            }
        }
    };
    let error = soon("the bound is reached", busy).await;
    assert!(
        ["QUEUE_BUSY", "NOT_LEADER", "NOT_ATTACHED"].contains(&error.reason.as_str()),
        "{error:?}"
    );
    cluster.switchboard.heal();
    cluster.ready().await;
    eventually("it serves again", async || {
        cluster.client(leader).await.lock(good("after")).await.ok()
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn messages_above_64_kib_are_rejected() {
    let cluster = single_server().await;
    let huge = good(&"x".repeat(70_000));
    let status = cluster.client(0).await.lock(huge).await.expect_err("too large");
    assert_eq!(
        (status.code(), reason(&status).as_str()),
        (Code::ResourceExhausted, "MESSAGE_TOO_LARGE")
    );
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    stream
        .say((0..6_000).map(|ticket| Op::Acquire(acquire(session, ticket, &["some-lock-name"]))))
        .await;
    let end = loop {
        match stream.next().await {
            Ok(_) => continue,
            Err(status) => break status,
        }
    };
    assert_eq!(end.code(), Code::ResourceExhausted, "{end:?}");
    still_serves(&cluster).await;
    cluster.end().await;
}

#[tokio::test]
async fn a_huge_or_malformed_grpc_timeout_means_no_deadline() {
    let cluster = TestCluster::start(3).await;
    for at in 0..3 {
        for deadline in ["99999999H", "99999999999H", "18446744073709551615S", "-1S", "H"] {
            let mut request = tonic::Request::new(good(&format!("deadline-{at}-{deadline}")));
            request.metadata_mut().insert("grpc-timeout", deadline.parse().expect("ASCII"));
            let response = cluster.client(at).await.lock(request).await;
            assert!(response.expect("a follower passes it on").into_inner().success, "{deadline}");
        }
    }
}

#[tokio::test]
async fn without_a_quorum_calls_fail_with_retryable_errors() {
    let cluster = TestCluster::start(3).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    let peers: Vec<String> =
        cluster.configs.iter().map(|config| config.peer_listen.clone()).collect();
    for peer in &peers {
        cluster.switchboard.isolate(peer, &peers);
    }
    // If the old leader has proposed the command, the outcome is unknown. Otherwise it was
    // not executed.
    let mut request = tonic::Request::new(good("k"));
    request.set_timeout(Duration::from_secs(1));
    let status = cluster.client(leader).await.lock(request).await.expect_err("no quorum");
    assert!(
        [Code::DeadlineExceeded, Code::Unavailable, Code::Cancelled].contains(&status.code()),
        "{status:?}"
    );
    // A follower soon notices that it cannot reach any other server.
    let status = eventually("the follower reports that it has no leader", async || {
        let status = cluster.client(follower).await.lock(good("k2")).await.expect_err("no leader");
        (status.code() == Code::Unavailable).then_some(status)
    })
    .await;
    assert_eq!(reason(&status), "NO_LEADER");
    assert!(status.get_error_details().retry_info().is_some(), "says when to try again");
    cluster.switchboard.heal();
    cluster.ready().await;
    eventually("it serves again", async || {
        cluster.client(follower).await.lock(good("k2")).await.ok()
    })
    .await;
    cluster.end().await;
}

#[tokio::test]
async fn a_server_that_has_no_cluster_yet_is_not_serving() {
    let cluster = TestCluster::start_with(1, |_| {}).await;
    let mut config = cluster.configs[0].clone();
    let reserved = raftlock_harness::wires::FreePorts::take(3);
    let ports = &reserved.addresses;
    config.data_dir = config.data_dir.with_file_name("alone");
    (config.listen, config.peer_listen) = (ports[0].clone(), ports[1].clone());
    config.seeds = vec![ports[2].clone()];
    config.bootstrap_expect = None;
    let alone = TestCluster::launch(config).await;
    let mut client = alone.client(0).await;
    let status = client.lock(good("k")).await.expect_err("no cluster");
    assert_eq!((status.code(), reason(&status).as_str()), (Code::Unavailable, "NOT_SERVING"));
    assert!(!alone.status(0).ready);
    alone.end().await;
    cluster.end().await;
}

/// The message is filled with operations until its encoded length is just below 64 KiB.
#[tokio::test]
async fn a_message_just_below_the_size_limit_is_accepted() {
    let cluster = single_server().await;
    let mut stream = Stream::open(&cluster, 0).await;
    let session = stream.session().await;
    let mut message = SessionRequest::default();
    let mut ticket = 0;
    while message.encoded_len() < 64 * 1024 - 300 {
        ticket += 1;
        let name = format!("{ticket:0>200}");
        message.ops.push(SessionOp { op: Some(Op::Acquire(acquire(session, ticket, &[&name]))) });
    }
    stream.send.send(message).await.expect("the stream is open");
    for _ in 0..ticket {
        stream.outcome().await;
    }
    cluster.end().await;
}
