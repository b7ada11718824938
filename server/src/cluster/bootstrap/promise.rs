//! What a node has promised, and which cluster it belongs to. Everything here is durable before it is said, and nothing here asks
//! anybody: see the rules in the module above.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use raftlock_proto::peer::{self, HelloReply, Proposal};
use tokio::sync::Notify;

use super::wire_member;
use crate::config::MEMBERS_MAX;
use crate::peers::identity::ClusterId;
use crate::raft::Member;
use crate::store::{Store, StoreError};
use crate::system::mutex::lock;

/// Abandoned proposals that are remembered. Each takes a proposal of this node that failed, before it ever belonged to a cluster;
/// one that fails for want of answers takes ten seconds.
const ABANDONED_MAX: usize = 1_024;

// Keys in the store.
const PROMISE: &str = "promise";
const ABANDONED: &str = "abandoned";
const CLUSTER: &str = "cluster_id";

/// What a node that belongs to no cluster yet knows, and what it has promised.
///
/// - One promise stands at a time, and none but it while it stands.
/// - A cluster once belonged to is never left.
#[derive(Debug)]
pub struct Bootstrap {
    /// Every member was given the same.
    pub cluster_name: String,
    me: (u64, Member),
    /// Drawn at this start, and never stored. It tells this node from one that runs on a copy of its data directory.
    pub(super) nonce: u64,
    /// The index of the last log entry at this start.
    pub(super) last_log: u64,
    pub(super) store: Store,
    state: Mutex<PromiseState>,
    /// What is written here is written one after the other, each durable before the next is looked at.
    writing: tokio::sync::Mutex<()>,
    /// Woken when this node has come to belong to a cluster.
    pub(super) changed: Notify,
}

#[derive(Debug, Default)]
struct PromiseState {
    promise: Option<Proposal>,
    /// Clusters that this node proposed and will never initialise.
    abandoned: Vec<Bytes>,
    /// All seeds were asked once since the start, and answered or were silent.
    asked: bool,
    /// For how long this node promises nothing yet.
    waits_for: Duration,
    /// A server that still has the data of a lost cluster.
    has_lost_data: Option<String>,
    /// A member of a running cluster has answered this node since its start. While that cluster cannot be reached, it may well be
    /// serving.
    knows_cluster: bool,
    stand: Stand,
    /// Where another cluster serves, if this node is the only member of its own.
    other_cluster: Option<String>,
    /// Why this server has not taken over from that cluster, which is gone.
    takeover: Option<String>,
}

/// What a node that was in a cluster before its start tells of that cluster. New nodes would join it for ever, also if it never serves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Stand {
    /// Everything. Also the stand of a node without a cluster.
    #[default]
    Open,
    /// Only that this node wants to serve, and the length of its log: it still reads its data, or asks its seeds.
    Asks,
    /// Only that there is a cluster, which gives way to another one.
    Waits,
}

impl Bootstrap {
    /// Reads what the data directory says. `nonce` is the random number of this start.
    pub fn open(
        cluster_name: String,
        me: (u64, Member),
        nonce: u64,
        store: Store,
    ) -> Result<Arc<Bootstrap>, prost::DecodeError> {
        let abandoned = store.value(ABANDONED).unwrap_or_default();
        let abandoned: Vec<Bytes> = abandoned.chunks_exact(16).map(Bytes::copy_from_slice).collect();
        let promise = Proposal::decode(store.value(PROMISE).unwrap_or_default())?;
        let stands = !promise.cluster_id.is_empty() && !abandoned.contains(&promise.cluster_id);
        let promise = stands.then_some(promise);
        let stand = if store.value(CLUSTER).is_some() { Stand::Asks } else { Stand::Open };
        let log = store.log_state();
        let last_log = log.last.max(log.floor.map(|floor| floor.index)).unwrap_or_default();
        let state = Mutex::new(PromiseState { promise, abandoned, stand, ..PromiseState::default() });
        let (writing, changed) = Default::default();
        Ok(Arc::new(Bootstrap { cluster_name, me, nonce, last_log, store, state, writing, changed }))
    }

    /// The cluster that this node is a member of.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.store.value(CLUSTER).and_then(|bytes| ClusterId::from_slice(&bytes))
    }

    /// Who this node is.
    pub fn me(&self) -> &(u64, Member) {
        &self.me
    }

    pub(super) fn stand(&self, stand: Stand) {
        lock(&self.state).stand = stand;
    }

    /// From now on this node takes part in its cluster, and tells everybody of it.
    pub fn takes_part(&self) {
        self.stand(Stand::Open);
    }

    pub(super) fn note_other_cluster(&self, other: Option<String>) {
        lock(&self.state).other_cluster = other;
    }

    pub(super) fn note_takeover(&self, why_not_yet: Option<String>) {
        lock(&self.state).takeover = why_not_yet;
    }

    /// Why this server has not yet taken over from the other cluster of a split brain, which is gone. For operators.
    pub fn pending_takeover(&self) -> Option<String> {
        lock(&self.state).takeover.clone()
    }

    /// Where another cluster serves, if this node is the only member of its own and its seeds know one.
    pub fn other_cluster(&self) -> Option<String> {
        lock(&self.state).other_cluster.clone()
    }

    /// The promise that binds this node, its own proposal's among them.
    pub(super) fn standing_promise(&self) -> Option<Proposal> {
        lock(&self.state).promise.clone()
    }

    /// The promise that this node gave to another one, if it stands.
    pub(super) fn promise_to_another(&self) -> Option<Proposal> {
        self.standing_promise().filter(|promise| promise.proposer != self.me.0)
    }

    /// Answers a hello, and before that gives the promise that it may ask for. `members` are those of a running Raft, and `serves` says
    /// whether that can execute calls.
    pub async fn hello(
        &self,
        proposal: Option<Proposal>,
        members: Vec<peer::Member>,
        serves: bool,
    ) -> Result<HelloReply, StoreError> {
        if let Some(proposal) = proposal {
            let given = self.promise_to_another().filter(|given| given.cluster_id == proposal.cluster_id);
            match given {
                // Nobody proposes it any more.
                Some(given) if proposal.proposer == 0 => self.let_go(&given).await?,
                _ => self.promise(proposal).await?,
            }
        }
        let cluster = self.cluster();
        let stands = |promise: &Proposal| cluster.is_none_or(|cluster| promise.cluster_id == cluster.0[..]);
        let state = lock(&self.state);
        let is_open = state.stand == Stand::Open;
        Ok(HelloReply {
            cluster_name: self.cluster_name.clone(),
            me: Some(wire_member(&self.me)),
            cluster_id: cluster.filter(|_| is_open).map(ClusterId::to_bytes).unwrap_or_default(),
            members,
            promise: state.promise.clone().filter(stands),
            abandoned: state.abandoned.clone(),
            knows_cluster: state.knows_cluster || !is_open,
            nonce: self.nonce,
            serves,
            asks: (state.stand == Stand::Asks).then_some(self.last_log),
        })
    }

    /// Promises to join the proposed cluster, if nothing stands against it.
    pub(super) async fn promise(&self, proposal: Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let is_free = {
            let state = lock(&self.state);
            state.promise.is_none() && state.asked && state.waits_for.is_zero() && !state.knows_cluster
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

    /// Lets go of a promise to another node that is void: see 2 in the module's doc.
    pub(super) async fn let_go(&self, void: &Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        if self.cluster().is_none() && self.standing_promise().as_ref() == Some(void) {
            self.store.put_value(PROMISE, Bytes::new()).await?;
            lock(&self.state).promise = None;
        }
        Ok(())
    }

    /// Gives up our own proposal, for good. Only after this may anybody be told.
    pub(super) async fn abandon(&self, proposal: &Proposal) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let mut abandoned = lock(&self.state).abandoned.clone();
        abandoned.push(proposal.cluster_id.clone());
        abandoned.drain(..abandoned.len().saturating_sub(ABANDONED_MAX));
        // This voids our own promise too, which stays on disk until the next one: see `open`.
        self.store.put_value(ABANDONED, abandoned.concat().into()).await?;
        let mut state = lock(&self.state);
        (state.promise, state.abandoned) = (None, abandoned);
        Ok(())
    }

    /// From here on this node belongs to `cluster`. Nothing changes if it belongs to one already, or while a promise for another
    /// one stands.
    pub(super) async fn belong_to(&self, cluster: ClusterId) -> Result<(), StoreError> {
        let _one_at_a_time = self.writing.lock().await;
        let is_free = self.standing_promise().is_none_or(|promise| promise.cluster_id == cluster.0[..]);
        if is_free && self.cluster().is_none() {
            self.store.put_value(CLUSTER, cluster.to_bytes()).await?;
        }
        self.changed.notify_one();
        Ok(())
    }

    /// A Raft message of `cluster` reached this node: if that is what it promised to another, the cluster exists.
    pub async fn contacted(&self, cluster: ClusterId) {
        if self.promise_to_another().is_some_and(|promise| promise.cluster_id == cluster.0[..]) {
            // A disk error stops the node.
            let _ = self.belong_to(cluster).await;
        }
    }

    /// Every seed was asked. `found_cluster`: a member of a running cluster answered.
    pub(super) fn asked_around(&self, found_cluster: bool) {
        let mut state = lock(&self.state);
        state.asked = true;
        state.knows_cluster |= found_cluster;
    }

    /// This node promises nothing for so long. `has_lost_data` names a server that still has the data of a lost cluster.
    pub(super) fn waits_for(&self, left: Duration, has_lost_data: Option<String>) {
        let mut state = lock(&self.state);
        (state.waits_for, state.has_lost_data) = (left, has_lost_data);
    }

    /// Why this node takes no part in founding a cluster yet, for people. `None` if it belongs to one, or may do so now.
    pub fn waits(&self) -> Option<String> {
        let state = lock(&self.state);
        let left = Duration::from_secs(state.waits_for.as_secs() + 1);
        let why = match &state.has_lost_data {
            Some(server) => format!(
                "{server} belongs to a cluster that is not serving. If that cluster is permanently lost, \
                 stop {server} and empty its data directory (--grant-after)"
            ),
            None => format!("waiting at least {left:?} before bootstrapping a new cluster (--grant-after)"),
        };
        let waits = !state.waits_for.is_zero() && self.cluster().is_none();
        waits.then_some(why)
    }

    /// Whether a member of a running cluster has answered this node since its start.
    pub(super) fn knows_cluster(&self) -> bool {
        lock(&self.state).knows_cluster
    }

    /// The members of the cluster, if it is this node that initialises it. Also after a crash: it may have come just before the
    /// first entry.
    pub(super) fn initialises(&self, cluster: ClusterId) -> Option<BTreeMap<u64, Member>> {
        let is_mine =
            |promise: &Proposal| promise.proposer == self.me.0 && promise.cluster_id == cluster.0[..];
        let members = self.standing_promise().filter(is_mine)?.members;
        Some(members.into_iter().map(|member| (member.id, member.node.unwrap_or_default())).collect())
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

    /// Node 1, as its disk has it.
    fn start(dir: &tempfile::TempDir) -> Arc<Bootstrap> {
        let node = Bootstrap::open("c".into(), member(1), 1, test_store(dir)).expect("it can be read");
        node.takes_part();
        node.asked_around(false);
        node
    }

    /// As a power cut does it, right after the last answer.
    fn crash(node: Arc<Bootstrap>, dir: &tempfile::TempDir) -> Arc<Bootstrap> {
        node.store.abandon();
        drop(node);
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

    async fn ask(node: &Bootstrap, proposal: Option<Proposal>) -> HelloReply {
        node.hello(proposal, Vec::new(), false).await.expect("the disk is well")
    }

    async fn promises(node: &Bootstrap, proposal: Proposal) -> bool {
        ask(node, Some(proposal.clone())).await.promise == Some(proposal)
    }

    fn folder() -> tempfile::TempDir {
        tempfile::tempdir().expect("a temporary folder")
    }

    #[tokio::test]
    async fn one_promise_stands_and_is_given_again_after_a_crash() {
        let dir = folder();
        let node = start(&dir);
        assert!(promises(&node, proposal(1, 2)).await);
        let node = crash(node, &dir);
        let refused = ask(&node, Some(proposal(2, 3))).await;
        assert_eq!(refused.promise, Some(proposal(1, 2)), "it says to whom");
        assert!(promises(&node, proposal(1, 2)).await, "its answer was lost: asked again, it is given again");
        let fewer = Proposal { members: proposal(1, 2).members[..2].to_vec(), ..proposal(1, 2) };
        assert!(!promises(&node, fewer).await, "other members are another promise");
        // Void, and that too is for good.
        let abandoned = |proposal| Some(Proposal { proposer: 0, ..proposal });
        assert!(ask(&node, abandoned(proposal(2, 2))).await.promise.is_some(), "that was another one");
        assert_eq!(ask(&node, abandoned(proposal(1, 2))).await.promise, None);
        let node = crash(node, &dir);
        assert!(promises(&node, proposal(2, 3)).await);
    }

    #[tokio::test]
    async fn nothing_is_promised_before_the_seeds_were_asked_or_beside_a_running_cluster() {
        let dir = folder();
        let node = Bootstrap::open("c".into(), member(1), 1, test_store(&dir)).expect("it can be read");
        assert!(!promises(&node, proposal(1, 2)).await);
        node.asked_around(true);
        // It goes silent, and may be serving behind a partition.
        node.asked_around(false);
        let refused = ask(&node, Some(proposal(1, 2))).await;
        assert_eq!((refused.promise, refused.knows_cluster), (None, true));
    }

    #[tokio::test]
    async fn what_is_abandoned_stays_abandoned() {
        let dir = folder();
        let node = start(&dir);
        assert!(promises(&node, proposal(1, 1)).await);
        node.abandon(&proposal(1, 1)).await.expect("the disk is well");
        assert_eq!(node.standing_promise(), None);
        let node = crash(node, &dir);
        assert_eq!(node.standing_promise(), None);
        assert_eq!(ask(&node, None).await.abandoned, [vec![1u8; 16]]);
    }

    #[tokio::test]
    async fn a_cluster_is_joined_by_its_first_message_only_if_it_was_promised_to_another() {
        let dir = folder();
        let node = start(&dir);
        node.contacted(ClusterId([1; 16])).await;
        assert!(promises(&node, proposal(1, 2)).await);
        node.contacted(ClusterId([2; 16])).await;
        assert_eq!(node.cluster(), None);
        node.contacted(ClusterId([1; 16])).await;
        // Whoever is woken finds it there.
        node.changed.notified().await;
        assert_eq!(node.cluster(), Some(ClusterId([1; 16])));
        let node = crash(node, &dir);
        assert_eq!(node.cluster(), Some(ClusterId([1; 16])));
        let refused = ask(&node, Some(proposal(2, 3))).await;
        assert_eq!((refused.promise, &refused.cluster_id[..]), (Some(proposal(1, 2)), &[1; 16][..]));
        assert!(promises(&node, proposal(1, 2)).await, "the maker asks again after a crash");
        node.let_go(&proposal(1, 2)).await.expect("the disk is well");
        assert!(node.standing_promise().is_some(), "a member's promise stands for ever");

        let dir = folder();
        let maker = start(&dir);
        assert!(promises(&maker, proposal(1, 1)).await);
        maker.contacted(ClusterId([1; 16])).await;
        assert_eq!(maker.cluster(), None, "a maker founds its cluster when it holds every promise");
    }

    #[tokio::test]
    async fn a_maker_that_crashes_right_after_founding_still_initialises() {
        let dir = folder();
        let maker = start(&dir);
        assert!(promises(&maker, proposal(1, 1)).await);
        maker.belong_to(ClusterId([1; 16])).await.expect("the disk is well");
        let maker = crash(maker, &dir);
        let cluster = maker.cluster().expect("it is on disk");
        let members = maker.initialises(cluster).expect("it may have come just before the first entry");
        assert_eq!(members.into_keys().collect::<Vec<_>>(), [1, 2, 3]);
    }
}
