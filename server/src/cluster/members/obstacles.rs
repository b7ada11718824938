//! Conditions that delay or prevent an operator's membership change, and their error messages.
//! Nothing here changes the membership.

use std::collections::BTreeSet;
use std::time::Duration;

use super::plan::{ClusterView, KnownMember};
use crate::raft::ChangeRejected;

/// How long a change waits for a dead member. A server that has just restarted counts as dead until
/// it responds to a ping.
const DEAD_WAIT: Duration = Duration::from_secs(2);

/// A change stops waiting this long before its deadline, so that the caller gets an error that
/// names the obstacle, not a timeout.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

/// Why a change cannot start yet, with the name of the member that it needs.
#[derive(Debug, PartialEq, Eq)]
pub enum ChangeObstacle {
    Dead(String),
    Behind(String),
}

impl ChangeObstacle {
    /// Fails if the call should stop waiting for this obstacle to clear. `limit` is the
    /// call's timeout.
    pub fn check_wait(&self, waited: Duration, limit: Duration) -> Result<(), ChangeRejected> {
        let is_late = waited >= limit - RESPONSE_MARGIN.min(limit / 2);
        match self {
            ChangeObstacle::Dead(name) if is_late || waited >= DEAD_WAIT => {
                Err(ChangeRejected::Not(format!(
                    "{name} is dead: the leader cannot reach it. Start it and retry, or choose another member"
                )))
            }
            ChangeObstacle::Behind(name) if is_late => Err(ChangeRejected::Not(format!(
                "{name} has not caught up with the leader after {}s: check its lag with `raftlock members`, and retry",
                waited.as_secs()
            ))),
            _ => Ok(()),
        }
    }
}

/// The last two sets of voters that this server has seen.
///
/// If the leader fails during `members replace OLD NEW`, the next leader finishes promoting NEW,
/// but keeps OLD as a learner. A retry of the request then asks to replace a learner with a voter.
/// That is normally rejected, because the operator has probably swapped the two names. The previous
/// set of voters shows that OLD's vote has just moved to NEW, so the retry can be accepted. A
/// restart loses that set, and the retry is then rejected.
#[derive(Debug, Default)]
pub struct RecentVoters {
    previous: BTreeSet<u64>,
    current: BTreeSet<u64>,
}

impl RecentVoters {
    pub fn note(&mut self, voters: &BTreeSet<u64>) {
        if self.current != *voters {
            self.previous = std::mem::replace(&mut self.current, voters.clone());
        }
    }

    fn vote_moved(&self, from: u64, to: u64) -> bool {
        self.previous.difference(&self.current).eq([&from])
            && self.current.difference(&self.previous).eq([&to])
    }
}

/// Checks `members replace OLD NEW`. Returns the obstacle if the replacement has to wait.
pub fn check_replacement(
    old: &KnownMember,
    new: &KnownMember,
    recent: &RecentVoters,
    force: bool,
) -> Result<Option<ChangeObstacle>, ChangeRejected> {
    let old_name = &old.name;
    let new_name = &new.name;
    let old_word = argument(old, new);
    let new_word = argument(new, old);

    // A voter may replace a learner in two cases. Either an interrupted replacement has already
    // moved the vote from `old` to `new`. Or a server has rejoined as `new` with a wiped data
    // directory, and `old` is its dead former identity.
    let has_rejoined = old.name == new.name && old.dead_for.is_some() && new.dead_for.is_none();
    let is_leftover = recent.vote_moved(old.id, new.id) || has_rejoined;

    match (old.voter, new.voter) {
        (false, true) if is_leftover => Ok(None),
        // `force` does not override this check. An operator who replaces the only voter must always
        // pass `force`, and still needs protection against swapped names.
        (false, true) => Err(ChangeRejected::Not(format!(
            "{old_name} is a learner and {new_name} is a voter. Did you mean `members replace {new_word} {old_word}`? \
             To remove {old_name}, use `members remove {old_word}`"
        ))),
        (true, true) if !force => Err(ChangeRejected::Not(format!(
            "{new_name} is already a voter: to remove {old_name}, use `members remove {old_word}`"
        ))),
        _ if new.dead_for.is_some() => Ok(Some(ChangeObstacle::Dead(new_name.clone()))),
        (true, false) if !new.caught_up => Ok(Some(ChangeObstacle::Behind(new_name.clone()))),
        _ => Ok(None),
    }
}

/// Names `member` in a suggested command: by its ID if its name is ambiguous or would need quoting.
fn argument(member: &KnownMember, other: &KnownMember) -> String {
    let is_plain = member.name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match is_plain && !member.name.starts_with('-') && member.name != other.name {
        true => member.name.clone(),
        false => member.id.to_string(),
    }
}

/// Explains why the cluster cannot reach the target number of voters yet. `None` if nothing
/// prevents it.
pub fn voters_delay(view: &ClusterView) -> Option<String> {
    let wanted = view.voters_wanted;
    if view.members.iter().filter(|member| member.voter).count() == wanted {
        return None;
    }
    if let Some(dead) = view.members.iter().find(|member| member.voter && member.dead_for.is_some())
    {
        return Some(format!("The voters will not change while {} is dead", dead.name));
    }
    let alive = view.members.iter().filter(|member| member.dead_for.is_none()).count();
    (alive < wanted).then(|| {
        format!("Reaching the target requires {wanted} live members, but the cluster has {alive}")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// `v1` is a voter, and `l2` a learner. With `!` the member is dead, and with `-` it is behind.
    fn member(word: &str) -> KnownMember {
        KnownMember {
            id: word[1..2].parse().expect("a digit"),
            name: format!("n{}", &word[1..2]),
            peer_address: String::new(),
            voter: word.starts_with('v'),
            dead_for: word.ends_with('!').then_some(DEAD_WAIT),
            caught_up: !word.ends_with('-'),
        }
    }

    fn replace(old: &str, new: &str, force: bool) -> Result<Option<ChangeObstacle>, String> {
        let checked =
            check_replacement(&member(old), &member(new), &RecentVoters::default(), force);
        checked.map_err(|rejected| rejected.to_string())
    }

    #[test]
    fn swapped_names_are_rejected_even_with_force() {
        for (old, new) in [("l4", "v3"), ("l4", "v3!"), ("l4!", "v3"), ("l4-", "v3")] {
            for force in [false, true] {
                let text = replace(old, new, force).expect_err("swapped");
                assert!(text.contains("`members replace n3 n4`"), "{text}");
            }
        }
        let odd = KnownMember { name: "a $(b)".to_owned(), ..member("l4") };
        let rejected = check_replacement(&odd, &member("v3"), &RecentVoters::default(), false);
        assert!(rejected.expect_err("swapped").to_string().contains("`members replace n3 4`"));
    }

    #[test]
    fn a_replacement_waits_for_a_dead_or_lagging_member() {
        for (old, new) in [("v3", "l4!"), ("l3", "l4!"), ("v3", "v4!")] {
            assert_eq!(replace(old, new, true), Ok(Some(ChangeObstacle::Dead("n4".to_owned()))));
        }
        assert_eq!(replace("v3", "l4-", false), Ok(Some(ChangeObstacle::Behind("n4".to_owned()))));
        assert_eq!(replace("v3!", "l4", false), Ok(None));
    }

    #[test]
    fn the_retry_of_an_interrupted_replacement_finishes_it() {
        let is_accepted = |previous: &[u64]| {
            let mut recent = RecentVoters::default();
            for voters in [previous, &[1, 2, 4], &[1, 2, 4]] {
                recent.note(&voters.iter().copied().collect());
            }
            check_replacement(&member("l3"), &member("v4"), &recent, false) == Ok(None)
        };
        assert!(is_accepted(&[1, 2, 3]));
        assert!(!is_accepted(&[1, 2, 3, 4]), "n3 was demoted");
        assert!(!is_accepted(&[]), "this server has restarted");
    }

    #[test]
    fn the_cause_is_reported_before_the_deadline() {
        let seconds = Duration::from_secs;
        let gives_up = |obstacle: ChangeObstacle, limit| {
            (0..).find(|waited| obstacle.check_wait(seconds(*waited), seconds(limit)).is_err())
        };
        assert_eq!(gives_up(ChangeObstacle::Dead(String::new()), 60), Some(2));
        assert_eq!(gives_up(ChangeObstacle::Dead(String::new()), 2), Some(1));
        assert_eq!(gives_up(ChangeObstacle::Behind(String::new()), 60), Some(59));
    }

    #[test]
    fn an_unreachable_voter_count_is_explained() {
        let delay = |voters_wanted, members: &str| {
            let (members, moved) = (members.split(' ').map(member).collect(), BTreeMap::new());
            let view = ClusterView {
                me: 1,
                voters_wanted,
                joint: false,
                members,
                moved,
                remove_dead_after: None,
            };
            voters_delay(&view).unwrap_or_default()
        };
        assert!(delay(5, "v1 v2 v3! l4 l5").contains("n3 is dead"));
        assert!(delay(5, "v1 v2 v3 l4 l5!").contains("the cluster has 4"));
        assert_eq!(delay(5, "v1 v2 v3 l4 l5") + &delay(3, "v1 v2 v3!"), "");
    }
}
