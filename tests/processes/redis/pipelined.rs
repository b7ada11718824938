//! Pipelined Redis commands whose replies must wait for an earlier, slow command on the
//! same connection.

use raftlock_harness::cluster::{eventually, soon};

use super::calls::{DEL, Rig, SET_NX, SET_NX_BRIEFLY, receive};
use super::resp::Reply;

/// The slow command. The gateway turns it into a `Renew` call, which the test holds back.
const SLOW: &[&str] = &["PEXPIRE", "other", "900000"];

async fn start() -> Rig {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(&["SET", "other", "1", "NX", "EX", "600"]).await, Reply::Okay);
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reply_that_waited_does_not_promise_a_lease_that_has_expired() {
    let adopt: &[&str] = &["SET", "job", "1", "NX", "PX", "1000", "GET"];
    for (command, success) in [(SET_NX_BRIEFLY, Reply::Okay), (adopt, Reply::Text("1".to_owned()))]
    {
        let mut rig = start().await;
        if command == adopt {
            assert_eq!(rig.ann(&["SET", "job", "1", "NX", "PX", "2000"]).await, Reply::Okay);
        }
        let tokens_before = rig.holder().await.map(|holder| holder.token);
        let mut trap = rig.interceptor.trap("Renew");
        rig.ann.send(SLOW).await.expect("the gateway is up");
        let mut slow = trap.next().await;
        rig.ann.send(command).await.expect("the gateway is up");
        if tokens_before.is_none() {
            rig.wait_for_grants(2).await;
        }
        let other: &[&str] = &["SET", "job", "2", "NX", "EX", "600"];
        eventually("Bob acquires the lock", async || {
            (rig.bob(other).await == Reply::Okay).then_some(())
        })
        .await;
        drop(trap);
        slow.fail();
        soon("a reply", rig.ann.receive()).await.expect("the gateway is up");
        assert_ne!(soon("a reply", rig.ann.receive()).await.expect("the gateway is up"), success);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_does_not_wait_for_a_slow_command_on_another_lock() {
    let mut rig = start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    let mut trap = rig.interceptor.trap("Renew");
    rig.ann.send(SLOW).await.expect("the gateway is up");
    let mut slow = trap.next().await;
    rig.ann.send(DEL).await.expect("the gateway is up");
    eventually("the lock is released", async || rig.holder().await.is_none().then_some(())).await;
    drop(trap);
    slow.fail();
    assert_eq!(
        [receive(&mut rig.ann).await, receive(&mut rig.ann).await],
        [Reply::Integer(1), Reply::Integer(1)]
    );
}

/// The gateway may report an acquire as successful only while the lease is running, so it renews
/// the lease if the reply is delayed. It must do so while the reply waits, not just before sending
/// it. Otherwise each renewal would delay the later replies until they needed renewals too, and the
/// connection would never catch up.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lease_is_renewed_while_its_reply_waits() {
    let mut rig = start().await;
    let mut trap = rig.interceptor.trap("Renew");
    rig.ann.send(SLOW).await.expect("the gateway is up");
    let mut held_back = vec![trap.next().await];
    rig.ann.send(SET_NX_BRIEFLY).await.expect("the gateway is up");
    let renewal = async {
        while !held_back.iter().any(|call| call.mentions("job")) {
            held_back.push(trap.next().await);
        }
    };
    tokio::select! {
        biased;
        reply = rig.ann.receive() => panic!("the slow command ended first: {reply:?}"),
        () = renewal => {}
    }
}
