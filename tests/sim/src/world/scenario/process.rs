//! Runs a test in a process of its own. tokio numbers tasks per process, and the numbers determine
//! the order in which a killed server's tasks are dropped. Simulations in parallel threads would
//! therefore not be deterministic.

use std::fmt;
use std::process::{Command, exit};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

/// The environment variable that tells a child process which part of the test to run.
const CHILD_PART: &str = "RAFTLOCK_SCENARIO_PROCESS";

/// The child's last line if the test passed.
const PASSED: &str = "the scenario passed";

/// The CPU time limit, which is unaffected by other load on the machine. Simulated time does not
/// advance while a task is runnable, so no simulated timeout can stop a busy loop.
const CPU_SECONDS_MAX: i64 = 600;

/// The real-time limit, which catches deadlocks.
const REAL_SECONDS_MAX: u32 = 3_600;

/// Reruns the current test in a child process, and calls `test` there. A test may call this several
/// times with different `part` names, and each part gets its own process.
pub(super) fn in_own_process(part: &str, test: impl FnOnce()) {
    match std::env::var(CHILD_PART) {
        Ok(chosen) if chosen == part => return run_as_child(test),
        Ok(_) => return,
        Err(_) => {}
    }
    let thread = std::thread::current();
    let name = thread.name().expect("the test runner names a thread after its test");
    let mut child = Command::new(std::env::current_exe().expect("the path of the test binary"));
    child.args([name, "--exact", "--include-ignored", "--nocapture"]).env(CHILD_PART, part);
    let output = child.output().expect("failed to start the test binary");
    let log = String::from_utf8_lossy(&output.stderr);
    eprint!("{log}");
    assert!(
        output.status.success() && log.trim_end().ends_with(PASSED),
        "the scenario failed: see above"
    );
}

fn run_as_child(test: impl FnOnce()) {
    // Exit on the first panic. Unwinding through the simulator would trigger more panics that
    // obscure the cause.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        exit(1);
    }));
    std::thread::spawn(enforce_limits);
    show_log();
    test();
    eprintln!("{PASSED}");
}

fn enforce_limits() {
    for _ in 0..REAL_SECONDS_MAX {
        std::thread::sleep(Duration::from_secs(1));
        let used = clock_gettime(ClockId::ProcessCPUTime).tv_sec;
        assert!(
            used < CPU_SECONDS_MAX,
            "still running after {used} s of CPU time: a task may be in a busy loop"
        );
    }
    panic!("still running after {REAL_SECONDS_MAX} s: the simulation may be deadlocked");
}

/// Prints the servers' log, with the simulated time and the server's name in each line.
fn show_log() {
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| "raftlock=info".to_owned());
    let filter: Targets = filter.parse().expect("RUST_LOG must be a list of targets and levels");
    let time: fn(&mut Writer<'_>) -> fmt::Result =
        |line| write!(line, "{:>8.3}", super::now().as_secs_f64());
    let log =
        tracing_subscriber::fmt().with_max_level(Level::TRACE).with_timer(time).with_target(false);
    let log = log.with_ansi(false).with_writer(std::io::stderr).finish();
    // Enable turmoil's span, which adds the server's name to each line.
    log.with(filter.with_target("turmoil::sim", Level::INFO)).init();
}
