//! RaftLock clusters for tests. The servers run inside the test process on their own ports, and can
//! be killed, restarted and partitioned. No containers or installation required.
//!
//! ```
//! use std::time::Duration;
//! use raftlock_testing::Cluster;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), raftlock::Error> {
//! let mut cluster = Cluster::start(3).await;
//! let client = cluster.connect().await;
//! let guard = client.lock("payment:42").ttl(Duration::from_secs(10)).await?;
//!
//! // The leader crashes, and the lock is still held.
//! let leader = cluster.leader().await;
//! cluster.kill(leader).await;
//! guard.extend(Duration::from_secs(10)).await?; // served by the new leader
//! assert!(guard.is_held());
//!
//! guard.release().await?;
//! client.close().await;
//! cluster.end().await;
//! # Ok(())
//! # }
//! ```
//!
//! The servers run on their own threads, so a test can safely block. Their data lives in a
//! temporary directory that is deleted with the cluster. If a server fails to start or an operation
//! times out, this crate panics, like a failed assertion.
//!
//! For unit tests, [`Stub`] needs no server at all. It is also available without the
//! default features.
//!
//! # SQLite version conflicts
//!
//! In-process servers link SQLite into the test, and a binary can only link one version. If Cargo
//! cannot select a version of `libsqlite3-sys`, as with sqlx 0.8 or sea-orm 1, disable the default
//! features and use [`Servers`], which runs the `raftlock` binary as child processes:
//!
//! ```toml
//! raftlock-testing = { git = "…", default-features = false }
//! ```

#![warn(missing_docs)]

#[cfg(feature = "in-process")]
mod cluster;
mod ports;
mod servers;
#[doc(hidden)]
pub mod wait;
#[cfg(feature = "in-process")]
pub mod wires;

use std::time::Duration;

#[cfg(feature = "in-process")]
pub use cluster::Cluster;
#[doc(inline)]
pub use raftlock::stub::Stub;
pub use servers::Servers;

/// The timeout for every wait in this crate. Generous enough for a heavily loaded machine.
pub const PATIENCE: Duration = Duration::from_secs(60);
