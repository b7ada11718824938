//! How a new node joins a running cluster: it asks a member, then the leader that the member names, and repeats this until a
//! committed membership lists it.
//!
//! The node stores the cluster id on its own disk before it asks (see `bootstrap`). So every node in a membership belongs to that
//! cluster. The request is idempotent: after a lost answer the node repeats it. If it was removed meanwhile, it gets the same answer and
//! is not let in again. The roster then finds out that it was removed.

use std::time::Duration;

use raftlock_proto::peer::{self, JoinReply, JoinRequest};

use crate::cluster::bootstrap::Bootstrap;
use crate::peers::identity::ClusterId;
use crate::peers::links::{Lane, PeerLinks};
use crate::raft::RaftHandle;
use crate::store::{Store, StoreError};

/// Timeout of one request. The leader answers only when the new membership is committed.
const ANSWER_LIMIT: Duration = Duration::from_secs(12);

/// How long a round waits for a connection before it asks the next seed. The dial continues, for the next round.
const DIAL_WAIT: Duration = Duration::from_secs(1);

/// Most nodes asked in one round: a member, the leader that it names, and one more if the leader has changed since.
const HOPS_MAX: usize = 3;

/// Pause between two rounds.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Rounds between two warnings that the node has not joined yet: at least five seconds.
const SAY_EVERY_ROUNDS: u32 = 20;

/// How long to wait for the log entries of a leader with an older version before asking again: a snapshot of a large table takes seconds.
const ENTRIES_WAIT: Duration = Duration::from_secs(2);

/// Key in the store. It exists once a committed membership has listed this node.
const MEMBER: &str = "member";

/// Whether a committed membership has ever listed the node of this data directory. Only such a node can have been
/// removed. An uncommitted membership does not count: the next leader may not have it.
pub fn was_member(store: &Store) -> bool {
    store.value(MEMBER).is_some()
}

/// Asks the seeds until a committed membership lists this node, and stores that fact. Does nothing if the node was a
/// member before: a removed node must not rejoin by itself.
pub async fn run(
    raft: &RaftHandle,
    links: &PeerLinks,
    founding: &Bootstrap,
    store: &Store,
    seeds: &[String],
) -> Result<(), StoreError> {
    if was_member(store) {
        return Ok(());
    }
    let (id, member) = founding.me();
    let me = peer::Member { id: *id, node: Some(member.clone()) };
    let request = JoinRequest { cluster_name: founding.cluster_name.clone(), member: Some(me) };
    let others = seeds.iter().filter(|seed| **seed != member.peer_address).cloned().collect::<Vec<_>>();
    for round in 1_u32.. {
        if raft.machine().lists(*id) {
            return store.put_value(MEMBER, vec![1].into()).await;
        }
        let mut why = "this server's only seed is itself".to_owned();
        let mut pause = ASK_EVERY;
        for address in links.resolve_all(&others).await {
            match ask(links, &request, address).await {
                // Stored before the first log entry comes: the node may be removed before that.
                Ok(cluster) if cluster == founding.cluster() => {
                    return store.put_value(MEMBER, vec![1].into()).await;
                }
                Ok(None) => {
                    pause = ENTRIES_WAIT;
                    break;
                }
                // Its entries never come here.
                Ok(Some(_)) => why = "a seed belongs to a different cluster with the same name".to_owned(),
                Err(because) => why = because,
            }
        }
        if round % SAY_EVERY_ROUNDS == 0 {
            tracing::warn!(
                why,
                "this server has not been admitted to its cluster yet. If that cluster is permanently \
                 gone, stop this server and empty its data directory"
            );
        }
        let mut applied = raft.machine().applied();
        let listed = async { while !raft.machine().lists(*id) && applied.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(pause, listed).await;
    }
    Ok(())
}

/// Asks the member at `address`, then the leader that it names, and returns the cluster that lists this node. A leader with an older
/// version does not name it. An error says why no membership lists this node yet.
async fn ask(
    links: &PeerLinks,
    request: &JoinRequest,
    mut address: String,
) -> Result<Option<ClusterId>, String> {
    for _ in 0..HOPS_MAX {
        let dialled = tokio::time::timeout(DIAL_WAIT, links.peer(Lane::Control, &address)).await;
        dialled
            .map_err(|_| format!("timed out connecting to {address}"))?
            .map_err(|error| error.to_string())?;
        let request = request.clone();
        let call = links.call(Lane::Control, &address, ANSWER_LIMIT, |mut peer| async move {
            peer.client.join(request).await
        });
        match call.await.map_err(|error| error.to_string())? {
            JoinReply { joined: true, cluster_id, .. } => return Ok(ClusterId::from_slice(&cluster_id)),
            JoinReply { leader: Some(peer::Member { node: Some(leader), .. }), .. } => {
                address = leader.peer_address;
            }
            _ => return Err(format!("{address} has no known leader")),
        }
    }
    Err("the leader keeps changing".to_owned())
}
