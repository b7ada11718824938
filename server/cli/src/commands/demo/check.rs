//! Verifies mutual exclusion and fencing token order, from the records of the demo's workers.

use std::collections::BTreeMap;
use std::time::Duration;

/// A period in which a worker believed that it held a lock.
#[derive(Clone, Debug)]
pub struct Hold {
    pub lock: String,
    pub worker: String,
    pub token: u64,
    pub from: Duration,
    pub until: Duration,
}

/// The result if no check failed.
#[derive(Debug, PartialEq, Eq)]
pub struct Findings {
    pub grants: usize,
    pub locks: usize,
    /// Longest time between two grants, of any lock.
    pub longest_pause: Duration,
}

/// Checks that no two holds of a lock overlap, and that its fencing tokens increase. The error
/// names the workers.
pub fn check(holds: &[Hold]) -> Result<Findings, String> {
    let mut by_time: Vec<&Hold> = holds.iter().collect();
    by_time.sort_by_key(|hold| hold.from);

    let mut last: BTreeMap<&str, &Hold> = BTreeMap::new();
    let mut longest_pause = Duration::ZERO;
    for pair in by_time.windows(2) {
        longest_pause = longest_pause.max(pair[1].from - pair[0].from);
    }

    for hold in by_time {
        if let Some(before) = last.insert(&hold.lock, hold) {
            let worker = &hold.worker;
            let other = &before.worker;
            let lock = &hold.lock;
            if hold.from < before.until {
                return Err(format!("{worker} acquired {lock} while {other} held it"));
            }
            if hold.token <= before.token {
                let (new, old) = (hold.token, before.token);
                return Err(format!(
                    "{worker} acquired {lock} with fencing token {new} after {other} had {old}"
                ));
            }
        }
    }

    if last.is_empty() {
        return Err("no worker acquired a lock".to_owned());
    }
    Ok(Findings { grants: holds.len(), locks: last.len(), longest_pause })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hold(lock: &str, token: u64, from: u64, until: u64) -> Hold {
        let (from, until) = (Duration::from_secs(from), Duration::from_secs(until));
        Hold { lock: lock.into(), worker: format!("w{token}"), token, from, until }
    }

    #[test]
    fn consecutive_holds_pass_regardless_of_recording_order() {
        let found = check(&[hold("a", 3, 5, 9), hold("a", 1, 0, 5), hold("b", 2, 1, 9)]);
        assert_eq!(
            found,
            Ok(Findings { grants: 3, locks: 2, longest_pause: Duration::from_secs(4) })
        );
    }

    #[test]
    fn overlapping_holds_fail_the_check() {
        let error = check(&[hold("a", 1, 0, 5), hold("a", 2, 4, 6)]).expect_err("they overlap");
        assert_eq!(error, "w2 acquired a while w1 held it");
    }

    #[test]
    fn a_decreasing_fencing_token_fails_the_check() {
        let error = check(&[hold("a", 2, 0, 1), hold("a", 1, 2, 3)])
            .expect_err("the fencing token decreases");
        assert_eq!(error, "w1 acquired a with fencing token 1 after w2 had 2");
    }

    #[test]
    fn a_run_without_grants_fails_the_check() {
        assert!(check(&[]).is_err());
    }
}
