//! The API of scripted scenarios: start and stop simulated servers, inject faults, connect clients,
//! and wait for conditions.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::RULES_SERVED;
use raftlock::Client;
use raftlock_proto::peer::peer_client::PeerClient;
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{ChangeMembersRequest, MemberStatus, StatusResponse};
use raftlock_server::clock::Clock;
use raftlock_server::config::Config;
use raftlock_server::node::{Environment, NodeError};
use raftlock_server::store::{Valve, WriterMode};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::WAIT_MAX;
use crate::simdisk::{self, Disk, Media};
use crate::world::clients::sdk_builder;
use crate::world::conditions::Conditions;
use crate::world::freeze::Freezer;
use crate::world::hosts::{
    self, CLIENT_PORT, ExitErrors, LowDisks, Managers, PEER_PORT, RunningServers, ServiceManager,
    SimSpace, Valves,
};
use crate::world::link_faults::DialedLink;
use crate::world::lock;
use crate::world::log_checker::LogChecker;
use crate::world::network::Network;
use crate::world::operator::OPERATOR;
use crate::world::plan::SERVERS;
use crate::world::reader::connect;
use crate::world::run::{TICK, Trace};

/// How long a DNS lookup takes after [`Cluster::slow_down_dns`]: the timeout of the first DNS
/// server, plus a query to the second.
const SLOW_LOOKUP: Duration = Duration::from_millis(5_050);

/// A server's name, from `n1` to `n6`. It is also the name of its host and its disk.
pub type Server = &'static str;

/// The settings that a server starts with.
#[derive(Clone)]
pub struct ServerSettings {
    /// Initially the default configuration, apart from addresses and seeds.
    pub config: Config,
    /// The state machine versions under which the server serves.
    pub versions: RangeInclusive<u32>,
    /// How long each commit takes. Initially zero.
    pub fsync_time: Duration,
}

/// A crash or restart of a host, which turmoil allows only between simulation steps.
type HostChange = Box<dyn FnOnce(&mut turmoil::Sim<'_>)>;

/// The servers of a scenario, and their network and disks. Every wait panics after 30
/// simulated seconds.
#[derive(Clone)]
pub struct Cluster {
    settings: Rc<RefCell<BTreeMap<Server, ServerSettings>>>,
    host_changes: Rc<RefCell<Vec<HostChange>>>,
    /// The random seed of the most recently created SDK client.
    client_seed: Rc<Cell<u64>>,
    clock_offset: Arc<Mutex<Duration>>,
    servers: RunningServers,
    ended: ExitErrors,
    managers: Managers,
    low_disks: LowDisks,
    valves: Valves,
    network: Network,
    checker: LogChecker,
}

/// Starting, stopping and configuring servers.
impl Cluster {
    /// Bootstraps a cluster of the first `N` servers, and makes them the seeds of all others.
    /// Returns them once they are ready: first the leader, then the followers in the order of their
    /// member IDs.
    pub async fn bootstrap<const N: usize>(&self) -> [Server; N] {
        let mut servers: [Server; N] = std::array::from_fn(|at| SERVERS[at]);
        let seeds = servers.map(|seed| format!("{seed}:{PEER_PORT}"));
        self.configure_all(|settings| settings.config.seeds = seeds.to_vec());
        for server in servers {
            self.configure(server, |settings| {
                settings.config.bootstrap_expect = (N > 1).then_some(N)
            });
            self.start(server).await;
        }
        // The leader rejects membership changes until the cluster's initial settings are applied.
        self.until("the cluster's settings are applied", || {
            servers.iter().all(|server| !self.status(server).limits.is_empty())
        })
        .await;
        self.until_ready().await;
        let leader = self.leader().await;
        servers.sort_by_key(|server| (*server != leader, self.id(server)));
        servers
    }

    /// Changes a server's settings. They take effect at its next start.
    pub fn configure(&self, server: Server, change: impl FnOnce(&mut ServerSettings)) {
        change(self.settings.borrow_mut().get_mut(server).expect("a server from n1 to n6"));
    }

    /// Changes the settings of every server. They take effect at each server's next start.
    pub fn configure_all(&self, change: impl Fn(&mut ServerSettings)) {
        self.settings.borrow_mut().values_mut().for_each(change);
    }

    /// Starts a server. With an empty disk, it joins the cluster of its seeds.
    pub async fn start(&self, server: Server) {
        self.try_start(server)
            .await
            .unwrap_or_else(|error| panic!("{server} failed to start: {error}"));
    }

    /// Starts a server, and returns the error if it refuses to start.
    pub async fn try_start(&self, server: Server) -> Result<(), NodeError> {
        assert!(lock(&self.network.closed_hosts).remove(server), "{server} is already running");
        self.change_host(move |sim| sim.bounce(server)).await;
        self.until("the server starts", || self.is_running(server) || self.has_exited(server))
            .await;
        if self.is_running(server) { Ok(()) } else { Err(self.exit_error(server).await) }
    }

    /// Kills a server, as SIGKILL does: its connections close, and what it has written stays on
    /// its disk.
    pub async fn kill(&self, server: Server) {
        assert!(lock(&self.network.closed_hosts).insert(server), "{server} is not running");
        let left = self.copy_disk(server);
        lock(&simdisk::mounted(server).expect("every server has a disk")).kill();
        lock(&self.servers).remove(server);
        self.change_host(move |sim| sim.crash(server)).await;
        self.restore_disk(server, left);
    }

    /// Stops a server gracefully, as SIGTERM does.
    pub async fn stop(&self, server: Server) {
        let manager = lock(&self.managers)[server].clone();
        manager.stop.notify_one();
        self.until("the server stops", || manager.has_stopped.load(Ordering::Relaxed)).await;
        self.kill(server).await;
    }

    /// Makes a server leave the cluster and stop.
    pub async fn leave(&self, server: Server) {
        lock(&self.managers)[server].leaves.store(true, Ordering::Relaxed);
        self.stop(server).await;
    }

    /// Stops a server gracefully, and starts it again.
    pub async fn restart(&self, server: Server) {
        self.stop(server).await;
        self.start(server).await;
    }

    /// Waits until a server exits by itself, and returns the reason.
    pub async fn exit_error(&self, server: Server) -> NodeError {
        self.until(&format!("{server} exits"), || self.has_exited(server)).await;
        self.kill(server).await;
        lock(&self.ended).remove(server).expect("it has exited")
    }
}

/// Disk, network and clock faults.
impl Cluster {
    /// Gives a stopped server an empty disk.
    pub fn wipe(&self, server: Server) {
        self.restore_disk(server, Media::default());
    }

    /// Copies everything that a server has written.
    pub fn copy_disk(&self, server: Server) -> Media {
        lock(&simdisk::mounted(server).expect("every server has a disk")).crash(0, 100)
    }

    /// Replaces the contents of a stopped server's disk.
    pub fn restore_disk(&self, server: Server, copy: Media) {
        assert!(!self.is_running(server), "{server} is running");
        simdisk::mount(server, Disk::boot(copy));
    }

    /// Makes a server's disk report no free space, and waits until the server notices. Writes
    /// still succeed.
    pub async fn fill_disk(&self, server: Server) {
        lock(&self.low_disks).insert(server);
        self.until("the disk is low", || self.has_exited(server) || self.status(server).disk_low)
            .await;
    }

    /// Undoes [`fill_disk`](Self::fill_disk).
    pub fn free_disk(&self, server: Server) {
        lock(&self.low_disks).remove(server);
    }

    /// Makes a running server's disk hang. The returned valve lets writes through.
    pub fn stall_disk(&self, server: Server) -> Valve {
        let valve = lock(&self.valves)[server].clone();
        valve.shut();
        valve
    }

    /// Silently changes a SQLite file of a running or stopped server, and its WAL.
    pub fn corrupt(&self, server: Server, file: &str, change: impl Fn(&mut [u8])) {
        let disk = simdisk::mounted(server).expect("every server has a disk");
        lock(&disk).corrupt(file, &change);
        lock(&disk).corrupt(&format!("{file}-wal"), &change);
    }

    /// Silently drops all traffic between two servers. Clients still reach both.
    pub fn cut(&self, one: Server, other: Server) {
        turmoil::partition(one, other);
    }

    /// Delays all traffic between two servers until [`Self::release`], as TCP does during a
    /// brief outage.
    pub fn hold(&self, one: Server, other: Server) {
        turmoil::hold(one, other);
    }

    /// Delivers what [`Self::hold`] has delayed.
    pub fn release(&self, one: Server, other: Server) {
        turmoil::release(one, other);
    }

    /// Cuts a server's links to all other servers.
    pub fn isolate(&self, server: Server) {
        SERVERS
            .into_iter()
            .filter(|other| *other != server)
            .for_each(|other| self.cut(server, other));
    }

    /// Silently drops new connections to a server, as a firewall does. Established and outbound
    /// connections keep working.
    pub fn block_connections(&self, server: Server) {
        lock(&self.network.firewalled_hosts).insert(server);
    }

    /// Undoes [`block_connections`](Self::block_connections).
    pub fn allow_connections(&self, server: Server) {
        lock(&self.network.firewalled_hosts).remove(server);
    }

    /// Sets the round-trip time between every two servers.
    pub async fn set_round_trip(&self, time: Duration) {
        self.change_host(move |sim| {
            for (at, one) in SERVERS.into_iter().enumerate() {
                SERVERS[at + 1..]
                    .iter()
                    .for_each(|other| sim.set_link_latency(one, *other, time / 2));
            }
        })
        .await;
    }

    /// Fails new connections between a server and its peers, as an expired certificate does.
    /// Established ones keep working.
    pub fn fail_dials(&self, server: Server) {
        lock(&self.network.link_faults.undialable).insert(server.to_owned());
    }

    /// Drops large packets between a server and its peers, as a wrong MTU does.
    pub fn drop_large_packets(&self, server: Server) {
        self.drop_large_packets_from(server);
        self.drop_large_packets_to(server);
    }

    /// Drops only the large packets that a server sends to its peers.
    pub fn drop_large_packets_from(&self, server: Server) {
        lock(&self.network.link_faults.small_mtu_out).insert(server.to_owned());
    }

    /// Drops only the large packets that a server receives from its peers.
    pub fn drop_large_packets_to(&self, server: Server) {
        lock(&self.network.link_faults.small_mtu_in).insert(server.to_owned());
    }

    /// Merges simultaneous writes into one packet, as TCP does in a burst.
    pub fn merge_writes(&self) {
        self.network.link_faults.merges_writes.store(true, Ordering::Relaxed);
    }

    /// Stops dropping large packets. A connection that has lost one stays silent.
    pub fn restore_mtu(&self) {
        lock(&self.network.link_faults.small_mtu_out).clear();
        lock(&self.network.link_faults.small_mtu_in).clear();
    }

    /// The open connections between a server and its peers.
    pub fn connections(&self, server: Server) -> Vec<Arc<DialedLink>> {
        let all = self.network.link_faults.connections().into_iter();
        all.filter(|link| link.ends.iter().any(|end| end == server)).collect()
    }

    /// Makes each DNS lookup of a server take over 5 s.
    pub fn slow_down_dns(&self) {
        self.network.resolver_is_slow.store(true, Ordering::Relaxed);
    }

    /// Repairs all links.
    pub fn heal(&self) {
        for (at, one) in SERVERS.into_iter().enumerate() {
            SERVERS[at + 1..].iter().for_each(|other| turmoil::repair(one, *other));
        }
    }

    /// Moves every server's monotonic clock forward instantly, without firing timers. Use this for
    /// periods that are too long to simulate.
    pub fn jump_clocks(&self, time: Duration) {
        *lock(&self.clock_offset) += time;
    }
}

/// Connecting clients and sending requests.
impl Cluster {
    /// An SDK client that knows all servers.
    pub fn client(&self, owner: &str) -> Client {
        self.client_of(owner, &SERVERS)
    }

    /// An SDK client that knows only these servers.
    pub fn client_of(&self, owner: &str, servers: &[Server]) -> Client {
        self.client_builder(servers).owner(owner).lazy().expect("valid settings")
    }

    /// The settings of an SDK client that knows only these servers.
    pub fn client_builder(&self, servers: &[Server]) -> raftlock::ClientBuilder {
        self.client_seed.update(|seed| seed + 1);
        let seed = self.client_seed.get();
        sdk_builder(self.network.clone(), servers, OPERATOR, 1.0, Freezer::default(), seed)
    }

    /// A connection to a server's client port.
    pub fn channel(&self, server: Server) -> Channel {
        connect(&self.network, OPERATOR, server, CLIENT_PORT, |endpoint| endpoint)
    }

    /// A gRPC client of one server, without the SDK's retries.
    pub fn raw_client(&self, server: Server) -> RaftLockClient<Channel> {
        RaftLockClient::new(self.channel(server))
    }

    /// A client of a server's peer port.
    pub fn peer_client(&self, server: Server) -> PeerClient<Channel> {
        PeerClient::new(connect(&self.network, OPERATOR, server, PEER_PORT, |endpoint| endpoint))
    }

    /// Requests a cluster change, as `raftlock members` does, and returns the response's message.
    /// Retries while there is no leader.
    pub async fn change(&self, server: Server, change: Change) -> Result<String, Status> {
        self.change_members(server, ChangeMembersRequest { change: Some(change), force: false })
            .await
    }

    /// Like [`change`](Self::change), with `--force`.
    pub async fn force(&self, server: Server, change: Change) -> Result<String, Status> {
        self.change_members(server, ChangeMembersRequest { change: Some(change), force: true })
            .await
    }

    async fn change_members(
        &self,
        server: Server,
        request: ChangeMembersRequest,
    ) -> Result<String, Status> {
        let mut admin = AdminClient::new(self.channel(server));
        self.eventually("a response to the change", async || {
            match admin.change_members(request.clone()).await {
                Err(status) if status.code() == Code::Unavailable => None,
                response => Some(response.map(|response| response.into_inner().message)),
            }
        })
        .await
    }
}

/// Inspecting servers and waiting for conditions.
impl Cluster {
    /// The servers that are running.
    pub fn running(&self) -> Vec<Server> {
        lock(&self.servers).keys().copied().collect()
    }

    /// A running server's status. Takes no simulated time.
    pub fn status(&self, server: Server) -> StatusResponse {
        let status = lock(&self.servers).get(server).map(|running| running.status());
        status.unwrap_or_else(|| panic!("{server} is not running; {}", self.describe()))
    }

    /// A running server's member ID.
    pub fn id(&self, server: Server) -> u64 {
        self.status(server).node.expect("a status describes its server").id
    }

    /// What `server` knows about the member with this name.
    pub fn member(&self, server: Server, name: &str) -> Option<MemberStatus> {
        self.status(server).members.into_iter().find(|member| member.name == name)
    }

    /// Waits until the server with the highest term is a leader and ready, and returns it.
    pub async fn leader(&self) -> Server {
        self.eventually("a leader is elected", async || {
            let statuses = self.running().into_iter().map(|server| (server, self.status(server)));
            let leads = |status: &StatusResponse| {
                status.ready && status.node.as_ref().is_some_and(|member| member.role == "leader")
            };
            let (server, status) =
                statuses.max_by_key(|(_, status)| (status.term, leads(status)))?;
            leads(&status).then_some(server)
        })
        .await
    }

    /// Waits until every running server is ready.
    pub async fn until_ready(&self) {
        self.until("every server is ready", || {
            self.running().iter().all(|server| self.status(server).ready)
        })
        .await;
    }

    /// Waits for a condition, which is checked in every step.
    pub async fn until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        self.eventually(what, async || holds().then_some(())).await;
    }

    /// Retries `attempt` until it returns a value.
    pub async fn eventually<T>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> Option<T>,
    ) -> T {
        let attempts = async {
            loop {
                match attempt().await {
                    Some(value) => return value,
                    None => sleep(TICK).await,
                }
            }
        };
        let value = timeout(WAIT_MAX, attempts).await;
        value.unwrap_or_else(|_| panic!("not within {WAIT_MAX:?}: {what}; {}", self.describe()))
    }
}

impl Cluster {
    pub(super) fn new(sim: &mut turmoil::Sim<'_>, seed: u64) -> Cluster {
        let settings = SERVERS.map(|server| {
            let mut config = hosts::config(server, server.to_owned(), &[], 0);
            config.bootstrap_expect = None;
            (server, ServerSettings { config, versions: RULES_SERVED, fsync_time: Duration::ZERO })
        });
        let mut conditions = Conditions::uniform(Duration::from_millis(2), Duration::ZERO);
        conditions.lookup = SLOW_LOOKUP;
        let cluster = Cluster {
            settings: Rc::new(RefCell::new(settings.into())),
            host_changes: Rc::default(),
            client_seed: Rc::new(Cell::new(seed << 32)),
            clock_offset: Arc::default(),
            servers: RunningServers::default(),
            ended: ExitErrors::default(),
            managers: Managers::default(),
            low_disks: LowDisks::default(),
            valves: Valves::default(),
            network: Network { conditions: Some(Arc::new(conditions)), ..Network::default() },
            checker: LogChecker::new((1.0, 1.0), Trace::default()),
        };
        for server in SERVERS {
            simdisk::mount(server, Disk::new());
            lock(&cluster.network.closed_hosts).insert(server);
            let cluster = cluster.clone();
            sim.host(server, move || cluster.clone().serve(server));
            sim.crash(server);
        }
        cluster
    }

    /// Runs one server. This is the main task of its simulated host.
    async fn serve(self, server: Server) -> turmoil::Result {
        let ServerSettings { config, versions, fsync_time } =
            self.settings.borrow()[server].clone();
        let Network { closed_hosts, moved, .. } = self.network.clone();
        let usual = hosts::environment(1.0, Some(self.checker.of(server)), closed_hosts, moved);
        let valve = Valve::with_fsync_time(fsync_time);
        lock(&self.valves).insert(server, valve.clone());
        let tended = valve.clone();
        tokio::spawn(async move { tended.tend().await });
        let environment = Environment {
            writer: WriterMode::Behind(valve),
            net: Arc::new(self.network.of(server).expect("the network has conditions")),
            clock: Arc::new(OffsetClock { clock: usual.clock.clone(), offset: self.clock_offset }),
            space: Arc::new(SimSpace { host: server, low_disks: self.low_disks }),
            rules: versions,
            ..usual
        };
        let manager = ServiceManager::default();
        lock(&self.managers).insert(server, manager.clone());
        hosts::serve(server, config, environment, self.servers, self.ended, manager).await
    }

    async fn change_host(&self, change: impl FnOnce(&mut turmoil::Sim<'_>) + 'static) {
        let (done, is_done) = oneshot::channel();
        self.host_changes.borrow_mut().push(Box::new(move |sim| {
            change(sim);
            let _ = done.send(());
        }));
        is_done.await.expect("the change is made after this step");
    }

    pub(super) fn between_steps(&self, sim: &mut turmoil::Sim<'_>) {
        self.check_log();
        self.host_changes.take().into_iter().for_each(|change| change(sim));
    }

    pub(super) fn check_end(&self) {
        self.check_log();
        let has_exited = SERVERS.iter().any(|server| self.has_exited(server));
        assert!(!has_exited, "a server exited unexpectedly; {}", self.describe());
    }

    pub(super) fn describe(&self) -> String {
        hosts::describe(&self.servers, &self.ended)
    }

    fn check_log(&self) {
        if let Some(violation) = self.checker.broken() {
            panic!("{violation}; {}", self.describe());
        }
    }

    fn is_running(&self, server: Server) -> bool {
        lock(&self.servers).contains_key(server)
    }

    fn has_exited(&self, server: Server) -> bool {
        lock(&self.ended).contains_key(server)
    }
}

#[derive(Debug)]
struct OffsetClock {
    clock: Arc<dyn Clock>,
    offset: Arc<Mutex<Duration>>,
}

impl Clock for OffsetClock {
    fn monotonic(&self) -> Duration {
        self.clock.monotonic() + *lock(&self.offset)
    }

    fn unix_seconds(&self) -> u64 {
        self.clock.unix_seconds()
    }
}
