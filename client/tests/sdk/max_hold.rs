//! Tests the maximum hold time. When it is reached, the guard signals a loss and renewals stop. The
//! holder's work may still be running, so the lock stays held on the cluster until the application
//! releases it or the lease expires.

use raftlock::{Error, GuardState, LockBuilder, LockGuard, LostReason};
use raftlock_proto::v1::session_op::Op;
use tokio::time::Instant;

use crate::support::*;

/// Grants the request as the only lock of `session`.
async fn grant(stream: &mut Script, session: u64) {
    stream.open(session).await;
    let ticket = stream.acquire().await.ticket;
    stream.granted(session, ticket, 40 + session).await;
}

async fn overdue(stream: &mut Script, request: LockBuilder) -> LockGuard {
    let acquiring = tokio::spawn(request.ttl(s(9.0)).max_hold(s(1.0)).acquire());
    grant(stream, 1).await;
    let guard = acquiring.await.unwrap().unwrap();
    assert_eq!(guard.lost().await, LostReason::MaxHold);
    stream.renews = false;
    guard
}

#[tokio::test(start_paused = true)]
async fn reaching_the_limit_stops_renewing_only_that_lock_and_sends_no_release() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let other = stream.grant(&client, "other", s(9.0), 5).await;
    let acquiring = tokio::spawn(client.lock("k").ttl(s(9.0)).max_hold(s(20.0)).acquire());
    grant(&mut stream, 2).await;
    let (guard, granted) = (acquiring.await.unwrap().unwrap(), Instant::now());
    assert!(stream.is_quiet_for(s(19.0)).await);
    assert!(guard.is_held() && guard.remaining() <= s(1.0));
    assert_eq!(guard.lost().await, LostReason::MaxHold);
    assert!((s(19.9)..s(20.1)).contains(&granted.elapsed()));
    assert_eq!(guard.loss_detail().unwrap(), "it reached its maximum hold time of 20s");

    stream.renews = false;
    while granted.elapsed() < s(60.0) {
        let renewal = stream.renew().await;
        assert!(renewal.sessions == [1] || granted.elapsed() < s(20.1), "{renewal:?}");
        stream.renewed(renewal.number, &renewal.sessions).await;
    }
    assert!(other.is_held());
}

#[tokio::test(start_paused = true)]
async fn release_or_finish_after_the_limit_frees_the_lock_and_reports_the_loss() {
    for marks_done in [false, true] {
        let (_net, mut server, client) = pair().await;
        let mut stream = open_stream(&mut server, &client).await;
        let guard = overdue(&mut stream, client.lock("k")).await;
        let ending = if marks_done {
            tokio::spawn(guard.finish(s(60.0)))
        } else {
            tokio::spawn(guard.release())
        };
        assert_eq!(stream.release().await.keep_ms, 0);
        assert!(!ending.is_finished());
        stream.finished(1, 1).await;
        assert!(matches!(ending.await.unwrap(), Err(Error::Lost(LostReason::MaxHold))));
        assert_eq!(stream.close().await.session, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_neither_frees_nor_awaits_a_lock_past_its_maximum_hold_time() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = overdue(&mut stream, client.lock("k")).await;
    let closing = tokio::spawn(async move { client.close().await });
    assert!(stream.is_quiet_for(s(0.1)).await && closing.is_finished());
    assert_eq!(guard.state(), GuardState::Lost(LostReason::MaxHold));
    drop(guard);
    stream.release().await;
}

/// A lock delay keeps a lost lock from other clients for a while. A release or a close would skip
/// it, so neither is sent.
#[tokio::test(start_paused = true)]
async fn a_lock_past_its_maximum_hold_time_keeps_its_lock_delay() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let guard = overdue(&mut stream, client.lock("k").lock_delay(s(30.0))).await;
    let began = Instant::now();
    assert!(matches!(guard.release().await, Err(Error::Lost(LostReason::MaxHold))));
    client.close().await;
    assert!(began.elapsed() < s(0.1));
    stream.ends().await;
}

#[tokio::test(start_paused = true)]
async fn aborted_work_leaves_its_lease_to_expire() {
    let hang = async |_: &LockGuard| std::future::pending::<Result<(), Error>>().await;
    for call in ["with_lock", "once", "every", "lead"] {
        let net = Net::default();
        let (mut server, client) =
            (net.server("a:1"), net.builder("a:1").default_max_hold(s(1.0)).lazy().unwrap());
        let mut stream = open_stream(&mut server, &client).await;
        let request = client.lock("k");
        let working = tokio::spawn(async move {
            match call {
                "with_lock" => request.with_lock(hang).await.map(drop),
                "once" => request.once(s(60.0), hang).await.map(drop),
                "every" => request.every(s(60.0), hang).await.map(drop),
                _ => request.lead(hang).await.map(drop),
            }
        });
        grant(&mut stream, 1).await;
        stream.renews = false;
        if call == "lead" {
            assert!(
                matches!(stream.op().await, Some(Op::Open(_))),
                "`lead` must not release first"
            );
        } else {
            assert!(
                matches!(working.await.unwrap(), Err(Error::Lost(LostReason::MaxHold))),
                "{call}"
            );
            client.close().await;
            stream.ends().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_can_disable_the_default_limit_but_cannot_set_it_to_zero() {
    let net = Net::default();
    let (mut server, client) =
        (net.server("a:1"), net.builder("a:1").default_max_hold(s(1.0)).lazy().unwrap());
    let mut stream = open_stream(&mut server, &client).await;
    assert!(matches!(client.lock("k").max_hold(s(0.0)).await, Err(Error::InvalidArgument(_))));
    let acquiring = tokio::spawn(client.lock("k").max_hold(std::time::Duration::MAX).acquire());
    grant(&mut stream, 1).await;
    let guard = acquiring.await.unwrap().unwrap();
    assert!(stream.is_quiet_for(s(100.0)).await && guard.is_held());
}
