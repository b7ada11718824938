//! Tokio runtimes with threads of their own, for work that must not wait for other work, or must not delay it.

use std::io;

use tokio::runtime::{Builder, Runtime};
use tokio_util::task::AbortOnDropHandle;

/// Enough for a node: one thread may be in the middle of an apply while the other answers the leader.
const THREADS: usize = 2;

/// How much less CPU time than the other threads the thread for handshakes gets when the CPU is busy, as for nice(1).
const HANDSHAKES_NICE: i32 = 10;

/// From now on, this thread gets less CPU time than others when the CPU is busy. `nice` is as for nice(1): 19 leaves it to all others.
fn give_way(nice: i32) {
    // On Linux each thread has a priority of its own. Elsewhere this would slow down the whole process.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, nice);
    #[cfg(not(target_os = "linux"))]
    let _ = nice;
}

/// The runtime. Dropping it ends the tasks that run on it.
pub struct DedicatedRuntime(Option<Runtime>);

impl DedicatedRuntime {
    fn new(builder: &mut Builder) -> io::Result<DedicatedRuntime> {
        Ok(DedicatedRuntime(Some(builder.enable_all().build()?)))
    }

    /// For a node inside an application.
    pub fn for_node() -> io::Result<DedicatedRuntime> {
        let mut builder = Builder::new_multi_thread();
        DedicatedRuntime::new(builder.worker_threads(THREADS).thread_name("raftlock-node"))
    }

    /// Threads of low priority. A handshake takes up to a few milliseconds of CPU time. If 2,000 clients connect at once, Raft's
    /// heartbeats must not wait for them.
    pub fn for_handshakes(threads: usize) -> io::Result<DedicatedRuntime> {
        let mut builder = Builder::new_multi_thread();
        builder.on_thread_start(|| give_way(HANDSHAKES_NICE));
        DedicatedRuntime::new(builder.worker_threads(threads).thread_name("raftlock-tls"))
    }

    /// Starts a task. It ends when the handle is dropped.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        let runtime = self.0.as_ref().expect("it is taken out only when this is dropped");
        AbortOnDropHandle::new(runtime.spawn(work))
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // A drop may happen on any runtime's thread, and must not wait.
            runtime.shutdown_background();
        }
    }
}
