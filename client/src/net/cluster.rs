//! What a client knows about its cluster. The keeper and the reader choose their servers
//! independently, and share only this.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct KnownCluster {
    state: Mutex<State>,
    /// Whether the keeper has a session or a stream. The reader then cannot change the cluster ID.
    is_used_by_keeper: AtomicBool,
    /// Whether the reader has a working connection. The cluster ID cannot change meanwhile, so one
    /// wiped server behind a load balancer cannot make the client switch clusters.
    is_used_by_reader: AtomicBool,
    /// Notified when the keeper opens a stream, which ends the reader's backoff.
    pub keeper_connected: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// The pinned cluster ID: see `endpoints.rs`.
    id: Option<String>,
    /// The address of the keeper's latest stream.
    keepers_address: Option<String>,
    /// The latest addresses of each DNS name.
    addresses: BTreeMap<String, Vec<String>>,
}

impl KnownCluster {
    /// Whether any server has ever accepted this client.
    pub(crate) fn is_reached(&self) -> bool {
        self.state().id.is_some()
    }

    pub(crate) fn has_id(&self, id: &str) -> bool {
        self.state().id.as_deref() == Some(id)
    }

    /// Pins `id`, unless an ID is already pinned. Returns the pinned ID.
    pub(super) fn pin(&self, id: &str) -> String {
        self.state().id.get_or_insert_with(|| id.to_owned()).clone()
    }

    pub(super) fn replace_id(&self, id: &str) {
        self.state().id = Some(id.to_owned());
    }

    pub(crate) fn is_used_by_keeper(&self) -> bool {
        self.is_used_by_keeper.load(Ordering::Relaxed)
    }

    pub(crate) fn set_used_by_keeper(&self, is_used: bool) {
        self.is_used_by_keeper.store(is_used, Ordering::Relaxed);
    }

    pub(crate) fn is_used_by_reader(&self) -> bool {
        self.is_used_by_reader.load(Ordering::Relaxed)
    }

    pub(crate) fn set_used_by_reader(&self, is_used: bool) {
        self.is_used_by_reader.store(is_used, Ordering::Relaxed);
    }

    pub(crate) fn keepers_address(&self) -> Option<String> {
        self.state().keepers_address.clone()
    }

    pub(crate) fn on_keeper_connected(&self, address: &str) {
        self.state().keepers_address = Some(address.to_owned());
        self.keeper_connected.notify_one();
    }

    pub(super) fn addresses_of(&self, name: &str) -> Option<Vec<String>> {
        self.state().addresses.get(name).cloned()
    }

    pub(super) fn set_addresses(&self, name: &str, addresses: &[String]) {
        self.state().addresses.insert(name.to_owned(), addresses.to_vec());
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
