//! A gateway that lets Redis lock libraries use a RaftLock cluster. The `raftlock redis` command runs it.
//!
//! ```no_run
//! # async fn run() -> Result<(), raftlock_redis::StartError> {
//! use raftlock_redis::{Gateway, Settings};
//!
//! let gateway = Gateway::bind(Settings::new(vec!["n1:50051".into(), "n2:50051".into()])).await?;
//! gateway.serve(std::future::pending()).await;
//! # Ok(()) }
//! ```
//!
//! A key is an exclusive lock, its value is in the lock's metadata, and its time to live is the lease. The gateway is an ordinary client
//! of the cluster and stores no locks, so any number of gateways can serve the same ones. It rejects whatever is not a lock operation.
//!
//! # Structure
//!
//! Each module uses only those below it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `gateway`, `listener` | startup checks, accepting clients, TLS, shutdown |
//! | `connection` | executes requests and writes replies, within limits |
//! | `session` | authentication, and the commands that are not about keys |
//! | `inbox`, `arrival` | reads requests, and bounds when each arrived |
//! | `transaction` | reads locks, runs a command or script on the copies, and commits its changes |
//! | `admission` | makes a flood of acquires wait, so that renewals and releases do not |
//! | `work`, `recent` | what a command or script would do to given locks; the grants whose release needs no read |
//! | `cluster` | unary calls with retries, over one shared connection to the leader |
//! | `script` | the script cache and the Lua sandbox |
//! | `commands`, `draft` | the commands on keys, and the lock operations that their writes amount to; no I/O |
//! | `hold` | a lock as a key |
//! | `resp`, `rejection`, `settings` | the Redis protocol, errors and configuration |

#![warn(missing_docs)]

mod admission;
mod arrival;
mod cluster;
mod commands;
mod connection;
mod draft;
mod gateway;
mod hold;
mod inbox;
mod listener;
mod recent;
mod rejection;
mod resp;
mod script;
mod session;
mod settings;
mod transaction;
mod work;

pub use gateway::Gateway;
pub use settings::{DEFAULT_LISTEN, Settings, StartError};
