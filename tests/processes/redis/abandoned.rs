//! Commands that the gateway is still executing after their Redis client has timed out.
//!
//! Redlock libraries send a release after each failed acquire, and then try again with the same
//! value for the key. So a late release matches the value of the new hold, but must not free it.
//! Likewise, a late command must not shorten a lease that has been renewed since. Ann and Bob are
//! clients of two different gateways; see `calls.rs`.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_harness::cluster::eventually;
use tokio::time::sleep;

use super::calls::{DEL, RELEASES, Rig, SET_NX, call, connect, receive};
use super::resp::{RELEASE, RedisConnection, Reply};

/// How long a client waits for the reply to a release before it tries to acquire again. This is the
/// default of the redsync library.
pub(super) const TIMEOUT: Duration = Duration::from_millis(400);

const SLOW_READ: &[&str] = &["GET", "other"];

pub(super) async fn send(connection: &mut RedisConnection, commands: &[&[&str]]) {
    for command in commands {
        connection.send(command).await.expect("the gateway is up");
    }
}

/// Closes a connection to Ann's gateway, and waits until the gateway has noticed.
pub(super) async fn hang_up(connection: &mut RedisConnection, rig: &Rig) {
    connection.hang_up().await.expect("the gateway is up");
    connect(&rig.gateways[0]).await;
}

#[track_caller]
pub(super) fn assert_too_late(reply: Reply) {
    assert!(
        matches!(&reply, Reply::Error(error) if error.contains("was not released")),
        "{reply:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_with_a_slow_read_does_not_free_the_reacquired_lock() {
    let mut rig = Rig::start().await;
    let releases = RELEASES.into_iter().chain([&["PEXPIRE", "job", "0"][..]]);
    // A client that closes its connection need not wait before it acquires again.
    for (release, closes) in releases.flat_map(|release| [(release, false), (release, true)]) {
        let mut impatient = connect(&rig.gateways[0]).await;
        let mut trap = rig.interceptor.trap("GetLock");
        send(&mut impatient, &[release]).await;
        let mut read = trap.next().await;
        match closes {
            true => hang_up(&mut impatient, &rig).await,
            false => sleep(TIMEOUT).await,
        }
        assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
        drop(trap);
        read.fail();
        assert_too_late(receive(&mut impatient).await);
        assert!(rig.holder().await.is_some(), "the holder lost its lock");
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_behind_a_slow_command_does_not_free_the_reacquired_lock() {
    let mut rig = Rig::start().await;
    let filler = "x".repeat(40_000);
    // Two filler commands fill the gateway's read buffer. The release then waits in the socket,
    // where the gateway cannot see when it arrived.
    for fillers in [0, 2] {
        let mut impatient = connect(&rig.gateways[0]).await;
        let mut trap = rig.interceptor.trap("GetLock");
        send(&mut impatient, &[SLOW_READ]).await;
        let mut read = trap.next().await;
        send(&mut impatient, &vec![&["ECHO", &filler][..]; fillers]).await;
        send(&mut impatient, &[RELEASES[0]]).await;
        sleep(TIMEOUT).await;
        assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
        drop(trap);
        read.fail();
        for _ in 0..=fillers {
            receive(&mut impatient).await;
        }
        assert_too_late(receive(&mut impatient).await);
        assert_eq!(rig.ann(DEL).await, Reply::Integer(1));
    }
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn releases_that_waited_for_a_frozen_gateway_do_not_free_the_reacquired_lock() {
    let mut rig = Rig::start().await;
    let mut clients = join_all((0..20).map(|_| connect(&rig.gateways[0]))).await;
    assert_eq!(rig.ann(SLOW_READ).await, Reply::Nil);
    rig.gateways[0].process().signal(libc::SIGSTOP);
    for _ in 0..20 {
        clients.push(
            RedisConnection::open(rig.gateways[0].address()).await.expect("the kernel accepts"),
        );
    }
    for impatient in &mut clients {
        send(impatient, &[RELEASES[0]]).await;
    }
    sleep(TIMEOUT).await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    rig.gateways[0].process().signal(libc::SIGCONT);
    join_all(clients.iter_mut().map(receive)).await.into_iter().for_each(assert_too_late);
    assert_eq!(rig.ann(RELEASES[0]).await, Reply::Integer(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_slow_release_frees_locks_acquired_before_it_or_in_the_same_pipeline() {
    let (mut rig, long_value) = (Rig::start().await, "v".repeat(1_000));
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    sleep(TIMEOUT).await;
    let mut trap = rig.interceptor.trap("GetLock");
    let acquire: &[&str] = &["SET", "job", &long_value, "NX", "EX", "600"];
    let release: &[&str] = &["EVAL", RELEASE, "1", "job", &long_value];
    send(&mut rig.ann, &[RELEASES[0], SET_NX, RELEASES[0], acquire, release]).await;
    let mut read = trap.next().await;
    sleep(TIMEOUT).await;
    drop(trap);
    read.fail();
    for expected in
        [Reply::Integer(1), Reply::Okay, Reply::Integer(1), Reply::Okay, Reply::Integer(1)]
    {
        assert_eq!(receive(&mut rig.ann).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_abandoned_shorter_ttl_does_not_undo_a_later_renewal() {
    let mut rig = Rig::start().await;
    for (slow, acquirer) in [("GetLock", 0), ("GetLock", 1), ("Renew", 0), ("Renew", 1)] {
        assert_eq!(call(&mut connect(&rig.gateways[acquirer]).await, SET_NX).await, Reply::Okay);
        let mut impatient = connect(&rig.gateways[0]).await;
        let mut trap = rig.interceptor.trap(slow);
        send(&mut impatient, &[&["PEXPIRE", "job", "60000"]]).await;
        let mut caught = trap.next().await;
        // Let later calls through, while the caught call is still held back.
        drop(trap);
        sleep(TIMEOUT).await;
        assert_eq!(rig.bob(&["PEXPIRE", "job", "3600000"]).await, Reply::Integer(1));
        let response = caught.execute().await;
        caught.respond(response);
        // Either reply is acceptable. On a slow machine, the gateway may have retried the held call
        // before the renewal, and then the shortening rightly succeeded.
        let reply = receive(&mut impatient).await;
        let remaining = rig.holder().await.expect("held").remaining;
        assert!(
            remaining > Duration::from_secs(3_000),
            "{slow}: {reply:?}, and {remaining:?} is left"
        );
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_shorter_ttl_with_a_slow_read_succeeds_for_any_gateways_lock() {
    let mut rig = Rig::start().await;
    for acquirer in [0, 1] {
        assert_eq!(call(&mut connect(&rig.gateways[acquirer]).await, SET_NX).await, Reply::Okay);
        sleep(TIMEOUT).await;
        let mut trap = rig.interceptor.trap("GetLock");
        send(&mut rig.ann, &[&["PEXPIRE", "job", "60000"]]).await;
        let mut read = trap.next().await;
        // The response is late too, so the first read makes the lease look new.
        let response = read.execute().await;
        sleep(2 * TIMEOUT).await;
        drop(trap);
        read.respond(response);
        assert_eq!(receive(&mut rig.ann).await, Reply::Integer(1));
        assert!(rig.holder().await.expect("held").remaining <= Duration::from_secs(60));
        assert_eq!(rig.ann(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_closed_connections_release_is_executed_and_its_acquires_are_not() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    let token = rig.holder().await.expect("held").token.get();
    // A closed connection can release only a hold that is clearly older than its command.
    sleep(TIMEOUT).await;
    let mut impatient = connect(&rig.gateways[0]).await;
    let mut trap = rig.interceptor.trap("GetLock");
    // This acquire has the same key as the slow read, so it is still queued behind that read when
    // the client disconnects.
    let acquire: &[&str] = &["SET", "other", "1", "NX", "EX", "600"];
    send(&mut impatient, &[SLOW_READ, acquire, SLOW_READ, acquire, RELEASES[0]]).await;
    let mut read = trap.next().await;
    drop((impatient, trap));
    read.fail();
    eventually("the lock is released", async || rig.holder().await.is_none().then_some(())).await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    assert_eq!(
        rig.holder().await.expect("held").token.get(),
        token + 1,
        "another lock was granted"
    );
}
