//! Converts openraft's types to the messages of peer.proto and back. The log is stored as these
//! same messages, so the disk and the network share one encoding.
//!
//! Encoding cannot fail. Decoding returns [`Malformed`], which names the field, and never panics.

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::entry::RaftEntry;
use prost::Message;
use raftlock_proto::peer;

use super::EncodedBatch;
use super::types::{
    Entry, LeaderId, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote,
};

/// Invalid bytes from a peer or a log row.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The protobuf itself could not be read.
    #[error("invalid protobuf message: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// A required field is missing.
    #[error("the field `{0}` is missing")]
    Missing(&'static str),
    /// A number that no cluster can have reached, see [`TERM_MAX`] and [`INDEX_MAX`].
    #[error("the field `{0}` is implausibly large")]
    Absurd(&'static str),
    /// A term that is implausibly far ahead of this server's.
    #[error("term {theirs} is implausibly far ahead of this server's term {ours}")]
    AbsurdTerm {
        /// The term in the message.
        theirs: u64,
        /// This server's term.
        ours: u64,
    },
    /// An entry that does not follow the one before it.
    #[error("the field `entries` is not contiguous: index {index} follows {before}")]
    Gap {
        /// The entry's index.
        index: u64,
        /// The index of the preceding entry.
        before: u64,
    },
}

/// Decoding rejects a larger term, because no election could ever follow a stored term of
/// `u64::MAX`. At a thousand elections per second, a cluster would reach this bound after 35 years.
pub const TERM_MAX: u64 = 1 << 40;

/// Decoding rejects a larger log index. It is enough for a million entries a second for 285 years,
/// and fits SQLite's integers.
pub const INDEX_MAX: u64 = 1 << 53;

/// A term more than this far ahead of ours is rejected. A stored term can never be lowered, and
/// legitimate terms increase by only one per election.
const TERM_JUMP_MAX: u64 = 1 << 20;

pub fn vote(vote: Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub fn vote_from_wire(vote: Option<peer::Vote>) -> Result<Vote, Malformed> {
    let vote = vote.ok_or(Malformed::Missing("vote"))?;
    let term = bounded("vote.term", vote.term, TERM_MAX)?;
    Ok(Vote { leader_id: LeaderId { term, node_id: vote.node }, committed: vote.committed })
}

pub fn log_id(id: LogId) -> peer::LogId {
    peer::LogId { term: id.leader_id.term, node: id.leader_id.node_id, index: id.index }
}

pub fn log_id_from_wire(id: peer::LogId) -> Result<LogId, Malformed> {
    let term = bounded("log_id.term", id.term, TERM_MAX)?;
    let index = bounded("log_id.index", id.index, INDEX_MAX)?;
    Ok(LogId::new(LeaderId { term, node_id: id.node }, index))
}

/// Decodes a log id that may be absent, as it is before the first entry.
pub fn log_id_maybe(id: Option<peer::LogId>) -> Result<Option<LogId>, Malformed> {
    id.map(log_id_from_wire).transpose()
}

/// Decodes the vote in a request or a reply. Rejects a term that is too far above this
/// server's term.
pub fn checked_vote(vote: Option<peer::Vote>, our_term: u64) -> Result<Vote, Malformed> {
    let vote = vote_from_wire(vote)?;
    check_term(vote.leader_id.term, our_term)?;
    Ok(vote)
}

/// Decodes a log id in a reply, like [`checked_vote`].
pub fn checked_log_id(id: Option<peer::LogId>, our_term: u64) -> Result<Option<LogId>, Malformed> {
    let id = log_id_maybe(id)?;
    check_term(id.map_or(0, |id| id.leader_id.term), our_term)?;
    Ok(id)
}

fn check_term(theirs: u64, ours: u64) -> Result<(), Malformed> {
    if theirs > ours + TERM_JUMP_MAX { Err(Malformed::AbsurdTerm { theirs, ours }) } else { Ok(()) }
}

pub fn membership(membership: &Membership) -> peer::Membership {
    let configs = membership.get_joint_config().iter();
    peer::Membership {
        configs: configs.map(|ids| peer::VoterSet { ids: ids.iter().copied().collect() }).collect(),
        nodes: membership.nodes().map(|(id, node)| (*id, node.clone())).collect(),
    }
}

pub fn membership_from_wire(membership: peer::Membership) -> Result<Membership, Malformed> {
    let peer::Membership { configs, nodes } = membership;
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }

    let configs: Vec<BTreeSet<u64>> =
        configs.into_iter().map(|set| set.ids.into_iter().collect()).collect();
    Membership::new(configs, nodes).map_err(|_| Malformed::Missing("membership.nodes"))
}

pub fn entry(entry: &Entry) -> peer::Entry {
    let payload = match &entry.payload {
        Payload::Blank => peer::entry::Payload::Blank(true),
        Payload::Normal(batch) => peer::entry::Payload::Batch(batch.0.clone()),
        Payload::Membership(members) => peer::entry::Payload::Membership(membership(members)),
    };
    peer::Entry { id: Some(log_id(entry.log_id)), payload: Some(payload) }
}

pub fn entry_from_wire(entry: peer::Entry) -> Result<Entry, Malformed> {
    let id = log_id_from_wire(entry.id.ok_or(Malformed::Missing("entry.id"))?)?;
    let payload = match entry.payload.ok_or(Malformed::Missing("entry.payload"))? {
        peer::entry::Payload::Blank(_) => Payload::Blank,
        peer::entry::Payload::Batch(bytes) => Payload::Normal(EncodedBatch(bytes)),
        peer::entry::Payload::Membership(members) => {
            Payload::Membership(membership_from_wire(members)?)
        }
    };
    Ok(Entry::new(id, payload))
}

/// Encodes an entry for storage as a log row.
pub fn entry_bytes(one: &Entry) -> Bytes {
    entry(one).encode_to_vec().into()
}

/// Decodes entries that must follow `prev` and each other without a gap: a server must not
/// acknowledge entries after a gap.
pub fn entries_from_wire(
    prev: Option<LogId>,
    entries: Vec<peer::Entry>,
) -> Result<Vec<Entry>, Malformed> {
    let mut next = prev.map_or(0, |id| id.index + 1);
    let follows = |entry: peer::Entry| {
        let entry = entry_from_wire(entry)?;
        let index = entry.log_id.index;
        if index != next {
            return Err(Malformed::Gap { index, before: next.saturating_sub(1) });
        }
        next += 1;
        Ok(entry)
    };
    entries.into_iter().map(follows).collect()
}

pub fn entry_from_bytes(bytes: Bytes) -> Result<Entry, Malformed> {
    entry_from_wire(peer::Entry::decode(bytes)?)
}

pub fn vote_bytes(one: Vote) -> Bytes {
    vote(one).encode_to_vec().into()
}

pub fn vote_from_bytes(bytes: &[u8]) -> Result<Vote, Malformed> {
    vote_from_wire(Some(peer::Vote::decode(bytes)?))
}

pub fn log_id_bytes(id: LogId) -> Bytes {
    log_id(id).encode_to_vec().into()
}

pub fn log_id_from_bytes(bytes: &[u8]) -> Result<LogId, Malformed> {
    log_id_from_wire(peer::LogId::decode(bytes)?)
}

/// Encodes a snapshot's metadata, together with its id and size.
pub fn snapshot_meta(id: &str, meta: &SnapshotMeta, chunks: u64, bytes: u64) -> peer::SnapshotMeta {
    peer::SnapshotMeta {
        id: id.to_owned(),
        last_log: meta.last_log_id.map(log_id),
        membership_log: meta.last_membership.log_id().map(log_id),
        membership: Some(membership(meta.last_membership.membership())),
        chunks,
        bytes,
    }
}

pub fn snapshot_meta_from_wire(meta: &peer::SnapshotMeta) -> Result<SnapshotMeta, Malformed> {
    let members = meta.membership.clone().ok_or(Malformed::Missing("snapshot.membership"))?;
    let membership_log = log_id_maybe(meta.membership_log)?;
    Ok(SnapshotMeta {
        last_log_id: log_id_maybe(meta.last_log)?,
        last_membership: StoredMembership::new(membership_log, membership_from_wire(members)?),
    })
}

/// Decodes a snapshot's metadata. The second value is the whole message, including the id and
/// the size.
pub fn snapshot_from_bytes(bytes: &[u8]) -> Result<(SnapshotMeta, peer::SnapshotMeta), Malformed> {
    let info = peer::SnapshotMeta::decode(bytes)?;
    Ok((snapshot_meta_from_wire(&info)?, info))
}

/// The kinds of bytes that a server decodes from its disk or from its peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reread {
    /// A row of the log.
    Entry,
    /// A vote.
    Vote,
    /// A snapshot's metadata.
    Snapshot,
}

/// Decodes bytes as a server does, and encodes the result again; `None` if decoding fails.
pub fn reread(kind: Reread, bytes: &[u8]) -> Option<Vec<u8>> {
    let written = match kind {
        Reread::Entry => entry_bytes(&entry_from_bytes(Bytes::copy_from_slice(bytes)).ok()?),
        Reread::Vote => vote_bytes(vote_from_bytes(bytes).ok()?),
        Reread::Snapshot => {
            let (meta, info) = snapshot_from_bytes(bytes).ok()?;
            snapshot_meta(&info.id, &meta, info.chunks, info.bytes).encode_to_vec().into()
        }
    };
    Some(written.into())
}

fn bounded(field: &'static str, value: u64, max: u64) -> Result<u64, Malformed> {
    if value > max { Err(Malformed::Absurd(field)) } else { Ok(value) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::Member;

    fn some_log_id() -> LogId {
        LogId::new(LeaderId { term: 3, node_id: u64::MAX }, 9)
    }

    fn some_membership() -> Membership {
        let node = |name: &str| Member {
            name: name.into(),
            peer_address: "p:1".into(),
            client_address: "c:1".into(),
            boot: 5,
            rules: 1,
        };
        Membership::new(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 7])],
            BTreeMap::from([(1, node("a")), (2, node("b")), (7, node("c")), (9, node("learner"))]),
        )
        .expect("every voter is a member")
    }

    #[test]
    fn every_kind_of_entry_round_trips() {
        let payloads = [
            Payload::Blank,
            Payload::Normal(EncodedBatch(Bytes::from_static(b"batch"))),
            Payload::Membership(some_membership()),
        ];
        for payload in payloads {
            let one = Entry::new(some_log_id(), payload);
            assert_eq!(entry_from_bytes(entry_bytes(&one)), Ok(one));
        }
    }

    #[test]
    fn entries_that_leave_a_gap_are_rejected() {
        let at = |index| {
            entry(&Entry::new(LogId::new(LeaderId { term: 3, node_id: 1 }, index), Payload::Blank))
        };
        let prev = Some(LogId::new(LeaderId { term: 3, node_id: 1 }, 9));
        assert_eq!(entries_from_wire(prev, vec![at(10), at(11)]).map(|taken| taken.len()), Ok(2));
        assert_eq!(entries_from_wire(None, vec![at(0)]).map(|taken| taken.len()), Ok(1));
        for gap in [vec![at(11)], vec![at(9)], vec![at(10), at(12)], vec![at(10), at(10)]] {
            assert!(matches!(entries_from_wire(prev, gap), Err(Malformed::Gap { .. })));
        }
    }

    #[test]
    fn a_vote_round_trips_with_its_committed_flag() {
        for one in [Vote::new(4, 1), Vote::new_committed(4, 1)] {
            assert_eq!(vote_from_bytes(&vote_bytes(one)), Ok(one));
        }
    }

    #[test]
    fn an_implausible_term_or_index_is_rejected() {
        let absurd_vote = peer::Vote { term: u64::MAX, node: 1, committed: true };
        assert_eq!(vote_from_wire(Some(absurd_vote)), Err(Malformed::Absurd("vote.term")));
        let absurd_id = peer::LogId { term: 1, node: 1, index: u64::MAX };
        assert_eq!(log_id_from_wire(absurd_id), Err(Malformed::Absurd("log_id.index")));
    }

    #[test]
    fn decoding_a_truncated_row_does_not_panic() {
        let whole = entry_bytes(&Entry::new(some_log_id(), Payload::Membership(some_membership())));
        for end in 0..whole.len() {
            let _ = entry_from_bytes(whole.slice(..end));
        }
        assert_eq!(entry_from_bytes(Bytes::new()), Err(Malformed::Missing("entry.id")));
    }
}
