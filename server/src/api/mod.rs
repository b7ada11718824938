//! The gRPC and JSON services on the client and peer ports, their middleware, and forwarding to
//! the leader.
//!
//! ```text
//! ports/        accepts connections, and serves HTTP on them
//! middleware/   pacing, authentication and metrics, around every service
//! json/         translates JSON calls to gRPC
//! lock          the public service, which passes each method to one of the next four modules
//! unary/        `Lock`, `Unlock`, `Renew` and `Batch`
//! stream/       session streams, which the SDK uses
//! watch         streams of lock states, from this server's own lock table; `stuck_follower` ends them if it is stale
//! history       past holders of a lock
//! admin         the service for operators; `log_level` and `principals` implement two of its methods
//! health        the gRPC health service
//! peer          the receiving end of the peer protocol: Raft, discovery, joining, pings
//! edge          the current route to the leader, and the open streams that follow it
//! relay         a follower's connection to the leader, for its clients' calls and streams
//! grpc_timeout  parses a call's deadline
//! ```

pub mod admin;
pub mod edge;
mod grpc_timeout;
pub mod health;
mod history;
pub mod json;
pub mod lock;
pub mod log_level;
pub mod middleware;
pub mod missing_voters;
pub mod peer;
pub mod ports;
mod principals;
pub mod relay;
mod stream;
pub mod stuck_follower;
mod unary;
pub mod watch;
