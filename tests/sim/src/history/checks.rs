//! History checks that compare pairs of records, such as two holds (periods in which a client held
//! a lock), or a read and a hold. The parent module defines the checks and their numbers (H1 and
//! so on).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{CLOCK_RATE_MAX, Hold, State, Violation};

pub(super) fn mutual_exclusion(state: &State) -> Result<(), Violation> {
    let mut by_lock: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
    for hold in &state.holds {
        by_lock.entry(&hold.lock).or_default().push(hold);
    }
    for holds in by_lock.values_mut() {
        holds.sort_by_key(|hold| hold.granted);
        let mut latest: Option<&Hold> = None;
        for next in holds.iter() {
            if let Some(before) = latest {
                let believed_until = before.ended.unwrap_or(Duration::MAX);
                // An immediate revocation ends a hold before its client finds out, possibly even
                // before the client learns of the grant.
                let revoked_immediately =
                    |hold: &Hold| state.was_revoked_immediately(hold.token, next.granted);
                let is_excused = was_paused(state, &before.client, next.granted)
                    || revoked_immediately(before)
                    || revoked_immediately(next);
                if believed_until > next.granted && !is_excused {
                    return Err(Violation {
                        check: "H1",
                        seen: format!(
                            "{next:?} was granted while {before:?} was believed to be held"
                        ),
                    });
                }
            }
            let longer = |hold: &&Hold| hold.ended.unwrap_or(Duration::MAX);
            latest = Some(
                latest
                    .into_iter()
                    .chain([*next])
                    .max_by_key(longer)
                    .expect("there is at least one hold"),
            );
        }
    }
    Ok(())
}

pub(super) fn was_paused(state: &State, client: &str, at: Duration) -> bool {
    state
        .pauses
        .iter()
        .any(|p| p.client == client && p.from <= at && p.to.is_none_or(|to| at <= to))
}

pub(super) fn fenced_resource(state: &State) -> Result<(), Violation> {
    let granted: BTreeSet<(&str, u64)> =
        state.holds.iter().map(|hold| (hold.client.as_str(), hold.token)).collect();
    let mut highest: BTreeMap<&str, u64> = BTreeMap::new();
    for write in &state.writes {
        let highest = highest.entry(&write.resource).or_insert(0);
        let wrong = |what: &str| {
            Err(Violation { check: "H2", seen: format!("{write:?} {what} (highest: {highest})") })
        };
        if !write.accepted {
            if write.token >= *highest {
                return wrong("was rejected although its token is not stale");
            }
            continue;
        }
        if write.token < *highest {
            return wrong("is stale and was accepted");
        }
        if !granted.contains(&(write.client.as_str(), write.token)) {
            return wrong("has a token that its writer was never granted");
        }
        *highest = write.token;
    }
    Ok(())
}

pub(super) fn token_order(state: &State) -> Result<(), Violation> {
    let mut by_token: Vec<&Hold> = state.holds.iter().collect();
    by_token.sort_by_key(|hold| hold.token);
    // An acquire of several locks gets one fencing token for all of them.
    let same_grant =
        |one: &Hold, other: &Hold| one.client == other.client && one.lock != other.lock;
    let twice = |pair: &&[&Hold]| pair[0].token == pair[1].token && !same_grant(pair[0], pair[1]);
    if let Some(twice) = by_token.windows(2).find(twice) {
        return Err(Violation { check: "H3", seen: format!("one token, two grants: {twice:?}") });
    }
    // Visit the holds in descending token order. None may have been requested after a higher token
    // was already granted.
    let mut earliest_grant_above: Option<&Hold> = None;
    for hold in by_token.iter().rev() {
        if let Some(above) = earliest_grant_above
            && above.granted < hold.asked
            && above.token > hold.token
        {
            return Err(Violation {
                check: "H3",
                seen: format!(
                    "{above:?} was granted before {hold:?} was requested, and has the higher token"
                ),
            });
        }
        if earliest_grant_above.is_none_or(|above| hold.granted < above.granted) {
            earliest_grant_above = Some(hold);
        }
    }
    Ok(())
}

pub(super) fn reads(state: &State) -> Result<(), Violation> {
    let mut by_lock: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
    state.holds.iter().for_each(|hold| by_lock.entry(&hold.lock).or_default().push(hold));
    for read in &state.reads {
        for hold in by_lock.get(read.lock.as_str()).into_iter().flatten() {
            let is_older =
                read.token.is_some_and(|token| token < hold.token) && hold.granted < read.asked;
            let released_before = hold.released.is_some_and(|at| at < read.asked);
            let is_over = read.token == Some(hold.token) && released_before;
            // If a client believed throughout the read that it held the lock, the read must see a
            // holder. The exceptions are a paused client and an immediate revocation, because the
            // client cannot notice the loss in time.
            let held =
                hold.granted < read.asked && hold.ended.is_none_or(|ended| ended > read.responded);
            let is_excused = was_paused(state, &hold.client, read.responded)
                || state.was_revoked_immediately(hold.token, read.responded);
            let is_missed = held && read.token.is_none() && !is_excused;
            if is_older || is_over || is_missed {
                return Err(Violation {
                    check: "H4",
                    seen: format!("{read:?} is stale: {hold:?}"),
                });
            }
        }
    }
    Ok(())
}

/// Unless a client sent a release, its lock must not be granted again before the lease expires by
/// that client's calculation.
pub(super) fn leases(state: &State) -> Result<(), Violation> {
    let mut by_lock: BTreeMap<&str, Vec<&Hold>> = BTreeMap::new();
    state.holds.iter().for_each(|hold| by_lock.entry(&hold.lock).or_default().push(hold));
    for holds in by_lock.values_mut() {
        holds.sort_by_key(|hold| hold.token);
        let early = |pair: &&[&Hold]| {
            let (before, next) = (pair[0], pair[1]);
            let is_early = !before.release_sent && next.granted < state.relied_on_until(before);
            is_early && !state.was_revoked_immediately(before.token, next.granted)
        };
        if let Some(early) = holds.windows(2).find(early) {
            let seen =
                format!("{:?} was granted before the lease of {:?} may end", early[1], early[0]);
            return Err(Violation { check: "H7", seen });
        }
    }
    Ok(())
}

/// A lock that is marked done must not be granted during its retention period, unless the mark
/// is cleared.
pub(super) fn done_marks(state: &State) -> Result<(), Violation> {
    for done in &state.holds {
        let (Some(keep), Some(sent)) = (done.done_for, done.ended) else { continue };
        // The retention period starts no earlier than the release was sent. Shorten it to allow for
        // a fast clock on the leader.
        let until = sent + keep.div_f64(CLOCK_RATE_MAX);
        let is_again = |next: &&Hold| {
            next.lock == done.lock && next.token > done.token && next.granted < until
        };
        if let Some(next) = state.holds.iter().find(is_again)
            && !state.revokes_of(done.token).any(|revoke| revoke.asked <= next.granted)
        {
            let seen = format!("{next:?} was granted, but {done:?} marked it done until {until:?}");
            return Err(Violation { check: "H12", seen });
        }
    }
    Ok(())
}
