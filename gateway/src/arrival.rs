//! Computes the earliest time at which a request can have arrived. The gateway needs this for
//! delayed releases: the client may have given up on the release and acquired the lock again, so a
//! lock granted after the release arrived must not be freed.
//!
//! The time at which a request is read can be much too late, because requests wait in their sockets
//! while the gateway is frozen or overloaded. So the gateway keeps a [`Watermark`]: a time such
//! that all input that arrived before it has been read.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

/// How often an idle gateway advances the watermark. A request can seem this much older than it is.
const TICK: Duration = Duration::from_millis(20);

/// The number of event loop turns within which every readable socket is read. The watermark trails
/// by this many turns.
///
/// Each turn polls the operating system once. In the worst case, after the process was frozen, the
/// first poll fails with `EINTR`, the second returns tokio's maximum of 1,024 sockets, and the
/// third returns the rest. The fourth turn is for a connection whose task has just yielded.
const TURNS: usize = 4;

/// The sleep that replaces a yield on a multithreaded runtime, where yielding does not wait for the
/// tasks of other threads.
const PARALLEL_TURN: Duration = Duration::from_millis(1);

/// If [`TURNS`] turns take less than this, the event loop has no backlog.
const CAUGHT_UP: Duration = Duration::from_millis(10);

/// When a request arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Arrival {
    /// The request's last byte arrived no earlier than this.
    pub earliest: Instant,
    /// Every command that started after the gateway had read the request has at least this
    /// sequence number.
    pub sequence: u64,
}

/// The time up to which the event loop has read all input, so any further input arrived later. Does
/// not advance during a stall.
#[derive(Clone)]
pub struct Watermark(Arc<Mutex<Instant>>);

impl Watermark {
    pub fn new() -> Watermark {
        Watermark(Arc::new(Mutex::new(Instant::now())))
    }

    /// Advances the watermark. Must run as a task of its own, on the runtime of the connections.
    /// Never returns.
    pub async fn advance(self) {
        let has_one_thread = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
        let mut turns = [*self.time(); TURNS];
        for turn in (0..TURNS).cycle() {
            let oldest = std::mem::replace(&mut turns[turn], Instant::now());
            *self.time() = oldest;
            if turns[turn] - oldest < CAUGHT_UP {
                sleep(TICK).await;
            } else if has_one_thread {
                yield_now().await;
            } else {
                sleep(PARALLEL_TURN).await;
            }
        }
    }

    fn time(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bounds the arrival time of one socket's input. The bound is normally the watermark. But while
/// the gateway has paused reading from this socket, older input may be waiting in it, so the bound
/// stays at the start of the pause.
#[derive(Clone)]
pub struct ArrivalClock {
    watermark: Watermark,
    /// The start of the last period in which the socket was not read.
    paused: Instant,
    /// The end of that period, or `None` if it continues.
    resumed: Option<Instant>,
}

impl ArrivalClock {
    /// Starts paused.
    pub fn new(watermark: Watermark) -> ArrivalClock {
        let paused = *watermark.time();
        ArrivalClock { watermark, paused, resumed: None }
    }

    /// The earliest time at which input that is read now can have arrived.
    pub fn earliest(&self) -> Instant {
        let watermark = *self.watermark.time();
        if self.resumed.is_some_and(|resumed| resumed < watermark) {
            watermark
        } else {
            self.paused
        }
    }

    /// Notes that input may be left unread.
    pub fn pause(&mut self) {
        self.paused = self.earliest();
        self.resumed = None;
    }

    /// Notes that input is read as it arrives.
    pub fn resume(&mut self) {
        self.resumed.get_or_insert_with(Instant::now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn input_read_after_a_stall_counts_as_having_arrived_before_the_stall() {
        let watermark = Watermark::new();
        let mut clock = ArrivalClock::new(watermark.clone());
        tokio::spawn(watermark.advance());
        clock.resume();
        let started = Instant::now();
        while clock.earliest() <= started {
            yield_now().await;
        }
        let stalled = Instant::now();
        std::thread::sleep(3 * TICK);
        for _ in 1..TURNS {
            assert!(clock.earliest() <= stalled);
            tokio::spawn(async {}).await.unwrap();
        }
    }

    #[test]
    fn the_arrival_bound_does_not_advance_until_the_watermark_passes_the_end_of_a_pause() {
        let watermark = Watermark::new();
        let mut clock = ArrivalClock::new(watermark.clone());
        let paused = clock.earliest();
        *watermark.time() = Instant::now();
        assert_eq!(clock.earliest(), paused);
        clock.resume();
        clock.pause();
        clock.resume();
        assert_eq!(clock.earliest(), paused);
        let later = Instant::now() + TICK;
        *watermark.time() = later;
        assert_eq!(clock.earliest(), later);
    }
}
