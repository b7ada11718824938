//! Each test loses, delays or duplicates one gRPC call between a Redis gateway and its server.
//! There are two Redis clients: Ann uses the gateway whose calls are intercepted, and Bob uses
//! another gateway. Both set the lock's key to the same value, so only fencing tokens can tell
//! their holds apart.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock::{Client, Holder};
use raftlock_harness::cluster::{eventually, soon};
use raftlock_harness::http::metric;
use raftlock_proto::v1::GetLockResponse;

use super::gateway::GatewayProcess;
use super::interceptor::{CaughtCall, Interceptor};
use super::resp::{ACQUIRE, EXTEND, REENTER, RELEASE, RedisConnection, Reply};
use crate::support::cli::Server;

/// Acquires the lock for ten minutes, which is longer than any test runs.
pub(super) const SET_NX: &[&str] = &["SET", "job", "1", "NX", "PX", "600000"];
pub(super) const SET_NX_BRIEFLY: &[&str] = &["SET", "job", "1", "NX", "PX", "1000"];
pub(super) const REENTER_JOB: &[&str] = &["EVAL", REENTER, "1", "job", "1", "600000"];
const ACQUIRES: [&[&str]; 2] = [SET_NX, &["EVAL", ACQUIRE, "1", "job", "1", "600000"]];
pub(super) const DEL: &[&str] = &["DEL", "job"];
pub(super) const RELEASES: [&[&str]; 3] =
    [&["EVAL", RELEASE, "1", "job", "1"], &["DELEX", "job", "IFEQ", "1"], DEL];
pub(super) const EXTEND_TO_ONE_HOUR: &[&str] = &["EVAL", EXTEND, "1", "job", "1", "3600000"];
const EXTEND_TO_TEN_HOURS: &[&str] = &["EVAL", EXTEND, "1", "job", "1", "36000000"];

const MINUTE: Duration = Duration::from_secs(60);

pub(super) struct Rig {
    pub ann: RedisConnection,
    bob: RedisConnection,
    observer: Client,
    pub interceptor: Interceptor,
    pub gateways: [GatewayProcess; 2],
    server: Server,
}

impl Rig {
    pub async fn start() -> Rig {
        let server = Server::start();
        let interceptor = Interceptor::start(&server.address).await;
        let mut gateways =
            [&interceptor.address, &server.address].map(|to| GatewayProcess::new(to));
        gateways.iter_mut().for_each(GatewayProcess::spawn);
        gateways.iter().for_each(GatewayProcess::wait_until_listening);
        let observer = Client::connect(server.address.as_str()).await.expect("the server is up");
        let (ann, bob) = (connect(&gateways[0]).await, connect(&gateways[1]).await);
        Rig { ann, bob, observer, interceptor, gateways, server }
    }

    pub async fn ann(&mut self, command: &[&str]) -> Reply {
        call(&mut self.ann, command).await
    }

    pub async fn bob(&mut self, command: &[&str]) -> Reply {
        call(&mut self.bob, command).await
    }

    /// Sends Ann's command, and catches the gateway's first call of `method`. Runs `meanwhile` with
    /// all retries held back, and then fails the call unless `meanwhile` has responded to it.
    /// Returns Ann's reply and the caught call, which can be delivered later.
    async fn intercept(
        &mut self,
        command: &[&str],
        method: &'static str,
        meanwhile: impl AsyncFnOnce(&mut Rig, &mut CaughtCall),
    ) -> (Reply, CaughtCall) {
        let mut trap = self.interceptor.trap(method);
        self.ann.send(command).await.expect("the gateway is up");
        let mut caught = trap.next().await;
        meanwhile(self, &mut caught).await;
        drop(trap);
        caught.fail();
        (receive(&mut self.ann).await, caught)
    }

    pub async fn holder(&self) -> Option<Holder> {
        self.observer.get("job").await.expect("the server is up").holders.into_iter().next()
    }

    /// Waits until the server has granted `count` locks in total, even if they have expired since.
    pub async fn wait_for_grants(&self, count: u64) {
        let granted = async || metric(&self.server.http, "raftlock_grants_total").await;
        eventually("the lock is granted", async || (granted().await >= count).then_some(())).await;
    }

    /// Waits until the lock is free, and lets Bob acquire it.
    async fn bob_acquires(&mut self) {
        eventually("Bob acquires the lock", async || {
            (self.bob(SET_NX).await == Reply::Okay).then_some(())
        })
        .await;
    }

    /// Releases Ann's hold, and gives Bob a new one with the same value.
    async fn bob_takes_over(&mut self) {
        assert_eq!(self.bob(DEL).await, Reply::Integer(1));
        assert_eq!(self.bob(SET_NX).await, Reply::Okay);
    }

    /// Checks that the lock is held, and that it excludes the clients of both gateways.
    async fn assert_held(&mut self) {
        assert!(self.holder().await.is_some(), "the holder lost its lock");
        assert_eq!(self.ann(SET_NX).await, Reply::Nil);
        assert_eq!(self.bob(SET_NX).await, Reply::Nil);
    }
}

pub(super) async fn connect(gateway: &GatewayProcess) -> RedisConnection {
    let mut connection =
        RedisConnection::open(gateway.address()).await.expect("the gateway listens");
    assert_eq!(call(&mut connection, &["CLIENT", "SETNAME", "worker"]).await, Reply::Okay);
    connection
}

pub(super) async fn call(connection: &mut RedisConnection, command: &[&str]) -> Reply {
    connection.send(command).await.expect("the gateway is up");
    receive(connection).await
}

pub(super) async fn receive(connection: &mut RedisConnection) -> Reply {
    let reply = soon("the gateway replies", connection.receive()).await.expect("the gateway is up");
    assert!(!matches!(&reply, Reply::Error(error) if error.starts_with("NOLEADER")), "{reply:?}");
    reply
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn set_nx_excludes_clients_that_all_use_the_same_value_and_name() {
    let mut rig = Rig::start().await;
    let mut clients = join_all(rig.gateways.iter().cycle().take(16).map(connect)).await;
    for acquire in ACQUIRES.iter().cycle().take(10) {
        let replies = join_all(clients.iter_mut().map(|client| call(client, acquire))).await;
        let count = |wanted: Reply| replies.iter().filter(|reply| **reply == wanted).count();
        assert_eq!((count(Reply::Okay), count(Reply::Nil)), (1, 15), "{replies:?}");
        // Not even the holder's own connection gets the lock again.
        let replies = join_all(clients.iter_mut().map(|client| call(client, acquire))).await;
        assert_eq!(replies, vec![Reply::Nil; 16]);
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lost_unlock_response_never_frees_the_next_holders_lock() {
    let mut rig = Rig::start().await;
    // Cover both paths of a release. If the same connection acquired the lock, the gateway knows
    // the fencing token. Otherwise it reads the lock first.
    for (release, is_own) in
        RELEASES.into_iter().flat_map(|release| [(release, true), (release, false)])
    {
        let acquirer = if is_own { &mut rig.ann } else { &mut rig.bob };
        assert_eq!(call(acquirer, SET_NX).await, Reply::Okay);
        let hand_over = async |rig: &mut Rig, unlock: &mut CaughtCall| {
            unlock.execute().await;
            assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
        };
        let (reply, unlock) = rig.intercept(release, "Unlock", hand_over).await;
        assert_eq!(reply, Reply::Integer(1), "{release:?}");
        unlock.execute().await;
        rig.assert_held().await;
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_retried_release_on_a_slewed_clock_never_frees_the_next_holders_lock() {
    retry_a_release_on_a_slewed_clock(SET_NX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_that_outlasts_its_lease_on_a_slewed_clock_never_frees_the_next_holders_lock() {
    retry_a_release_on_a_slewed_clock(&["SET", "job", "1", "NX", "PX", "3000"]).await;
}

/// Ann's release is executed, Bob acquires the lock, and her gateway's retry arrives three
/// seconds later.
async fn retry_a_release_on_a_slewed_clock(acquire: &[&str]) {
    let mut rig = Rig::start().await;
    assert_eq!(rig.bob(&["GET", "job"]).await, Reply::Nil);
    assert_eq!(rig.ann(acquire).await, Reply::Okay);
    let mut unlocks = rig.interceptor.trap("Unlock");
    rig.ann.send(RELEASES[1]).await.expect("the gateway is up");
    let unlock = unlocks.next().await;
    unlock.execute().await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    let is_old = |holder: &Holder| holder.held > Duration::from_secs(3);
    eventually("three seconds pass", async || rig.holder().await.filter(is_old)).await;

    let mut reads = rig.interceptor.trap("GetLock");
    drop((unlock, unlocks));
    // chrony slows a clock by up to a twelfth. By such a clock, the leader overstates every age.
    let overstate = |lock: &mut GetLockResponse| {
        for ages in lock.holders.iter_mut().filter_map(|holder| holder.ages.as_mut()) {
            ages.grant_ms += ages.grant_ms / 11;
        }
    };
    let slew = async {
        loop {
            let mut read = reads.next().await;
            read.respond(read.execute().await.edit(overstate));
        }
    };
    let reply = tokio::select! {
        reply = soon("the gateway replies", rig.ann.receive()) => reply.expect("the gateway is up"),
        never = slew => never,
    };
    assert!(rig.holder().await.is_some(), "Bob lost his lock, and Ann got {reply:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_retried_release_frees_a_lock_that_was_reacquired_through_another_gateway() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    rig.bob_takes_over().await;
    let is_old = |holder: &Holder| holder.held > Duration::from_secs(2);
    eventually("the hold is clearly older than the release", async || {
        rig.holder().await.filter(is_old)
    })
    .await;
    let (reply, _) = rig.intercept(RELEASES[1], "Unlock", async |_, _| {}).await;
    assert_eq!((reply, rig.holder().await), (Reply::Integer(1), None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_does_not_report_success_if_the_lock_expired_during_a_lost_attempt() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(&["SET", "job", "2", "NX", "PX", "3000"]).await, Reply::Okay);
    let expire = async |rig: &mut Rig, _: &mut CaughtCall| rig.bob_acquires().await;
    assert_eq!(
        rig.intercept(&["DELEX", "job", "IFEQ", "2"], "Unlock", expire).await.0,
        Reply::Integer(0)
    );
    rig.assert_held().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_gateway_stays_connected_to_a_busy_leader_and_gives_up_only_on_acquires() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    let (connections, mut trap) = (rig.interceptor.connections(), rig.interceptor.trap("Lock"));
    let reject_all = async {
        loop {
            trap.next().await.reject_as_busy();
        }
    };
    let reply = tokio::select! {
        reply = rig.ann(&["SET", "task", "1", "NX", "EX", "600"]) => reply,
        never = reject_all => never,
    };
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with("TRYAGAIN")), "{reply:?}");

    for (command, method) in [(EXTEND_TO_ONE_HOUR, "Renew"), (DEL, "Unlock")] {
        let mut trap = rig.interceptor.trap(method);
        rig.ann.send(command).await.expect("the gateway is up");
        for _ in 0..8 {
            trap.next().await.reject_as_busy();
        }
        drop(trap);
        assert_eq!(receive(&mut rig.ann).await, Reply::Integer(1));
    }
    assert_eq!(rig.interceptor.connections(), connections);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_saturated_gateway_rejects_further_acquires_but_still_executes_a_release() {
    const ACQUIRE_ALL: &str = "if redis.call('EXISTS', unpack(KEYS)) > 0 then return 0 end \
                               for _, key in ipairs(KEYS) do redis.call('SET', key, 1, 'EX', 600) end return 1";
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    let mut clients = join_all((0..17).map(|_| connect(&rig.gateways[0]))).await;
    let (excess, running) = clients.split_first_mut().expect("there are clients");
    let keys: Vec<String> = (0..16).map(|key| format!("task-{key}")).collect();
    let acquire: Vec<&str> =
        ["EVAL", ACQUIRE_ALL, "16"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let mut trap = rig.interceptor.trap("GetLock");
    for client in running {
        client.send(&acquire).await.expect("the gateway is up");
    }
    let mut reads = Vec::new();
    while reads.len() < 256 {
        reads.push(trap.next().await);
    }
    excess.send(&["SET", "task", "1", "NX", "EX", "600"]).await.expect("the gateway is up");
    assert_eq!(rig.ann(RELEASES[0]).await, Reply::Integer(1));
    let reply = receive(excess).await;
    assert!(matches!(&reply, Reply::Error(error) if error.starts_with("TRYAGAIN")), "{reply:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_unlock_that_a_proxy_duplicates_never_frees_the_next_holders_lock() {
    let mut rig = Rig::start().await;
    for release in RELEASES {
        assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
        let duplicate = async |rig: &mut Rig, unlock: &mut CaughtCall| {
            unlock.execute().await;
            assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
            let response = unlock.execute().await;
            unlock.respond(response);
        };
        rig.intercept(release, "Unlock", duplicate).await;
        rig.assert_held().await;
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_release_or_renewal_that_arrives_after_a_handover_leaves_the_next_holder_alone() {
    let mut rig = Rig::start().await;
    let commands = RELEASES.map(|release| (release, "Unlock")).into_iter();
    for (command, method) in commands.chain([(EXTEND_TO_ONE_HOUR, "Renew")]) {
        assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
        let deliver_late = async |rig: &mut Rig, caught: &mut CaughtCall| {
            rig.bob_takes_over().await;
            let response = caught.execute().await;
            caught.respond(response);
        };
        let (reply, _) = rig.intercept(command, method, deliver_late).await;
        // The reply should be 0, because the hold is gone. But on a slow machine, the gateway may
        // have retried the `Unlock`. It then assumes that its first attempt released the lock,
        // and replies 1.
        assert!(
            reply == Reply::Integer(0) || method == "Unlock" && reply == Reply::Integer(1),
            "{reply:?}"
        );
        rig.assert_held().await;
        assert!(rig.holder().await.expect("held").remaining < 11 * MINUTE);
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lost_lock_response_is_retried_and_returns_the_same_grant() {
    let mut rig = Rig::start().await;
    for acquire in ACQUIRES {
        let mut granted = None;
        let lose_response = async |rig: &mut Rig, lock: &mut CaughtCall| {
            lock.execute().await;
            granted = rig.holder().await;
            assert_eq!(rig.bob(SET_NX).await, Reply::Nil);
        };
        assert_eq!(rig.intercept(acquire, "Lock", lose_response).await.0, Reply::Okay);
        assert_eq!(rig.holder().await.expect("held").token, granted.expect("held").token);
        rig.assert_held().await;
        assert_eq!(rig.ann(DEL).await, Reply::Integer(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_retried_lock_does_not_mistake_the_next_holders_grant_for_its_own() {
    let mut rig = Rig::start().await;
    let expire = async |rig: &mut Rig, lock: &mut CaughtCall| {
        lock.execute().await;
        rig.bob_acquires().await;
    };
    assert_eq!(rig.intercept(SET_NX_BRIEFLY, "Lock", expire).await.0, Reply::Nil);
    rig.assert_held().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_response_that_arrives_after_the_lease_is_not_reported_as_success() {
    let mut rig = Rig::start().await;
    let respond_late = async |rig: &mut Rig, caught: &mut CaughtCall| {
        let response = caught.execute().await;
        rig.bob_acquires().await;
        caught.respond(response);
    };
    assert_eq!(rig.intercept(SET_NX_BRIEFLY, "Lock", respond_late).await.0, Reply::Nil);
    assert_eq!(rig.bob(DEL).await, Reply::Integer(1));

    // Retry, because the gateway also reports Bob's acquire as failed if the response takes longer
    // than his short lease.
    eventually("Bob acquires the lock", async || {
        (rig.bob(SET_NX_BRIEFLY).await == Reply::Okay).then_some(())
    })
    .await;
    let extend = ["EVAL", EXTEND, "1", "job", "1", "1000"];
    assert_eq!(rig.intercept(&extend, "Renew", respond_late).await.0, Reply::Integer(0));
    rig.assert_held().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_script_does_not_report_two_locks_if_the_first_has_expired_meanwhile() {
    const ACQUIRE_BOTH: &str = "if redis.call('EXISTS', 'job', 'task') > 0 then return 0 end \
                                redis.call('SET', 'job', 1, 'PX', 1000) \
                                redis.call('SET', 'task', 1, 'PX', 600000) return 1";
    let mut rig = Rig::start().await;
    let mut trap = rig.interceptor.trap("Lock");
    rig.ann.send(&["EVAL", ACQUIRE_BOTH, "0"]).await.expect("the gateway is up");
    let mut first = trap.next().await;
    let response = first.execute().await;
    first.respond(response);
    let mut second = trap.next().await;
    rig.bob_acquires().await;
    drop(trap);
    second.fail();
    assert_eq!(receive(&mut rig.ann).await, Reply::Integer(0));
    rig.assert_held().await;
    let is_free = async || (rig.bob(&["GET", "task"]).await == Reply::Nil).then_some(());
    eventually("the second lock is released", is_free).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lock_call_that_arrives_after_its_release_does_not_take_the_lock() {
    let mut rig = Rig::start().await;
    let (reply, lock) = rig.intercept(SET_NX, "Lock", async |_, _| {}).await;
    assert_eq!(reply, Reply::Okay);
    assert_eq!(rig.ann(DEL).await, Reply::Integer(1));
    lock.execute().await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    let token = rig.holder().await.expect("held").token;
    lock.execute().await;
    assert_eq!(rig.holder().await.expect("held").token, token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_late_lock_or_renew_call_never_shortens_a_lease_that_was_extended_since() {
    let mut rig = Rig::start().await;
    let (reply, lock) = rig.intercept(SET_NX, "Lock", async |_, _| {}).await;
    assert_eq!(reply, Reply::Okay);
    let (reply, renew) = rig.intercept(EXTEND_TO_ONE_HOUR, "Renew", async |_, _| {}).await;
    assert_eq!(reply, Reply::Integer(1));
    assert_eq!(rig.ann(EXTEND_TO_TEN_HOURS).await, Reply::Integer(1));
    for late_call in [lock, renew] {
        late_call.execute().await;
        assert!(rig.holder().await.expect("held").remaining > 9 * 60 * MINUTE);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_lost_renew_response_does_not_confirm_a_hold_that_has_ended() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.ann(SET_NX).await, Reply::Okay);
    let hand_over = async |rig: &mut Rig, renew: &mut CaughtCall| {
        renew.execute().await;
        rig.bob_takes_over().await;
    };
    let (reply, renew) = rig.intercept(EXTEND_TO_ONE_HOUR, "Renew", hand_over).await;
    assert_eq!(reply, Reply::Integer(0));
    assert!(rig.holder().await.expect("held").remaining < 11 * MINUTE);
    assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    renew.execute().await;
    assert!(rig.holder().await.is_none(), "a late renewal took the lock");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_lock_of_a_client_that_hung_up_is_kept_because_its_retry_could_be_using_it() {
    let mut rig = Rig::start().await;
    for (acquire, expected) in [(SET_NX, Reply::Okay), (REENTER_JOB, Reply::Integer(1))] {
        rig.ann = connect(&rig.gateways[0]).await;
        let hang_up = async |rig: &mut Rig, lock: &mut CaughtCall| {
            rig.ann.hang_up().await.expect("the gateway is up");
            let response = lock.execute().await;
            lock.respond(response);
        };
        assert_eq!(rig.intercept(acquire, "Lock", hang_up).await.0, expected);
        assert_eq!(rig.bob(DEL).await, Reply::Integer(1));
    }
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn concurrent_acquires_survive_a_lost_batch_response() {
    let mut rig = Rig::start().await;
    let mut clients = join_all((0..8).map(|_| connect(&rig.gateways[0]))).await;
    assert_eq!(rig.ann(&["GET", "job"]).await, Reply::Nil);
    let mut trap = rig.interceptor.trap("Batch");
    // Freeze the gateway, so that it finds all commands waiting and sends them in one batch.
    rig.gateways[0].process().signal(libc::SIGSTOP);
    for client in &mut clients {
        client.send(SET_NX).await.expect("the gateway is up");
    }
    rig.gateways[0].process().signal(libc::SIGCONT);
    let mut caught = trap.next().await;
    drop(trap);
    caught.execute().await;
    caught.fail();
    let replies = join_all(clients.iter_mut().map(receive)).await;
    let count = |wanted: Reply| replies.iter().filter(|reply| **reply == wanted).count();
    assert_eq!((count(Reply::Okay), count(Reply::Nil)), (1, 7), "{replies:?}");
    rig.assert_held().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_acquire_of_a_lock_that_keeps_changing_hands_gets_nil() {
    let mut rig = Rig::start().await;
    assert_eq!(rig.bob(SET_NX).await, Reply::Okay);
    // A gateway normally tries an acquire without reading the lock. This rejection makes Ann's
    // gateway read it first.
    assert_eq!(rig.ann(SET_NX).await, Reply::Nil);
    for acquire in ACQUIRES {
        // Replay a read of a free lock in response to every read, so that the lock always looks
        // free but can never be acquired.
        let (_, free) = rig.intercept(&["GET", "free"], "GetLock", async |_, _| {}).await;
        let mut trap = rig.interceptor.trap("GetLock");
        let mislead = async {
            loop {
                trap.next().await.respond(free.execute().await);
            }
        };
        tokio::select! {
            reply = rig.ann(acquire) => assert_eq!(reply, Reply::Nil),
            () = mislead => {}
        }
    }
}
