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

use bytes::{Buf, BufMut, Bytes};
use tokio::time::timeout;

use super::NodeError;
use super::disk::{STALE, boot_count, storage_id};
use crate::cluster::members::roster::Roster;
use crate::net::Net;
use crate::peers::identity::Boot;
use crate::peers::links::hello_once;
use crate::raft::storage::membership::stored_members;
use crate::store::{Store, StoreError};
use crate::system::advice;

/// The store key of the [`BootRecord`].
const LAST_BOOT: &str = "last_boot";

/// The timeout of the check, including DNS. A restart takes this much longer if the previous
/// address is silent. It covers the four round trips of a call over TLS at an RTT of 200 ms.
const CHECK_LIMIT: Duration = Duration::from_secs(1);

/// Fails if another server is running with this data directory's ID. Call it before the boot is
/// counted, and before the peer port is bound.
pub async fn check_not_a_copy(store: &Store, net: Arc<dyn Net>) -> Result<(), NodeError> {
    let Some(id) = storage_id(store)? else { return Ok(()) };
    let count = boot_count(store)?;
    let record = BootRecord::load(store).filter(|record| record.boot.count == count);
    let address = match &record {
        Some(record) => record.peer_address.clone(),
        None => listed_address(store, id).await,
    };
    let Some(address) = address else { return Ok(()) };

    let Ok(Some(twin)) = timeout(CHECK_LIMIT, find_twin(net, &address, id)).await else {
        return Ok(());
    };

    // This directory has a boot that the twin lacks. Either may be the original, because a copy
    // that starts offline also counts boots.
    let has_diverged = twin.count == count && record.is_some_and(|record| record.boot != twin);
    if twin.count < count || has_diverged {
        return Err(NodeError::StaleStorage(format!(
            "the server at {address} is running on an older copy of this data directory, and only \
             one of the two may run. If that server is a healthy member of the cluster, leave this \
             one stopped. Otherwise, stop that server and start this one again. Keep both directories"
        )));
    }

    // Without this mark, the copy could start while the original is down, and take its place.
    let cause = format!(
        "the data directory is a copy: the original server was running at {address} when this copy was first started"
    );
    let reason = advice::for_stale_storage(&cause);
    store.put_value(STALE, reason.clone().into()).await?;
    Err(NodeError::StaleStorage(reason))
}

/// Keeps the [`BootRecord`] current, for the check at the next start. Runs until the disk fails.
pub async fn record_boot(
    store: &Store,
    roster: &Roster,
    boot: Boot,
    address: &str,
) -> Result<(), StoreError> {
    let mut views = roster.views();
    while views.changed().await.is_ok() {
        let peer_address = match &views.borrow()[..] {
            [_sole_member] => None,
            members if members.iter().any(|member| member.last_contact.is_some()) => {
                Some(address.to_owned())
            }
            // A copy that has started offline must still look for its original at the next start.
            _ => continue,
        };

        let record = BootRecord { boot, peer_address }.encode();
        if store.value(LAST_BOOT).as_ref() != Some(&record) {
            store.put_value(LAST_BOOT, record).await?;
        }
    }
    Ok(())
}

/// Whether the data directory has a [`BootRecord`], of whichever boot.
pub fn has_boot_record(store: &Store) -> bool {
    store.value(LAST_BOOT).is_some()
}

/// The last boot in which this data directory took part in its cluster.
struct BootRecord {
    boot: Boot,
    /// `None` for a sole member, whose copy has no peers that could stop the original.
    peer_address: Option<String>,
}

impl BootRecord {
    fn load(store: &Store) -> Option<BootRecord> {
        let mut bytes = store.value(LAST_BOOT)?;
        let boot = Boot { count: bytes.try_get_u64().ok()?, nonce: bytes.try_get_u64().ok()? };
        let peer_address =
            (!bytes.is_empty()).then(|| String::from_utf8_lossy(&bytes).into_owned());
        Some(BootRecord { boot, peer_address })
    }

    fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        bytes.put_u64(self.boot.count);
        bytes.put_u64(self.boot.nonce);
        bytes.put_slice(self.peer_address.as_deref().unwrap_or_default().as_bytes());
        bytes.into()
    }
}

/// This server's address in the membership, unless it is the sole member. The check needs it if the
/// last boot left no record, because it reached no peer, or because the data is old.
async fn listed_address(store: &Store, id: u64) -> Option<String> {
    // If the log is unreadable, Raft reports that later.
    let mut members = stored_members(store).await.ok()?;
    let me = members.remove(&id)?;
    (!members.is_empty()).then_some(me.peer_address)
}

/// Returns the boot of the server at `address`, if that server responds and has this ID.
async fn find_twin(net: Arc<dyn Net>, address: &str, id: u64) -> Option<Boot> {
    let hello = hello_once(net, address).await?;
    let twin = hello.me.filter(|server| server.id == id)?.node?;
    Some(Boot { count: twin.boot, nonce: hello.nonce })
}
