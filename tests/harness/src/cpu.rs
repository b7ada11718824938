//! Limits how many tests run servers concurrently, so that real timeouts still hold on a small or
//! busy machine.
//!
//! Most tests wait for elections and leases, so `.cargo/config.toml` runs eight at a time. That
//! takes two idle cores.

use std::cell::OnceCell;
use std::sync::{Condvar, LazyLock, Mutex};
use std::thread;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

const TESTS_PER_CORE: f64 = 4.0;

/// Spans two periods of a container's CPU quota.
const SAMPLE: Duration = Duration::from_millis(200);

static SLOTS: LazyLock<usize> =
    LazyLock::new(|| ((available_cores() * TESTS_PER_CORE).round() as usize).max(1));
static USED_SLOTS: Mutex<usize> = Mutex::new(0);
static SLOT_FREED: Condvar = Condvar::new();

/// Blocks until the machine has room for the current test, which then keeps its slot until it ends.
/// Call this before starting servers.
pub fn reserve() {
    reserve_slots(1);
}

/// Like [`reserve`], for a test that keeps a whole core busy. Call this first in the test.
pub fn reserve_core() {
    reserve_slots(TESTS_PER_CORE as usize);
}

fn reserve_slots(count: usize) {
    raise_descriptor_limit();
    thread_local!(static RESERVED: OnceCell<Reservation> = const { OnceCell::new() });
    // The test runner names each test's thread after the test. Any other thread could deadlock with
    // the test that waits for it.
    if thread::current().name().is_some_and(|name| name.contains("::")) {
        RESERVED
            .with(|reserved| _ = reserved.get_or_init(|| Reservation::acquire(count.min(*SLOTS))));
    }
}

/// The default on macOS, 256 file descriptors, is too low for several clusters in one process.
fn raise_descriptor_limit() {
    const OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    if cfg!(target_os = "macos") && limit.current.is_some_and(|current| current < OPEN_MAX) {
        let current = Some(limit.maximum.unwrap_or(OPEN_MAX).min(OPEN_MAX));
        setrlimit(Resource::Nofile, Rlimit { current, ..limit })
            .expect("it is within the hard limit");
    }
}

struct Reservation(usize);

impl Reservation {
    fn acquire(count: usize) -> Reservation {
        // Only one test waits for slots at a time, so that small reservations cannot starve a
        // large one.
        static QUEUE: Mutex<()> = Mutex::new(());
        let _first = QUEUE.lock().expect("no holder panics");
        let used = USED_SLOTS.lock().expect("no holder panics");
        *SLOT_FREED.wait_while(used, |used| *used + count > *SLOTS).expect("no holder panics") +=
            count;
        Reservation(count)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        *USED_SLOTS.lock().expect("no holder panics") -= self.0;
        SLOT_FREED.notify_one();
    }
}

/// Measures how many cores this process gets. Unlike the number of cores, this accounts for
/// other processes.
fn available_cores() -> f64 {
    let cpu_time =
        || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("it is not negative");
    let before = cpu_time();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                let started = Instant::now();
                while started.elapsed() < SAMPLE {}
            });
        }
    });
    (cpu_time() - before).div_duration_f64(SAMPLE)
}
