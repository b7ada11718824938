//! A gateway that lets Redis lock libraries use a RaftLock cluster. The `raftlock redis` command
//! runs it.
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
//! A key is an exclusive lock, its value is in the lock's metadata, and its time to live is the
//! lease. The gateway is an ordinary client of the cluster and stores no locks, so any number of
//! gateways can serve the same ones. It rejects whatever is not a lock operation.
//!
//! # Structure
//!
//! Each module uses only those below it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `gateway`, `listener` | startup checks, accepting clients, TLS, shutdown |
//! | `connection` | the loop of one client |
//! | `session`, `sentinel` | authentication, and the commands that are not about keys |
//! | `logins` | tells all connections with a password that it was rejected |
//! | `inbox`, `outbox` | reads requests, and writes replies |
//! | `transaction` | reads locks, runs a command or script on the copies, and commits its changes |
//! | `arrival` | bounds when each request arrived |
//! | `window` | runs a connection's commands concurrently, and keeps their order |
//! | `order`, `origin` | orders the commands on one lock across connections |
//! | `admission` | queues acquires under load, so that they do not delay renewals and releases |
//! | `work` | dry runs of a command or script |
//! | `recent`, `contention` | what the gateway remembers of recent grants, and of failed acquires |
//! | `cluster` | unary calls with retries, over one shared connection to the leader; health |
//! | `script` | the script cache and the Lua sandbox |
//! | `commands`, `draft` | the commands on keys, and the translation of their writes into lock operations; no I/O |
//! | `hold` | how a held lock is represented as a Redis key |
//! | `resp`, `rejection`, `settings` | the Redis protocol, errors and configuration |

#![warn(missing_docs)]

mod admission;
mod arrival;
mod cluster;
mod commands;
mod connection;
mod contention;
mod draft;
mod gateway;
mod hold;
mod inbox;
mod listener;
mod logins;
mod order;
mod origin;
mod outbox;
mod recent;
mod rejection;
mod resp;
mod script;
mod sentinel;
mod session;
mod settings;
mod transaction;
mod window;
mod work;

pub use gateway::Gateway;
pub use settings::{DEFAULT_LISTEN, Settings, StartError};
