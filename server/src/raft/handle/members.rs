//! Cluster membership without openraft's types: the members' addresses, and membership changes.
//! Only the controller in `cluster/members` changes the membership, on the leader.
//!
//! Each change names the leader's term and the membership that it is based on. openraft rejects the
//! change if either is outdated, so if two leaders or two changes race, only one succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;

use super::{RaftHandle, ServingTerm};
use crate::raft::replication::addresses::{AddressBook, newest};
use crate::raft::types::LogId;
use crate::raft::{Member, Types};

/// How long to wait for a change to commit before returning [`ChangeRejected::Unknown`]. A change
/// needs a quorum of both the old and the new voters. Without those quorums, openraft would keep
/// waiting until the leader changes.
const CHANGE_LIMIT: Duration = Duration::from_secs(10);

/// Why a membership change was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRejected {
    /// This server is not the leader. The change was not applied, or only partly, and can be
    /// retried on the leader.
    #[error("this server is not the leader")]
    NotLeader,
    /// The change may or may not have been applied. Check the members, and retry if it was not.
    #[error(
        "the outcome is unknown: check `raftlock members`, and retry if the change was not applied"
    )]
    Unknown,
    /// There is no such member.
    #[error("{0}")]
    NotFound(String),
    /// The change is not possible in the current state of the cluster.
    #[error("{0}")]
    Not(String),
    /// The request is invalid, and can never succeed.
    #[error("{0}")]
    Invalid(String),
}

/// The membership as of one log entry. Each change is based on such a state.
#[derive(Clone, Debug, Default)]
pub struct MembershipState {
    /// The log id of the membership; `None` if there is none yet.
    pub(super) at: Option<LogId>,
    /// Whether this membership is committed, so that another change may follow.
    pub settled: bool,
    /// Whether this is a joint configuration.
    pub joint: bool,
    /// The voters; in a joint configuration, the new set.
    pub voters: BTreeSet<u64>,
    /// Voters and learners.
    pub members: BTreeMap<u64, Member>,
}

impl MembershipState {
    /// The newest state machine version that every member supports, including dead members and
    /// learners. `None` without members.
    pub fn rules(&self) -> Option<u32> {
        self.members.values().map(|member| member.rules).min()
    }

    /// The index of this membership's log entry, once it is committed. It uniquely identifies
    /// the membership.
    pub fn index(&self) -> Option<u64> {
        if !self.settled {
            return None;
        }
        self.at.map(|at| at.index)
    }
}

impl RaftHandle {
    /// The membership that this server uses now, committed or not.
    pub fn membership(&self) -> MembershipState {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let now = &metrics.membership_config;
        let committed = &metrics.committed_membership_config;
        let configs = now.membership().get_joint_config();
        MembershipState {
            at: *now.log_id(),
            settled: now.log_id() == committed.log_id(),
            joint: configs.len() > 1,
            voters: configs.last().cloned().unwrap_or_default(),
            members: now.membership().nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }

    /// This server's current name and addresses.
    pub fn member(&self) -> Member {
        self.addresses.borrow().get(&self.me()).cloned().expect("this server is always in the book")
    }

    /// Records the addresses that member `id` reported. The report with the highest boot counter
    /// (number of starts) wins. So `member.boot` must come from a message that the `PeerGuard`
    /// accepted, or a server that runs on a copy of the member's data directory could replace the
    /// real address.
    pub fn note_address(&self, id: u64, member: Member) {
        let is_known = |book: &AddressBook| {
            book.get(&id).is_some_and(|known: &Member| known.boot >= member.boot)
        };
        if is_known(&self.addresses.borrow()) {
            return;
        }

        let listed = self.membership().members;
        if !listed.contains_key(&id) {
            return; // Not a member yet. The server resends its addresses several times per second.
        }

        self.addresses.send_if_modified(|book| {
            let is_newer = !is_known(book);
            if is_newer {
                // Drop servers that are no longer members, so that the address book never outgrows
                // the membership.
                book.retain(|known, _| listed.contains_key(known) || *known == self.me());
                book.insert(id, member.clone());
            }
            is_newer
        });
    }

    /// The members whose own report differs from their entry in `membership`, with the
    /// reported values.
    pub fn moved(&self, membership: &MembershipState) -> BTreeMap<u64, Member> {
        let book = self.addresses.borrow();
        let now = membership.members.iter().map(|(id, listed)| {
            let mut now = newest(&book, *id, listed).clone();
            if *id == self.me() && membership.members.len() > 1 {
                // This leader cannot check that the others can reach its new peer address, so leave
                // that update to the next leader.
                now.peer_address = listed.peer_address.clone();
                now.boot = listed.boot;
            }
            (*id, listed, now)
        });

        // A higher boot counter alone does not count as a change.
        let moved =
            now.filter(|(_, listed, now)| Member { boot: listed.boot, ..now.clone() } != **listed);
        moved.map(|(id, _, now)| (id, now)).collect()
    }

    /// Adds a server as a learner. Nothing changes if it is already a member.
    pub async fn add_learner(
        &self,
        serving: ServingTerm,
        membership: &MembershipState,
        id: u64,
        member: Member,
    ) -> Result<(), ChangeRejected> {
        let change = ChangeMembers::AddNodes(BTreeMap::from([(id, member)]));
        self.change(serving, membership.at, change, true).await
    }

    /// Updates the entries of members that reported new values, see `addresses.rs`.
    pub async fn set_members(
        &self,
        serving: ServingTerm,
        membership: &MembershipState,
        members: BTreeMap<u64, Member>,
    ) -> Result<(), ChangeRejected> {
        self.change(serving, membership.at, ChangeMembers::SetNodes(members), true).await
    }

    /// Finishes a joint configuration that an earlier leader began.
    pub async fn finish_joint(
        &self,
        serving: ServingTerm,
        membership: &MembershipState,
    ) -> Result<(), ChangeRejected> {
        self.change(serving, membership.at, ChangeMembers::AddVoterIds(BTreeSet::new()), true).await
    }

    /// Makes `voters` the set of voters, and removes the servers in `out`. Former voters that are
    /// in neither set stay as learners.
    ///
    /// This can take two membership changes. If only the first succeeds, the servers in `out`
    /// remain as learners, so call it again.
    pub async fn set_voters(
        &self,
        serving: ServingTerm,
        membership: &MembershipState,
        voters: BTreeSet<u64>,
        out: BTreeSet<u64>,
    ) -> Result<(), ChangeRejected> {
        let stepping_down: BTreeSet<u64> = membership.voters.difference(&voters).copied().collect();
        // With `retain`, openraft keeps all former voters as learners. Without it, openraft removes
        // them all. So one change is enough if they are exactly the servers in `out`.
        let retain = stepping_down != out;

        if membership.voters != voters {
            self.change(serving, membership.at, ChangeMembers::ReplaceAllVoters(voters), retain)
                .await?;
        }

        if !out.is_empty() && (retain || stepping_down.is_empty()) {
            let now = self.membership();
            self.change(serving, now.at, ChangeMembers::RemoveNodes(out), true).await?;
        }
        Ok(())
    }

    async fn change(
        &self,
        serving: ServingTerm,
        decided_on: Option<LogId>,
        change: ChangeMembers<u64, Member>,
        retain: bool,
    ) -> Result<(), ChangeRejected> {
        let preconditions: [Precondition<Types>; 2] = [
            Precondition::CommittedLeaderId { committed_leader_id: serving.leader },
            Precondition::LastMembershipLogId { last_membership_log_id: decided_on },
        ];

        let changing = self.raft.change_membership_if(change, retain, preconditions);
        match tokio::time::timeout(CHANGE_LIMIT, changing).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_)))) => {
                Err(ChangeRejected::NotLeader)
            }
            Ok(Err(RaftError::APIError(
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::PreconditionFailed(_),
            ))) => Err(ChangeRejected::Not(
                "another membership change is in progress; try again in a moment".to_owned(),
            )),
            Ok(Err(_)) | Err(_) => Err(ChangeRejected::Unknown),
        }
    }
}
