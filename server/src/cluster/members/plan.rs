//! Decides the next automatic membership change. Pure: everything it depends on is in a
//! [`ClusterView`].
//!
//! The first rule that applies decides:
//! - Finish a joint configuration.
//! - If a member restarted at another address, record the new address.
//! - If a server came back with an empty disk, it has joined as a learner with a new id. Its old id
//!   is still listed, as a dead member with the same name and address. Replace that member with
//!   the learner.
//! - With `--remove-dead-after`: replace a voter that has been dead for that long with a learner,
//!   or else remove it if three voters remain. Remove a learner that has been dead for that long.
//! - Promote learners up to the target number of voters, but only to an odd number. While a voter
//!   is dead, no member is promoted or demoted just to reach the target.
//! - Demote voters only if the operator asks for fewer, never just to get an odd number. If one of
//!   three voters is removed, the other two stay voters, so that every acknowledged entry is on
//!   two disks.
//!
//! Every change keeps the leader a voter. No change promotes a server that is not caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::raft::Member;

/// What the leader knows of the cluster.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub me: u64,
    /// How many voters the operator wants; odd.
    pub voters_wanted: usize,
    /// Whether the membership is a joint configuration.
    pub joint: bool,
    pub members: Vec<KnownMember>,
    /// The current details of each member whose entry in the Raft membership is outdated, for
    /// example after an address change.
    pub moved: BTreeMap<u64, Member>,
    /// How long a member may be dead before it is removed.
    pub remove_dead_after: Option<Duration>,
}

/// One member, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownMember {
    pub id: u64,
    pub name: String,
    pub peer_address: String,
    pub voter: bool,
    /// How long the member has been dead, or `None` if it is not dead.
    pub dead_for: Option<Duration>,
    /// Whether the member's log has kept up with the leader's for a while.
    pub caught_up: bool,
}

/// A change to make now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Leave the joint configuration.
    FinishJoint,
    /// Update what the membership lists for these members.
    Listed(BTreeMap<u64, Member>),
    /// Set the voters, and remove the members in `out`.
    Voters { voters: BTreeSet<u64>, out: BTreeSet<u64>, why: &'static str },
}

impl ClusterView {
    /// The change that is due, if any.
    pub fn due(&self) -> Option<Change> {
        if self.joint {
            return Some(Change::FinishJoint);
        }
        if !self.moved.is_empty() {
            return Some(Change::Listed(self.moved.clone()));
        }
        self.wiped().or_else(|| self.dead_for_long()).or_else(|| self.adjust_voter_count())
    }

    /// The change that removes a member. Learners are promoted if too few voters would remain.
    pub fn without(&self, id: u64) -> Change {
        let left: Vec<KnownMember> =
            self.members.iter().filter(|member| member.id != id).cloned().collect();
        let left = ClusterView { members: left, ..self.clone() };
        let voters = left.counted().unwrap_or_else(|| left.voters());
        Change::Voters { voters, out: BTreeSet::from([id]), why: "removed by the operator" }
    }

    /// The change that replaces one member by another.
    pub fn replaced(&self, old: u64, new: u64, why: &'static str) -> Change {
        let mut voters = self.voters();
        if voters.remove(&old) {
            voters.insert(new);
        }
        Change::Voters { voters, out: BTreeSet::from([old]), why }
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.members.iter().filter(|member| member.voter).map(|member| member.id).collect()
    }

    fn wiped(&self) -> Option<Change> {
        let mut gone =
            self.members.iter().filter(|member| member.dead_for.is_some() && member.id != self.me);
        gone.find_map(|old| {
            let new = self.twins(old).find(is_fit_learner)?;
            Some(self.replaced(old.id, new.id, "rejoined with an empty data directory"))
        })
    }

    fn dead_for_long(&self) -> Option<Change> {
        let patience = self.remove_dead_after?;
        let long_dead = |member: &&KnownMember| {
            member.id != self.me && member.dead_for.is_some_and(|dead| dead >= patience)
        };
        let why = "dead for longer than --remove-dead-after";

        if let Some(learner) = self.members.iter().filter(|member| !member.voter).find(long_dead) {
            return Some(Change::Voters {
                voters: self.voters(),
                out: BTreeSet::from([learner.id]),
                why,
            });
        }

        let voter = self.members.iter().filter(|member| member.voter).find(long_dead)?;
        if let Some(successor) = self.candidates().next() {
            return Some(self.replaced(voter.id, successor.id, why));
        }

        // Servers that ran only for a while, as during a rollout, must not stay dead voters.
        let mut voters = self.voters();
        voters.remove(&voter.id);
        (voters.len() >= 3).then(|| Change::Voters { voters, out: BTreeSet::from([voter.id]), why })
    }

    fn adjust_voter_count(&self) -> Option<Change> {
        if self.members.iter().any(|member| member.voter && member.dead_for.is_some()) {
            return None;
        }
        let voters = self.counted()?;
        Some(Change::Voters {
            voters,
            out: BTreeSet::new(),
            why: "adjusting to the target number of voters",
        })
    }

    /// The set of voters that comes closest to the target number, or `None` if that is the
    /// current set.
    fn counted(&self) -> Option<BTreeSet<u64>> {
        let voters = self.voters();
        let within_reach = odd((voters.len() + self.candidates().count()).min(self.voters_wanted));
        let next: BTreeSet<u64> = if voters.len() > self.voters_wanted {
            self.by_preference().take(self.voters_wanted).collect()
        } else if within_reach > voters.len() {
            let candidates = self.candidates().map(|member| member.id);
            voters.iter().copied().chain(candidates).take(within_reach).collect()
        } else {
            return None;
        };
        (next != voters).then_some(next)
    }

    /// The voters in order of preference for keeping them: the leader, then live voters, then
    /// by name.
    fn by_preference(&self) -> impl Iterator<Item = u64> {
        let mut voters: Vec<&KnownMember> =
            self.members.iter().filter(|member| member.voter).collect();
        voters.sort_by_key(|member| {
            (member.id != self.me, member.dead_for.is_some(), member.name.clone(), member.id)
        });
        voters.into_iter().map(|member| member.id)
    }

    /// The other members with the same name and address: one server, before and after its disk
    /// was wiped.
    fn twins(&self, of: &KnownMember) -> impl Iterator<Item = &KnownMember> {
        let others = self.members.iter().filter(|other| other.id != of.id);
        others.filter(|other| other.name == of.name && other.peer_address == of.peer_address)
    }

    /// Learners that can be promoted, sorted by name. A wiped server can only replace its old id,
    /// which may not count as dead yet.
    fn candidates(&self) -> impl Iterator<Item = &KnownMember> {
        let fit =
            |member: &&KnownMember| is_fit_learner(member) && self.twins(member).next().is_none();
        let mut fit: Vec<&KnownMember> = self.members.iter().filter(fit).collect();
        fit.sort_by_key(|member| (member.name.clone(), member.id));
        fit.into_iter()
    }
}

fn is_fit_learner(member: &&KnownMember) -> bool {
    !member.voter && member.caught_up && member.dead_for.is_none()
}

/// The largest odd number up to `count`, and at least 1.
fn odd(count: usize) -> usize {
    count.saturating_sub(1) / 2 * 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `v1 v2 l3` is two voters and a learner. The suffix `+` means caught up, and `!` dead for a
    /// minute. Server 1 is the leader.
    fn view(voters_wanted: usize, text: &str) -> ClusterView {
        let member = |word: &str| {
            let id: u64 = word[1..].trim_end_matches(['+', '!']).parse().expect("a number");
            KnownMember {
                id,
                name: format!("n{id}"),
                peer_address: format!("n{id}:50052"),
                voter: word.starts_with('v'),
                dead_for: word.ends_with('!').then_some(Duration::from_secs(60)),
                caught_up: word.starts_with('v') || word.ends_with('+'),
            }
        };
        let members = text.split_whitespace().map(member).collect();
        let moved = BTreeMap::new();
        ClusterView { me: 1, voters_wanted, joint: false, members, moved, remove_dead_after: None }
    }

    fn voters(change: Option<Change>) -> Option<Vec<u64>> {
        match change? {
            Change::Voters { voters, .. } => Some(voters.into_iter().collect()),
            Change::FinishJoint | Change::Listed(_) => None,
        }
    }

    fn out(change: Option<Change>) -> Vec<u64> {
        match change {
            Some(Change::Voters { out, .. }) => out.into_iter().collect(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn the_number_of_voters_is_odd_and_grows_with_the_caught_up_members() {
        assert_eq!(voters(view(3, "v1").due()), None);
        assert_eq!(voters(view(3, "v1 l2+").due()), None, "with two members one votes");
        assert_eq!(voters(view(3, "v1 l2+ l3").due()), None, "the third is not caught up");
        assert_eq!(voters(view(3, "v1 l2+ l3+").due()), Some(vec![1, 2, 3]));
        assert_eq!(voters(view(3, "v1 v2 v3 l4+").due()), None);
        assert_eq!(voters(view(5, "v1 v2 v3 l4+").due()), None);
        assert_eq!(voters(view(5, "v1 v2 v3 l4+ l5+ l6+").due()), Some(vec![1, 2, 3, 4, 5]));
        assert_eq!(voters(view(1, "v1 v2 v3").due()), Some(vec![1]));
        assert_eq!(voters(view(3, "v1 v2").due()), None, "two disks are better than one");
        assert_eq!(voters(view(5, "v1 v2 v3 v4").due()), None);
        assert_eq!(voters(view(3, "v1 v2 v3 v4 v5").due()), Some(vec![1, 2, 3]));
        assert_eq!(
            voters(view(3, "v2 v3 v4 v5 v1").due()),
            Some(vec![1, 2, 3]),
            "the leader stays"
        );
        assert_eq!(voters(view(3, "v1 v2 l3+").due()), Some(vec![1, 2, 3]));
    }

    #[test]
    fn the_number_of_voters_is_not_adjusted_while_a_voter_is_dead() {
        assert_eq!(view(5, "v1 v2 v3! l4+ l5+").due(), None);
        assert_eq!(view(1, "v1 v2 v3!").due(), None);
    }

    #[test]
    fn a_joint_configuration_is_finished_first() {
        let joint = ClusterView { joint: true, ..view(3, "v1 l2+ l3+") };
        assert_eq!(joint.due(), Some(Change::FinishJoint));
    }

    #[test]
    fn a_new_address_is_recorded_before_the_voters_change() {
        let moved =
            BTreeMap::from([(2, Member { peer_address: "new:1".to_owned(), ..Member::default() })]);
        let view = ClusterView { moved: moved.clone(), ..view(3, "v1 l2+ l3+") };
        assert_eq!(view.due(), Some(Change::Listed(moved)));
        assert_eq!(ClusterView { joint: true, ..view }.due(), Some(Change::FinishJoint));
    }

    #[test]
    fn a_wiped_server_replaces_its_former_member_once_it_is_caught_up() {
        let wiped = |text: &str| {
            let mut view = view(3, text);
            for member in &mut view.members {
                if member.id == 13 {
                    member.name = "n3".to_owned();
                    member.peer_address = "n3:50052".to_owned();
                }
            }
            view.due()
        };
        assert_eq!(voters(wiped("v1 v2 v3! l13+")), Some(vec![1, 2, 13]));
        assert_eq!(out(wiped("v1 v2 v3! l13+")), [3]);
        assert_eq!(wiped("v1 v2 v3! l13"), None, "not caught up");
        assert_eq!(wiped("v1 v2 v3 l13+"), None, "the old one is not dead yet");
        assert_eq!(
            wiped("v1 v3! v13"),
            None,
            "a voter that moved to the address of a member with the same name"
        );
        assert_eq!(
            (voters(wiped("v1 l3! l13+")), out(wiped("v1 l3! l13+"))),
            (Some(vec![1]), vec![3])
        );
    }

    #[test]
    fn a_wiped_server_is_never_promoted_while_its_former_member_is_listed() {
        let with_twins = |voters_wanted, text: &str| {
            let mut view = view(voters_wanted, text);
            let new = view.members.last_mut().expect("a member");
            (new.name, new.peer_address) = ("n3".to_owned(), "n3:50052".to_owned());
            view
        };
        assert_eq!(with_twins(5, "v1 v2 v3 v4 l13+").due(), None);
        assert_eq!(with_twins(3, "v1 l3+ l13+").due(), None);
        assert_eq!(voters(Some(with_twins(3, "v1 v2 v3 l13+").without(2))), Some(vec![1, 3]));
        assert_eq!(voters(Some(with_twins(3, "v1 v2 v3 l13+").without(3))), Some(vec![1, 2, 13]));
        let remove_dead_after = Some(Duration::from_secs(30));
        assert_eq!(
            ClusterView { remove_dead_after, ..with_twins(3, "v1 v2! v3 l13+") }.due(),
            None
        );
    }

    #[test]
    fn dead_members_are_removed_only_if_configured_and_three_voters_remain() {
        let patient = |text: &str| {
            let mut view = view(3, text);
            view.remove_dead_after = Some(Duration::from_secs(30));
            view.due()
        };
        assert_eq!(view(3, "v1 v2 v3! l4+").due(), None);
        assert_eq!(voters(patient("v1 v2 v3! l4+")), Some(vec![1, 2, 4]));
        assert_eq!(out(patient("v1 v2 v3! l4+")), [3]);
        assert_eq!(patient("v1 v2 v3!"), None, "no successor");
        assert_eq!(patient("v1 v2 v3! l4"), None, "no learner is caught up");
        assert_eq!(out(patient("v1 v2 v3 l4!")), [4]);
        assert_eq!(voters(patient("v1 v2 v3 v4! v5!")), Some(vec![1, 2, 3, 5]));
        assert_eq!(out(patient("v1 v2 v3 v5!")), [5]);
    }

    #[test]
    fn removing_a_voter_promotes_a_caught_up_learner_and_demotes_no_voter() {
        let without = |text: &str, id| Some(view(3, text).without(id));
        assert_eq!(voters(without("v1 v2 v3", 3)), Some(vec![1, 2]));
        assert_eq!(voters(without("v1 v2 l3", 2)), Some(vec![1]));
        assert_eq!(voters(without("v1 v2 v3 l4+", 3)), Some(vec![1, 2, 4]));
        assert_eq!(voters(without("v1 v2 v3 l4+", 4)), Some(vec![1, 2, 3]));
        assert_eq!(out(without("v1 v2 v3", 2)), [2]);
    }
}
