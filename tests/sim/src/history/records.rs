//! The records of a history, and the JSON lines in which it is saved.

use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) holds: Vec<Hold>,
    pub(super) writes: Vec<Write>,
    pub(super) pauses: Vec<Pause>,
    pub(super) reads: Vec<Read>,
    pub(super) refusals: Vec<Refusal>,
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
    Refusal(Refusal),
    Acquire(Acquire),
    Extension(Extension),
    Revoke(RevokeCall),
}

/// An answer to the question who holds an exclusive lock.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Read {
    pub(super) client: String,
    pub(super) lock: String,
    /// The token of the holder; none if the lock is free.
    pub(super) token: Option<u64>,
    pub(super) asked: Duration,
    pub(super) answered: Duration,
}

/// A client did not get an exclusive lock, and did not want to wait (longer): the lock is held, or another client waits for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Refusal {
    pub(super) client: String,
    pub(super) lock: String,
    /// The token of the holder, if the answer contained it.
    pub(super) token: Option<u64>,
    /// Nobody holds the lock: it is closed, because its work was finished under `token`.
    pub(super) is_closed: bool,
    pub(super) asked: Duration,
    pub(super) answered: Duration,
}

/// Somebody revokes the hold with this token, or opens the lock that was closed under it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RevokeCall {
    pub(super) token: u64,
    /// The hold ends now, whatever its client believes.
    pub(super) at_once: bool,
    /// It may have an effect at any later time.
    pub(super) asked: Duration,
}

/// A client asks for one or more locks. It gets all or none.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Acquire {
    pub(super) client: String,
    pub(super) locks: Vec<String>,
    pub(super) asked: Duration,
    /// `None`: there was no answer. The locks may be granted at any later time, and released after that.
    pub(super) answer: Option<(Duration, Answer)>,
}

/// The outcome of an acquire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The client holds it, under this token.
    Granted(u64),
    /// The client neither holds the lock nor waits for it.
    Refused,
}

/// A holder asks for a lease of another length.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Extension {
    pub(super) hold: usize,
    pub(super) ttl: Duration,
    pub(super) asked: Duration,
    /// `None`: there was no answer.
    pub(super) answered: Option<Duration>,
}

/// One guard, as its client saw it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Hold {
    pub(super) client: String,
    pub(super) lock: String,
    pub(super) token: u64,
    pub(super) asked: Duration,
    pub(super) granted: Duration,
    /// When the client stopped believing that it holds the lock: it sent the release, or saw the loss.
    pub(super) ended: Option<Duration>,
    /// Whether the client has sent a release.
    pub(super) gave_back: bool,
    /// When the cluster confirmed the release.
    pub(super) released: Option<Duration>,
    /// Whether the hold is over for certain. A release that was sent may have been lost with its client.
    pub(super) surely_over: bool,
    /// The earliest end of the lease, as the client computes it: from the time before it sent its last renewal.
    pub(super) promised: Duration,
    /// The cluster confirmed that the work is finished, and that the lock is closed for so long.
    pub(super) closed_for: Option<Duration>,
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
    /// Whether somebody revoked this token before `at`. It may be over since then, although its client believes in it and was promised a
    /// longer lease, if the revocation ended the hold at once: from then on only the token protects.
    pub(super) fn was_ended_at_once(&self, token: u64, at: Duration) -> bool {
        self.revokes_of(token).any(|revoke| revoke.at_once && revoke.asked <= at)
    }

    /// Until when a client may rely on its lease. If the lock was revoked, the SDK gives it back as soon as the application has lost it,
    /// which is a little before the lease is over.
    pub(super) fn relied_on_until(&self, hold: &Hold) -> Duration {
        let is_lost = hold.surely_over && !hold.gave_back;
        let lost = hold.ended.filter(|_| is_lost && self.revokes_of(hold.token).next().is_some());
        lost.map_or(hold.promised, |lost| lost.min(hold.promised))
    }

    pub(super) fn revokes_of(&self, token: u64) -> impl Iterator<Item = &RevokeCall> {
        self.revokes.iter().filter(move |revoke| revoke.token == token)
    }

    pub(super) fn unknown(&self) -> usize {
        let acquires = self.acquires.iter().filter(|acquire| acquire.answer.is_none()).count();
        let releases = self.holds.iter().filter(|hold| hold.gave_back && hold.released.is_none()).count();
        let extensions = self.extensions.iter().filter(|extension| extension.answered.is_none()).count();
        acquires + releases + extensions
    }

    pub(super) fn into_lines(self) -> String {
        let State { holds, writes, pauses, reads, refusals, acquires, extensions, revokes } = self;
        let lines = holds.into_iter().map(Line::Hold).chain(writes.into_iter().map(Line::Write));
        let lines = lines.chain(pauses.into_iter().map(Line::Pause)).chain(reads.into_iter().map(Line::Read));
        let lines = lines.chain(refusals.into_iter().map(Line::Refusal));
        let lines = lines.chain(acquires.into_iter().map(Line::Acquire));
        let lines = lines.chain(extensions.into_iter().map(Line::Extension));
        let lines = lines.chain(revokes.into_iter().map(Line::Revoke));
        lines.map(|line| serde_json::to_string(&line).expect("it is plain data") + "\n").collect()
    }

    pub(super) fn of_lines(lines: &str) -> anyhow::Result<State> {
        let mut state = State::default();
        for (at, line) in lines.lines().enumerate() {
            match serde_json::from_str(line).with_context(|| format!("line {}", at + 1))? {
                Line::Hold(hold) => state.holds.push(hold),
                Line::Write(write) => state.writes.push(write),
                Line::Pause(pause) => state.pauses.push(pause),
                Line::Read(read) => state.reads.push(read),
                Line::Refusal(refusal) => state.refusals.push(refusal),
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
