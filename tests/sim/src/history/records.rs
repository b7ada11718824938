//! The record types of a client history, and their serialization as JSON lines. In each record,
//! `asked` is when the request was sent. A *hold* is the period for which one grant of a lock
//! lasts. A holder that has finished its job may *mark the lock done*, which prevents the lock from
//! being acquired for a retention period.

use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) holds: Vec<Hold>,
    pub(super) writes: Vec<Write>,
    pub(super) pauses: Vec<Pause>,
    pub(super) reads: Vec<Read>,
    pub(super) rejections: Vec<Rejection>,
    pub(super) acquires: Vec<Acquire>,
    pub(super) extensions: Vec<Extension>,
    pub(super) revokes: Vec<RevokeCall>,
}

/// One line of a saved history.
#[derive(Serialize, Deserialize)]
enum Line {
    Hold(Hold),
    Write(Write),
    Pause(Pause),
    Read(Read),
    Rejection(Rejection),
    Acquire(Acquire),
    Extension(Extension),
    Revoke(RevokeCall),
}

/// A completed read of an exclusive lock's holder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Read {
    pub(super) client: String,
    pub(super) lock: String,
    /// The holder's fencing token, or `None` if the lock was free.
    pub(super) token: Option<u64>,
    pub(super) asked: Duration,
    pub(super) responded: Duration,
}

/// An exclusive acquire that was rejected or timed out, because the lock had a holder or another
/// waiter, or was marked done.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Rejection {
    pub(super) client: String,
    pub(super) lock: String,
    /// The holder's fencing token, if the response included it.
    pub(super) token: Option<u64>,
    /// Whether the lock was marked done rather than held. If so, `token` identifies the hold that
    /// marked it.
    pub(super) is_done: bool,
    pub(super) asked: Duration,
    pub(super) responded: Duration,
}

/// A request to revoke the hold with this fencing token, or to clear the done mark that the
/// hold left.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RevokeCall {
    pub(super) token: u64,
    /// Whether the hold ends before its lease expires, even if the client still relies on the lock.
    pub(super) immediate: bool,
    /// When the request was sent. It may take effect at any later time.
    pub(super) asked: Duration,
}

/// A request for one or more locks. The client gets all of them or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Acquire {
    pub(super) client: String,
    pub(super) locks: Vec<String>,
    pub(super) asked: Duration,
    /// `None` if no response arrived. The locks may then have been granted, and freed again, at any
    /// time after the request.
    pub(super) response: Option<(Duration, AcquireOutcome)>,
}

/// The outcome of an acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcquireOutcome {
    /// The client holds the lock, with this fencing token.
    Granted(u64),
    /// The client neither holds the lock nor waits for it.
    Rejected,
}

/// A holder's request for a new TTL.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Extension {
    pub(super) hold: usize,
    pub(super) ttl: Duration,
    pub(super) asked: Duration,
    /// `None` if no response arrived.
    pub(super) responded: Option<Duration>,
}

/// One hold of a lock, as its client observed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) client: String,
    pub(super) lock: String,
    pub(super) token: u64,
    pub(super) asked: Duration,
    pub(super) granted: Duration,
    /// When the client stopped believing that it holds the lock: it sent the release, or saw
    /// the loss.
    pub(super) ended: Option<Duration>,
    /// Whether the client has sent a release.
    pub(super) release_sent: bool,
    /// When the cluster confirmed the release.
    pub(super) released: Option<Duration>,
    /// Whether the hold has definitely ended. Sending a release is not enough, because the release
    /// may be lost if the client dies.
    pub(super) surely_over: bool,
    /// The earliest time at which the lease can expire. The client counts from just before it sent
    /// its last renewal.
    pub(super) promised: Duration,
    /// The retention period, if the cluster confirmed that this hold marked the lock done.
    pub(super) done_for: Option<Duration>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Write {
    pub(super) resource: String,
    pub(super) client: String,
    pub(super) token: u64,
    pub(super) accepted: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Pause {
    pub(super) client: String,
    pub(super) from: Duration,
    pub(super) to: Option<Duration>,
}

impl State {
    /// Whether an immediate revocation of the hold with this fencing token was requested by time
    /// `at`. Such a hold may end while its client still relies on the lease, so only fencing
    /// protects the resource.
    pub(super) fn was_revoked_immediately(&self, token: u64, at: Duration) -> bool {
        self.revokes_of(token).any(|revoke| revoke.immediate && revoke.asked <= at)
    }

    /// The time until which the client may rely on its lease. This is normally `hold.promised`. For
    /// a revoked lock, the SDK reports the loss slightly earlier and then releases the lock itself,
    /// so the time of that report counts instead.
    pub(super) fn relied_on_until(&self, hold: &Hold) -> Duration {
        let is_lost = hold.surely_over && !hold.release_sent;
        let lost = hold.ended.filter(|_| is_lost && self.revokes_of(hold.token).next().is_some());
        lost.map_or(hold.promised, |lost| lost.min(hold.promised))
    }

    pub(super) fn revokes_of(&self, token: u64) -> impl Iterator<Item = &RevokeCall> {
        self.revokes.iter().filter(move |revoke| revoke.token == token)
    }

    pub(super) fn unknown(&self) -> usize {
        let acquires = self.acquires.iter().filter(|acquire| acquire.response.is_none()).count();
        let releases =
            self.holds.iter().filter(|hold| hold.release_sent && hold.released.is_none()).count();
        let extensions =
            self.extensions.iter().filter(|extension| extension.responded.is_none()).count();
        acquires + releases + extensions
    }

    pub(super) fn into_lines(self) -> String {
        let State { holds, writes, pauses, reads, rejections, acquires, extensions, revokes } =
            self;
        let lines = holds.into_iter().map(Line::Hold).chain(writes.into_iter().map(Line::Write));
        let lines = lines
            .chain(pauses.into_iter().map(Line::Pause))
            .chain(reads.into_iter().map(Line::Read));
        let lines = lines.chain(rejections.into_iter().map(Line::Rejection));
        let lines = lines.chain(acquires.into_iter().map(Line::Acquire));
        let lines = lines.chain(extensions.into_iter().map(Line::Extension));
        let lines = lines.chain(revokes.into_iter().map(Line::Revoke));
        lines.map(|line| serde_json::to_string(&line).expect("it is plain data") + "\n").collect()
    }

    pub(super) fn from_lines(lines: &str) -> anyhow::Result<State> {
        let mut state = State::default();
        for (at, line) in lines.lines().enumerate() {
            match serde_json::from_str(line).with_context(|| format!("line {}", at + 1))? {
                Line::Hold(hold) => state.holds.push(hold),
                Line::Write(write) => state.writes.push(write),
                Line::Pause(pause) => state.pauses.push(pause),
                Line::Read(read) => state.reads.push(read),
                Line::Rejection(rejection) => state.rejections.push(rejection),
                Line::Acquire(acquire) => state.acquires.push(acquire),
                Line::Extension(extension) => state.extensions.push(extension),
                Line::Revoke(revoke) => state.revokes.push(revoke),
            }
        }
        let holds = state.holds.len();
        let known = state.extensions.iter().all(|extension| extension.hold < holds);
        anyhow::ensure!(known, "an extension of a hold that is not there");
        Ok(state)
    }
}
