//! Keeps a server from starting on a copy of a running server's data directory.
//!
//! A copy would have the next boot count, so the peers would accept it and permanently stop the
//! original (`peers/identity.rs`). A starting server therefore calls its own previous peer address
//! first. If a server with the same ID responds there, the starting server is the copy.
//!
//! The peers take no part in this decision, because one broken link could split their verdict and
//! stop both servers. A copy that cannot reach its original is not detected here.

use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::peer::HelloRequest;
use tokio::time::timeout;

use super::NodeError;
use super::disk::{STALE, boot_count, storage_id};
use crate::cluster::members::roster::Roster;
use crate::net::Net;
use crate::peers::links::dial_once;
use crate::raft::Member;
use crate::raft::storage::membership::stored_members;
use crate::store::{Store, StoreError};
use crate::system::advice;

/// The store key of the address to check at the next start. Empty for a sole member, whose copy has
/// no peers that could stop the original.
const PEER_ADDRESS: &str = "peer_address";

/// The timeout of the check, including DNS. A restart takes this much longer if the previous
/// address is silent. It covers the four round trips of a call over TLS at an RTT of 200 ms.
const CHECK_LIMIT: Duration = Duration::from_secs(1);

/// Fails if another server is running with this data directory's ID. Call it before the boot is
/// counted, and before the peer port is bound.
pub async fn check_not_a_copy(store: &Store, net: Arc<dyn Net>) -> Result<(), NodeError> {
    let Some(id) = storage_id(store)? else { return Ok(()) };
    let Some(address) = previous_address(store, id).await else { return Ok(()) };
    let Ok(Some(twin)) = timeout(CHECK_LIMIT, find_twin(net, &address, id)).await else { return Ok(()) };

    // Either directory may be the original, because a copy that starts offline also counts boots.
    if twin.boot < boot_count(store)? {
        return Err(NodeError::StaleStorage(format!(
            "the server at {address} is running on an older copy of this data directory, and only \
             one of the two may run. If that server is a healthy member of the cluster, leave this \
             one stopped. Otherwise, stop that server and start this one again. Keep both directories"
        )));
    }

    // Without this mark, the copy could start while the original is down, and take its place.
    let cause = format!(
        "the data directory is a copy: the original server is running at {address}, and needs no action"
    );
    let reason = advice::for_stale_storage(&cause);
    store.put_value(STALE, reason.clone().into()).await?;
    Err(NodeError::StaleStorage(reason))
}

/// Keeps the stored address current, for the check at the next start. Runs until the disk fails.
pub async fn record_address(store: &Store, roster: &Roster, peer_address: &str) -> Result<(), StoreError> {
    let mut views = roster.views();
    while views.changed().await.is_ok() {
        let current = match &views.borrow()[..] {
            [_sole_member] => "",
            members if members.iter().any(|member| member.last_contact.is_some()) => peer_address,
            // A copy that has started offline must remember its original for the next start.
            _ => continue,
        };
        if store.value(PEER_ADDRESS).as_deref() != Some(current.as_bytes()) {
            store.put_value(PEER_ADDRESS, current.to_owned().into()).await?;
        }
    }
    Ok(())
}

/// The peer address that this data directory last had in a cluster of several servers.
async fn previous_address(store: &Store, id: u64) -> Option<String> {
    if let Some(stored) = store.value(PEER_ADDRESS) {
        return (!stored.is_empty()).then(|| String::from_utf8_lossy(&stored).into_owned());
    }

    // Older releases did not store the address. If the log is unreadable, Raft reports that later.
    let mut members = stored_members(store).await.ok()?;
    let me = members.remove(&id)?;
    (!members.is_empty()).then_some(me.peer_address)
}

/// Returns the server at `address`, if it responds and has this ID.
async fn find_twin(net: Arc<dyn Net>, address: &str, id: u64) -> Option<Member> {
    let mut peer = dial_once(net, address).await.ok()?;
    let hello = peer.hello(HelloRequest::default()).await.ok()?;
    hello.into_inner().me.filter(|server| server.id == id)?.node
}
