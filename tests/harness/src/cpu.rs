//! Limits how many tests run servers concurrently, so that real timeouts still hold on a small or busy machine.
//!
//! Most tests wait for elections and leases, so `.cargo/config.toml` runs eight at a time. That takes two idle cores.

use std::sync::{Condvar, LazyLock, Mutex};
use std::thread;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

const TESTS_PER_CORE: f64 = 4.0;

/// Spans two periods of a container's CPU quota.
const SAMPLE: Duration = Duration::from_millis(200);

static FREE_SLOTS: LazyLock<Mutex<usize>> =
    LazyLock::new(|| Mutex::new(((available_cores() * TESTS_PER_CORE).round() as usize).max(1)));
static SLOT_FREED: Condvar = Condvar::new();

/// Blocks until the machine has room for the current test, which then keeps its slot until it ends. Call this before starting servers.
pub fn reserve() {
    thread_local!(static SLOT: Slot = Slot::acquire());
    // The test runner names each test's thread after the test. Any other thread could deadlock with the test that waits for it.
    if thread::current().name().is_some_and(|name| name.contains("::")) {
        SLOT.with(|_| {});
    }
}

struct Slot;

impl Slot {
    fn acquire() -> Slot {
        let free = FREE_SLOTS.lock().expect("no holder panics");
        *SLOT_FREED.wait_while(free, |free| *free == 0).expect("no holder panics") -= 1;
        Slot
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *FREE_SLOTS.lock().expect("no holder panics") += 1;
        SLOT_FREED.notify_one();
    }
}

/// Measures how many cores this process gets. Unlike the number of cores, this accounts for other processes.
fn available_cores() -> f64 {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).expect("it is not negative");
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
