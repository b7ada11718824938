//! Batches commands into Raft log entries. The leader *closes* a batch by taking the queued
//! commands and recording the time since the previous batch. The sum of those times is cluster
//! time, in which leases are measured.
//!
//! A server proposes only during a [`ServingTerm`]: it leads, has applied its first entry, and
//! reaches a quorum. A batch is never proposed twice or in another serving term. If openraft
//! rejects a batch before appending it, the commands return to the queue, and go into a new batch
//! with a new time. While one batch is being replicated, the next one fills. No timer delays a
//! batch, except that some commands linger briefly, to share a batch with others: background
//! renewals, other non-urgent commands, and those of requests that have a backlog behind them.
//!
//! Invariants:
//! - No lease expires because its renewal is waiting in the queue. A batch takes all queued
//!   renewals before the clock is read. If they do not all fit, the batch is flagged as incomplete
//!   and does not advance cluster time.
//! - A caller is registered before its batch is proposed, and gets exactly one of: the
//!   outcome, *not proposed*, *unknown*.
//! - *Not proposed* means that the command was never appended to the log.
//! - The commands of one caller stay in order, even if batches are rejected.
//!
//! No caller waits for a quorum indefinitely: a leader without a quorum stops serving (see
//! `raft/leadership/quorum.rs`), and all callers then get a response.

pub mod before_serving;
mod pipeline;
mod queue;
mod term;
mod timeouts;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::{Batch, Command, RenewalNumber, SessionId, Settings, Ttl};
use raftlock_proto::v1::Counters;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::config::Config;
use crate::net::Net;
use crate::peers::versions::PeerTooOld;
use crate::raft::handle::transfer::TransferOutcome;
use crate::raft::{Leadership, RaftHandle, ServingTerm};
use crate::responses::streams::{CallResult, Origin, Streams};
use crate::system::backlog::RequestBacklog;
use crate::system::clock::{Clock, TICK};
use crate::system::connection_threads::notify_when_idle;
use crate::system::histogram::Histogram;
use crate::system::mutex::lock;
use crate::system::priority_mutex::{PriorityGuard, PriorityMutex};
pub use queue::CommandClass;
use queue::{ProposalQueue, QUEUED_COMMANDS_MAX, Taken};
use term::Term;

/// Why a command was rejected. It was not proposed and never will be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandRejected {
    /// This server is not the leader.
    NotLeader,
    /// The proposal queue is full.
    Full,
}

/// Proposes commands and renewals to the Raft log, in batches.
#[derive(Clone, Debug)]
pub struct Proposer(Arc<ProposerShared>);

#[derive(Debug, Default)]
struct ProposerShared {
    state: PriorityMutex<ProposerState>,
    wake: Arc<Notify>,
    /// The number of batches that are closed but have no result yet. Incremented only while `state`
    /// is locked, so that no batch is closed after [`Proposer::pause`].
    in_flight: watch::Sender<usize>,
    /// Whether this server is the leader and has committed nothing for `COMMIT_LIMIT`, although
    /// commands are pending.
    stuck: watch::Sender<bool>,
    /// Whether commands are accepted.
    is_open: watch::Sender<bool>,
    stalls: AtomicU64,
    /// The state machine version that this leader has upgraded to. It never decreases within
    /// a term.
    rules: AtomicU32,
    /// Statistics of the proposals since the server started.
    counters: Mutex<Counters>,
    /// The time from closing a batch to sending its responses.
    batch_times: Arc<Histogram>,
}

#[derive(Debug, Default)]
struct ProposerState {
    open: bool,
    /// Incremented whenever this server becomes the leader.
    term: u64,
    /// The number of active [`Pause`] guards in this term.
    pauses: usize,
    queue: ProposalQueue,
    /// Delayed commands, with the times at which to queue them. All have the same delay, so they
    /// are sorted by time.
    delayed: VecDeque<(Instant, Command)>,
}

/// A guard that suspends proposing, while commands continue to queue. It has no effect after the
/// leader's term ends.
#[must_use = "proposing resumes when the pause is dropped"]
struct Pause<'a> {
    shared: &'a ProposerShared,
    term: u64,
}

impl Pause<'_> {
    /// Waits until no batch is in flight. Without a quorum, that takes until this server
    /// steps down.
    async fn settled(&self) {
        let _ = self.shared.in_flight.subscribe().wait_for(|count| *count == 0).await;
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        if state.term == self.term {
            state.pauses -= 1;
        }
        drop(state);
        self.shared.wake.notify_one();
    }
}

impl Default for Proposer {
    /// Creates a proposer, which rejects commands until its server is a serving leader.
    fn default() -> Self {
        let batch_times = Arc::new(Histogram::new(Duration::from_micros(500)));
        Proposer(Arc::new(ProposerShared { batch_times, ..ProposerShared::default() }))
    }
}

impl Proposer {
    /// Queues a command. `origin` gets its outcome, unless this returns an error. If a unary call
    /// is dropped before its command is in a batch, the command is not proposed.
    pub fn submit(
        &self,
        command: Command,
        origin: Origin,
        class: CommandClass,
    ) -> Result<(), CommandRejected> {
        self.enqueue(&command, origin, class, false)
    }

    /// Like [`submit`](Self::submit), but the command may wait briefly to share a batch, as session
    /// renewals do.
    pub fn submit_lingering(
        &self,
        command: Command,
        origin: Origin,
        class: CommandClass,
    ) -> Result<(), CommandRejected> {
        self.enqueue(&command, origin, class, true)
    }

    /// Whether the queue would admit a command of this class now.
    pub fn has_room(&self, class: CommandClass) -> bool {
        self.0.state.lock().queue.has_room(class)
    }

    fn enqueue(
        &self,
        command: &Command,
        origin: Origin,
        class: CommandClass,
        lingers: bool,
    ) -> Result<(), CommandRejected> {
        let mut state = self.0.lock_open()?;
        if !state.queue.has_room(class) {
            return Err(CommandRejected::Full);
        }

        state.queue.push(command, origin, class);
        state.queue.lingering += usize::from(lingers || self.lingers_until_drained());

        drop(state);
        notify_when_idle(&self.0.wake);
        Ok(())
    }

    /// Whether the current request has a backlog behind it. If so, lingering ends when that backlog
    /// is drained. A commit costs about as much CPU time as a hundred commands, so it pays to wait
    /// for the requests that are about to add theirs.
    fn lingers_until_drained(&self) -> bool {
        RequestBacklog::on_drain(|| {
            let shared = self.0.clone();
            Box::new(move || shared.end_lingering())
        })
    }

    /// Queues a command that the leader issues to finish an admitted request, such as restarting
    /// the lease of a waiter that was just granted its lock. Succeeds even if the queue is full.
    /// The queue stays bounded, because each admitted command has at most two such follow-ups.
    pub fn follow_up(&self, command: Command, origin: Origin) -> Result<(), CommandRejected> {
        self.0.lock_open()?.queue.push(&command, origin, CommandClass::Upkeep);
        notify_when_idle(&self.0.wake);
        Ok(())
    }

    /// Like [`follow_up`](Self::follow_up), but queues the command after `delay`, if this server is
    /// still the leader by then. The outcome is discarded.
    pub fn follow_up_after(
        &self,
        delay: Duration,
        command: Command,
    ) -> Result<(), CommandRejected> {
        let mut state = self.0.lock_open()?;
        if !delay.is_zero() && state.delayed.len() < QUEUED_COMMANDS_MAX {
            state.delayed.push_back((Instant::now() + delay, command));
            return Ok(());
        }
        drop(state);
        self.follow_up(command, Origin::Node)
    }

    /// Queues renewals, if this server is the leader. They need no limit of their own: there is at
    /// most one per session, and the cluster's limits bound the number of sessions.
    pub fn renew(&self, sessions: Vec<SessionId>, number: RenewalNumber, ttl: Option<Ttl>) {
        let Ok(mut state) = self.0.lock_open() else { return };
        for session in sessions {
            state.queue.renew(session, number, ttl);
        }
        drop(state);
        notify_when_idle(&self.0.wake);
    }

    /// Makes the queued renewals as urgent as a command, because a caller is waiting for one.
    pub fn hurry_renewals(&self) {
        let Ok(mut state) = self.0.lock_open() else { return };
        if state.queue.hurry_renewals() {
            state.queue.lingering += usize::from(self.lingers_until_drained());
        }
        drop(state);
        notify_when_idle(&self.0.wake);
    }

    fn pause(&self) -> Pause<'_> {
        let mut state = self.0.state.lock();
        state.pauses += 1;
        Pause { shared: &self.0, term: state.term }
    }

    /// Waits for the batches in flight, and then transfers leadership to the best other voter (of
    /// `among`, if given). `limit` applies to each wait separately, and grows on a slow disk. If the
    /// transfer fails, this server resumes proposing.
    ///
    /// Cancel safe: if the future is dropped, this server resumes proposing, provided that it is
    /// still the leader.
    pub async fn hand_over(
        &self,
        raft: &RaftHandle,
        among: Option<&[u64]>,
        limit: Duration,
    ) -> TransferOutcome {
        self.while_paused(raft, limit, |limit| raft.hand_over(among, limit)).await
    }

    /// Like [`Self::hand_over`] to any voter, for a shutdown. Gives up early if the other voters
    /// have stopped, so that the shutdown does not wait for the election timeout.
    pub async fn hand_over_before_stop(&self, raft: &RaftHandle, limit: Duration) {
        tokio::select! {
            biased;
            _ = self.while_paused(raft, limit, |limit| raft.hand_over_before_stop(limit)) => {}
            () = raft.quorum_disconnected() => {
                tracing::warn!(
                    "cannot transfer leadership: too few voters are connected for a quorum"
                );
            }
        }
    }

    /// Stops proposing, waits for the batches in flight, and runs `transfer` with `limit` adjusted
    /// to the disk.
    async fn while_paused<F: Future<Output = TransferOutcome>>(
        &self,
        raft: &RaftHandle,
        limit: Duration,
        transfer: impl FnOnce(Duration) -> F,
    ) -> TransferOutcome {
        // Each of the two batches in flight needs an fsync, and may queue behind another write.
        let limit = limit + 3 * raft.ranks().disk().fsync;
        let pause = self.pause();
        // Without a quorum this times out, but then the serving term ends anyway.
        let _ = tokio::time::timeout(limit, pause.settled()).await;
        transfer(limit).await
    }

    /// Waits until this server is the leader and accepts commands. Cancel safe.
    pub async fn opened(&self) {
        // Cannot fail, because `self` owns the sender.
        let _ = self.0.is_open.subscribe().wait_for(|open| *open).await;
    }

    /// Whether this server is the leader and has committed nothing for 5 seconds, although commands
    /// are pending.
    pub fn stuck(&self) -> watch::Receiver<bool> {
        self.0.stuck.subscribe()
    }

    /// Statistics of the proposals since the server started.
    pub fn counters(&self) -> Counters {
        Counters {
            batches_in_flight: *self.0.in_flight.borrow() as u64,
            settled_batches: self.0.batch_times.count(),
            settled_us: self.0.batch_times.sum().as_micros() as u64,
            ..*lock(&self.0.counters)
        }
    }

    /// The histogram of the time from closing a batch to sending its responses.
    pub fn batch_times(&self) -> Arc<Histogram> {
        self.0.batch_times.clone()
    }

    /// Upgrades to this state machine version, starting with the next batch. Every member must
    /// support the version. If the term ends before such a batch is committed, the upgrade
    /// is forgotten.
    pub fn upgrade_version(&self, rules: u32) {
        self.0.rules.fetch_max(rules, Ordering::Relaxed);
    }

    /// The state machine version that this leader has upgraded to in this term, or 0.
    pub fn rules(&self) -> u32 {
        self.0.rules.load(Ordering::Relaxed)
    }

    /// How often this server has stalled as leader: it should have closed a batch every [`TICK`],
    /// but took more than three times as long.
    pub fn stalls(&self) -> u64 {
        self.0.stalls.load(Ordering::Relaxed)
    }

    /// Proposes batches whenever this server is a serving leader, until Raft stops. A cluster's
    /// first leader also proposes the settings in `config`. Fails instead of upgrading old data
    /// to a state machine version that a running member lacks.
    pub async fn run(
        &self,
        raft: &RaftHandle,
        streams: &Streams,
        clock: &Arc<dyn Clock>,
        net: &Arc<dyn Net>,
        config: &Config,
    ) -> Result<(), PeerTooOld> {
        // A floor for the current time would cost a commit at every election.
        let floor = before_serving::above_earlier_tokens(config.token_floor, &**clock);

        let mut leadership = raft.leadership();
        while let Some(serving) = next_serving_term(&mut leadership).await {
            tracing::info!(term = serving.term(), "this server is now the leader");

            before_serving::check_members(raft, net).await?;
            if before_serving::commit(raft, serving, floor, &**clock).await {
                self.0.open();
                self.configure_new_cluster(raft, &**clock, config);
                Term::new(&self.0, raft, streams, serving, clock.clone()).serve().await;
                self.0.close(streams);
            }

            tracing::info!(term = serving.term(), "this server is no longer the leader");
            // openraft may reject a proposal shortly before it reports the loss of leadership. Wait
            // for that report.
            let left = leadership.wait_for(|now| now.serving != Some(serving));
            let _ = tokio::time::timeout(TICK, left).await;
        }
        Ok(())
    }

    fn configure_new_cluster(&self, raft: &RaftHandle, clock: &dyn Clock, config: &Config) {
        if raft.machine().read_unsynchronized(|table| table.settings().is_some()) {
            return;
        }

        let settings = Settings { limits: config.limits.clone(), voters: config.target_voters() };
        let token_start = before_serving::above_earlier_tokens(config.token_floor, clock);
        let command = Command::Configure { settings, token_start };
        let batch = Batch { commands: vec![command], ..Batch::new(0) };
        // Put this command first, so that no command is applied to a table without limits.
        self.0.state.lock().queue.put_back(batch, vec![Origin::Node]);

        // A new cluster has nothing to downgrade to, so it starts with the newest state machine
        // version that its members support.
        let supported = raft.machine().supported_version().unwrap_or_default();
        self.upgrade_version(supported.max(raft.machine().version_to_serve()));
    }
}

/// Waits until this server is a serving leader. Returns `None` once Raft has stopped.
pub async fn next_serving_term(
    leadership: &mut watch::Receiver<Leadership>,
) -> Option<ServingTerm> {
    leadership.wait_for(|now| now.serving.is_some()).await.ok()?.serving
}

impl ProposerShared {
    fn lock_open(&self) -> Result<PriorityGuard<'_, ProposerState>, CommandRejected> {
        let state = self.state.lock();
        if state.open { Ok(state) } else { Err(CommandRejected::NotLeader) }
    }

    fn end_lingering(&self) {
        self.state.lock().queue.lingering = 0;
        notify_when_idle(&self.wake);
    }

    /// Starts to accept commands. Pauses of an earlier term have no effect on this one.
    fn open(&self) {
        let mut state = self.state.lock();
        *state = ProposerState { open: true, term: state.term + 1, ..ProposerState::default() };
        self.rules.store(0, Ordering::Relaxed);
        self.is_open.send_replace(true);
    }

    /// Rejects all queued and future commands.
    fn close(&self, streams: &Streams) {
        let queue = {
            let mut state = self.state.lock();
            state.open = false;
            self.is_open.send_replace(false);
            std::mem::take(&mut state.queue)
        };

        self.in_flight.send_replace(0);
        self.stuck.send_replace(false);
        queue.into_origins().for_each(not_proposed);
        streams.stop_leading();
    }

    /// Dequeues the contents of the next batch. Returns `None` if `is_due` returns false or the
    /// proposer is paused.
    fn take(&self, is_due: impl FnOnce(&ProposalQueue) -> bool) -> Option<Taken> {
        let mut state = self.state.lock();
        while let Some((_, command)) = state.delayed.pop_front_if(|(at, _)| *at <= Instant::now()) {
            state.queue.push(&command, Origin::Node, CommandClass::Upkeep);
        }

        if state.pauses > 0 || !is_due(&state.queue) {
            return None;
        }
        self.in_flight.send_modify(|count| *count += 1);
        let taken = state.queue.take();
        drop(state);

        let mut counters = lock(&self.counters);
        counters.batches += 1;
        counters.commands += taken.origins.len() as u64;
        counters.queued_us += taken.waited.as_micros() as u64;
        counters.renewals += taken.renewals;
        Some(taken)
    }
}

/// Responds to a command that was still queued when the serving term ended. Only unary calls need
/// this. A session stream gets a `Moved` event when there is a new leader, and its client then
/// resends all pending requests.
fn not_proposed(origin: Origin) {
    if let Some(caller) = origin.into_call() {
        let _ = caller.result_sender.send(CallResult::NotProposed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the proposer of a serving leader.
    fn serving_proposer() -> Proposer {
        let proposer = Proposer::default();
        proposer.0.open();
        proposer
    }

    fn submit(proposer: &Proposer, origin: Origin) {
        proposer
            .submit(Command::Close { session: SessionId::new(1) }, origin, CommandClass::Upkeep)
            .expect("accepted");
    }

    fn closes_a_batch(proposer: &Proposer) -> bool {
        proposer.0.take(|_| true).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_blocks_new_batches_and_waits_for_those_in_flight() {
        let proposer = serving_proposer();
        submit(&proposer, Origin::Node);
        assert!(closes_a_batch(&proposer));
        let pause = proposer.pause();
        let settled = tokio::time::timeout(Duration::from_secs(1), pause.settled()).await;
        assert!(settled.is_err(), "a batch is in flight");
        submit(&proposer, Origin::Node);
        assert!(!closes_a_batch(&proposer), "no batch is closed any more");
        proposer.0.in_flight.send_modify(|count| *count -= 1);
        pause.settled().await;
        drop(pause);
        assert!(closes_a_batch(&proposer), "it proposes again");
    }

    #[test]
    fn a_pause_from_an_earlier_term_does_not_affect_the_new_term() {
        let proposer = serving_proposer();
        let old = proposer.pause();
        proposer.0.close(&Streams::default());
        proposer.0.open();
        assert!(closes_a_batch(&proposer));
        let new = proposer.pause();
        drop(old);
        assert!(!closes_a_batch(&proposer), "dropping the old pause does not end the new one");
        drop(new);
        assert!(closes_a_batch(&proposer));
    }

    #[tokio::test(start_paused = true)]
    async fn losing_leadership_unblocks_a_pause_and_rejects_queued_commands() {
        let proposer = serving_proposer();
        submit(&proposer, Origin::Node);
        assert!(closes_a_batch(&proposer));
        let (sender, outcome) = tokio::sync::oneshot::channel();
        submit(
            &proposer,
            Origin::Call(crate::responses::streams::Caller { result_sender: sender, queued: None }),
        );
        let streams = Streams::default();
        let pause = proposer.pause();
        tokio::join!(pause.settled(), async { proposer.0.close(&streams) });
        assert_eq!(outcome.await, Ok(CallResult::NotProposed));
    }
}
