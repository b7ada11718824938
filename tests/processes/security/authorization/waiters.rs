//! A waiter that loses its permission leaves the queue and never gets the lock, whichever API and
//! server it uses. The locks that it holds and its other waits are not affected.

use raftlock_harness::batch;
use raftlock_harness::cluster::soon;
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;

use super::*;

const BEFORE: &str = "[billing]\nlock = [\"*\"]\n[reports]\nlock = [\"*\"]\n";
const AFTER: &str = "[billing]\nlock = [\"*\"]\n[reports]\nlock = [\"kept\"]\nshare = [\"*\"]\n";

fn waiting(name: &str, client_id: &str) -> v1::LockRequest {
    let (resource_id, client_id) = (name.to_owned(), client_id.to_owned());
    v1::LockRequest {
        resource_id,
        client_id,
        ttl_seconds: 600,
        wait_ms: 600_000,
        ..Default::default()
    }
}

impl RawClient {
    async fn queue(&mut self, session: u64, ticket: u64, name: &str) {
        let wait = Some(v1::acquire::Wait::WaitForever(true));
        let acquire = v1::Acquire {
            session,
            ticket,
            names: vec![name.to_owned()],
            wait,
            ..Default::default()
        };
        let response = self.ask(Op::Acquire(acquire)).await;
        let Event::Outcome(v1::TicketOutcome {
            outcome: Some(ticket_outcome::Outcome::Queued(_)),
            ..
        }) = response
        else {
            panic!("{response:?}")
        };
    }

    /// Asserts that the next events are exactly a `PERMISSION_DENIED` error and then `Finished`,
    /// both for this ticket.
    async fn is_denied(&mut self, ticket: u64) {
        let mut outcomes = Vec::new();
        while outcomes.len() < 2 {
            let message =
                soon("the wait ends", self.events.message()).await.expect("open").expect("open");
            for event in message.events.into_iter().filter_map(|event| event.event) {
                match event {
                    Event::Outcome(it) if it.ticket == ticket => outcomes.extend(it.outcome),
                    other => panic!("{other:?}"),
                }
            }
        }
        use ticket_outcome::Outcome::{Error, Finished};
        assert!(
            matches!(&outcomes[..], [Error(it), Finished(_)] if it.reason == "PERMISSION_DENIED"),
            "{outcomes:?}"
        );
    }

    async fn get(&mut self, name: &str) -> v1::GetLockResponse {
        let request = v1::GetLockRequest { resource_id: name.to_owned(), ..Default::default() };
        self.locks.get_lock(request).await.expect("it may read").into_inner()
    }

    async fn sees_waiters(&mut self, name: &str, count: usize) {
        let what = format!("{count} wait for {name}");
        eventually(&what, async || (self.get(name).await.waiters.len() == count).then_some(()))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_on_a_session_stream_is_canceled_when_its_permission_is_removed() {
    let (cluster, file) = start(BEFORE).await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    for name in ["lost", "kept"] {
        assert!(billing.lock(name, "w").await.expect("permitted").success);
    }
    let (mut streams, mut absent, mut sdks) = (Vec::new(), Vec::new(), Vec::new());
    for at in 0..3 {
        let mut reports = RawClient::new(&cluster, at, "reports").await;
        let session = reports.open(&[at as u8; 16]).await;
        reports.acquire(session, 1, &[&format!("held{at}")]).await.expect("it is free");
        reports.queue(session, 2, "lost").await;
        reports.queue(session, 3, "kept").await;
        streams.push(reports);

        // This client is disconnected while the ACL file changes.
        let (mut reports, secret) =
            (RawClient::new(&cluster, at, "reports").await, [10 + at as u8; 16]);
        let session = reports.open(&secret).await;
        reports.queue(session, 1, "lost").await;
        absent.push((session, secret));

        let sdk =
            Client::builder().endpoints(&cluster.servers[at].listen).tls(cluster.tls("reports"));
        let sdk = sdk.connect().await.expect("it serves");
        sdks.push((tokio::spawn(sdk.lock("lost").into_future()), sdk));
    }
    billing.sees_waiters("lost", 9).await;

    file.write(AFTER);
    for stream in &mut streams {
        stream.is_denied(2).await;
    }
    for (waiter, _sdk) in sdks {
        let ended = soon("the wait ends", waiter).await.expect("no panic");
        assert_eq!(ended.expect_err("it is denied").kind(), ErrorKind::PermissionDenied);
    }
    for (at, (session, secret)) in absent.into_iter().enumerate() {
        let mut reports = RawClient::new(&cluster, at, "reports").await;
        assert!(matches!(reports.resume(session, &secret).await, Event::Resumed(_)));
        reports.is_denied(1).await;
    }
    billing.sees_waiters("lost", 0).await;
    assert_eq!(billing.get("kept").await.waiters.len(), 3);
    for at in 0..3 {
        assert_eq!(billing.get(&format!("held{at}")).await.holders.len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_unary_call_is_canceled_when_its_permission_is_removed() {
    let (cluster, file) = start(BEFORE).await;
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    for name in ["lost", "shared"] {
        assert!(billing.lock(name, "w").await.expect("permitted").success);
    }
    let (mut calls, mut batches) = (Vec::new(), Vec::new());
    for at in 0..3 {
        let locks = RawClient::new(&cluster, at, "reports").await.locks;
        let whole = waiting("lost", &format!("whole{at}"));
        let poll = waiting("lost", &format!("poll{at}"));
        for request in
            [whole, v1::LockRequest { request_id: "1".to_owned(), answer_ms: 300_000, ..poll }]
        {
            let mut locks = locks.clone();
            calls.push(async move { denied(locks.lock(request).await) });
        }
        // One `Batch` call with two waits. The shared wait stays permitted, so the other must be
        // canceled while the call is still open.
        let (mut locks, id) = (locks.clone(), format!("batch{at}"));
        let shared = v1::LockRequest { mode: v1::Mode::Shared.into(), ..waiting("shared", &id) };
        let operations = [waiting("lost", &id), shared].map(Operation::Lock);
        batches.push(
            async move { batch::outcomes(&mut locks, operations).await.expect("a response") },
        );
    }
    let change = async {
        billing.sees_waiters("lost", 9).await;
        billing.sees_waiters("shared", 3).await;
        file.write(AFTER);
        billing.sees_waiters("lost", 0).await;
        billing.sees_waiters("shared", 3).await;
        billing.locks.unlock(unlock_and_renew("shared", "w", 0).0).await.expect("permitted");
    };
    let all = async { tokio::join!(join_all(calls), join_all(batches), change) };
    let (denials, results, ()) = soon("all calls end", all).await;
    assert_eq!(denials, ["reports does not have permission to lock \"lost\""; 6]);
    for outcomes in results {
        let is_expected = matches!(&outcomes[..], [Outcome::Error(lost), Outcome::Lock(kept)]
            if lost.code == "permission_denied" && kept.success);
        assert!(is_expected, "{outcomes:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_survives_the_rotation_of_an_auth_token() {
    let [old, new] = [(); 2].map(|()| finish(raftlock(["token", "worker"])).exits(0));
    let acl = |principal: &str| format!("{BEFORE}{principal}\nlock = [\"a\"]\n");
    let file = AclFile::new(&acl(&old.stderr));
    let cluster = Processes::start_with_tls(1, &[&file.flag()]).await;
    certify(&cluster, "billing");
    let mut billing = RawClient::new(&cluster, 0, "billing").await;
    assert!(billing.lock("a", "w").await.expect("permitted").success);
    let ca = cluster.ca_only();
    let token_file = ca.path().join("token");
    std::fs::write(&token_file, old.stdout.trim()).expect("written");
    let worker = Client::builder()
        .endpoints(cluster.endpoints())
        .tls(ca.path())
        .auth_token_file(&token_file);
    let worker = worker.connect().await.expect("it has the token");
    let waiter = tokio::spawn(worker.lock("a").into_future());
    billing.sees_waiters("a", 1).await;

    std::fs::write(&token_file, new.stdout.trim()).expect("written");
    file.write(&acl(&new.stderr));
    eventually("the new file applies", async || {
        cluster.log(0).contains("a new rights file is in use").then_some(())
    })
    .await;
    billing.locks.unlock(unlock_and_renew("a", "w", 0).0).await.expect("permitted");
    let guard = soon("the wait ends", waiter).await.expect("no panic").expect("granted");
    guard.release().await.expect("held");
}
