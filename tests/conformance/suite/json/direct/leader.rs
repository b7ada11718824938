//! The optional rule that a busy client sends its new calls to the leader. The driver is the
//! process that wraps the client under test. A server's `raftlock_calls_total` counts only the
//! calls that clients have sent to that server.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlock::Client;
use raftlock_harness::cluster::eventually;
use raftlock_harness::http;
use raftlock_harness::proxy::Proxy;
use raftlock_testing::wait::at_most;
use tokio::time::{Instant, sleep};

use crate::conformance::driver::{Driver, sdk};
use crate::conformance::json::failures::are_renewed;
use crate::support::{CALM, PATIENT, Processes};

const UNLOCKS: &str = "raftlock_calls_total{method=\"Unlock\",code=\"OK\"}";
const REJECTED_PROBES: &str = "raftlock_calls_total{method=\"GetLock\",code=\"UNAVAILABLE\"}";
const CONNECTIONS: &str = "raftlock_connections{port=\"public\"}";
pub const FIRST_MOVE: Duration = Duration::from_secs(15);
const LATER_MOVE: Duration = Duration::from_secs(75);
const ROUND: u64 = 10;

/// The value of a series, which is missing until its first event.
async fn metric(cluster: &Processes, at: usize, series: &str) -> u64 {
    let (_, page) = match cluster.tls("").exists() {
        true => cluster.get(at, "/metrics").await,
        false => http::get(&cluster.http(at), "/metrics").await,
    };
    page.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).unwrap_or(0)
}

/// Returns the leader and its two followers.
pub async fn roles(cluster: &Processes) -> [usize; 3] {
    let leader = cluster.leader().await;
    [0, 1, 2].map(|after| (leader + after) % 3)
}

pub fn endpoints(cluster: &Processes, servers: &[usize]) -> String {
    Vec::from_iter(servers.iter().map(|at| cluster.servers[*at].listen.as_str())).join(",")
}

/// Acquires and releases [`ROUND`] locks concurrently.
pub async fn round(driver: &mut Driver) {
    static ROUNDS: AtomicU64 = AtomicU64::new(0);
    let round = ROUNDS.fetch_add(1, Ordering::Relaxed);
    let names = Vec::from_iter((0..ROUND).map(|number| format!("lock-{round}-{number}")));
    names.iter().for_each(|name| driver.tell(name, &format!("lock {name}")));
    for name in &names {
        driver.says(name, "held").await;
        driver.tell(name, "release");
    }
    for name in &names {
        driver.says(name, "released").await;
    }
    // Limits the load to 50 grants per second, which leaves CPU time for concurrent tests.
    sleep(Duration::from_millis(200)).await;
}

/// Keeps the driver busy until a whole round goes to the server `to`.
pub async fn moves(driver: &mut Driver, cluster: &Processes, to: usize, limit: Duration) {
    let began = Instant::now();
    loop {
        let before = metric(cluster, to, UNLOCKS).await;
        round(driver).await;
        if metric(cluster, to, UNLOCKS).await >= before + ROUND {
            return;
        }
        at_most("the time until the client uses the leader", began.elapsed(), limit);
    }
}

async fn has_no_connections(cluster: &Processes, at: usize) {
    let are_closed = async || (metric(cluster, at, CONNECTIONS).await == 0).then_some(());
    let began = Instant::now();
    eventually("the client closes its connections", are_closed).await;
    at_most(
        "the time until they close, which must not be an idle timeout",
        began.elapsed(),
        FIRST_MOVE * 2,
    );
}

async fn has_reported_no_problem(driver: &mut Driver) {
    driver.ask("last", "lock lock-last", "held").await;
    loop {
        let event = driver.says("event", "").await.0;
        assert!(event.starts_with("acquired") || event.starts_with("released"), "{event}");
        if event.starts_with("acquired lock-last") {
            break;
        }
    }
    assert_eq!(driver.unread("log"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_move_affects_no_lock_waiter_or_watch() {
    let cluster = Processes::start(3, CALM).await;
    let ([leader, first, second], sdk) = (roles(&cluster).await, sdk(&cluster).await);
    let endpoints = endpoints(&cluster, &[first, second, leader]);
    let mut driver = Driver::configured(&endpoints, &[("DRIVER_EVENTS", "print")]).await;
    let held = driver.hold(3, "ttl=10000").await;
    let busy = sdk.lock("busy").await.expect("free");
    driver.ask("watch", "watch busy", &format!("state 0 {}", busy.token())).await;
    driver.tell("first", "lock busy");
    driver.says("watch", &format!("state 1 {}", busy.token())).await;
    let later = tokio::spawn(sdk.lock("busy").acquire());
    driver.says("watch", &format!("state 2 {}", busy.token())).await;

    moves(&mut driver, &cluster, leader, FIRST_MOVE).await;

    // Two renewals take longer than a long poll, so the waiter polls the leader meanwhile.
    are_renewed(&sdk, &held).await;
    are_renewed(&sdk, &held).await;
    busy.release().await.expect("released");
    let token = driver.token("first", "held").await;
    assert!(!later.is_finished(), "the waiter lost its queue position");
    driver.says("watch", &format!("state 1 {token}")).await;
    driver.still_holds(&held).await;
    has_reported_no_problem(&mut driver).await;
    driver.end().await;
}

/// A watch on the leader would not notice the freeze until long after the election.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_new_watch_opens_on_the_earlier_server_and_survives_a_frozen_leader() {
    let cluster = Processes::start(3, PATIENT).await;
    let [leader, first, second] = roles(&cluster).await;
    let mut driver = Driver::start(&endpoints(&cluster, &[first, second, leader])).await;
    moves(&mut driver, &cluster, leader, FIRST_MOVE).await;
    has_no_connections(&cluster, first).await;

    // No metric counts watches, but nothing else connects to the earlier server now.
    driver.ask("watch", "watch elected", "state 0 -").await;
    let connections = metric(&cluster, first, CONNECTIONS).await;
    assert!(connections > 0, "the watch did not open on the earlier server");

    let sdk = Client::connect(endpoints(&cluster, &[first, second])).await.expect("it serves");
    cluster.signal(leader, libc::SIGSTOP);
    let elected = sdk.lock("elected").await.expect("free");
    driver.eventually_says("watch", &format!("state 0 {}", elected.token())).await;
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_principal_with_one_prefix_follows_a_transfer_over_mtls() {
    let directory = tempfile::tempdir().expect("a directory");
    let acl = directory.path().join("auth.toml");
    std::fs::write(&acl, "[client]\nlock = [\"lock-*\"]\n").expect("written");
    let auth = format!("--auth={}", acl.display());
    let cluster = Processes::start_with_tls(3, &[CALM, &[&auth]].concat()).await;
    let [leader, first, second] = roles(&cluster).await;
    let endpoints = endpoints(&cluster, &[first, second, leader]);
    let mut driver = Driver::with(&endpoints, &[("RAFTLOCK_TLS", &cluster.tls("client"))]).await;
    let held = driver.hold(3, "ttl=10000").await;
    moves(&mut driver, &cluster, leader, FIRST_MOVE).await;
    has_no_connections(&cluster, first).await;
    has_no_connections(&cluster, second).await;

    cluster.hand_over(leader).await;
    let successor = async || Some(cluster.leader().await).filter(|at| *at != leader);
    moves(&mut driver, &cluster, eventually("another server leads", successor).await, LATER_MOVE)
        .await;
    driver.still_holds(&held).await;
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn a_client_stays_while_it_is_quiet_or_cannot_reach_its_leader() {
    let (cluster, foreign) = tokio::join!(Processes::start(3, CALM), Processes::start(1, &[]));
    let [leader, first, second] = roles(&cluster).await;
    let unreachable = Proxy::to(&cluster.servers[leader].listen);
    unreachable.cut();
    let [first_address, last_address] = [first, second].map(|at| endpoints(&cluster, &[at]));
    let endpoints =
        [first_address, unreachable.address.clone(), foreign.endpoints(), last_address].join(",");
    let mut driver = Driver::configured(&endpoints, &[("DRIVER_EVENTS", "print")]).await;
    for _ in 0..9 {
        round(&mut driver).await;
    }
    assert_eq!((metric(&cluster, first, REJECTED_PROBES).await, unreachable.connections()), (0, 0));

    let has_searched = async || {
        round(&mut driver).await;
        (metric(&cluster, second, REJECTED_PROBES).await > 0).then_some(())
    };
    eventually("the search reaches the last server", has_searched).await;
    round(&mut driver).await;
    assert!(unreachable.connections() > 0);
    assert_eq!(
        (metric(&cluster, second, UNLOCKS).await, metric(&foreign, 0, UNLOCKS).await),
        (0, 0)
    );
    has_no_connections(&foreign, 0).await;
    has_no_connections(&cluster, second).await;

    // A failed probe does not count as a failure, which would exclude the leader from the
    // next searches.
    unreachable.heal();
    moves(&mut driver, &cluster, leader, FIRST_MOVE * 2).await;
    has_reported_no_problem(&mut driver).await;
    driver.end().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a client: tests/conformance/run"]
async fn one_dns_name_is_enough() {
    let mut cluster = Processes::of(3, CALM);
    let port = cluster.servers[0].listen.rsplit_once(':').expect("a port").1.to_owned();
    let mut hosts = tempfile::NamedTempFile::new().expect("a file");
    for at in 0..3 {
        let (server, ip) = (&mut cluster.servers[at], format!("127.0.0.{}", at + 1));
        server.listen = format!("{ip}:{port}");
        server.args.push(format!("--listen={}", server.listen));
        writeln!(hosts, "{ip} servers.test").expect("written");
        cluster.spawn(at);
    }
    cluster.ready().await;
    let (driver, hosts) = (std::env::var("DRIVER").expect("set"), hosts.path().display());
    let mount = format!(
        "unshare --map-root-user --mount sh -c 'mount --bind {hosts} /etc/hosts && exec \"$@\"' -"
    );
    let mut driver =
        Driver::run(&format!("{mount} {driver}"), &format!("servers.test:{port}"), &[]).await;
    // The resolver chooses the first server.
    round(&mut driver).await;
    let before = cluster.leader().await;
    if metric(&cluster, before, UNLOCKS).await > 0 {
        cluster.hand_over(before).await;
    }
    let is_unused = async || {
        let leader = cluster.leader().await;
        (metric(&cluster, leader, UNLOCKS).await == 0).then_some(leader)
    };
    let leader = eventually("the client is on a follower", is_unused).await;
    moves(&mut driver, &cluster, leader, FIRST_MOVE).await;
    driver.end().await;
}
