//! The performance of a large shared cluster: stuck locks are found quickly among a million, and a
//! principal that keeps exceeding its quotas does not slow down the others.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::eventually;
use raftlock_harness::http::metric;
use raftlock_testing::wait::at_most;

use super::cluster::hold_many;
use crate::server::lifecycle::Load;
use crate::support::cli::{finish, raftlock};
use crate::support::{Processes, tested_binary};

#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_locks_are_found_among_a_million_within_100_ms() {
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
        // Avoid the `raftlock` helper. Its `pre_exec` hook makes `Command` use `fork`, which is
        // slow in a process this large.
        let mut command = std::process::Command::new(tested_binary());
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
    load.await_progress().await;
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

/// In particular, `raftlock_jobs_overrunning` must not scan the lock table.
#[ignore = "performance suite"]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_million_locks_do_not_slow_down_the_metrics() {
    let processes = Processes::start(1, &[]).await;
    let http = processes.http(0);
    let median_scrape = async || {
        let mut times = Vec::new();
        for _ in 0..201 {
            let began = Instant::now();
            assert_eq!(metric(&http, "raftlock_jobs_overrunning").await, 0);
            times.push(began.elapsed());
        }
        times.sort();
        times[100]
    };

    let empty = median_scrape().await;
    let (held, _holders) = hold_many(&processes, 1_000_000).await;
    let full = median_scrape().await;
    println!("a scrape takes {empty:?} without locks, and {full:?} with a million");
    at_most("a scrape", full, empty + Duration::from_millis(1));

    // Skip a million releases, which this test does not measure.
    std::mem::forget(held);
}

/// A principal that makes calls at a steady rate until it is stopped.
struct PrincipalLoad {
    stop: Arc<AtomicBool>,
    calls: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

/// The interval between a principal's calls.
const EVERY: Duration = Duration::from_millis(2);

impl PrincipalLoad {
    /// A `greedy` principal takes as many locks, watches and connections as it can. Any other
    /// principal acquires and releases locks.
    fn start(endpoints: &str, token: PathBuf, greedy: bool) -> PrincipalLoad {
        let (stop, calls) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (endpoints, until, count) = (endpoints.to_owned(), stop.clone(), calls.clone());
        let task = tokio::spawn(async move {
            let connect = async || {
                let client = Client::builder().endpoints(&*endpoints).auth_token_file(&token);
                client.connect().await.expect("a server responds")
            };
            let client = connect().await;
            // The locks and watches that a `greedy` principal never gives up, and its most recent
            // idle clients.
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
                let keep = move |guard: Result<LockGuard, _>| {
                    held.lock().expect("not poisoned").extend(guard.ok())
                };
                match (greedy, number % 20) {
                    (false, _) => {
                        tokio::spawn(async move {
                            client.lock(format!("tame-{number}")).await.map(drop)
                        });
                    }
                    (true, 0) => {
                        let mut watch = client.watch_all("");
                        watches
                            .push(tokio::spawn(async move { while watch.next().await.is_ok() {} }));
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
                        let large =
                            client.lock(format!("large-{number}")).metadata("k", "x".repeat(4_000));
                        tokio::spawn(async move { keep(large.await) });
                    }
                    (true, _) => {
                        tokio::spawn(
                            async move { keep(client.lock(format!("wild-{number}")).await) },
                        );
                    }
                }
            }
            watches.iter().for_each(tokio::task::JoinHandle::abort);
        });
        PrincipalLoad { stop, calls, task }
    }

    /// Stops the load, and returns the number of calls.
    async fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("no panic");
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
async fn quotas_keep_a_greedy_principal_from_slowing_down_others() {
    let files = tempfile::tempdir().expect("a directory");
    let mut acl = "[anonymous]\nobserve = true\n".to_owned();
    for principal in ["billing", "wild", "tame"] {
        let made = finish(raftlock(["token", principal])).exits(0);
        std::fs::write(files.path().join(principal), &made.stdout).expect("written");
        let entry = made
            .stderr
            .lines()
            .find(|line| line.starts_with("tokens"))
            .expect("its entry")
            .to_owned();
        let quota = "locks = 1000\nmemory = \"1MiB\"\nstreams = 30";
        acl += &format!("[{principal}]\n{entry}\nlock = [\"*\"]\nobserve = true\n{quota}\n");
    }
    let path = files.path().join("auth.toml");
    std::fs::write(&path, acl).expect("written");
    let processes = Processes::start(3, &["--auth", path.to_str().expect("ASCII")]).await;
    use_one_core();
    let endpoints = processes.endpoints();
    let token = |principal: &str| files.path().join(principal);
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..10 {
        let greedy = round % 2 == 1;
        let principal =
            PrincipalLoad::start(&endpoints, token(if greedy { "wild" } else { "tame" }), greedy);
        let p99 = percentile(&endpoints, &token("billing")).await;
        let calls = principal.end().await;
        println!("greedy: {greedy}, {calls} calls, p99 of the other principal: {p99} us");
        times[usize::from(greedy)].push(p99);
    }
    let mut usage = raftlock(["teams", "--json", "--endpoints", &endpoints, "--auth-token-file"]);
    usage.arg(token("billing"));
    let usage = finish(usage).exits(0).json();
    let greedy = usage
        .as_array()
        .expect("a list")
        .iter()
        .find(|principal| principal["name"] == "wild")
        .expect("it is there");
    assert!(greedy["refused"].as_u64() > Some(100), "{greedy}");
    let [beside_normal, beside_greedy] = times.map(|mut times| {
        times.sort_unstable();
        times[times.len() / 2]
    });
    let limit = Duration::from_micros(2 * beside_normal);
    at_most("the other principal", Duration::from_micros(beside_greedy), limit);
}

/// The 99th percentile latency of an acquire/release pair, in microseconds.
async fn percentile(endpoints: &str, token: &Path) -> u64 {
    let mut bench = raftlock([
        "bench",
        "pairs",
        "--clients=16",
        "--secs=3",
        "--json",
        "--endpoints",
        endpoints,
    ]);
    bench.arg("--auth-token-file").arg(token);
    let done = tokio::task::spawn_blocking(move || finish(bench)).await.expect("it ends").exits(0);
    done.json()["p99_us"].as_u64().expect("a number")
}
