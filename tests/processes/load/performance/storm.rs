//! A fleet of SDK clients with mTLS and the default TTL keeps every lock through a leader crash and
//! a rolling restart.
//!
//! `STORM_CLIENTS` sets the size of the fleet, and `RAFTLOCK_PROGRAM` the server binary. The
//! clients run in child processes, because each client has two connections, and a process may be
//! limited to 20,000 descriptors. Each process connects from its own address.
//!
//! An SDK client keeps a *standby connection* to a second server, so that it can fail over without
//! a TLS handshake. Before each fault, the test waits until 99% of the clients have opened theirs.
//! Otherwise the fault would require 10,000 handshakes within one lease, which is too many for two
//! cores that run the servers and all clients.

#![cfg(target_os = "linux")]

use std::io::{BufRead, BufReader, Lines, Write};
use std::net::Ipv4Addr;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raftlock::environment::{ClientEnvironment, Connection, Executor};
use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::eventually;
use tokio::net::TcpSocket;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::support::{Processes, chosen_binary, cpu_seconds, peak_memory};

const TEST: &str = "load::performance::storm::a_fleet_keeps_its_locks_through_a_leader_crash_and_a_rolling_restart";
const FLEET_PROCESSES: usize = 4;

/// The interval at which each process starts clients. A new client needs up to three handshakes.
const START_INTERVAL: Duration = Duration::from_millis(16);

/// How long the test waits for the standby connections. In a large fleet, a client delays each
/// attempt by up to 75 s, and may need two attempts.
const SETTLE_LIMIT: Duration = Duration::from_secs(180);

/// The connections that this process has dialed since its last report.
static DIALS: AtomicUsize = AtomicUsize::new(0);

/// A child process that runs a share of the fleet's clients.
struct FleetProcess {
    child: Child,
    reports: Lines<BufReader<ChildStdout>>,
}

impl FleetProcess {
    fn start(number: usize, clients: usize, cluster: &Processes) -> FleetProcess {
        let tls = cluster.tls("client");
        let mut command = Command::new(std::env::current_exe().expect("the test binary"));
        command.args(["--ignored", "--exact", "--nocapture", TEST]);
        command.env(
            "STORM_FLEET",
            format!("{number} {clients} {} {}", cluster.endpoints(), tls.display()),
        );
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        let reports = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        FleetProcess { child, reports }
    }

    /// Reads the process's next report: the number of its clients that hold their lock.
    fn report(&mut self) -> usize {
        let mut lines = self.reports.by_ref().map_while(Result::ok);
        lines
            .find_map(|line| line.split_once("holders: ")?.1.parse().ok())
            .expect("the fleet is running")
    }
}

impl Drop for FleetProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs in a child process. After each line on stdin, waits until every holder has either renewed
/// its lease or lost its lock, and reports.
async fn run_fleet(settings: &str) {
    let [number, clients, endpoints, tls] = settings.splitn(4, ' ').collect::<Vec<_>>()[..] else {
        panic!("wrong settings: {settings}")
    };
    raftlock_server::host::raise_descriptors_max().expect("within the hard limit");
    // Keep this process from starving the servers. Real clients run on other machines.
    rustix::process::setpriority_process(None, 10).expect("a lower priority is allowed");
    let source = Ipv4Addr::new(127, 0, 1, 1 + number.parse::<u8>().expect("a number"));
    let mut environment = ClientEnvironment::production();
    environment.executor = Executor::Given(Arc::new(|keeper| drop(tokio::spawn(keeper))));
    environment.dial = Arc::new(move |target| {
        Box::pin(async move {
            DIALS.fetch_add(1, Ordering::Relaxed);
            let socket = TcpSocket::new_v4()?;
            socket.bind((source, 0).into())?;
            let stream = socket.connect(target.address.parse().expect("an IP address")).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Connection)
        })
    });
    let builder = Client::builder().endpoints(endpoints).tls(tls).environment(environment);
    let mut starts = interval(START_INTERVAL);
    starts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut holders: Vec<(Client, LockGuard)> = Vec::new();
    for at in 0..clients.parse::<usize>().expect("a number") {
        starts.tick().await;
        let client = builder.clone().connect().await.expect("connected");
        let guard = client.lock(format!("storm-{number}-{at}")).await.expect("granted");
        holders.push((client, guard));
    }
    loop {
        println!("holders: {}", holders.iter().filter(|(_, guard)| guard.is_held()).count());
        let Ok(Some(_)) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await
        else {
            return;
        };
        // A lease that expires more than one TTL after this moment must come from a renewal that
        // was sent after this moment.
        let asked = Instant::now();
        let is_renewed =
            |guard: &LockGuard| guard.remaining() + asked.elapsed() > Duration::from_secs(30);
        let mut shortest = Duration::MAX;
        while holders.iter().any(|(_, guard)| guard.is_held() && !is_renewed(guard)) {
            shortest =
                holders.iter().map(|(_, guard)| guard.remaining()).fold(shortest, Duration::min);
            sleep(Duration::from_millis(250)).await;
        }
        let dials = DIALS.swap(0, Ordering::Relaxed);
        eprintln!("process {number}: {dials} dials; the shortest lease had {shortest:.1?} left");
    }
}

/// Returns the number of holders once each has renewed its lease.
fn holders_after_renewal(fleet: &mut [FleetProcess]) -> usize {
    for process in &mut *fleet {
        writeln!(process.child.stdin.as_mut().expect("a pipe")).expect("the fleet is running");
    }
    fleet.iter_mut().map(FleetProcess::report).sum()
}

async fn settle(fleet: &[FleetProcess], size: usize) {
    let descriptors = |process: &FleetProcess| {
        std::fs::read_dir(format!("/proc/{}/fd", process.child.id())).expect("it runs").count()
    };
    let began = Instant::now();
    while fleet.iter().map(descriptors).sum::<usize>() < size + size * 99 / 100 {
        assert!(began.elapsed() < SETTLE_LIMIT, "the clients did not open standby connections");
        sleep(Duration::from_secs(2)).await;
    }
}

async fn term(cluster: &Processes) -> u64 {
    eventually("the leader's status", async || cluster.status(cluster.leader().await).await)
        .await
        .term
}

#[tokio::test]
#[ignore = "performance suite"]
async fn a_fleet_keeps_its_locks_through_a_leader_crash_and_a_rolling_restart() {
    if let Ok(settings) = std::env::var("STORM_FLEET") {
        return run_fleet(&settings).await;
    }
    let size: usize =
        std::env::var("STORM_CLIENTS").map_or(10_000, |size| size.parse().expect("a number"));
    let mut cluster = Processes::of(3, &[]);
    cluster.certify("");
    for at in 0..3 {
        cluster.servers[at].binary = Some(chosen_binary());
        cluster.use_tls(at, &[]);
        cluster.spawn(at);
    }
    cluster.ready().await;
    let (began, first_term) = (Instant::now(), term(&cluster).await);
    let start = |number| FleetProcess::start(number, (size + number) / FLEET_PROCESSES, &cluster);
    let mut fleet: Vec<FleetProcess> = (0..FLEET_PROCESSES).map(start).collect();
    assert_eq!(fleet.iter_mut().map(FleetProcess::report).sum::<usize>(), size);
    let check = |fleet: &mut [FleetProcess], step: &str| {
        let holders = holders_after_renewal(fleet);
        let cpu: f64 = fleet.iter().map(|process| cpu_seconds(process.child.id())).sum();
        println!(
            "{:.0?}, {step}: {holders} holders; the clients have used {cpu:.0} s of CPU time",
            began.elapsed()
        );
        assert_eq!(holders, size, "{step}");
    };
    check(&mut fleet, "started");
    settle(&fleet, size).await;
    assert_eq!(term(&cluster).await, first_term, "there was an election while the fleet started");

    let crashed = cluster.leader().await;
    println!("the leader's peak memory: {} MiB", peak_memory(cluster.pid(crashed)) >> 20);
    cluster.kill(crashed);
    let mut expected_term = term(&cluster).await;
    check(&mut fleet, "leader killed");
    cluster.spawn(crashed);
    cluster.ready().await;
    assert_eq!(term(&cluster).await, expected_term, "there was a further election");

    for at in (1..=3).map(|step| (crashed + step) % 3) {
        settle(&fleet, size).await;
        // A leader that shuts down transfers its leadership, which increments the term.
        expected_term += u64::from(cluster.leader().await == at);
        cluster.restart_with(at, Some(chosen_binary())).await;
        check(&mut fleet, &format!("{} restarted", cluster.servers[at].name));
        assert_eq!(term(&cluster).await, expected_term, "there was a further election");
    }
}
