//! The one rule by which a leader chooses its successor, whatever the reason for the transfer.
//!
//! The rule is only an order. A caller that must not hand over to some voters, such as a leader that
//! leaves because of its own disk, excludes them first.

use std::cmp::Reverse;
use std::time::Duration;

use super::rank::{LeaderRank, RankReport};

/// A member that responds to this leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub id: u64,
    /// The member's current report, if it has one.
    pub report: Option<RankReport>,
    /// The time since the member last responded.
    pub silence: Duration,
    /// The last log index that the member is known to have.
    pub matched: Option<u64>,
    /// Whether the control connection to the member is open. openraft sends the transfer request
    /// only once, on that connection. Appends use a different connection, so a restarted member can
    /// catch up while its control connection is still down.
    pub is_connected: bool,
}

/// A candidate's drawbacks as a leader, most serious first. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Drawbacks {
    /// The rank, if it shows a problem with the member's disk or data.
    fault: Option<LeaderRank>,
    /// A starved leader's clients lose their locks, and it may keep leadership for ten minutes.
    is_starved: bool,
    is_last_resort: bool,
    /// Its load would probably starve it again.
    was_starved: bool,
    /// This matters least, because a healthy server also reports it for a second after it starts.
    cannot_lead: bool,
}

impl Candidate {
    pub fn drawbacks(&self) -> Drawbacks {
        // A member without a current report may have any problem.
        let rank = self.report.map_or(LeaderRank::LowDisk, |report| report.rank);
        Drawbacks {
            fault: (rank >= LeaderRank::Corrupt).then_some(rank),
            is_starved: self.report.is_some_and(|report| report.is_starved),
            is_last_resort: rank == LeaderRank::LastResort,
            was_starved: self.report.is_some_and(|report| report.was_starved),
            cannot_lead: self.report.is_some_and(|report| report.cannot_lead),
        }
    }

    /// Whether the candidate, once elected, would lead as well as any other.
    pub fn is_healthy(&self) -> bool {
        self.report.is_some_and(|report| report.rank == LeaderRank::Normal && !report.is_starved)
    }
}

/// Orders candidates from the best successor to the worst. Among equally suitable ones, the best is
/// the one that can take over soonest.
pub fn best_first(mut candidates: Vec<Candidate>) -> Vec<Candidate> {
    candidates.sort_by_key(|candidate| {
        let delay = (!candidate.is_connected, Reverse(candidate.matched), candidate.silence);
        (candidate.drawbacks(), delay)
    });
    candidates
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub const HEALTHY: RankReport = RankReport {
        rank: LeaderRank::Normal,
        cannot_lead: false,
        cannot_forward: false,
        is_stopping: false,
        is_starved: false,
        was_starved: false,
    };

    pub const READY: Candidate = Candidate {
        id: 0,
        report: Some(HEALTHY),
        silence: Duration::ZERO,
        matched: Some(90),
        is_connected: true,
    };

    #[test]
    fn each_candidate_is_preferred_to_all_that_follow_it() {
        let reporting = |report| Candidate { report: Some(report), ..READY };
        let ranked = |rank| reporting(RankReport { rank, ..HEALTHY });
        let table = [
            READY,
            Candidate { silence: Duration::from_millis(50), ..READY },
            Candidate { matched: Some(89), ..READY },
            Candidate { matched: None, ..READY },
            Candidate { is_connected: false, ..READY },
            reporting(RankReport { cannot_lead: true, ..HEALTHY }),
            reporting(RankReport { was_starved: true, ..HEALTHY }),
            ranked(LeaderRank::LastResort),
            reporting(RankReport { is_starved: true, ..HEALTHY }),
            ranked(LeaderRank::Corrupt),
            Candidate { report: None, ..READY },
            ranked(LeaderRank::Stalled),
        ];

        for (at, better) in table.iter().enumerate() {
            for worse in &table[at + 1..] {
                assert_eq!(best_first(vec![*worse, *better]), [*better, *worse]);
            }
        }
    }
}
