//! The performance of a large shared cluster: stuck locks are found quickly among a million, and a principal that keeps exceeding
//! its quotas does not slow down the others.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::eventually;
use raftlock_testing::wait::at_most;

use super::cluster::hold_many;
use crate::cli_support::{finish, raftlock};
use crate::life::Load;
use crate::support::Processes;

#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_locks_that_hang_are_found_among_a_million() {
    const WANTED: usize = 300;
    let processes = Processes::start(3, &["--history=64MiB"]).await;
    let (held, _holders) = hold_many(&processes, 1_000_000).await;
    let endpoints = processes.endpoints();
    let waiter = Client::connect(&*endpoints).await.expect("it serves");
    let waiters: Vec<_> = (0..WANTED)
        .map(|number| {
            let waiter = waiter.clone();
            tokio::spawn(async move { waiter.lock(format!("held-0-{number}")).await.map(drop) })
        })
        .collect();
    let ask = |line: &[&str]| {
        // Avoid the `raftlock` helper: it forces a fork, which would copy the page tables of this process with its million
        // guards.
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_raftlock"));
        command.args(["--endpoints", &endpoints]).args(line);
        tokio::task::spawn_blocking(move || {
            let began = Instant::now();
            let done = finish(command).exits(0);
            (began.elapsed(), done.stdout)
        })
    };
    eventually("all wait", async || {
        let all = ask(&["list", "--waiting"]).await.expect("it ends").1;
        (all.lines().count() == WANTED + 1).then_some(())
    })
    .await;
    let load = Load::start(&processes, 64).await;
    load.goes_on().await;
    for line in [&["list", "--waiting"][..], &["why", "held-0-7"], &["history", "held-0-7"]] {
        let mut times = Vec::new();
        for _ in 0..21 {
            times.push(ask(line).await.expect("it ends").0);
        }
        times.sort();
        println!("{}: {:?}, at most {:?}", line[0], times[10], times[20]);
        at_most(line[0], times[20], Duration::from_millis(100));
    }
    load.end().await;
    waiters.iter().for_each(tokio::task::JoinHandle::abort);
    // Skip a million releases, which this test does not measure.
    std::mem::forget(held);
}

/// A principal that makes calls at a steady rate until it is stopped.
struct Team {
    stop: Arc<AtomicBool>,
    calls: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

/// The interval between a principal's calls.
const EVERY: Duration = Duration::from_millis(2);

impl Team {
    /// A `wild` principal takes as many locks, watches and connections as it can. Any other principal acquires and releases
    /// locks.
    fn start(endpoints: &str, token: PathBuf, wild: bool) -> Team {
        let (stop, calls) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (endpoints, until, count) = (endpoints.to_owned(), stop.clone(), calls.clone());
        let task = tokio::spawn(async move {
            let connect = async || {
                let client = Client::builder().endpoints(&*endpoints).auth_token_file(&token);
                client.connect().await.expect("a server answers")
            };
            let client = connect().await;
            // The locks and watches that a `wild` principal never gives up, and its most recent idle clients.
            let held = Arc::new(std::sync::Mutex::new(Vec::<LockGuard>::new()));
            let (mut watches, mut clients) = (Vec::new(), VecDeque::new());
            let mut tick = tokio::time::interval(EVERY);
            for number in 0.. {
                tick.tick().await;
                if until.load(Ordering::Relaxed) {
                    break;
                }
                count.fetch_add(1, Ordering::Relaxed);
                let (client, held) = (client.clone(), held.clone());
                let keep = move |guard: Result<LockGuard, _>| held.lock().expect("whole").extend(guard.ok());
                match (wild, number % 20) {
                    (false, _) => {
                        tokio::spawn(async move { client.lock(format!("tame-{number}")).await.map(drop) });
                    }
                    (true, 0) => {
                        let mut watch = client.watch_all("");
                        watches.push(tokio::spawn(async move { while watch.next().await.is_ok() {} }));
                    }
                    (true, 1) => {
                        clients.push_back(connect().await);
                        if clients.len() > 50 {
                            clients.pop_front();
                        }
                    }
                    (true, 2..8) => {
                        tokio::spawn(async move {
                            client.lock("wild").wait(Duration::from_secs(5)).await.map(drop)
                        });
                    }
                    (true, 8..12) => {
                        let large = client.lock(format!("large-{number}")).metadata("k", "x".repeat(4_000));
                        tokio::spawn(async move { keep(large.await) });
                    }
                    (true, _) => {
                        tokio::spawn(async move { keep(client.lock(format!("wild-{number}")).await) });
                    }
                }
            }
            watches.iter().for_each(tokio::task::JoinHandle::abort);
        });
        Team { stop, calls, task }
    }

    /// Stops the load, and returns the number of calls.
    async fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("it goes on");
        self.calls.load(Ordering::Relaxed)
    }
}

/// From now on, this thread and those that it starts run on one core.
fn use_one_core() {
    // SAFETY: a `cpu_set_t` of zeros is an empty set, and the call only reads it.
    unsafe {
        let mut one: libc::cpu_set_t = std::mem::zeroed();
        libc::CPU_SET(0, &mut one);
        assert_eq!(libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &one), 0);
    }
}

#[ignore = "performance suite"]
#[tokio::test]
async fn a_team_that_takes_all_it_can_is_stopped_and_slows_no_other_one() {
    let files = tempfile::tempdir().expect("a folder");
    let mut rights = "[anonymous]\nobserve = true\n".to_owned();
    for team in ["billing", "wild", "tame"] {
        let made = finish(raftlock(["token", team])).exits(0);
        std::fs::write(files.path().join(team), &made.stdout).expect("written");
        let entry =
            made.stderr.lines().find(|line| line.starts_with("tokens")).expect("its entry").to_owned();
        let quota = "locks = 1000\nmemory = \"1MiB\"\nstreams = 30";
        rights += &format!("[{team}]\n{entry}\nlock = [\"*\"]\nobserve = true\n{quota}\n");
    }
    let path = files.path().join("auth.toml");
    std::fs::write(&path, rights).expect("written");
    let processes = Processes::start(3, &["--auth", path.to_str().expect("ASCII")]).await;
    use_one_core();
    let endpoints = processes.endpoints();
    let token = |team: &str| files.path().join(team);
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..10 {
        let wild = round % 2 == 1;
        let team = Team::start(&endpoints, token(if wild { "wild" } else { "tame" }), wild);
        let p99 = percentile(&endpoints, &token("billing")).await;
        let calls = team.end().await;
        println!("wild: {wild}, {calls} calls, the 99th percentile of the other team: {p99} us");
        times[usize::from(wild)].push(p99);
    }
    let mut teams = raftlock(["teams", "--json", "--endpoints", &endpoints, "--auth-token-file"]);
    teams.arg(token("billing"));
    let teams = finish(teams).exits(0).json();
    let wild =
        teams.as_array().expect("a list").iter().find(|team| team["name"] == "wild").expect("it is there");
    assert!(wild["refused"].as_u64() > Some(100), "{wild}");
    let [beside_tame, beside_wild] = times.map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2]
    });
    let limit = Duration::from_micros(2 * beside_tame);
    at_most("the other team", Duration::from_micros(beside_wild), limit);
}

/// The 99th percentile latency of an acquire/release pair, in microseconds.
async fn percentile(endpoints: &str, token: &Path) -> u64 {
    let mut bench =
        raftlock(["bench", "pairs", "--clients=16", "--secs=3", "--json", "--endpoints", endpoints]);
    bench.arg("--auth-token-file").arg(token);
    let done = tokio::task::spawn_blocking(move || finish(bench)).await.expect("it ends").exits(0);
    done.json()["p99_us"].as_u64().expect("a figure")
}
