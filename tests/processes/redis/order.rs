//! A client gives up on a command, and continues on another connection to the same gateway. See
//! `calls.rs` for Ann and Bob.

use std::time::Duration;

use raftlock_harness::cluster::{eventually, soon};
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, LockRequest};
use tokio::time::sleep;

use super::abandoned::{TIMEOUT, assert_too_late, hang_up, send};
use super::calls::{DEL, EXTEND_TO_ONE_HOUR, REENTER_JOB, RELEASES, Rig, SET_NX, connect, receive};
use super::resp::Reply;
use crate::support::{CALM, Processes};

const SHORTEN: &[&str] = &["PEXPIRE", "job", "60000"];

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_command_does_not_overtake_an_earlier_release_or_shorter_ttl() {
    let mut rig = Rig::start().await;
    let get: &[&str] = &["GET", "job"];
    for (abandoned, slow, next, expected) in [
        (RELEASES[0], "GetLock", SET_NX, Reply::Okay),
        (RELEASES[0], "GetLock", REENTER_JOB, Reply::Integer(1)),
        (RELEASES[0], "Unlock", REENTER_JOB, Reply::Integer(1)),
        (DEL, "Unlock", get, Reply::Nil),
        (DEL, "Unlock", EXTEND_TO_ONE_HOUR, Reply::Integer(0)),
        (SHORTEN, "GetLock", EXTEND_TO_ONE_HOUR, Reply::Integer(1)),
        (SHORTEN, "Renew", EXTEND_TO_ONE_HOUR, Reply::Integer(1)),
    ] {
        assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
        sleep(TIMEOUT).await;
        let (mut impatient, mut trap) =
            (connect(&rig.gateways[0]).await, rig.interceptor.trap(slow));
        send(&mut impatient, &[abandoned]).await;
        let mut call = trap.next().await;
        drop(trap);
        send(&mut rig.ann, &[next]).await;
        // Time to overtake.
        sleep(TIMEOUT).await;
        let response = call.execute().await;
        call.respond(response);
        assert_eq!(receive(&mut rig.ann).await, expected, "{next:?} after {abandoned:?}");
        assert_eq!(receive(&mut impatient).await, Reply::Integer(1));
        let is_held =
            rig.holder().await.is_some_and(|holder| holder.remaining > Duration::from_secs(60));
        assert_eq!(
            is_held,
            matches!(expected, Reply::Okay | Reply::Integer(1)),
            "{next:?} after {abandoned:?}"
        );
        rig.bob(DEL).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_read_that_waited_for_another_command_does_not_report_an_expired_hold() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(&["SET", "job", "1", "NX", "PX", "2000"]).await, Reply::Okay);
    let (mut other, mut trap) = (connect(&rig.gateways[0]).await, rig.interceptor.trap("GetLock"));
    send(&mut other, &[&["DELEX", "job", "IFEQ", "3"]]).await;
    let mut slow = trap.next().await;
    send(&mut rig.ann, &[&["GET", "job"]]).await;
    let mut read = trap.next().await;
    read.respond(read.execute().await);
    let acquire: &[&str] = &["SET", "job", "2", "NX", "EX", "600"];
    eventually("Bob acquires the lock", async || {
        (rig.bob(acquire).await == Reply::Okay).then_some(())
    })
    .await;
    drop(trap);
    slow.fail();
    assert_ne!(
        soon("a reply", rig.ann.receive()).await.expect("the gateway is up"),
        Reply::Text("1".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_script_that_cannot_renew_all_its_locks_releases_the_rest() {
    const RENEW_OR_RELEASE: &str = "if redis.call('EXISTS', 'job', 'task') < 2 then return -redis.call('DEL', 'job') end \
                                    return redis.call('EXPIRE', 'job', 900) + redis.call('EXPIRE', 'task', 900)";
    let mut rig = Rig::start().await;
    for key in ["job", "task"] {
        assert_eq!(rig.ann(&["SET", key, "1", "NX", "EX", "600"]).await, Reply::Okay);
    }
    let mut trap = rig.interceptor.trap("Batch");
    send(&mut rig.ann, &[&["EVAL", RENEW_OR_RELEASE, "2", "job", "task"]]).await;
    let mut renewal = trap.next().await;
    assert_eq!(rig.bob(&["DEL", "task"]).await, Reply::Integer(1));
    drop(trap);
    renewal.fail();
    assert_eq!(receive(&mut rig.ann).await, Reply::Integer(-1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unanswered_release_is_resent_before_later_commands_unless_the_lease_was_renewed() {
    let mut rig = Rig::start().await;
    for is_renewed in [false, true] {
        assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
        let token = rig.holder().await.expect("held").token;
        let trap = rig.interceptor.trap("Unlock GetLock");
        send(&mut rig.ann, &[RELEASES[0]]).await;
        let reply =
            soon("the gateway gives up", rig.ann.receive()).await.expect("the gateway is up");
        assert!(
            matches!(&reply, Reply::Error(error) if error.starts_with("NOLEADER")),
            "{reply:?}"
        );
        if is_renewed {
            assert_eq!(rig.bob(EXTEND_TO_ONE_HOUR).await, Reply::Integer(1));
        }
        drop(trap);
        rig.ann = connect(&rig.gateways[0]).await;
        assert_eq!(rig.ann(REENTER_JOB).await, Reply::Integer(if is_renewed { 2 } else { 1 }));
        assert_eq!(rig.holder().await.expect("held").token == token, is_renewed);
        assert_eq!(rig.ann(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_frees_the_late_grant_of_a_closed_connection_unless_the_acquire_is_reentrant() {
    let mut rig = Rig::start().await;
    for acquire in [SET_NX, REENTER_JOB] {
        let (mut impatient, mut trap) =
            (connect(&rig.gateways[0]).await, rig.interceptor.trap("Lock"));
        send(&mut impatient, &[acquire]).await;
        let mut lock = trap.next().await;
        hang_up(&mut impatient, &rig).await;
        send(&mut rig.ann, &[RELEASES[0]]).await;
        sleep(TIMEOUT).await;
        let response = lock.execute().await;
        lock.respond(response);
        let reply = receive(&mut rig.ann).await;
        match acquire == SET_NX {
            true => assert_eq!(reply, Reply::Integer(1)),
            false => assert_too_late(reply),
        }
        assert_eq!(rig.holder().await.is_none(), acquire == SET_NX);
    }
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_leader_undoes_a_canceled_acquire_unless_it_comes_from_a_gateway() {
    let cluster = Processes::start(3, CALM).await;
    let leader = cluster.leader().await;
    let mut client = RaftLockClient::new(cluster.channel(leader).await.expect("the leader is up"));
    let followers = || (0..3).filter(|at| *at != leader);
    followers().for_each(|at| cluster.signal(at, libc::SIGSTOP));
    for id in ["redis", "other"] {
        let mut request = tonic::Request::new(LockRequest {
            resource_id: id.to_owned(),
            client_id: "ann".to_owned(),
            request_id: id.to_owned(),
            ttl_ms: 600_000,
            metadata: [("redis-value".to_owned(), "1".to_owned())].into(),
            ..Default::default()
        });
        request.set_timeout(Duration::from_secs(1));
        client.lock(request).await.expect_err("there is no quorum");
    }
    followers().for_each(|at| cluster.signal(at, libc::SIGCONT));
    let mut holders = async |name: &str| {
        let request = GetLockRequest { resource_id: name.to_owned(), ..Default::default() };
        Some(client.get_lock(request).await.ok()?.into_inner().holder_count)
    };
    eventually("the gateway's acquire is applied", async || {
        (holders("redis").await? == 1).then_some(())
    })
    .await;
    eventually("the other acquire is undone", async || {
        (holders("other").await? == 0).then_some(())
    })
    .await;
    // This write follows any undo in the log.
    let write = LockRequest {
        resource_id: "last".to_owned(),
        client_id: "ann".to_owned(),
        ..Default::default()
    };
    client.lock(write).await.expect("there is a quorum");
    let request = GetLockRequest { resource_id: "redis".to_owned(), ..Default::default() };
    assert_eq!(
        client.get_lock(request).await.expect("there is a quorum").into_inner().holder_count,
        1
    );
}
