//! A follower that applies no entries ends its watches, because they would be stale. Ordinary
//! conditions end no watch, and move no session.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::try_join_all;
use raftlock::{Client, EventFilter, EventReceiver, LockEvent, LockGuard};
use raftlock_harness::raw::lock;
use raftlock_proto::v1::WatchRequest;
use raftlock_proto::v1::watch_request::What;
use raftlock_sim::world::scenario::{Cluster, Load, Server, assert_elapsed, now, scenario};
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::slow_disks::stall_repeatedly;
use crate::stalls::connected;
use crate::transfers::transfer_to;

const SECOND: Duration = Duration::from_secs(1);

/// How often an idle watch sends an empty message.
const KEEPALIVE: Duration = Duration::from_secs(5);

/// One step of the simulation.
const STEP: Duration = Duration::from_millis(5);

/// Opens a watch without the SDK, which would hide a restart. The task returns the status that ends
/// the watch.
fn watch(cluster: &Cluster, server: Server) -> JoinHandle<Status> {
    let mut client = cluster.raw_client(server);
    spawn_local(async move {
        let request = WatchRequest { what: Some(What::Prefix("idle/".to_owned())) };
        let mut messages = client.watch(request).await.expect("the watch opens").into_inner();
        loop {
            if let Err(status) = messages.message().await {
                return status;
            }
        }
    })
}

/// Drops the leader's connections to `follower`, as a firewall does. The follower's own connections
/// keep working.
fn block_inbound(cluster: &Cluster, follower: Server) {
    cluster.block_connections(follower);
    let inbound = cluster.connections(follower).into_iter().filter(|link| link.ends[1] == follower);
    inbound.for_each(|link| link.silence());
}

/// Asserts that the watches on `servers` survive `event`. Their keepalives are due in each step of
/// the event's first 200 ms.
async fn assert_watches_survive(cluster: &Cluster, servers: &[Server], event: impl AsyncFnOnce()) {
    let began = now();
    let mut watches = Vec::new();
    for _ in 0..40 {
        watches.extend(servers.iter().map(|server| watch(cluster, server)));
        sleep(STEP).await;
    }
    sleep(began + 2 * KEEPALIVE - now()).await;

    event().await;
    sleep(3 * KEEPALIVE).await;

    if let Some(ended) = watches.into_iter().find(JoinHandle::is_finished) {
        panic!("a watch ended: {:?}", ended.await);
    }
}

/// A fault that keeps a follower from applying entries.
#[derive(Clone, Copy)]
enum Fault {
    Firewall,
    Mtu,
}

impl Fault {
    /// Injects the fault, and then acquires the lock `k` through the leader. The entry is large.
    async fn inject(self, cluster: &Cluster, leader: Server, follower: Server) -> LockGuard {
        match self {
            Fault::Firewall => block_inbound(cluster, follower),
            Fault::Mtu => cluster.drop_large_packets(follower),
        }
        let holder = cluster.client_of("holder", &[leader]);
        holder.lock("k").metadata("note", "x".repeat(4_000)).await.expect("granted")
    }
}

/// Returns a client that uses `follower`, but also knows `other`. The SDK would prefer the leader.
async fn client_on(cluster: &Cluster, follower: Server, other: Server) -> (Client, EventReceiver) {
    let (sender, events) = raftlock::event_queue(EventFilter::All);
    let builder = cluster.client_builder(&[follower, other]).owner("watcher").event_queue(sender);
    let client = builder.lazy().expect("valid settings");

    cluster.block_connections(other);
    client.wait_for_server().await.expect("a stream");
    client.get("k").await.expect("a response");
    cluster.allow_connections(other);
    (client, events)
}

/// The reasons of a client's failovers so far.
fn failovers(events: &mut EventReceiver) -> Vec<String> {
    let next = || std::future::poll_fn(|context| events.poll(context)).now_or_never().flatten();
    let reason = |event| match event {
        LockEvent::Failover { reason, .. } => Some(reason),
        _ => None,
    };
    std::iter::from_fn(next).filter_map(reason).collect()
}

#[test]
fn a_follower_that_the_leader_cannot_dial_ends_its_watches() {
    scenario(async |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        let mut client = cluster.raw_client(follower);
        client.lock(lock("before", "a")).await.expect("granted");
        let stale = watch(cluster, follower);
        let others = [watch(cluster, leader), watch(cluster, other)];
        sleep(SECOND / 5).await;

        let blocked = now();
        let _guard = Fault::Firewall.inject(cluster, leader, follower).await;
        let status = timeout(30 * SECOND, stale).await.expect("the watch ends").expect("no panic");
        assert_eq!(status.code(), Code::Unavailable);
        assert!(status.message().contains("too far behind the leader"), "{status}");
        assert_elapsed(blocked, 1_000..1_600);

        assert!(!others.iter().any(JoinHandle::is_finished));
        assert!(cluster.status(follower).ready);
        assert!(
            client.lock(lock("after", "a")).await.expect("still forwarded").into_inner().success
        );
    });
}

#[test]
fn such_a_follower_keeps_its_watches_while_nothing_changes() {
    scenario(async |cluster| {
        let [_, follower, _] = connected(cluster).await;
        assert_watches_survive(cluster, &[follower], async || block_inbound(cluster, follower))
            .await;
    });
}

#[test]
fn a_long_election_timeout_extends_the_limit() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.election_max = 8 * SECOND);
        let [leader, follower, _] = connected(cluster).await;
        let stale = watch(cluster, follower);
        sleep(SECOND).await;

        let blocked = now();
        let _guard = Fault::Firewall.inject(cluster, leader, follower).await;
        timeout(30 * SECOND, stale).await.expect("the watch ends").expect("no panic");
        assert_elapsed(blocked, 8_000..8_600);
    });
}

fn assert_sdk_watches_resume(fault: Fault) {
    scenario(async move |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        let (without_session, _) = client_on(cluster, follower, other).await;
        let (with_session, mut events) = client_on(cluster, follower, other).await;
        let (not_watching, mut bystanders_events) = client_on(cluster, follower, other).await;
        let held = with_session.lock("held").await.expect("granted");
        let bystanders = not_watching.lock("bystander").await.expect("granted");
        let mut watches = [without_session.watch("k"), with_session.watch("k")];
        for watch in &mut watches {
            assert!(watch.next().await.expect("the first state").is_free());
        }

        let guard = fault.inject(cluster, leader, follower).await;
        let changed = now();
        for watch in &mut watches {
            let state = timeout(30 * SECOND, watch.next())
                .await
                .expect("the watch resumes")
                .expect("a state");
            assert_eq!(state.holder().map(|holder| holder.token), Some(guard.token()));
            assert_elapsed(changed, 1_000..1_800);
        }

        assert!(held.is_held() && bystanders.is_held());
        assert_eq!(
            failovers(&mut events),
            ["server unavailable: too far behind the leader (NOT_SERVING)"]
        );
        assert_eq!(failovers(&mut bystanders_events), [""; 0]);
    });
}

#[test]
fn sdk_watches_leave_a_follower_behind_a_firewall() {
    assert_sdk_watches_resume(Fault::Firewall);
}

#[test]
fn sdk_watches_leave_a_follower_with_a_wrong_mtu() {
    assert_sdk_watches_resume(Fault::Mtu);
}

#[test]
fn a_new_watch_leaves_a_stuck_follower_after_one_attempt() {
    scenario(async |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        let (client, _) = client_on(cluster, follower, other).await;
        let held = client.lock("held").await.expect("granted");
        let guard = Fault::Firewall.inject(cluster, leader, follower).await;

        let opened = now();
        let state = timeout(30 * SECOND, client.watch("k").next()).await.expect("the watch opens");
        assert_eq!(
            state.expect("a state").holder().map(|holder| holder.token),
            Some(guard.token())
        );
        assert_elapsed(opened, 2_000..3_000);
        assert!(held.is_held());
    });
}

/// Holds `count` locks for more than a TTL. Their resume exceeds one packet if there are many.
fn assert_locks_survive_on_the_stuck_server(fault: Fault, count: usize) {
    scenario(async move |cluster| {
        let [leader, follower, _] = connected(cluster).await;
        let client = cluster.client_of("watcher", &[follower]);
        let acquires = (0..count).map(|number| client.lock(format!("held/{number}")).into_future());
        let held = try_join_all(acquires).await.expect("granted");
        let mut watch = client.watch("k");
        assert!(watch.next().await.expect("the first state").is_free());

        let _guard = fault.inject(cluster, leader, follower).await;
        timeout(45 * SECOND, watch.next()).await.expect_err("no server can serve the watch");
        assert!(held.iter().all(LockGuard::is_held));
    });
}

#[test]
fn a_client_that_lists_only_the_stuck_server_keeps_its_lock() {
    assert_locks_survive_on_the_stuck_server(Fault::Firewall, 1);
}

#[test]
fn a_client_that_lists_only_a_server_with_a_wrong_mtu_keeps_many_locks() {
    assert_locks_survive_on_the_stuck_server(Fault::Mtu, 300);
}

/// The follower ends all watches at the same time. If the clients then moved their sessions, the
/// resumes would fill a large packet on the follower's one connection to the leader, and block it.
#[test]
fn dozens_of_watching_clients_keep_their_locks_on_a_follower_with_a_wrong_mtu() {
    const CLIENTS: u32 = 60;
    const TTL: Duration = Duration::from_secs(10);
    scenario(async |cluster| {
        let [leader, follower, _] = connected(cluster).await;
        let mut held = Vec::new();
        for number in 0..CLIENTS {
            let client = cluster.client_of("watcher", &[follower]);
            let acquire = |lock| client.lock(format!("{number}/{lock}")).ttl(TTL).into_future();
            held.extend(try_join_all((0..15).map(acquire)).await.expect("granted"));
            let mut watch = client.watch("k");
            spawn_local(async move { while watch.next().await.is_ok() {} });
            // Spreads the renewals, which then stay small.
            sleep(TTL / 3 / CLIENTS).await;
        }

        cluster.merge_writes();
        let _guard = Fault::Mtu.inject(cluster, leader, follower).await;
        sleep(2 * TTL).await;
        assert_eq!(held.iter().filter(|guard| !guard.is_held()).count(), 0, "locks were lost");
    });
}

/// The first leader has never heard from a leader, and its successor last heard from one before its
/// own term.
#[test]
fn transfers_end_no_watch() {
    scenario(async |cluster| {
        let servers @ [leader, follower, _] = connected(cluster).await;
        for target in [follower, leader] {
            let transfer = async || {
                drop(cluster.change(leader, transfer_to(target)).await.expect("transferred"))
            };
            assert_watches_survive(cluster, &servers, transfer).await;
        }
    });
}

#[test]
fn an_election_ends_no_watch() {
    scenario(async |cluster| {
        let [leader, followers @ ..] = connected(cluster).await;
        assert_watches_survive(cluster, &followers, async || cluster.kill(leader).await).await;
    });
}

#[test]
fn fsyncs_of_1_s_end_no_watch() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| {
            settings.fsync_time = SECOND;
            settings.config.snapshot_log_bytes = 1_000;
        });
        let servers = connected(cluster).await;
        let client = cluster.client("a");
        let load = async || {
            for _ in 0..5 {
                client.lock("k").await.expect("granted").release().await.expect("released");
            }
        };
        assert_watches_survive(cluster, &servers, load).await;
    });
}

#[test]
fn a_round_trip_of_200_ms_ends_no_watch() {
    scenario(async |cluster| {
        let servers = connected(cluster).await;
        cluster.set_round_trip(SECOND / 5).await;
        let load = async || {
            let load = Load::start(cluster);
            sleep(KEEPALIVE).await;
            load.finish().await;
        };
        assert_watches_survive(cluster, &servers, load).await;
    });
}

/// Opens a watch every 300 ms during `time`, beside a session and steady changes. Asserts that no
/// watch ends, and that the session stays on the follower.
async fn assert_nothing_moves(
    cluster: &Cluster,
    [leader, follower, other]: [Server; 3],
    time: Duration,
) {
    let (client, mut events) = client_on(cluster, follower, other).await;
    let held = client.lock("held").await.expect("granted");
    let open_watch = watch(cluster, follower);
    open_watches_beside_changes(cluster, leader, &client, time).await;

    assert!(!open_watch.is_finished(), "the watch ended: {:?}", open_watch.await);
    assert_eq!(failovers(&mut events), [""; 0]);
    assert!(held.is_held());
}

async fn open_watches_beside_changes(
    cluster: &Cluster,
    leader: Server,
    client: &Client,
    time: Duration,
) {
    let writer = cluster.client_of("writer", &[leader]);
    spawn_local(async move {
        loop {
            drop(writer.lock("k").await.expect("granted"));
            sleep(SECOND / 5).await;
        }
    });

    let began = now();
    let mut watches = Vec::new();
    while now() - began < time {
        watches.push(client.watch("idle"));
        sleep(SECOND * 3 / 10).await;
    }
}

#[test]
fn a_followers_stalls_of_3_s_move_no_session() {
    scenario(async |cluster| {
        let [leader, follower, other] = connected(cluster).await;
        stall_repeatedly(cluster, vec![follower]);
        let (client, mut events) = client_on(cluster, follower, other).await;
        let held = client.lock("held").await.expect("granted");
        open_watches_beside_changes(cluster, leader, &client, 22 * SECOND).await;

        assert!(held.is_held());
        for reason in failovers(&mut events) {
            assert!(reason.contains("too far behind"), "only watches may fail over: {reason}");
        }
    });
}

#[test]
fn shared_stalls_of_3_s_end_no_watch() {
    scenario(async |cluster| {
        let servers = connected(cluster).await;
        let client = cluster.client("a");
        let load = async || {
            stall_repeatedly(cluster, servers.to_vec());
            let began = now();
            while now() - began < 15 * SECOND {
                drop(client.lock("k").await.expect("granted"));
                sleep(SECOND / 5).await;
            }
        };
        assert_watches_survive(cluster, &servers, load).await;
    });
}

#[test]
fn a_followers_fsyncs_of_1_s_end_no_watch_and_move_no_session() {
    scenario(async |cluster| {
        let servers @ [_, follower, _] = connected(cluster).await;
        cluster.configure(follower, |settings| settings.fsync_time = SECOND);
        cluster.restart(follower).await;
        cluster.until_ready().await;
        sleep(5 * SECOND).await;
        assert_nothing_moves(cluster, servers, 22 * SECOND).await;
    });
}

#[test]
fn a_round_trip_of_200_ms_moves_no_session() {
    scenario(async |cluster| {
        let servers = connected(cluster).await;
        cluster.set_round_trip(SECOND / 5).await;
        assert_nothing_moves(cluster, servers, 10 * SECOND).await;
    });
}

#[test]
fn a_follower_that_needs_a_snapshot_ends_its_watches_and_serves_them_again_afterwards() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let [leader, _, follower] = connected(cluster).await;
        let stale = watch(cluster, follower);
        let client = cluster.client_of("watcher", &[follower]);
        let held = client.lock("held").await.expect("granted");
        let mut watch = client.watch("k");
        assert!(watch.next().await.expect("the first state").is_free());

        let guard = Fault::Mtu.inject(cluster, leader, follower).await;
        crate::fill_until_purged(cluster, leader).await;
        assert!(cluster.status(follower).applied_index < cluster.status(leader).purged_index);
        let status = timeout(5 * SECOND, stale).await.expect("the watch ends").expect("no panic");
        assert!(status.message().contains("too far behind the leader"), "{status}");
        cluster.restore_mtu();

        let state = timeout(30 * SECOND, watch.next())
            .await
            .expect("the watch continues")
            .expect("a state");
        assert_eq!(state.holder().map(|holder| holder.token), Some(guard.token()));
        assert!(held.is_held());
    });
}
