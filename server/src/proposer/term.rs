//! Proposes batches during one serving term, which lasts from when a new leader applies its first
//! entry until it loses leadership.
//!
//! A batch is one Raft log entry. The leader *closes* a batch by taking the queued commands and
//! recording the time since the previous batch. Only these recorded times advance the lease clock.
//! So while any lease is running, a batch is closed at least once per [`TICK`], even
//! without commands.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use lock_table::{Batch, RenewalNumber};
use tokio::time::{Instant, sleep_until};

use super::pipeline::{BatchInFlight, Pipeline};
use super::timeouts::Timeouts;
use super::{ProposerShared, not_proposed};
use crate::raft::{ProposeError, RaftHandle, ServingTerm, random_u64};
use crate::responses::streams::{Origin, Streams};
use crate::system::clock::{Clock, LeaderClock, TICK, ticker};

/// How long renewals wait to share a batch. Long enough to put thousands of sessions into one
/// entry, but less than half of the 100 ms after which a client with the shortest lease suspects
/// that its server has failed.
const RENEWAL_LINGER: Duration = Duration::from_millis(40);

/// A leader that commits nothing for this long while commands are pending reports that it is not
/// ready. Long enough to tolerate a slow disk, and short enough to alert an operator promptly.
const COMMIT_LIMIT: Duration = Duration::from_secs(5);

/// How often the leader renews parked calls (unary calls that are waiting for a lock). Each keeps
/// its queue position under a 10 s lease, which its client cannot renew while it waits for
/// the response.
const PARKED_RENEWAL: Duration = Duration::from_secs(3);

pub(super) struct Term<'a> {
    shared: &'a ProposerShared,
    raft: &'a RaftHandle,
    streams: &'a Streams,
    serving: ServingTerm,
    clock: LeaderClock,
    /// Whether any session existed when the last batch was closed. If so, the next batch is due
    /// within a tick, and a long delay means that the leader stalled, not that it was idle.
    ticking: bool,
    /// The ID (stamp) of the last batch. It starts at a random value, so that it does not collide
    /// with batches of other terms.
    stamp: u64,
    pipeline: Pipeline,
    /// The time until which queued renewals wait to share a batch.
    linger: Option<Instant>,
    timeouts: Timeouts,
    /// When a batch is due because a wait times out.
    timeout_at: Option<Instant>,
    /// Batches that openraft rejected because it had no quorum or was transferring leadership, with
    /// their stamps and callers. They return to the queue together once no batch is in flight.
    /// Until then no new batch is closed, so none can overtake them.
    rejected: Vec<(u64, Batch, Vec<Origin>)>,
    /// Whether the last proposal was rejected, in which case the next one waits for a tick.
    was_last_rejected: bool,
    /// The last time that a batch was committed or nothing was pending.
    committed_at: Instant,
}

/// The result of a proposed batch.
struct Proposed {
    stamp: u64,
    bytes: Bytes,
    result: Result<(), ProposeError>,
    took: Duration,
}

impl<'a> Term<'a> {
    pub fn new(
        shared: &'a ProposerShared,
        raft: &'a RaftHandle,
        streams: &'a Streams,
        serving: ServingTerm,
        clock: Arc<dyn Clock>,
    ) -> Term<'a> {
        Term {
            shared,
            raft,
            streams,
            serving,
            clock: LeaderClock::new(clock),
            ticking: false,
            stamp: random_u64(),
            pipeline: Pipeline::default(),
            linger: None,
            timeouts: Timeouts::new(),
            timeout_at: None,
            rejected: Vec::new(),
            was_last_rejected: false,
            committed_at: Instant::now(),
        }
    }

    /// Proposes batches until the serving term ends.
    pub async fn serve(mut self) {
        let mut leadership = self.raft.leadership();
        let serving = self.serving;
        tokio::select! {
            biased;
            _ = leadership.wait_for(|now| now.serving != Some(serving)) => {}
            () = self.propose_all() => {}
        }

        // Requeue rejected batches, so that their callers receive `NotProposed` when the queue
        // is closed.
        self.put_back_rejected();
    }

    /// Returns when openraft reports that the term is over.
    async fn propose_all(&mut self) {
        // Results are handled out of order, so that a rejection does not wait behind a batch that
        // cannot commit without a quorum.
        let mut in_flight = FuturesUnordered::new();
        let mut tick = ticker(TICK);
        let mut parked = ticker(PARKED_RENEWAL);
        let mut parked_number = 0;

        loop {
            let mut tick_due = false;
            let may_propose = self.may_propose(false);
            let batch_due = self.linger.into_iter().chain(self.timeout_at).min();
            tokio::select! {
                biased;
                Some(proposed) = in_flight.next() => {
                    self.shared.in_flight.send_modify(|count| *count -= 1);
                    if self.settle(proposed).is_break() {
                        return;
                    }
                    if in_flight.is_empty() {
                        self.put_back_rejected();
                    }
                }
                _ = tick.tick() => tick_due = true,
                _ = parked.tick() => {
                    parked_number += 1;
                    self.renew_parked(RenewalNumber::new(parked_number));
                }
                Some(()) = OptionFuture::from(batch_due.map(sleep_until)), if may_propose => {}
                () = self.shared.wake.notified() => {}
            }

            if tick_due {
                self.note_whether_stuck(in_flight.is_empty() && self.rejected.is_empty());
            }
            if self.may_propose(tick_due)
                && let Some(batch) = self.close_batch(tick_due, in_flight.is_empty())
            {
                tick.reset();
                in_flight.push(self.propose(batch));
            }
        }
    }

    fn may_propose(&self, tick_due: bool) -> bool {
        self.rejected.is_empty()
            && (tick_due || !self.was_last_rejected)
            && self.pipeline.has_room(|| self.raft.largest_lag())
    }

    fn note_whether_stuck(&mut self, nothing_in_flight: bool) {
        if nothing_in_flight && self.shared.state.lock().queue.is_empty() {
            self.committed_at = Instant::now();
        }

        let stuck = self.committed_at.elapsed() > COMMIT_LIMIT;
        let changed =
            self.shared.stuck.send_if_modified(|was| std::mem::replace(was, stuck) != stuck);
        match (changed, stuck) {
            (true, true) => {
                tracing::error!(
                    "this server is the leader, but has not committed anything for {COMMIT_LIMIT:?}"
                )
            }
            (true, false) => tracing::info!("commits have resumed"),
            _ => {}
        }
    }

    /// Closes a batch if one is due, reads the clock, and registers the batch's callers.
    fn close_batch(&mut self, tick_due: bool, nothing_in_flight: bool) -> Option<Bytes> {
        let (time_matters, more_due, next_timeout_ms, rules) =
            self.raft.machine().read_unsynchronized(|table| {
                // The table's clock lags behind the batches in flight, and they may end the wait.
                let timeout_ms = if nothing_in_flight { table.next_timeout_ms() } else { None };
                (table.needs_time(), table.more_due(), timeout_ms, table.rules())
            });

        let now = Instant::now();
        let timeout_at = next_timeout_ms.and_then(|ms| self.timeouts.due_at(ms));
        let has_timed_out = timeout_at.is_some_and(|at| at <= now);

        // Clear the timers, and let the closure set them again. While proposing is paused for a
        // leadership transfer, the closure does not run, so the timers stay off. An expired timer
        // would otherwise wake this task in a busy loop.
        let linger = self.linger.take();
        self.timeout_at = None;
        let taken = self.shared.take(|queue| {
            let is_due = queue.is_urgent()
                || linger.is_some_and(|until| until <= now)
                || has_timed_out
                || (more_due && nothing_in_flight)
                || (tick_due && time_matters);
            if !is_due {
                self.timeout_at = timeout_at;
                if !queue.is_empty() {
                    self.linger = linger.or(Some(now + RENEWAL_LINGER));
                }
            }
            is_due
        })?;

        let ticking = std::mem::replace(&mut self.ticking, time_matters);
        let stalls = self.clock.stalls();
        let dt_ms = self.clock.close_batch(ticking);
        self.timeouts.on_batch(has_timed_out);
        self.shared.stalls.fetch_add(self.clock.stalls() - stalls, Ordering::Relaxed);

        self.stamp = self.stamp.wrapping_add(1);
        self.pipeline.add(BatchInFlight {
            stamp: self.stamp,
            commands: taken.origins.len() + taken.urgent_renewals,
            bytes: taken.content.len(),
            closed: Instant::now(),
            dt: Duration::from_millis(dt_ms),
        });
        self.streams.expect(self.stamp, taken.origins);

        // If renewals are still queued, time must not advance, or their leases could expire.
        let dt_ms = if taken.complete { dt_ms } else { 0 };
        // The state machine version must never decrease, and the table does not reflect an upgrade
        // that is still in flight.
        let rules = rules.max(self.shared.rules.load(Ordering::Relaxed));
        let head = Batch {
            rules,
            stamp: self.stamp,
            wall_ms: self.clock.wall_ms(),
            renewals_complete: taken.complete,
            ..Batch::new(dt_ms)
        };
        Some(head.seal(&taken.content).into())
    }

    fn propose(&self, bytes: Bytes) -> impl Future<Output = Proposed> + use<'a> {
        let raft = self.raft;
        let serving = self.serving;
        let stamp = self.stamp;
        let began = Instant::now();

        async move {
            // Disable tokio's cooperative yielding. If a proposal yielded before it reached
            // openraft, the next one could overtake it.
            let result = tokio::task::unconstrained(raft.propose(serving, bytes.clone())).await;
            Proposed { stamp, bytes, result, took: began.elapsed() }
        }
    }

    /// Handles the result of a proposal. Returns `Break` if the serving term is over.
    fn settle(&mut self, proposed: Proposed) -> ControlFlow<()> {
        self.pipeline.remove(proposed.stamp);
        match proposed.result {
            Ok(()) => {
                self.committed_at = Instant::now();
                self.was_last_rejected = false;
                self.shared.batch_times.record(proposed.took);
                ControlFlow::Continue(())
            }
            Err(ProposeError::Paused) => {
                self.was_last_rejected = true;
                let batch =
                    Batch::decode(&proposed.bytes).expect("this server just encoded the batch");
                self.rejected.push((proposed.stamp, batch, self.streams.take_back(proposed.stamp)));
                ControlFlow::Continue(())
            }
            Err(ProposeError::NotLeader) => {
                self.streams.take_back(proposed.stamp).into_iter().for_each(not_proposed);
                ControlFlow::Break(())
            }
            // This server may still apply the entry, which delivers its outcomes. Otherwise its
            // callers get `Unknown` when the serving term ends.
            Err(ProposeError::Unknown | ProposeError::Stopped(_)) => ControlFlow::Break(()),
        }
    }

    /// Returns the rejected batches to the front of the queue, newest first, which restores their
    /// original order.
    fn put_back_rejected(&mut self) {
        self.rejected.sort_by_key(|(stamp, ..)| self.stamp.wrapping_sub(*stamp));
        for (_, batch, origins) in self.rejected.drain(..) {
            self.shared.state.lock().queue.put_back(batch, origins);
        }
    }

    fn renew_parked(&self, number: RenewalNumber) {
        let parked = self.streams.parked_sessions();
        let mut state = self.shared.state.lock();
        for session in parked {
            state.queue.renew(session, number, None);
        }
    }
}
