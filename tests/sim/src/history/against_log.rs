//! Compares what clients observed with the Raft log, which shows the actual state of every
//! exclusive lock over time. A change is timestamped when the first server applies it, by which
//! time it is committed. The parent module defines the checks (H1 and so on).
//!
//! A *hold* is the period for which one grant of a lock lasts. A holder that has finished its job
//! may leave a *done mark*, which prevents the lock from being acquired for a retention period.

use std::collections::BTreeMap;
use std::time::Duration;

use super::checks::was_paused;
use super::{Rejection, State, Violation};

/// The state of each lock over time, according to the Raft log. Each timeline lists its changes
/// in order.
#[derive(Clone, Debug, Default)]
pub struct Timelines {
    /// For each lock, its holder's fencing token, or `None` while it is free.
    changes: BTreeMap<String, Vec<(Duration, Option<u64>)>>,
    /// For each lock, whether it has waiters.
    queues: BTreeMap<String, Vec<(Duration, bool)>>,
    /// For each lock, the fencing token of the hold that marked it done, or `None` while it has no
    /// done mark.
    done_marks: BTreeMap<String, Vec<(Duration, Option<u64>)>>,
    /// For each fencing token, when its hold ended.
    over: BTreeMap<u64, Duration>,
}

impl Timelines {
    /// Records the fencing token of a lock's holder from time `at`. Does nothing if the holder
    /// is unchanged.
    pub fn holds(&mut self, at: Duration, lock: &str, token: Option<u64>) {
        note(self.changes.entry(lock.to_owned()).or_default(), at, token);
    }

    /// Records a lock's done mark from time `at`: the fencing token of the hold that set it, or
    /// `None` for no mark.
    pub fn marked_done(&mut self, at: Duration, lock: &str, token: Option<u64>) {
        note(self.done_marks.entry(lock.to_owned()).or_default(), at, token);
    }

    /// Records whether a lock has waiters from time `at`.
    pub fn waits(&mut self, at: Duration, lock: &str, anybody: bool) {
        let changes = self.queues.entry(lock.to_owned()).or_default();
        if changes.last().is_some_and(|(_, last)| *last) != anybody {
            changes.push((at, anybody));
        }
    }

    /// Records that the hold with this fencing token has ended.
    pub fn ends(&mut self, at: Duration, token: u64) {
        self.over.entry(token).or_insert(at);
    }

    /// Whether the lock's holder satisfies `predicate` at some moment between `from` and
    /// `to`, inclusive.
    fn ever(
        &self,
        lock: &str,
        from: Duration,
        to: Duration,
        predicate: impl Fn(Option<u64>) -> bool,
    ) -> bool {
        ever(self.changes.get(lock), from, to, predicate)
    }

    /// Whether the lock had a done mark with this fencing token at some moment between `from`
    /// and `to`.
    fn ever_done(&self, lock: &str, from: Duration, to: Duration, token: Option<u64>) -> bool {
        ever(self.done_marks.get(lock), from, to, |mark| mark == token)
    }

    /// Whether the lock had a holder, a waiter or a done mark at some moment between `from`
    /// and `to`.
    fn ever_busy(&self, lock: &str, from: Duration, to: Duration) -> bool {
        let tokens = [self.changes.get(lock), self.done_marks.get(lock)];
        tokens.into_iter().any(|tokens| ever(tokens, from, to, |token| token.is_some()))
            || ever(self.queues.get(lock), from, to, |any| any)
    }
}

/// Appends `token` to a timeline, unless it equals the current value.
fn note(changes: &mut Vec<(Duration, Option<u64>)>, at: Duration, token: Option<u64>) {
    if changes.last().and_then(|(_, token)| *token) != token {
        changes.push((at, token));
    }
}

/// Whether a timeline satisfies `predicate` at some moment between `from` and `to`. A value that
/// was replaced exactly at `from` counts.
fn ever<T: Copy + Default>(
    changes: Option<&Vec<(Duration, T)>>,
    from: Duration,
    to: Duration,
    predicate: impl Fn(T) -> bool,
) -> bool {
    let changes = changes.map(Vec::as_slice).unwrap_or_default();
    let before = changes.partition_point(|(at, _)| *at < from);
    let at_first = before.checked_sub(1).map(|last| changes[last].1).unwrap_or_default();
    predicate(at_first)
        || changes[before..].iter().take_while(|(at, _)| *at <= to).any(|(_, one)| predicate(*one))
}

pub(super) fn beliefs(state: &State, log: &Timelines) -> Result<(), Violation> {
    for hold in &state.holds {
        let Some(over) = log.over.get(&hold.token).copied() else { continue };
        let is_excused = was_paused(state, &hold.client, over)
            || state.was_revoked_immediately(hold.token, over);
        if hold.ended.is_none_or(|ended| ended > over) && !is_excused {
            let seen = format!("{hold:?} was believed to be held, and was over at {over:?}");
            return Err(Violation { check: "H1", seen });
        }
    }
    Ok(())
}

pub(super) fn leases(state: &State, log: &Timelines) -> Result<(), Violation> {
    for hold in state.holds.iter().filter(|hold| !hold.release_sent) {
        let Some(over) = log.over.get(&hold.token).copied() else { continue };
        if over < state.relied_on_until(hold) && !state.was_revoked_immediately(hold.token, over) {
            let seen = format!("the lease of {hold:?} ended at {over:?}");
            return Err(Violation { check: "H7", seen });
        }
    }
    Ok(())
}

pub(super) fn responses(state: &State, log: &Timelines) -> Result<(), Violation> {
    let wrong = |what: String| Err(Violation { check: "H4", seen: what });
    for read in &state.reads {
        if !log.ever(&read.lock, read.asked, read.responded, |token| token == read.token) {
            return wrong(format!("{read:?} was never true during the call"));
        }
    }
    for rejection in &state.rejections {
        let Rejection { lock, token, is_done, asked, responded, .. } = rejection;
        let was_true = match token {
            Some(_) if *is_done => log.ever_done(lock, *asked, *responded, *token),
            Some(_) => log.ever(lock, *asked, *responded, |holder| holder == *token),
            None => log.ever_busy(lock, *asked, *responded),
        };
        if !was_true {
            return wrong(format!("{rejection:?} was never true during the call"));
        }
    }
    for hold in &state.holds {
        if !log.ever(&hold.lock, hold.asked, hold.granted, |token| token == Some(hold.token)) {
            return wrong(format!("{hold:?} was not granted during the call"));
        }
        let Some(released) = hold.released else { continue };
        let over = log.over.get(&hold.token).copied();
        let was_late = |over| {
            // A hold whose release was confirmed must not have ended before the release was sent,
            // unless it was revoked immediately. In that case the release can still appear to
            // succeed: if its response is lost, the retry reports only that the hold has ended,
            // not why.
            hold.ended.is_some_and(|sent| over < sent)
                && !state.was_revoked_immediately(hold.token, over)
        };
        if over.is_none_or(|over| over > released || was_late(over)) {
            return wrong(format!("{hold:?} was confirmed as released, but ended at {over:?}"));
        }
        let sent = hold.ended.unwrap_or(hold.granted);
        if hold.done_for.is_some() && !log.ever_done(&hold.lock, sent, released, Some(hold.token)) {
            return wrong(format!(
                "{hold:?} was confirmed as marked done, but the log has no such done mark"
            ));
        }
    }
    for extension in &state.extensions {
        let (hold, Some(responded)) = (&state.holds[extension.hold], extension.responded) else {
            continue;
        };
        if !log.ever(&hold.lock, extension.asked, responded, |token| token == Some(hold.token)) {
            return wrong(format!("{extension:?} was confirmed, but {hold:?} had ended"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{History, HoldId};
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Token 1 holds the lock from 10 to 20 ms, and token 2 from 20 ms on.
    fn log() -> Timelines {
        let mut log = Timelines::default();
        log.holds(at(10), "k", Some(1));
        log.holds(at(20), "k", None);
        log.holds(at(20), "k", Some(2));
        log.ends(at(20), 1);
        log
    }

    /// A history, and a function that sets its clock.
    fn history() -> (History, impl Fn(u64)) {
        let clock = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
        let read = clock.clone();
        let now = move || at(read.load(std::sync::atomic::Ordering::Relaxed));
        (History::with_clock(now), move |ms| clock.store(ms, std::sync::atomic::Ordering::Relaxed))
    }

    fn grant(
        history: &History,
        set: &impl Fn(u64),
        token: u64,
        asked: u64,
        granted: u64,
    ) -> HoldId {
        set(granted);
        history.granted("a", "k", token, at(asked))
    }

    fn fired(history: &History) -> Option<&'static str> {
        history.check_against(&log()).err().map(|violation| violation.check)
    }

    #[test]
    fn responses_that_were_true_during_the_call_pass() {
        let (history, set) = history();
        let hold = grant(&history, &set, 1, 5, 12);
        set(18);
        history.releasing(hold);
        set(21);
        history.released(hold);
        for (token, asked, responded) in
            [(None, 0, 10), (Some(1), 9, 10), (Some(1), 20, 30), (Some(2), 15, 20)]
        {
            set(responded);
            history.read("b", "k", token, at(asked));
        }
        set(11);
        history.rejected("b", "k", None, at(10));
        assert_eq!(fired(&history), None);
    }

    #[test]
    fn responses_that_were_never_true_during_the_call_are_detected() {
        for (token, asked, responded) in
            [(Some(1), 0, 9), (Some(1), 21, 30), (None, 11, 19), (Some(3), 0, 30)]
        {
            let (history, set) = history();
            set(responded);
            history.read("b", "k", token, at(asked));
            assert_eq!(fired(&history), Some("H4"), "{token:?} from {asked} to {responded}");
        }
        let (rejected, set) = history();
        set(9);
        rejected.rejected("b", "k", None, at(0));
        assert_eq!(fired(&rejected), Some("H4"));

        let (early, set) = history();
        grant(&early, &set, 2, 0, 15);
        assert_eq!(fired(&early), Some("H4"));

        let (kept, set) = history();
        let hold = grant(&kept, &set, 1, 5, 12);
        set(13);
        kept.releasing(hold);
        set(14);
        kept.released(hold);
        assert_eq!(fired(&kept), Some("H4"));
    }

    #[test]
    fn rejections_and_extensions_must_match_the_log() {
        let rejected = |token, queued| {
            let (history, set) = history();
            set(9);
            history.rejected("b", "k", token, at(0));
            let mut log = log();
            log.waits(at(5), "k", queued);
            history.check_against(&log).err().map(|violation| violation.check)
        };
        assert_eq!(rejected(None, true), None, "another client was waiting");
        assert_eq!(rejected(None, false), Some("H4"), "it was free");
        assert_eq!(rejected(Some(1), true), Some("H4"), "nobody held it yet");

        let extended_at = |ms| {
            let (history, set) = history();
            let hold = grant(&history, &set, 1, 5, 12);
            set(13);
            history.releasing(hold);
            set(ms);
            let extension = history.extending(hold, Duration::ZERO);
            history.extended(extension);
            fired(&history)
        };
        assert_eq!((extended_at(14), extended_at(21)), (None, Some("H4")));
    }

    #[test]
    fn a_reported_done_mark_must_be_in_the_log() {
        let finished = |mark: Option<u64>| {
            let (history, set) = history();
            let hold = grant(&history, &set, 1, 5, 12);
            set(18);
            history.releasing(hold);
            set(21);
            history.finished(hold, at(1_000));
            let mut log = log();
            log.marked_done(at(20), "k", mark);
            history.check_against(&log).err().map(|violation| violation.check)
        };
        assert_eq!(finished(Some(1)), None);
        assert_eq!((finished(None), finished(Some(2))), (Some("H4"), Some("H4")));

        let (told, set) = history();
        set(21);
        told.found_done("b", "k", Some(1), at(15));
        assert_eq!(fired(&told), Some("H4"), "it was held");
        let mut log = log();
        log.marked_done(at(20), "k", Some(1));
        assert_eq!(told.check_against(&log), Ok(()));
    }

    #[test]
    fn a_client_that_relies_on_a_hold_after_it_ended_in_the_log_is_detected() {
        let (history, set) = history();
        grant(&history, &set, 1, 5, 12);
        assert_eq!(fired(&history), Some("H1"));
        history.paused_at("a", at(15));
        assert_eq!(fired(&history), None, "a frozen client is exempt");

        let (ended, set) = self::history();
        let hold = grant(&ended, &set, 1, 5, 12);
        ended.promised(hold, at(9));
        ended.revoking(1, false);
        assert_eq!(fired(&ended), Some("H1"));
        ended.revoking(1, true);
        assert_eq!(fired(&ended), None, "an immediately revoked hold is exempt");
    }

    #[test]
    fn a_lease_that_ends_early_is_detected_unless_it_was_released() {
        let (history, set) = history();
        let hold = grant(&history, &set, 1, 5, 12);
        history.promised(hold, at(9));
        history.died("a", at(13));
        assert_eq!(fired(&history), Some("H7"));

        let (given, set) = self::history();
        let hold = grant(&given, &set, 1, 5, 12);
        given.promised(hold, at(9));
        given.releasing(hold);
        assert_eq!(fired(&given), None);
    }
}
