//! What a client knows about its cluster. The keeper and the reader choose their servers
//! independently, and share only this.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct KnownCluster {
    state: Mutex<State>,
    /// The keeper's sessions and streams. While there is one, the reader cannot change the
    /// cluster ID.
    pub keeper_users: Users,
    /// The reader's working connections. While there is one, the cluster ID cannot change, so one
    /// wiped server behind a load balancer cannot make the client switch clusters.
    pub reader_users: Users,
    /// Notified when the keeper opens a stream, which ends the reader's backoff.
    pub keeper_connected: Notify,
}

/// Counts what relies on the cluster ID.
#[derive(Debug, Default)]
pub(crate) struct Users(Arc<()>);

/// Counts as one of its [`Users`] until it is dropped.
#[derive(Debug)]
pub(crate) struct ClusterUse {
    _count: Arc<()>,
}

impl Users {
    pub(crate) fn add(&self) -> ClusterUse {
        ClusterUse { _count: self.0.clone() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        Arc::strong_count(&self.0) == 1
    }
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
