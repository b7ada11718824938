//! Applies the rules of `quorum.rs` to openraft's metrics, and passes the result on to the
//! heartbeats and the leader ranks.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::Instant as _;
use openraft::{RaftMetrics, ServerState};
use raftlock_proto::majority;

use super::addresses::{AddressBook, newest};
use super::network::Acknowledged;
use crate::peers::links::PeerLinks;
use crate::raft::Types;
use crate::raft::leadership::heartbeat::Heartbeats;
use crate::raft::leadership::quorum::{CommitProgress, QuorumContact, Responses, Standing};
use crate::raft::leadership::rank::Ranks;

pub(crate) struct StandingCheck {
    pub quorum: QuorumContact,
    pub acknowledged: Acknowledged,
    pub heartbeats: Arc<Heartbeats>,
    pub ranks: Arc<Ranks>,
    pub links: Arc<PeerLinks>,
}

impl StandingCheck {
    /// This server's standing as the leader. A follower gets the default, which objects to nothing.
    pub(crate) fn update(
        &mut self,
        me: u64,
        now: &RaftMetrics<Types>,
        book: &AddressBook,
    ) -> Standing {
        let mut standing = Standing::default();
        if leads(me, now) {
            let responses = Responses {
                silence: quorum_silence(me, now),
                is_cut_off: self.is_cut_off(me, now, book),
            };
            let progress = |first_index| progress(now, first_index, &self.acknowledged);
            standing = self.quorum.update(
                now.vote.leader_id,
                now.last_log_index.unwrap_or(0),
                responses,
                progress,
            );
            self.ranks.note_replication(standing.is_stalled);
        }

        self.heartbeats.note_quorum_lost(standing.is_silent && !standing.is_yielding);
        self.heartbeats.note_yielding(standing.is_yielding);
        standing
    }

    fn is_cut_off(&self, me: u64, now: &RaftMetrics<Types>, book: &AddressBook) -> bool {
        let members = now.membership_config.membership();
        let gets_only_heartbeats = |id| {
            let responds = now.heartbeat.as_ref()?.get(&id)?.as_ref()?.elapsed()
                < self.quorum.heartbeat_limit();
            let address = &newest(book, id, members.get_node(&id)?).peer_address;
            Some(responds && !self.links.receives_appends(address, self.quorum.cut_off_limit()))
        };

        let cut_off =
            members.voter_ids().filter(|id| *id != me && gets_only_heartbeats(*id) == Some(true));
        cut_off.count() >= majority(members.voter_ids().count())
    }
}

/// `None` if every entry is committed, or if no other voter could take over.
fn progress(
    now: &RaftMetrics<Types>,
    first_index: u64,
    acknowledged: &Acknowledged,
) -> Option<CommitProgress> {
    let committed = now.cluster_committed.map(|id| id.index);
    let voters = || now.membership_config.membership().voter_ids();
    if committed >= now.last_log_index || voters().count() < 2 {
        return None;
    }

    let needed = committed.map_or(0, |index| index + 1).max(first_index);
    let matched = |id| Some(now.replication.as_ref()?.get(&id)?.as_ref()?.index.min(needed));
    Some(CommitProgress {
        committed,
        entries: voters().filter_map(matched).sum(),
        chunks: acknowledged.chunks(voters()),
    })
}

/// The time since a quorum last responded to this leader. Heartbeats count too, so this also works
/// in an idle cluster.
///
/// Only availability depends on this. Reads have their own check, see `read_index.rs`.
pub(crate) fn quorum_silence(me: u64, now: &RaftMetrics<Types>) -> Option<Duration> {
    match now.membership_config.membership().voter_ids().all(|voter| voter == me) {
        true => Some(Duration::ZERO),
        false => now.last_quorum_acked.map(|acked| acked.elapsed()),
    }
}

pub(crate) fn leads(me: u64, now: &RaftMetrics<Types>) -> bool {
    now.state == ServerState::Leader && now.current_leader == Some(me)
}
