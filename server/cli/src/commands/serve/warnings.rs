//! Warnings about settings that are valid, but probably not what the operator meant.

use std::time::Duration;

use crate::output::durations::brief;

/// No network or disk needs a longer election timeout, so a higher value was probably meant in
/// milliseconds, which etcd uses.
const ELECTION_MAX_PLAUSIBLE: Duration = Duration::from_secs(60);

/// Warns if `election_max` was probably meant in milliseconds. A `kill -9` drill does not reveal
/// this mistake, because followers notice a closed port immediately.
pub fn long_election(election_max: Duration) -> Option<String> {
    if election_max <= ELECTION_MAX_PLAUSIBLE {
        return None;
    }

    // A follower waits for its leader's lease, and then for its own election timeout.
    let failover = brief(election_max.saturating_mul(2));
    let seconds = election_max.as_secs();
    Some(format!(
        "--election-max is {seconds}s, so replacing a frozen or partitioned leader can take {failover}. A \
         number without a unit means seconds: if you meant milliseconds, write {seconds}ms, and also \
         check --election-min and --heartbeat"
    ))
}
