//! A retry finds the lock taken, the holder releases it, and then the first attempt arrives. Ann
//! and Bob are as in `calls.rs`.

use raftlock_harness::cluster::soon;
use tokio::task::spawn_blocking;

use super::calls::{DEL, Rig, SET_NX, receive};
use super::interceptor::{CaughtCall, Trap};
use super::resp::Reply;
use crate::support::cli::{finish, raftlock};

/// Loses the first attempt of Ann's acquire while Bob holds the lock. Returns that attempt, and a
/// trap for the gateway's `Unlock`.
async fn lose_attempt(rig: &mut Rig) -> (CaughtCall, Trap) {
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    let mut locks = rig.interceptor.trap("Lock");
    rig.ann.send(SET_NX).await.expect("the gateway is up");
    let mut late = locks.next().await;
    let unlocks = rig.interceptor.trap("Unlock");
    late.fail();
    (late, unlocks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_acquire_that_got_nil_cannot_take_the_lock_later() {
    let mut rig = Rig::start().await;
    let (late, _) = lose_attempt(&mut rig).await;
    assert_eq!(receive(&mut rig.ann).await, Reply::Nil);
    assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    late.execute().await;
    assert_eq!(rig.holder().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_attempt_that_is_granted_before_the_reply_keeps_its_hold() {
    let mut rig = Rig::start().await;
    let (late, mut unlocks) = lose_attempt(&mut rig).await;
    let mut unlock = unlocks.next().await;
    assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    late.execute().await;
    let token = rig.holder().await.expect("held").token;
    drop(unlocks);
    unlock.fail();
    assert_eq!(receive(&mut rig.ann).await, Reply::Okay);
    assert_eq!(rig.holder().await.expect("held").token, token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_attempt_that_cannot_be_canceled_has_an_unknown_outcome() {
    let mut rig = Rig::start().await;
    let _caught = lose_attempt(&mut rig).await;
    let reply = soon("the gateway replies", rig.ann.receive()).await.expect("the gateway is up");
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with("NOLEADER")), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_denied_lock_command_cannot_take_the_lock_later() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    let mut trap = rig.interceptor.trap("Lock");
    let command = raftlock(["lock", "job", "--ttl=1h", "--endpoints", &rig.interceptor.address]);
    let denied = spawn_blocking(|| finish(command));
    let mut late = trap.next().await;
    drop(trap);
    late.fail();
    denied.await.expect("no panic").exits(75);
    assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    late.execute().await;
    assert_eq!(rig.holder().await, None);
}
