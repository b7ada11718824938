//! The properties of a history. They are stronger than linearizability, which lets a command that
//! timed out take effect at any later time. Each exception here is listed in
//! `docs/reference/redis.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use raftlock::Holder;
use tokio::time::Instant;

use super::client::{History, Kind, RIVAL, SHORT_TTL, Step};
use crate::redis::resp::Reply;

/// The gateway's tolerance for a hold that is newer than a release.
const TOLERANCE: Duration = Duration::from_millis(100);

/// The gateway's timeout for a command.
const PATIENCE: Duration = Duration::from_secs(5);

/// The release of a younger hold can be rejected if responses are slow, as they can be on a
/// busy machine.
const YOUNG: Duration = Duration::from_millis(800);

pub const PROPERTIES: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// A client that believes that it holds the lock does hold it. Split by what the client has
    /// given up on.
    Held,
    HeldAfterAbandonedAcquire,
    HeldAfterAbandonedReduction,
    /// A release or shorter TTL of a confirmed hold is not rejected.
    Accepted,
    /// A shorter TTL that was acknowledged stays in force.
    Shortened,
    /// The lock is free after a release.
    Freed,
    /// A value whose acquires were all denied does not hold the lock.
    Denied,
}

/// The properties that apply to a history, and whether each is kept. `holder` is the final holder
/// of the lock.
pub fn properties(history: &History, holder: Option<&Holder>) -> Vec<(Property, bool)> {
    let steps = &history.steps;
    let mut properties = Vec::new();
    let holder = holder.filter(|holder| holder.metadata["redis-value"] != RIVAL);
    for value in steps.iter().map(|step| &step.value).collect::<BTreeSet<_>>() {
        let mut acquires = steps.iter().filter(|step| step.acquires() && step.value == *value);
        if acquires.all(|step| matches!(step.reply, Some(Reply::Nil | Reply::Integer(0)))) {
            properties.push((
                Property::Denied,
                holder.is_none_or(|holder| holder.metadata["redis-value"] != *value),
            ));
        }
    }
    for (at, step) in steps.iter().enumerate() {
        let is_completed_reduction = step.reduces() && step.reply.is_some();
        if is_completed_reduction
            && must_be_accepted(step, &steps[..at])
            && !meets_late_acquire(step, history)
        {
            let is_rejected =
                matches!(&step.reply, Some(Reply::Error(error)) if !error.starts_with("NOLEADER"));
            properties.push((Property::Accepted, !is_rejected));
        }
    }
    let (last, earlier) = steps.split_last().expect("a history has steps");
    let abandoned = || earlier.iter().filter(|step| step.is_abandoned());
    if last.confirms() && !abandoned().any(|step| step.reduces() && may_harm(step, last, earlier)) {
        let property = match (abandoned().any(Step::reduces), abandoned().any(Step::acquires)) {
            (true, _) => Property::HeldAfterAbandonedReduction,
            (_, true) => Property::HeldAfterAbandonedAcquire,
            _ => Property::Held,
        };
        let promises_ttl = last.kind != Kind::Read;
        let is_held = |holder: &Holder| {
            holder.metadata["redis-value"] == last.value
                && (!promises_ttl || holder.remaining > SHORT_TTL)
        };
        properties.push((property, holder.is_some_and(is_held)));
    }
    let is_shortened = last.kind == Kind::Shorten && last.reply == Some(Reply::Integer(1));
    let may_be_undone = abandoned().any(|step| step.acquires() || step.renews())
        || history.late_acquires.iter().any(|(_, latest)| last.sent.0 < *latest);
    if is_shortened && !may_be_undone {
        properties
            .push((Property::Shortened, holder.is_none_or(|holder| holder.remaining <= SHORT_TTL)));
    }
    // An acquire that did not report a grant can still take effect.
    let has_no_orphan = earlier
        .iter()
        .filter(|step| step.acquires())
        .all(|step| step.confirms() && step.value == last.value);
    if last.kind == Kind::Release && matches!(last.reply, Some(Reply::Integer(_))) && has_no_orphan
    {
        properties.push((Property::Freed, holder.is_none()));
    }
    properties
}

/// Whether an abandoned release or shorter TTL is allowed to affect the hold that
/// `confirmation` reported.
fn may_harm(reduction: &Step, confirmation: &Step, earlier: &[Step]) -> bool {
    // A gateway stops resending a release, and waiting for it, once another gateway has renewed
    // the lease.
    let is_late_renewal = |step: &Step| {
        step.renews() && step.gateway != reduction.gateway && step.ended > reduction.sent.0
    };
    let is_given_up =
        confirmation.ended > reduction.sent.0 + PATIENCE && earlier.iter().any(is_late_renewal);
    let is_ordered = !is_given_up
        && (reduction.connection == confirmation.connection
            || reduction.gateway == confirmation.gateway && !reduction.is_pipelined);
    let is_new_hold = confirmation.acquires() && confirmation.reply != Some(Reply::Integer(2));
    let is_adoption = reduction.kind == Kind::Release && !is_new_hold;
    let is_hasty = confirmation.sent.0 <= reduction.sent.1 + TOLERANCE;
    reduction.value == confirmation.value && !is_ordered && (is_adoption || is_hasty)
}

/// Whether every earlier command that the reduction could undo is known to be complete, and is old
/// enough or from its connection.
fn must_be_accepted(reduction: &Step, earlier: &[Step]) -> bool {
    let is_release = reduction.kind == Kind::Release;
    let mut undone = earlier.iter().filter(|step| step.acquires() || !is_release && step.renews());
    undone.all(|step| {
        let is_own = is_release && step.connection == reduction.connection;
        (step.confirms() || step.reply == Some(Reply::Integer(1)))
            && (is_own || step.ended + YOUNG <= reduction.sent.0)
    })
}

/// Whether a failed attempt of an earlier acquire reached the leader just before or during a
/// shorter TTL. Such an attempt renews the lease, and a shorter TTL must not undo a renewal that
/// may be newer than the command.
fn meets_late_acquire(step: &Step, history: &History) -> bool {
    let overlaps = |(earliest, latest): &(Instant, Instant)| {
        *earliest <= step.ended && step.sent.0 < *latest + YOUNG
    };
    step.kind == Kind::Shorten && history.late_acquires.iter().any(overlaps)
}

impl Step {
    fn acquires(&self) -> bool {
        matches!(self.kind, Kind::Acquire | Kind::Reenter)
    }

    fn renews(&self) -> bool {
        matches!(self.kind, Kind::Reenter | Kind::Extend | Kind::Shorten)
    }

    fn reduces(&self) -> bool {
        matches!(self.kind, Kind::Release | Kind::Shorten)
    }

    /// Whether the command may still take effect after its client has moved on.
    fn is_abandoned(&self) -> bool {
        self.reply.as_ref().is_none_or(
            |reply| matches!(reply, Reply::Error(error) if error.starts_with("NOLEADER")),
        )
    }

    /// Whether the reply tells the client that it holds the lock.
    fn confirms(&self) -> bool {
        match &self.reply {
            Some(Reply::Text(value)) => *value == self.value,
            Some(Reply::Okay | Reply::Integer(1..)) => !self.reduces(),
            _ => false,
        }
    }
}
