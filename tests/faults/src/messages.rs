//! The messages between a client process and the harness: one line of JSON each, over the client's
//! stdout and stdin.
//!
//! Timestamps are nanoseconds of `CLOCK_BOOTTIME`, which keeps running during suspend and cannot be
//! set. The clock is read without libc, so that libraries that fake the process's clocks do not
//! affect it.

use std::io::Write;
use std::sync::{Mutex, MutexGuard};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// One line from a client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Line {
    /// The time of the event.
    pub(crate) at: u64,
    pub(crate) what: ClientReport,
}

/// An event in a client. Each client numbers its acquires (`call`) and its grants (`hold`). `asked`
/// is when a request was sent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ClientReport {
    /// The client is about to request locks.
    Asks { call: u64, names: Vec<String> },
    /// The request failed: the locks are held, or other clients wait for them.
    Rejected { call: u64, names: Vec<String>, asked: u64 },
    /// The client got the locks that it requested at `asked`, and has a guard.
    Granted { call: u64, hold: u64, names: Vec<String>, token: u64, asked: u64 },
    /// The client checked the guard: it is held for `left` more nanoseconds.
    Held { hold: u64, left: u64 },
    /// The client is about to change its TTL to `ttl` nanoseconds.
    Extending { hold: u64, ttl: u64 },
    /// The extension was confirmed.
    Extended { hold: u64 },
    /// The client is about to send its release.
    Releasing { hold: u64 },
    /// The release was confirmed.
    Released { hold: u64 },
    /// The release was confirmed, and the lock is marked done for `keep` nanoseconds.
    Finished { hold: u64, keep: u64 },
    /// The client was told that the guard is lost.
    Lost { hold: u64, why: String },
    /// The request failed: the lock was marked done by the holder of fencing token `token`.
    FoundDone { call: u64, name: String, token: Option<u64>, asked: u64 },
    /// The client has stopped requesting the locks of this call.
    Withdrawn { call: u64 },
    /// The client is about to revoke the hold with this fencing token, or to clear its done mark.
    Revoking { token: u64, immediate: bool },
    /// An event that is counted, but not recorded in the history.
    Counted { what: String },
    /// A call failed with an error.
    Failed { what: String, kind: String },
    /// The client read a lock's state. `token` is the holder's fencing token, if there is a holder.
    Read { name: String, token: Option<u64>, asked: u64 },
    /// A write arrives at the fenced resource, which the harness simulates.
    Write { number: u64, name: String, token: u64 },
    /// The client has finished the calm phase, in which it acquires every lock once after the
    /// faults have ended.
    Served,
    /// The client did not get this lock in the calm phase.
    Unserved { name: String },
    /// The client has closed.
    Closed,
}

/// A message to a client.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum HarnessCommand {
    /// The resource accepted or rejected the write.
    Wrote { number: u64, accepted: bool },
    /// Acquire this additional lock, and hold it until `Close`.
    Keep { name: String, ttl_ms: u64 },
    /// All faults have ended: take every lock once.
    Calm,
    /// Release the locks acquired for `Keep`, and exit.
    Close,
}

/// The current time of the clock that the harness and all clients use.
pub(crate) fn now() -> u64 {
    #[cfg(target_os = "linux")]
    let now = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// Writes a client's reports to stdout, one whole line at a time.
pub(crate) struct Reporter(Mutex<std::io::Stdout>);

impl Reporter {
    pub(crate) fn new() -> Reporter {
        Reporter(Mutex::new(std::io::stdout()))
    }

    /// Reports an event that happened now.
    pub(crate) fn report(&self, what: ClientReport) {
        self.report_at(now(), what);
    }

    /// Reports an event that happened at `at`. If the harness no longer reads, the process exits.
    pub(crate) fn report_at(&self, at: u64, what: ClientReport) {
        let mut line = serde_json::to_vec(&Line { at, what }).expect("it is plain data");
        line.push(b'\n');
        let mut out: MutexGuard<'_, _> = raftlock_sim::world::lock(&self.0);
        if out.write_all(&line).and_then(|()| out.flush()).is_err() {
            std::process::exit(1);
        }
    }
}
