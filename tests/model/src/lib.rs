//! A model of the lease protocol, small enough to check every reachable state.
//!
//! The model has one lock, two clients, and a cluster whose leader can change. It assumes that Raft
//! is correct: there is one committed log, and a proposal is either committed or lost in a leader
//! change. It models what the lease protocol adds:
//!
//! - Real time advances in discrete ticks. Each log entry (*batch*) records the ticks since the
//!   previous one, up to [`CLAMP`].
//! - The sum of the recorded ticks is *cluster time*. The cluster measures leases in it.
//! - Renewals are numbered, and can be delayed or lost.
//! - A client decides by its own clock when it no longer holds the lock.
//!
//! The first client (the holder) holds the lock, and renews the lease of its session. A revoked
//! lock ends when the current lease would have expired: later renewals extend only the session. The
//! second client (the waiter) has a lease that never expires. It counts as holding the lock from
//! the moment of the grant, because only the first client's view is under test. These properties
//! must hold in every state:
//!
//! - **mutual exclusion**: the holder never believes that it holds the lock once the waiter has
//!   been granted it.
//! - **no lease ends early**: the waiter is not granted the lock until a full TTL of real time has
//!   elapsed since the leader proposed the batch that last renewed the holder's lease.
//!
//! To show that these checks are not vacuous, the model must also reach states in which the waiter
//! has the lock, a lease has survived a leader change, a response arrives after the lease has
//! expired, and a revoked lock has passed to the waiter while the holder's session is still alive.
//!
//! Process pauses need no step of their own. A paused client does nothing while its clock advances,
//! and the model already includes every run in which a client is idle for a while.
//!
//! Each [`Rule`] of the protocol can be disabled. Disabling any one of them allows a run that
//! violates mutual exclusion.

mod cluster;
mod holder;

use stateright::{Model, Property};

pub use cluster::{Batch, Cluster};
pub use holder::Holder;

/// The length of a lease, in ticks.
pub const TTL: u8 = 3;

/// The most that one batch adds to cluster time.
pub const CLAMP: u8 = 1;

/// The length of a run, in ticks: enough for a lease, a leader stall that outlasts it, and a
/// renewed lease.
pub const END: u8 = 5;

/// How many renewals the holder sends after its first one.
pub const RENEWALS: u8 = 2;

/// A safety rule of the protocol, which a test can disable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rule {
    /// After a leader stall, elapsed time beyond [`CLAMP`] is discarded. Without this rule, later
    /// batches add the remainder, so cluster time briefly runs faster than real time.
    Reanchor,
    /// A leader's first batch adds no time, and the leader measures time from that batch. Without
    /// this rule, the first batch adds the time since the election.
    TimeFromBatches,
    /// A response names the renewal that it confirms. Without this rule, the client assumes that it
    /// confirms the latest one sent.
    RenewalNumber,
    /// The client measures its lease from before it sent the renewal. Without this rule, it
    /// measures from the response's arrival.
    BeforeSend,
    /// Only one leader proposes a batch. Without this rule, a new leader proposes its predecessor's
    /// pending batches again, so their ticks can count twice.
    OneLeaderPerBatch,
    /// The client learns of a revocation before any later renewal is confirmed. Without this rule,
    /// the client believes that the renewal also extends the revoked lock.
    RevocationFirst,
    /// A revoked lock lasts until its current lease expires. Without this rule, it ends
    /// immediately.
    RevokedKeepsLease,
}

/// The lease protocol, optionally with one rule disabled.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lease {
    /// The disabled rule.
    pub without: Option<Rule>,
}

impl Lease {
    pub(crate) fn has(self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    /// Real time.
    pub now: u8,
    /// The leader and the log.
    pub cluster: Cluster,
    /// The client that holds the lock at the beginning.
    pub holder: Holder,
    /// The holder's renewals in transit, by number. They may arrive in any order, late, or never.
    pub renewals: Vec<u8>,
    /// Renewal responses in transit. They may arrive in any order, late, or never.
    pub responses: Vec<Response>,
    /// Whether the holder's lock can still be revoked, which happens at most once.
    pub may_revoke: bool,
}

/// The response that confirms a renewal to the holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Response {
    /// The number of the confirmed renewal.
    pub number: u8,
    /// Whether the lock was revoked before this renewal was applied. If so, the revocation notice
    /// precedes or accompanies this response.
    pub after_revocation: bool,
}

/// A step from one state to the next.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Step {
    /// A unit of real time passes.
    Tick,
    /// The holder sends its next renewal.
    Send,
    /// A renewal reaches the leader.
    Arrive(u8),
    /// The leader puts the renewals that have arrived into a batch, and proposes it.
    Close {
        /// Whether a command to revoke the holder's lock has arrived too.
        revokes: bool,
    },
    /// The oldest proposed batch is committed and applied.
    Commit,
    /// The leader changes. The batches of the old leader are committed, or lost.
    Elect {
        /// Whether the old leader's uncommitted batches survive.
        survives: bool,
    },
    /// A response reaches the holder.
    Response(Response),
    /// A revocation notice reaches the holder on its own. This can happen at any time after the
    /// revocation, or never.
    Notice,
}

impl Model for Lease {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            now: 0,
            cluster: Cluster::new(),
            holder: Holder::new(),
            renewals: Vec::new(),
            responses: Vec::new(),
            may_revoke: true,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.now < END {
            steps.push(Step::Tick);
        }
        if state.holder.may_send(state.now) {
            steps.push(Step::Send);
        }
        steps.extend(state.renewals.iter().map(|&number| Step::Arrive(number)));
        // A response that arrives after the lease has expired has no effect.
        if state.holder.has_lease(state.now) {
            steps.extend(state.responses.iter().map(|&response| Step::Response(response)));
        }
        if state.cluster.has_revoked() && state.holder.needs_notice(state.now) {
            steps.push(Step::Notice);
        }
        if state.cluster.may_close() {
            steps.push(Step::Close { revokes: false });
            steps.extend(state.may_revoke.then_some(Step::Close { revokes: true }));
        }
        if !state.cluster.proposed.is_empty() {
            steps.push(Step::Commit);
        }
        if state.cluster.elections > 0 {
            steps.extend([true, false].map(|survives| Step::Elect { survives }));
        }
    }

    fn next_state(&self, before: &State, step: Step) -> Option<State> {
        let mut state = before.clone();
        match step {
            Step::Tick => state.now += 1,
            Step::Send => {
                let number = state.holder.send(state.now);
                insert(&mut state.renewals, number);
            }
            Step::Arrive(number) => {
                state.renewals.retain(|in_transit| *in_transit != number);
                insert(&mut state.cluster.arrived, number);
            }
            Step::Close { revokes } => {
                state.may_revoke &= !revokes;
                state.cluster.close(*self, state.now, revokes);
            }
            Step::Commit => {
                if let Some(response) = state.cluster.commit(*self, state.now) {
                    insert(&mut state.responses, response);
                }
            }
            Step::Elect { survives } => state.cluster.elect(*self, state.now, survives),
            Step::Response(response) => {
                state.responses.retain(|in_transit| *in_transit != response);
                state.holder.on_response(*self, state.now, response);
            }
            Step::Notice => state.holder.notice(),
        }
        (state != *before).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Lease>> {
        vec![
            Property::always("mutual exclusion", |_, state: &State| {
                !(state.cluster.granted_to_waiter && state.holder.believes(state.now))
            }),
            Property::always("no lease ends early", |_, state: &State| !state.cluster.ended_early),
            Property::sometimes("the waiter gets the lock", |_, state: &State| {
                state.cluster.granted_to_waiter
            }),
            Property::sometimes("a lease survives a failover", |_, state: &State| {
                state.cluster.elections == 0 && state.now > TTL && state.holder.believes(state.now)
            }),
            Property::sometimes("a response arrives too late", |_, state: &State| {
                !state.responses.is_empty() && !state.holder.has_lease(state.now)
            }),
            Property::sometimes("a session outlives its revoked lock", |_, state: &State| {
                state.cluster.granted_to_waiter && state.holder.has_lease(state.now)
            }),
        ]
    }
}

/// Inserts into a sorted set. Messages in transit are unordered, so sorting them makes equivalent
/// states compare equal.
pub(crate) fn insert<T: Ord>(set: &mut Vec<T>, item: T) {
    if let Err(at) = set.binary_search(&item) {
        set.insert(at, item);
    }
}
