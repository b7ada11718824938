//! Bootstrap: how new servers form exactly one cluster.
//!
//! A server is identified by its *storage id*, the ID of its data directory. It is *pristine* while
//! that directory is empty.
//!
//! A pristine server asks its seeds to identify themselves. Suppose that none of them belongs to a
//! cluster or knows of one, and that N pristine servers see each other (`--bootstrap-expect`). Then
//! the one with the smallest (name, storage id) becomes the *proposer*. It generates a cluster id,
//! and asks all N for a *promise* to join that cluster. A server has at most one active promise,
//! writes it to disk before it responds, and reports it to later callers. The proposer repeats its
//! requests in rounds, and initializes the cluster only after all N have confirmed their promises
//! within a single round.
//!
//! ```text
//! A, B, C are new, and three servers are expected. A has the smallest name.
//!
//! A → B, C   who are you?              pristine, and each of them sees the other two
//! A → B, C   promise cluster 5f        each writes its promise to disk, then says yes
//! A → B, C   confirm your promise      yes
//! A          records that it belongs to 5f, and initializes Raft with A, B and C
//! B, C       receive the first Raft message of 5f, and become members
//! ```
//!
//! A proposer abandons its proposal when another proposer's (name, storage id) is smaller, when a
//! proposed member belongs to another cluster or has lost its data directory, or when it cannot
//! collect the promises in time. It first writes that decision to disk, which voids the promises.
//! It then notifies the other servers once, by resending the proposal with the `proposer` field set
//! to 0. Later, it tells any server that asks.
//!
//! A server that has made a promise polls the members of that proposal for the outcome. It becomes
//! a member when it receives the cluster's first Raft message, or when it sees a member of the
//! cluster. A server without a promise that sees a running cluster first records on its own disk
//! that it belongs to that cluster, and only then asks to join (`members/join`).
//!
//! # Why there are never two clusters
//!
//! 1. *A cluster id is initialized only by its proposer, while all its promises are active.* The
//!    proposer stores the cluster id after a round in which all N promised, and never stores one
//!    that it has abandoned. Either decision is on disk before anything depends on it, so a crash
//!    between any two steps is harmless.
//! 2. *A promise stays active until some disk proves that it can never be used.* Either the
//!    proposer has abandoned the proposal, or the promise is void by (3).
//! 3. *A promise for cluster C is void once a proposed member of C belongs to another cluster D.*
//!    Let S be the first such member. S had no active promise for C when it joined D, because that
//!    promise would have kept it from joining. So C had not been initialized, or the promise would
//!    still have been active (1, 2). Nor can C be initialized later: that needs a promise from S,
//!    and a member of a cluster makes no new promises.
//! 4. No server is therefore an initial member of two clusters. But two clusters would need an
//!    initial member in common, because N must be a majority of the seeds, counting the proposer.
//!
//! For (3), it is enough that a Raft membership of D lists S, even an uncommitted one. A server is
//! never listed before it has bound itself to the cluster: initial members have promised to join,
//! and later members have recorded the cluster on disk.
//!
//! Delayed or duplicated responses are harmless. "Belongs to D", "abandoned C" and "promised C,
//! unless its proposer has abandoned it" stay true for as long as the disk exists.
//!
//! # Why one server cannot simply bootstrap, and let the others join
//!
//! Suppose that A, B, C and D are new, and A cannot reach B. Both bootstrap; C joins A, and D joins
//! B. Each cluster needs three of the four expected servers, so neither ever serves. A server
//! cannot leave, because its peer may rely on entries that it acknowledged. Letting only the first
//! seed bootstrap fails while that seed is down, and seeds behind one DNS name have no order.
//!
//! # What no protocol can detect
//!
//! An initial member whose data directory is wiped comes back as a new server that remembers no
//! promise. If it then reaches N - 1 pristine servers and no member of its former cluster, they may
//! bootstrap a second cluster. Three measures reduce this risk: a server makes no promise before it
//! has asked all its seeds; a server that has seen a running cluster never bootstraps; and a
//! proposer reconfirms all promises in one round, and gives up if any of those servers has a new
//! storage id. If N is the number of seeds, there is no risk: a second cluster would need all the
//! other seeds, which are still bound to the first.

mod discovery;
mod former_peers;
mod promise;
mod search;
mod sole_member;
mod takeover;
mod waiting;

use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::peer::{self, Proposal};

pub use former_peers::{ignore_former_peers, why_stopped};
pub use promise::Bootstrap;

use crate::peers::identity::ClusterId;
use crate::raft::Member;

/// The settings with which a server finds or bootstraps its cluster.
#[derive(Clone, Debug, Default)]
pub struct BootstrapPlan {
    /// The peer addresses to contact, without duplicates. May include this server's own address.
    pub seeds: Vec<String>,
    /// The number of servers that bootstrap a new cluster. With `None`, the server waits for an
    /// existing cluster to join.
    pub expect: Option<usize>,
    /// Whether to listen for a former cluster before bootstrapping; see `former_peers.rs`.
    pub listens_first: bool,
    /// Whether to keep listening afterward.
    pub keeps_listening: bool,
    /// How long after startup this server waits before it takes part in a bootstrap, because
    /// clients of a previous cluster may still hold locks. Also the wait before a takeover after a
    /// split brain, see `sole_member.rs`.
    pub grant_after: Duration,
    /// The address that the peer port is bound to.
    pub peer_port_address: String,
}

/// The outcome of finding or bootstrapping a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootstrapOutcome {
    /// The cluster that this server now belongs to.
    pub cluster: ClusterId,
    /// The initial members. Present only on the proposer, which must initialize Raft unless it has
    /// already done so.
    pub initial_members: Option<BTreeMap<u64, Member>>,
}

fn wire_member((id, server): &(u64, Member)) -> peer::Member {
    peer::Member { id: *id, node: Some(server.clone()) }
}

/// The server that made this proposal.
fn proposer_of(proposal: &Proposal) -> Member {
    let proposer = proposal.members.iter().find(|member| member.id == proposal.proposer);
    proposer.and_then(|proposer| proposer.node.clone()).unwrap_or_default()
}
