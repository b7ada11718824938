//! How a new server joins a running cluster: it asks a member, follows the redirect to the leader,
//! and retries until a committed membership lists it.
//!
//! The server stores the cluster id on its own disk before it asks. `bootstrap` relies on this: a
//! server that a membership lists can no longer join another cluster.
//!
//! The request is idempotent, and is retried after a lost response. If the server was removed in
//! the meantime, the retry reports success but does not readmit it. The server then learns of its
//! removal when it pings the leader (`roster.rs`).

use std::time::Duration;

use raftlock_proto::peer::{self, JoinReply, JoinRequest};
use tokio::time::Instant;

use crate::cluster::bootstrap::Bootstrap;
use crate::peers::identity::ClusterId;
use crate::peers::links::{Lane, PeerLinks};
use crate::raft::RaftHandle;
use crate::store::{Store, StoreError};
use crate::system::advice::{CHECK_QUORUM_FIRST, FOLLOW_RUNBOOK};

/// The timeout of one request. The leader responds only once the new membership is committed.
const RESPONSE_LIMIT: Duration = Duration::from_secs(12);

/// How long to wait for a connection before asking the next seed. The dial continues, and the next
/// round can use its result.
const DIAL_WAIT: Duration = Duration::from_secs(1);

/// The maximum number of servers to ask per seed: a member, the leader that it names, and one more
/// if the leader has changed since.
const HOPS_MAX: usize = 3;

/// Pause between two rounds.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// The minimum time between two warnings that the server has not joined yet.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// Key in the store. It exists once a committed membership has listed this server.
const MEMBER: &str = "member";

/// Whether a committed membership has ever listed the server of this data directory. Only such a
/// server can have been removed. An uncommitted membership does not count: the next leader may not
/// have it.
pub fn was_member(store: &Store) -> bool {
    store.value(MEMBER).is_some()
}

/// Asks the seeds until a committed membership lists this server, and stores that fact. Does
/// nothing if the server was a member before: a removed server must not rejoin by itself.
pub async fn run(
    raft: &RaftHandle,
    links: &PeerLinks,
    bootstrap: &Bootstrap,
    store: &Store,
    seeds: &[String],
) -> Result<(), StoreError> {
    if was_member(store) {
        return Ok(());
    }

    let (id, member) = bootstrap.me();
    let me = peer::Member { id: *id, node: Some(member.clone()) };
    let request = JoinRequest { cluster_name: bootstrap.cluster_name.clone(), member: Some(me) };
    let others =
        seeds.iter().filter(|seed| **seed != member.peer_address).cloned().collect::<Vec<_>>();

    let mut next_warning = Instant::now() + LOG_EVERY;
    loop {
        if raft.machine().lists(*id) {
            return store.put_value(MEMBER, vec![1].into()).await;
        }

        let mut why = "this server's only seed is itself".to_owned();
        for address in links.resolve_all(&others).await {
            match ask(links, &request, address).await {
                // Record the admission without waiting for a log entry, because the server may be
                // removed before one arrives.
                Ok(cluster) if Some(cluster) == bootstrap.cluster() => {
                    return store.put_value(MEMBER, vec![1].into()).await;
                }
                // This server would never accept that cluster's log entries.
                Ok(_) => {
                    why = format!(
                        "a seed belongs to a different cluster with the same name, which this server \
                         can join only with an empty data directory. {CHECK_QUORUM_FIRST}"
                    );
                }
                Err(because) => why = because,
            }
        }

        if Instant::now() >= next_warning {
            next_warning = Instant::now() + LOG_EVERY;
            tracing::warn!(
                "this server has not been admitted to its cluster yet: {why:?}. If the cluster has no leader, \
                 run `raftlock health` with all endpoints. If the quorum is permanently lost, {FOLLOW_RUNBOOK}"
            );
        }

        let mut applied = raft.machine().applied();
        let listed =
            async { while !raft.machine().lists(*id) && applied.changed().await.is_ok() {} };
        let _ = tokio::time::timeout(ASK_EVERY, listed).await;
    }
}

/// Asks the member at `address`, then the leader that it names. Returns the id of the cluster that
/// admitted this server. An error explains why the server was not admitted.
async fn ask(
    links: &PeerLinks,
    request: &JoinRequest,
    mut address: String,
) -> Result<ClusterId, String> {
    for _ in 0..HOPS_MAX {
        let dialed = tokio::time::timeout(DIAL_WAIT, links.peer(Lane::Control, &address)).await;
        dialed
            .map_err(|_| format!("timed out connecting to {address}"))?
            .map_err(|error| error.to_string())?;

        let request = request.clone();
        let call = links.call(Lane::Control, &address, RESPONSE_LIMIT, |mut peer| async move {
            peer.client.join(request).await
        });
        match call.await.map_err(|error| error.to_string())? {
            JoinReply { joined: true, cluster_id, .. } => {
                return ClusterId::from_slice(&cluster_id)
                    .ok_or_else(|| format!("{address} did not identify its cluster"));
            }
            JoinReply { leader: Some(peer::Member { node: Some(leader), .. }), .. } => {
                address = leader.peer_address;
            }
            _ => return Err(format!("{address} has no known leader")),
        }
    }
    Err("the leader keeps changing".to_owned())
}
