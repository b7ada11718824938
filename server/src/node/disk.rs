//! The first steps of startup: opens the store, and loads or creates this server's identity.

use std::path::PathBuf;

use raftlock::auth_token::is_this_machine;

use super::{Environment, NodeError};
use crate::cluster::bootstrap::why_stopped;
use crate::config::{Config, ConfigError};
use crate::peers::identity::Boot;
use crate::raft::random_u64;
use crate::store::{BOOT, Store, StoreError, StoreOptions, WriterMode};
use crate::system::advice;

const STORAGE_ID: &str = "storage_id";
const CLUSTER_NAME: &str = "cluster_name";

/// A store key that is present once this data directory is known to be rolled back or cloned. Its
/// value is the reason.
pub const STALE: &str = "stale";

/// A store key that is present once the server has been removed from its cluster.
pub const REMOVED: &str = "removed";

pub async fn open_store(config: &Config, environment: &Environment) -> Result<Store, StoreError> {
    let has_public_port = config.public_port && !is_this_machine(&config.listen);
    let options = StoreOptions {
        vfs: environment.vfs.clone(),
        writer: environment.writer.clone(),
        allow_volatile: config.allow_volatile_data,
        is_exposed: has_public_port || !is_this_machine(&config.peer_listen),
        ballast_bytes: config.ballast_bytes,
        ..StoreOptions::new(PathBuf::from(&config.data_dir))
    };
    match options.writer {
        WriterMode::Inline | WriterMode::Behind(_) => Store::open(options),
        // `Store::open` reads the whole log, and must not block an application's runtime.
        WriterMode::Thread => tokio::task::spawn_blocking(|| Store::open(options))
            .await
            .expect("opening does not panic"),
    }
}

/// Fails if an earlier start found that the server was removed, or that its data is stale.
pub fn check_may_restart(store: &Store) -> Result<(), NodeError> {
    if store.value(REMOVED).is_some() {
        return Err(NodeError::Removed);
    }
    if let Some(why) = why_stopped(store) {
        return Err(NodeError::StaleStorage(why));
    }
    let Some(reason) = store.value(STALE) else { return Ok(()) };

    // Old data has unconditional advice to empty the directory, so keep only the cause.
    let reason = String::from_utf8_lossy(&reason);
    let cause = reason.split_once(". ").map_or(&*reason, |(cause, _)| cause);
    // Old data also claims that a copy's original is still running.
    let cause = cause.replace(" is running at ", " was running at ");
    let cause = cause.trim_end_matches(", and needs no action");
    Err(NodeError::StaleStorage(advice::for_stale_storage(cause)))
}

/// Stores the cluster name, and rejects a change once the server belongs to a cluster. A renamed
/// server would stay in its old cluster, while new servers would look for a cluster with the
/// new name.
pub async fn check_cluster_name(
    store: &Store,
    name: &str,
    is_member: bool,
) -> Result<(), NodeError> {
    let known = store.value(CLUSTER_NAME);
    if known.as_deref() == Some(name.as_bytes()) {
        return Ok(());
    }
    if is_member && let Some(known) = known {
        let problem = format!(
            "this data directory belongs to a different cluster, {:?}, not {name:?}",
            String::from_utf8_lossy(&known)
        );
        return Err(ConfigError { field: "cluster-name", problem }.into());
    }
    Ok(store.put_value(CLUSTER_NAME, name.as_bytes().to_vec().into()).await?)
}

/// Increments the stored boot counter, and returns it with the server's ID, which is generated at
/// the first start.
pub async fn next_boot(store: &Store) -> Result<(u64, Boot), NodeError> {
    let id = match storage_id(store)? {
        Some(id) => id,
        None => {
            let id = random_u64();
            store.put_value(STORAGE_ID, id.to_be_bytes().to_vec().into()).await?;
            id
        }
    };

    let boot = Boot { count: boot_count(store)? + 1, nonce: random_u64() };
    store.put_value(BOOT, boot.count.to_be_bytes().to_vec().into()).await?;
    Ok((id, boot))
}

/// The server's ID, or `None` before the first start.
pub fn storage_id(store: &Store) -> Result<Option<u64>, NodeError> {
    stored_number(store, STORAGE_ID)
}

/// The number of starts that the data directory has recorded.
pub fn boot_count(store: &Store) -> Result<u64, NodeError> {
    Ok(stored_number(store, BOOT)?.unwrap_or(0))
}

fn stored_number(store: &Store, key: &'static str) -> Result<Option<u64>, NodeError> {
    let Some(bytes) = store.value(key) else { return Ok(None) };
    let bytes = bytes[..].try_into().map_err(|_| NodeError::Identity { what: key })?;
    Ok(Some(u64::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::test_store;

    #[tokio::test]
    async fn the_advice_in_old_data_is_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let store = test_store(&dir);
        let cause = "the data directory was restored from a copy: this is boot 1";
        let stored = format!("{cause}. Empty the directory and let this server rejoin");
        store.put_value(STALE, stored.into()).await.expect("no disk error");

        let error = check_may_restart(&store).expect_err("the data is stale");
        assert_eq!(error.to_string(), advice::for_stale_storage(cause));
    }
}
