//! A server's bootstrap state: which proposed cluster it has promised to join, and which cluster it
//! belongs to. Both are written to disk before they are reported to a peer. This file makes no
//! network calls. The parent module describes the protocol.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use raftlock_proto::peer::{self, HelloReply, Proposal};
use tokio::sync::{Notify, watch};

use super::wire_member;
use crate::config::MEMBERS_MAX;
use crate::peers::identity::ClusterId;
use crate::raft::Member;
use crate::store::{Store, StoreError};
use crate::system::advice::FOLLOW_RUNBOOK;
use crate::system::mutex::lock;

/// The maximum number of abandoned proposals to remember. A server proposes only before it belongs
/// to a cluster, and a proposal that gets no responses takes ten seconds to fail, so the list
/// grows slowly.
const ABANDONED_MAX: usize = 1_024;

// Keys in the store.
const PROMISE: &str = "promise";
const ABANDONED: &str = "abandoned";

/// This server's state in the bootstrap protocol.
///
/// - At most one promise is active at a time.
/// - Once the server belongs to a cluster, it never changes to another.
#[derive(Debug)]
pub struct Bootstrap {
    /// The configured cluster name, which is the same on every member.
    pub cluster_name: String,
    me: (u64, Member),
    /// A random number, generated at each start and never stored. It distinguishes this server from
    /// a copy of its data directory.
    pub(super) nonce: u64,
    /// The index of the last log entry at startup.
    pub(super) last_log: u64,
    pub(super) store: Store,
    state: Mutex<PromiseState>,
    /// Serializes state changes, so that each is durable before the next one is decided.
    writing: tokio::sync::Mutex<()>,
    /// Notified once this server belongs to a cluster.
    pub(super) changed: Notify,
    /// The address and name of the server that last pinged this one from another cluster.
    pub(super) caller: watch::Sender<String>,
}

#[derive(Debug, Default)]
struct PromiseState {
    promise: Option<Proposal>,
    /// Clusters that this server proposed and will never initialize.
    abandoned: Vec<Bytes>,
    /// Every seed has been contacted at least once since startup, whether or not it responded.
    asked: bool,
    /// How much of `--grant-after` remains. The server makes no promise until this is zero.
    remaining_wait: Duration,
    /// The name of a surviving server of the lost cluster that this server is to replace
    /// (`--grant-after`).
    surviving_server: Option<String>,
    /// A member of a running cluster has responded since startup. That cluster may still be serving
    /// even if it becomes unreachable.
    knows_cluster: bool,
    /// A member of some cluster has sent a Raft message or a ping since startup.
    is_called_by_member: bool,
    /// Why the latest round of the search ended without a cluster.
    wait_reason: Option<String>,
    disclosure: Disclosure,
    /// During a split brain, the seed address and member name of the other cluster. Set only in a
    /// single-server cluster.
    other_cluster: Option<String>,
    /// Like `other_cluster`, for a cluster that is calling this server (`former_peers.rs`).
    former_peer: Option<String>,
    /// If `other_cluster` is gone, the reason why this server has not started serving in its
    /// place yet.
    takeover: Option<String>,
}

/// How much a restarted member reveals about its cluster in `Hello` responses. A new server that
/// sees a cluster id joins that cluster permanently. But this member may yet find a split brain and
/// never serve, so it hides the id until it has checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Disclosure {
    /// Reveals everything. Also the state of a server without a cluster.
    #[default]
    Open,
    /// Reveals only that the server intends to serve, and its log length, which decides between
    /// competing servers. The server is still loading its data, or probing its seeds for another
    /// cluster (`sole_member.rs`).
    Probing,
    /// Reveals only that a cluster exists. The server does not serve, because it has found a
    /// competing cluster.
    Yielded,
}

impl Bootstrap {
    /// Loads the state from the store. `nonce` is a random number that is new at each start.
    pub fn open(
        cluster_name: String,
        me: (u64, Member),
        nonce: u64,
        store: Store,
    ) -> Result<Arc<Bootstrap>, prost::DecodeError> {
        let abandoned = store.value(ABANDONED).unwrap_or_default();
        let (ids, _) = abandoned.as_chunks::<16>();
        let abandoned: Vec<Bytes> = ids.iter().map(|id| Bytes::copy_from_slice(id)).collect();
        let promise = Proposal::decode(store.value(PROMISE).unwrap_or_default())?;
        let is_active = !promise.cluster_id.is_empty() && !abandoned.contains(&promise.cluster_id);
        let promise = is_active.then_some(promise);

        let disclosure = if store.value(ClusterId::KEY).is_some() {
            Disclosure::Probing
        } else {
            Disclosure::Open
        };
        let log = store.log_state();
        let last_log = log.last.max(log.floor.map(|floor| floor.index)).unwrap_or_default();

        let state =
            Mutex::new(PromiseState { promise, abandoned, disclosure, ..PromiseState::default() });
        Ok(Arc::new(Bootstrap {
            cluster_name,
            me,
            nonce,
            last_log,
            store,
            state,
            writing: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            caller: watch::Sender::default(),
        }))
    }

    /// The cluster that this server is a member of.
    pub fn cluster(&self) -> Option<ClusterId> {
        ClusterId::stored(&self.store)
    }

    /// Whether the data directory had log entries at startup.
    pub fn started_with_log(&self) -> bool {
        self.last_log > 0
    }

    /// This server's ID, name and addresses.
    pub fn me(&self) -> &(u64, Member) {
        &self.me
    }

    pub(super) fn set_disclosure(&self, disclosure: Disclosure) {
        lock(&self.state).disclosure = disclosure;
    }

    /// Records that this server now participates in its cluster, and reveals the cluster in
    /// `Hello` responses.
    pub fn on_joined_cluster(&self) {
        self.set_disclosure(Disclosure::Open);
    }

    pub(super) fn note_other_cluster(&self, other: Option<String>) {
        lock(&self.state).other_cluster = other;
    }

    pub(super) fn note_former_peer(&self, caller: Option<String>) {
        lock(&self.state).former_peer = caller;
    }

    pub(super) fn note_takeover(&self, why_not_yet: Option<String>) {
        lock(&self.state).takeover = why_not_yet;
    }

    /// Explains to the operator why this server has not taken over yet, although the other cluster
    /// of a split brain is gone.
    pub fn pending_takeover(&self) -> Option<String> {
        lock(&self.state).takeover.clone()
    }

    /// During a split brain, the address and name of a member of the other cluster. Set only in a
    /// cluster with one voter.
    pub fn other_cluster(&self) -> Option<String> {
        let state = lock(&self.state);
        state.other_cluster.clone().or_else(|| state.former_peer.clone())
    }

    /// This server's active promise, which may be for its own proposal.
    pub(super) fn active_promise(&self) -> Option<Proposal> {
        lock(&self.state).promise.clone()
    }

    /// This server's active promise, if it is for another server's proposal.
    pub(super) fn promise_to_another(&self) -> Option<Proposal> {
        self.active_promise().filter(|promise| promise.proposer != self.me.0)
    }

    /// Builds the response to a `Hello`, after making the requested promise if possible. `members`
    /// is the membership if Raft is running, and `serves` says whether this server is
    /// serving requests.
    pub async fn hello(
        &self,
        proposal: Option<Proposal>,
        members: Vec<peer::Member>,
        serves: bool,
    ) -> Result<HelloReply, StoreError> {
        if let Some(proposal) = proposal {
            let promised = self
                .promise_to_another()
                .filter(|promised| promised.cluster_id == proposal.cluster_id);
            match promised {
                // The proposer announces that it has abandoned a proposal by resending it with
                // `proposer` set to 0.
                Some(promised) if proposal.proposer == 0 => self.drop_promise(&promised).await?,
                _ => self.promise(proposal).await?,
            }
        }

        let cluster = self.cluster();
        let is_active =
            |promise: &Proposal| cluster.is_none_or(|cluster| promise.cluster_id == cluster.0[..]);
        let state = lock(&self.state);
        let is_open = state.disclosure == Disclosure::Open;
        let revealed_cluster = if is_open { cluster } else { None };
        Ok(HelloReply {
            cluster_name: self.cluster_name.clone(),
            me: Some(wire_member(&self.me)),
            cluster_id: revealed_cluster.map(ClusterId::to_bytes).unwrap_or_default(),
            members,
            promise: state.promise.clone().filter(is_active),
            abandoned: state.abandoned.clone(),
            // A cluster whose ID is hidden still exists, so the peer must not bootstrap another.
            knows_cluster: state.knows_cluster || !is_open,
            nonce: self.nonce,
            serves,
            // Among sole members that are probing, the one with the longest log serves.
            asks: (state.disclosure == Disclosure::Probing).then_some(self.last_log),
        })
    }

    /// Promises to join the proposed cluster, if the proposal is valid and this server is free to
    /// do so.
    pub(super) async fn promise(&self, proposal: Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let is_free = {
            let state = lock(&self.state);
            state.promise.is_none()
                && state.asked
                && state.remaining_wait.is_zero()
                && !state.knows_cluster
        };

        if is_free && self.cluster().is_none() && self.is_well_formed(&proposal) {
            self.store.put_value(PROMISE, proposal.encode_to_vec().into()).await?;
            lock(&self.state).promise = Some(proposal);
        }
        Ok(())
    }

    fn is_well_formed(&self, proposal: &Proposal) -> bool {
        let ids: BTreeSet<u64> = proposal.members.iter().map(|member| member.id).collect();
        proposal.cluster_name == self.cluster_name
            && ClusterId::from_slice(&proposal.cluster_id).is_some()
            && proposal.members.len() <= MEMBERS_MAX
            && ids.len() == proposal.members.len()
            && ids.contains(&self.me.0)
            && ids.contains(&proposal.proposer)
    }

    /// Drops this server's promise to join another server's proposal, once that proposal can no
    /// longer succeed. See point 2 in the parent module's documentation.
    pub(super) async fn drop_promise(&self, void: &Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        if self.cluster().is_none() && self.active_promise().as_ref() == Some(void) {
            self.store.put_value(PROMISE, Bytes::new()).await?;
            lock(&self.state).promise = None;
        }
        Ok(())
    }

    /// Permanently abandons this server's own proposal. Peers may be told only after this
    /// has returned.
    pub(super) async fn abandon(&self, proposal: &Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let mut abandoned = lock(&self.state).abandoned.clone();
        abandoned.push(proposal.cluster_id.clone());
        abandoned.drain(..abandoned.len().saturating_sub(ABANDONED_MAX));

        // This also voids this server's own promise. The promise stays on disk until it is
        // overwritten, but `open` ignores it.
        self.store.put_value(ABANDONED, abandoned.concat().into()).await?;

        let mut state = lock(&self.state);
        state.promise = None;
        state.abandoned = abandoned;
        Ok(())
    }

    /// Records that this server belongs to `cluster`. Does nothing if it already belongs to a
    /// cluster, or has an active promise for a different one.
    pub(super) async fn belong_to(&self, cluster: ClusterId) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let is_free =
            self.active_promise().is_none_or(|promise| promise.cluster_id == cluster.0[..]);
        if is_free && self.cluster().is_none() {
            self.store.put_value(ClusterId::KEY, cluster.to_bytes()).await?;
        }
        self.changed.notify_one();
        Ok(())
    }

    /// Handles a Raft message from `cluster`, which proves that the cluster exists. Joins it if
    /// this server promised a peer to do so.
    pub async fn contacted(&self, cluster: ClusterId) {
        if self.promise_to_another().is_some_and(|promise| promise.cluster_id == cluster.0[..]) {
            // The result can be ignored, because a disk error stops the server anyway.
            let _ = self.belong_to(cluster).await;
        }
    }

    /// Records that a member of some cluster has sent a Raft message or a ping.
    pub fn on_called_by_member(&self) {
        lock(&self.state).is_called_by_member = true;
    }

    pub(super) fn is_called_by_member(&self) -> bool {
        lock(&self.state).is_called_by_member
    }

    /// Records that every seed has been contacted. `found_cluster` is true if a member of a running
    /// cluster responded.
    pub(super) fn on_seeds_contacted(&self, found_cluster: bool) {
        let mut state = lock(&self.state);
        state.asked = true;
        state.knows_cluster |= found_cluster;
    }

    /// Records how much of `--grant-after` is `left`. This server makes no promise until that is
    /// zero. `surviving_server` names a surviving server of the lost cluster, if any.
    pub(super) fn set_remaining_wait(&self, left: Duration, surviving_server: Option<String>) {
        let mut state = lock(&self.state);
        state.remaining_wait = left;
        state.surviving_server = surviving_server;
    }

    /// Explains to the operator why this server is delaying its bootstrap. `None` if it belongs to
    /// a cluster, or the delay is over.
    pub(super) fn waits(&self) -> Option<String> {
        let state = lock(&self.state);
        let left = Duration::from_secs(state.remaining_wait.as_secs() + 1);
        let why = match &state.surviving_server {
            Some(server) => format!(
                "{server} belongs to a cluster that is not serving. This server waits until {server} \
                 has stopped (--grant-after). If that cluster's quorum is permanently lost, {FOLLOW_RUNBOOK}"
            ),
            None => format!(
                "waiting at least {left:?} before bootstrapping a new cluster (--grant-after)"
            ),
        };
        let waits = !state.remaining_wait.is_zero() && self.cluster().is_none();
        waits.then_some(why)
    }

    pub(super) fn note_wait_reason(&self, reason: String) {
        lock(&self.state).wait_reason = Some(reason);
    }

    /// Explains to the operator why this server has no cluster. `None` if it has one, or has not
    /// finished asking its seeds.
    pub fn why_no_cluster(&self) -> Option<String> {
        if self.cluster().is_some() {
            return None;
        }
        self.waits().or_else(|| lock(&self.state).wait_reason.clone())
    }

    /// Whether a member of a running cluster has responded since startup.
    pub(super) fn knows_cluster(&self) -> bool {
        lock(&self.state).knows_cluster
    }

    /// The initial members of `cluster`, if this server proposed it. Also returned after a restart,
    /// because the server may have crashed just before writing the first log entry.
    pub(super) fn initial_members(&self, cluster: ClusterId) -> Option<BTreeMap<u64, Member>> {
        let is_mine = |promise: &Proposal| {
            promise.proposer == self.me.0 && promise.cluster_id == cluster.0[..]
        };
        let members = self.active_promise().filter(is_mine)?.members;
        let by_id = members.into_iter().map(|member| (member.id, member.node.unwrap_or_default()));
        Some(by_id.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::test_store;

    fn member(id: u64) -> (u64, Member) {
        let (name, peer_address) = (format!("n{id}"), format!("n{id}:1"));
        (id, Member { name, peer_address, ..Member::default() })
    }

    /// Starts server 1 from the data in `dir`.
    fn start(dir: &tempfile::TempDir) -> Arc<Bootstrap> {
        let server =
            Bootstrap::open("c".into(), member(1), 1, test_store(dir)).expect("a valid store");
        server.on_joined_cluster();
        server.on_seeds_contacted(false);
        server
    }

    /// Simulates a power failure right after the last response, and restarts the server.
    fn crash(server: Arc<Bootstrap>, dir: &tempfile::TempDir) -> Arc<Bootstrap> {
        server.store.abandon();
        drop(server);
        start(dir)
    }

    fn proposal(cluster: u8, proposer: u64) -> Proposal {
        Proposal {
            cluster_name: "c".into(),
            cluster_id: vec![cluster; 16].into(),
            proposer,
            members: [1, 2, 3].iter().map(|id| wire_member(&member(*id))).collect(),
        }
    }

    async fn ask(server: &Bootstrap, proposal: Option<Proposal>) -> HelloReply {
        server.hello(proposal, Vec::new(), false).await.expect("no disk error")
    }

    async fn promises(server: &Bootstrap, proposal: Proposal) -> bool {
        ask(server, Some(proposal.clone())).await.promise == Some(proposal)
    }

    fn temp_dir() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary directory")
    }

    #[tokio::test]
    async fn only_one_promise_is_active_and_it_survives_a_crash() {
        let dir = temp_dir();
        let server = start(&dir);
        assert!(promises(&server, proposal(1, 2)).await);
        let server = crash(server, &dir);
        let rejected = ask(&server, Some(proposal(2, 3))).await;
        assert_eq!(rejected.promise, Some(proposal(1, 2)), "the response names the active promise");
        assert!(promises(&server, proposal(1, 2)).await, "a retry gets the same promise");
        let fewer = Proposal { members: proposal(1, 2).members[..2].to_vec(), ..proposal(1, 2) };
        assert!(!promises(&server, fewer).await, "different members make a different proposal");
        // The proposer abandons its proposal. The promise stays void after a crash.
        let abandoned = |proposal| Some(Proposal { proposer: 0, ..proposal });
        assert!(
            ask(&server, abandoned(proposal(2, 2))).await.promise.is_some(),
            "a different proposal"
        );
        assert_eq!(ask(&server, abandoned(proposal(1, 2))).await.promise, None);
        let server = crash(server, &dir);
        assert!(promises(&server, proposal(2, 3)).await);
    }

    #[tokio::test]
    async fn nothing_is_promised_before_asking_the_seeds_or_after_seeing_a_cluster() {
        let dir = temp_dir();
        let server =
            Bootstrap::open("c".into(), member(1), 1, test_store(&dir)).expect("a valid store");
        assert!(!promises(&server, proposal(1, 2)).await);
        server.on_seeds_contacted(true);
        // The cluster stops responding, but may still be serving behind a partition.
        server.on_seeds_contacted(false);
        let rejected = ask(&server, Some(proposal(1, 2))).await;
        assert_eq!((rejected.promise, rejected.knows_cluster), (None, true));
    }

    #[tokio::test]
    async fn an_abandoned_proposal_stays_abandoned_after_a_crash() {
        let dir = temp_dir();
        let server = start(&dir);
        assert!(promises(&server, proposal(1, 1)).await);
        server.abandon(&proposal(1, 1)).await.expect("no disk error");
        assert_eq!(server.active_promise(), None);
        let server = crash(server, &dir);
        assert_eq!(server.active_promise(), None);
        assert_eq!(ask(&server, None).await.abandoned, [vec![1u8; 16]]);
    }

    #[tokio::test]
    async fn a_raft_message_makes_a_server_a_member_only_if_it_promised_a_peer_to_join() {
        let dir = temp_dir();
        let server = start(&dir);
        server.contacted(ClusterId([1; 16])).await;
        assert!(promises(&server, proposal(1, 2)).await);
        server.contacted(ClusterId([2; 16])).await;
        assert_eq!(server.cluster(), None);
        server.contacted(ClusterId([1; 16])).await;
        // The cluster id is stored by the time a waiter is notified.
        server.changed.notified().await;
        assert_eq!(server.cluster(), Some(ClusterId([1; 16])));
        let server = crash(server, &dir);
        assert_eq!(server.cluster(), Some(ClusterId([1; 16])));
        let rejected = ask(&server, Some(proposal(2, 3))).await;
        assert_eq!(
            (rejected.promise, &rejected.cluster_id[..]),
            (Some(proposal(1, 2)), &[1; 16][..])
        );
        assert!(promises(&server, proposal(1, 2)).await, "the proposer retries after a crash");
        server.drop_promise(&proposal(1, 2)).await.expect("no disk error");
        assert!(server.active_promise().is_some(), "a member's promise stays active forever");

        let dir = temp_dir();
        let proposer = start(&dir);
        assert!(promises(&proposer, proposal(1, 1)).await);
        proposer.contacted(ClusterId([1; 16])).await;
        assert_eq!(proposer.cluster(), None, "a proposer needs every promise first");
    }

    #[tokio::test]
    async fn a_proposer_that_crashes_after_storing_the_cluster_id_still_initializes_raft() {
        let dir = temp_dir();
        let proposer = start(&dir);
        assert!(promises(&proposer, proposal(1, 1)).await);
        proposer.belong_to(ClusterId([1; 16])).await.expect("no disk error");
        let proposer = crash(proposer, &dir);
        let cluster = proposer.cluster().expect("it is on disk");
        let members = proposer.initial_members(cluster).expect("the proposal is on disk");
        assert_eq!(members.into_keys().collect::<Vec<_>>(), [1, 2, 3]);
    }
}
