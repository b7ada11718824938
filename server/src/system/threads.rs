//! Tokio runtimes with their own threads, which isolate an embedded server from its application,
//! and TLS handshakes from Raft.

use std::io;

use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// The thread count of an embedded server. One thread can apply log entries while the other
/// responds to the leader.
const THREADS: usize = 2;

/// A runtime with its own threads. Dropping it cancels its tasks.
pub struct DedicatedRuntime(Option<Runtime>);

impl DedicatedRuntime {
    fn new(builder: &mut Builder) -> io::Result<DedicatedRuntime> {
        Ok(DedicatedRuntime(Some(builder.enable_all().build()?)))
    }

    /// Creates the runtime for a server that is embedded in an application.
    pub fn for_node() -> io::Result<DedicatedRuntime> {
        let mut builder = Builder::new_multi_thread();
        DedicatedRuntime::new(builder.worker_threads(THREADS).thread_name("raftlock-node"))
    }

    /// Creates a runtime for TLS handshakes, each of which takes up to a few milliseconds of CPU
    /// time. If 2,000 clients connect simultaneously, Raft's heartbeats must not wait for them.
    ///
    /// The threads keep the normal priority. With a lower one, they would also yield to every other
    /// process on a busy host.
    pub fn for_handshakes(threads: usize) -> io::Result<DedicatedRuntime> {
        let mut builder = Builder::new_multi_thread();
        DedicatedRuntime::new(builder.worker_threads(threads).thread_name("raftlock-tls"))
    }

    /// Spawns a task, which is canceled when the returned handle is dropped.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        let runtime = self.0.as_ref().expect("the runtime is removed only on drop");
        AbortOnDropHandle::new(runtime.spawn(work))
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // This may run on a thread of another runtime, so it must not block.
            runtime.shutdown_background();
        }
    }
}
