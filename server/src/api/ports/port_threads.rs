//! Chooses the thread for each connection of a port.

use std::sync::Arc;

use tokio::runtime::Handle;

use crate::api::middleware::pacing::Pacer;

/// The threads that serve clients.
#[derive(Clone)]
pub struct PortThreads(Vec<PortThread>);

/// A handle to one thread. Each connection keeps a clone for as long as it is open.
#[derive(Clone)]
pub struct PortThread {
    pub runtime: Handle,
    pub pacer: Pacer,
    /// The reference count tracks the number of open connections.
    connections: Arc<()>,
}

impl PortThreads {
    /// Uses the runtimes in `connection_threads`, or the current runtime if that list is empty.
    pub fn new(connection_threads: &[Handle]) -> PortThreads {
        let current = [Handle::current()];
        let runtimes = if connection_threads.is_empty() { &current } else { connection_threads };
        let thread = |runtime: &Handle| PortThread {
            runtime: runtime.clone(),
            pacer: Pacer::default(),
            connections: Arc::default(),
        };
        PortThreads(runtimes.iter().map(thread).collect())
    }

    /// If there is exactly one thread, returns its [`Pacer`], which limits how long requests occupy
    /// the thread.
    pub fn only_pacer(&self) -> Option<Pacer> {
        if let [only] = &self.0[..] { Some(only.pacer.clone()) } else { None }
    }

    /// Returns the thread with the fewest open connections. Round-robin would not do: if long-lived
    /// clients and brief health checks connected alternately, one of two threads would get all
    /// the clients.
    pub fn least_loaded(&self) -> PortThread {
        let least = self.0.iter().min_by_key(|thread| Arc::strong_count(&thread.connections));
        least.expect("there is at least one thread").clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn short_connections_do_not_unbalance_the_threads() {
        let threads = PortThreads::new(&[Handle::current(), Handle::current()]);
        let first = threads.least_loaded();
        drop(threads.least_loaded());
        assert!(!Arc::ptr_eq(&first.connections, &threads.least_loaded().connections));
    }
}
