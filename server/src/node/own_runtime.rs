//! Runs an embedded server on its own tokio runtime.
//!
//! A server must respond to its peers within an election timeout. On the application's runtime, one
//! blocking call could cost the cluster its leader, and the application its locks.

use std::io;
use std::sync::Arc;

use super::{Environment, Node, NodeError, panic_text};
use crate::config::Config;
use crate::system::threads::DedicatedRuntime;

impl Node {
    /// Like [`Node::start`], but runs the server on a dedicated runtime and creates its client. For
    /// embedded servers.
    ///
    /// # Errors
    /// Same as [`Node::start`], plus [`NodeError::System`].
    ///
    /// # Cancel safety
    /// Dropping the future stops whatever has been started.
    pub async fn start_on_its_own_runtime(
        config: Config,
        environment: Environment,
    ) -> Result<Node, NodeError> {
        let system = |error| NodeError::System(Arc::new(error));
        let runtime = DedicatedRuntime::for_node().map_err(system)?;
        let started = runtime.spawn(Node::start(config, environment)).await;
        let mut node = started.map_err(|error| match error.try_into_panic() {
            Ok(panic) => NodeError::Panicked(panic_text(&*panic)),
            Err(error) => NodeError::Panicked(error.to_string()),
        })??;
        node.runtime = Some(runtime);

        match node.in_process.client() {
            Ok(_) => Ok(node),
            Err(error) => {
                node.shutdown().await;
                Err(system(io::Error::other(error)))
            }
        }
    }
}
