//! A simulated client that looks for stale reads. While faults are being injected, it reads lock
//! holders from every server. That includes a deposed leader that does not know of the new term
//! yet. Such a server must not respond from its local state. The client records each response in
//! the history, which is checked after the run.
//!
//! In some runs, the client also acquires a lock from each new leader, and then reads that lock
//! from every server. A deposed leader has not seen the grant, so any response from its local state
//! is stale.

use std::time::Duration;

use hyper_util::rt::TokioIo;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{GetLockRequest, LockRequest};
use tonic::transport::{Channel, Endpoint};

use super::clients::Shared;
use super::hosts::CLIENT_PORT;
use super::log_checker::LogChecker;
use super::network::Network;
use crate::history::AcquireOutcome;

/// The reader's host name.
pub(crate) const READER: &str = "reader";

/// The pause between two reads from one server.
const EVERY: Duration = Duration::from_millis(150);

/// The timeout for one read. A server that does not respond is tried again later.
const LIMIT: Duration = Duration::from_secs(2);

/// How often the reader checks for a new leader.
const POLL_EVERY: Duration = Duration::from_millis(20);

/// The TTL of the lock that the reader acquires from a new leader. It exceeds [`LIMIT`], so the
/// lock is still held when the response arrives.
const TTL: Duration = Duration::from_secs(3);

/// The counter of locks that the reader acquired from a new leader and then read from all servers.
pub(super) const READS_AFTER_ELECTIONS: &str = "reads after elections";

/// Reads from each server in a separate task, so that a silent server does not delay the others.
pub(crate) async fn read(shared: Shared, log: LogChecker) -> turmoil::Result {
    if shared.plan.late_responses {
        tokio::spawn(follow_elections(shared.clone(), log));
    }
    for (at, host) in shared.plan.hosts().iter().enumerate() {
        tokio::spawn(of_one(host, at as u64, shared.clone()));
    }
    // Never return, because the simulator would then stop running the spawned tasks.
    std::future::pending().await
}

/// A channel from the host `from` to a server's client port. It connects on the first call, and
/// calls time out after [`LIMIT`].
pub(crate) fn channel(shared: &Shared, from: &'static str, host: &'static str) -> Channel {
    connect(&shared.network, from, host, CLIENT_PORT, |endpoint| endpoint.timeout(LIMIT))
}

/// A channel to a server's client port without a call timeout, for calls that wait for a lock.
pub(super) fn channel_without_timeout(
    shared: &Shared,
    from: &'static str,
    host: &'static str,
) -> Channel {
    connect(&shared.network, from, host, CLIENT_PORT, |endpoint| endpoint)
}

/// A connection from the host `from` to any port of a server.
pub(super) fn connect(
    network: &Network,
    from: &'static str,
    host: &'static str,
    port: u16,
    limited: impl Fn(Endpoint) -> Endpoint,
) -> Channel {
    let network = network.clone();
    let dial = tower::service_fn(move |_| {
        let dial = network.clone().dial(from, format!("{host}:{port}"));
        async move { dial.await.map(TokioIo::new) }
    });
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}")).expect("a valid address");
    // turmoil, the network simulator, does not retransmit, so a connection that lost data would
    // hang forever. Keepalive pings detect that and close it.
    let endpoint = endpoint.http2_keep_alive_interval(LIMIT).keep_alive_timeout(LIMIT);
    let endpoint = endpoint.connect_timeout(LIMIT);
    limited(endpoint).connect_with_connector_lazy(dial)
}

async fn of_one(host: &'static str, at: u64, shared: Shared) {
    let mut rng = fastrand::Rng::with_seed(shared.plan.seed ^ at ^ 0x0EAD);
    let mut server = RaftLockClient::new(channel(&shared, READER, host));
    let history = shared.history.clone();
    while history.now() < shared.plan.chaos {
        tokio::time::sleep(EVERY).await;
        one(&mut server, format!("lock-{}", rng.usize(0..shared.plan.locks)), &shared).await;
    }
}

async fn follow_elections(shared: Shared, log: LogChecker) {
    let mut term = 0;
    while shared.history.now() < shared.plan.chaos {
        if let Some(leader) = log.last_leader().filter(|_| log.last_term() > term) {
            term = log.last_term();
            tokio::spawn(read_own_write(leader, format!("own-{READER}-{term}"), shared.clone()));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// Acquires a new lock from `leader`, and then reads it from all servers concurrently.
async fn read_own_write(leader: &'static str, lock: String, shared: Shared) {
    let (history, client) =
        (&shared.history, |host: &'static str| RaftLockClient::new(channel(&shared, READER, host)));
    let (acquire, asked) = (history.asks(READER, std::slice::from_ref(&lock)), history.now());
    let request = LockRequest {
        resource_id: lock.clone(),
        client_id: READER.to_owned(),
        request_id: lock.clone(),
        ttl_ms: TTL.as_millis() as i64,
        ..Default::default()
    };
    let response = tokio::time::timeout(LIMIT, client(leader).lock(request)).await;
    let Ok(Ok(response)) = response else { return };
    let response = response.into_inner();
    assert!(response.success, "nobody else acquires {lock}: {}", response.message);
    history.responded(acquire, AcquireOutcome::Granted(response.fencing_token));
    history.granted(READER, &lock, response.fencing_token, asked);
    // The reader lets the lease expire instead of releasing the lock. Record that as a client exit,
    // which ends the hold in the history.
    history.died(READER, history.now());

    shared.count(READS_AFTER_ELECTIONS);
    for host in shared.plan.hosts() {
        let (mut server, lock, shared) = (client(host), lock.clone(), shared.clone());
        tokio::spawn(async move { one(&mut server, lock, &shared).await });
    }
}

async fn one(server: &mut RaftLockClient<Channel>, lock: String, shared: &Shared) {
    let asked = shared.history.now();
    let request = GetLockRequest { resource_id: lock.clone(), ..Default::default() };
    if let Ok(response) = server.get_lock(request).await {
        let holders = response.into_inner().holders;
        let token =
            holders.first().filter(|holder| !holder.done).map(|holder| holder.fencing_token);
        shared.history.read(READER, &lock, token, asked);
        shared.count("reads");
    }
}
