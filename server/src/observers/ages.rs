//! Determines how long ago a fencing token or a lease version was requested. The Redis gateway
//! needs this proof of age to tell whether a hold is older than a delayed release.
//!
//! Cluster time is no use for that, because it stops during an election. Neither is the time of the
//! apply: the leader can freeze before its followers learn of a commit. So each server notes when
//! it *appended* each entry. No lease depends on these times, and they are neither replicated
//! nor stored.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use lock_table::{LeaseVersion, Token};
use tokio::time::Instant;

use crate::system::mutex::lock;

/// The capacity of each list. With [`RESOLUTION`], it covers at least 20 s, four times the timeout
/// of a Redis command.
const RECORDS_MAX: usize = 4_096;

/// Entries that were appended within this time share a record. An age can be this much too low.
const RESOLUTION: Duration = Duration::from_millis(10);

#[derive(Debug, Default)]
pub struct Ages(Mutex<AgeRecords>);

/// Both lists are in log order. Dropping a record is safe, because the next record has a
/// later time.
#[derive(Debug, Default)]
struct AgeRecords {
    /// The log up to this index had been appended by this time. Covers only entries that have not
    /// been applied.
    appended: VecDeque<(u64, Instant)>,
    /// The entries that issued this fencing token and this lease version, and all lower ones, had
    /// been appended by this time.
    issued: VecDeque<(Token, LeaseVersion, Instant)>,
}

impl Ages {
    /// Notes that the entries from `first` to `last` are being appended. They replace any truncated
    /// entries with these indexes.
    pub fn note_append(&self, first: u64, last: u64) {
        let appended = &mut lock(&self.0).appended;
        for (index, _) in appended.iter_mut().rev().take_while(|(index, _)| *index >= first) {
            *index = first.saturating_sub(1);
        }
        push_bounded(appended, (last, Instant::now()));
    }

    /// Notes the newest fencing token and lease version after the entry at `index` was applied.
    pub fn note_apply(&self, index: u64, token: Token, version: LeaseVersion) {
        let AgeRecords { appended, issued } = &mut *lock(&self.0);
        while appended.pop_front_if(|(last, _)| *last < index).is_some() {}
        if issued.back().is_some_and(|last| (last.0, last.1) == (token, version)) {
            return;
        }

        let time = appended.front().map_or_else(Instant::now, |(_, time)| *time);
        if issued.iter().nth_back(1).is_some_and(|(_, _, earlier)| time < *earlier + RESOLUTION) {
            issued.pop_back();
        }
        push_bounded(issued, (token, version, time));
    }

    pub fn of_token(&self, token: Token) -> Duration {
        self.age(|(last, _, _)| *last < token)
    }

    pub fn of_lease_version(&self, version: LeaseVersion) -> Duration {
        self.age(|(_, last, _)| *last < version)
    }

    /// Understates the age by 1%, because the reader's clock may run slower than this server's.
    fn age(&self, is_earlier: impl Fn(&(Token, LeaseVersion, Instant)) -> bool) -> Duration {
        let issued = &lock(&self.0).issued;
        issued
            .get(issued.partition_point(is_earlier))
            .map_or(Duration::ZERO, |(_, _, time)| time.elapsed() * 99 / 100)
    }
}

fn push_bounded<T>(records: &mut VecDeque<T>, record: T) {
    if records.len() == RECORDS_MAX {
        records.pop_front();
    }
    records.push_back(record);
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn apply(ages: &Ages, index: u64) {
        ages.note_apply(index, Token::new(index), LeaseVersion::new(2 * index));
    }

    fn milliseconds(ages: &Ages, token: u64) -> u128 {
        ages.of_token(Token::new(token)).as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn an_age_counts_from_the_last_append_of_its_entry() {
        let ages = Ages::default();
        ages.note_append(1, 3);
        advance(SECOND).await;
        ages.note_append(2, 2);
        advance(SECOND).await;
        (1..=3).for_each(|index| apply(&ages, index));
        assert_eq!([1, 2, 3, 4].map(|token| milliseconds(&ages, token)), [1_980, 990, 0, 0]);
        assert_eq!(ages.of_lease_version(LeaseVersion::new(3)).as_millis(), 990);
    }

    #[tokio::test(start_paused = true)]
    async fn ages_are_never_too_high_and_are_accurate_for_20_seconds() {
        for step_ms in [1, 5, 9, 10] {
            let (ages, last) = (Ages::default(), 60_000 / step_ms);
            for index in 1..=last {
                advance(Duration::from_millis(step_ms)).await;
                ages.note_append(index, index);
                apply(&ages, index);
            }
            assert!(lock(&ages.0).issued.len() <= RECORDS_MAX);
            for token in 1..=last {
                let (reported, actual) =
                    (milliseconds(&ages, token), u128::from((last - token) * step_ms));
                assert!(
                    reported <= actual && reported + 10 >= actual.min(20_000) * 99 / 100,
                    "{reported} for {actual}"
                );
            }
        }
    }
}
