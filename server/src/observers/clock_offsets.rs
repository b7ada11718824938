//! Converts the cluster time of a grant to wall-clock time, for the lock history. Cluster time
//! falls further behind the wall clock with each outage, stall and idle period.

use std::collections::VecDeque;

use lock_table::Token;

/// The length of each list of offsets.
const OFFSETS_MAX: usize = 1_000;

/// Both clocks are rounded to milliseconds, so a constant offset appears to vary by this much.
const PRECISE_MS: u64 = 1;

/// Above the jitter of a busy leader, so that the coarse list fills slowly.
const COARSE_MS: u64 = 250;

/// How far the wall clock was ahead of cluster time, for grants with a fencing token of
/// `first_token` or higher.
#[derive(Clone, Copy, Debug)]
pub struct ClockOffset {
    pub first_token: u64,
    pub ahead_ms: i64,
    pub is_estimated: bool,
}

/// The recent offsets, ordered by fencing token. Cluster time would be an ambiguous key: grants
/// just before and after an outage can have the same cluster time, but need different offsets.
#[derive(Debug, Default)]
pub struct ClockOffsets {
    precise: VecDeque<ClockOffset>,
    /// For the long holds that `precise` does not reach back to.
    coarse: VecDeque<ClockOffset>,
}

impl ClockOffsets {
    pub fn push(&mut self, offset: ClockOffset) {
        let lists = [(&mut self.precise, PRECISE_MS), (&mut self.coarse, COARSE_MS)];
        for (offsets, tolerance_ms) in lists {
            let is_same = |last: &ClockOffset| {
                last.is_estimated == offset.is_estimated
                    && last.ahead_ms.abs_diff(offset.ahead_ms) <= tolerance_ms
            };
            if !offsets.back().is_some_and(is_same) {
                offsets.push_back(offset);
            }
            if offsets.len() > OFFSETS_MAX {
                offsets.pop_front();
            }
        }
    }

    /// Converts the cluster time `at` of a grant to Unix time. Also returns whether the result is
    /// only an estimate.
    pub fn granted_ms(&self, token: Token, at: u64) -> (i64, bool) {
        let covers = |offset: &ClockOffset| offset.first_token <= token.get();
        let offsets =
            if self.precise.front().is_some_and(covers) { &self.precise } else { &self.coarse };
        let later = offsets.partition_point(covers);
        let Some(offset) = offsets.get(later.saturating_sub(1)) else { return (i64::MAX, true) };
        (at.cast_signed().saturating_add(offset.ahead_ms), offset.is_estimated || later == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_changes_date_new_grants_precisely_and_do_not_displace_old_ones() {
        let mut offsets = ClockOffsets::default();
        for token in 1..=5 * OFFSETS_MAX as u64 {
            let ahead_ms = 3 * token.cast_signed();
            offsets.push(ClockOffset { first_token: token, ahead_ms, is_estimated: false });
            assert_eq!(offsets.granted_ms(Token::new(token), 0), (ahead_ms, false));
        }
        assert_eq!(offsets.granted_ms(Token::new(1), 0), (3, false));
    }
}
