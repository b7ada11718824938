//! The gRPC and JSON services on the client and peer ports, their middleware, and forwarding to the leader.
//!
//! ```text
//! lock               the public service: unary calls and session streams, which the leader executes
//! batch              many unary operations in one call
//! unary              `Lock`, `Unlock` and `Renew`: authorization and routing
//! wait               `Lock` calls that wait while leaders and servers come and go
//! wait_gate          ends the waits of a session stream that has lost the permission for them
//! watch              streams of lock states, from this node's own lock table
//! admin              the operator's calls
//! log_level          temporary changes of the log level
//! teams              what each team uses
//! health             the gRPC health service
//! history            who had locks before
//! peer               the receiving end of the peer protocol: Raft, discovery, joining, pings
//! identify           finds out who makes each request
//! json               takes unary calls as JSON
//! call_metrics       counts unary calls, and measures them
//! connection_jwt     the JWT that a connection has used last, and its expiry
//! connection_limits  limits the connections of a port, and the time until the HTTP/2 preface
//! middleware         what is done with each request before and after the services
//! pacing             limits how long client requests run without a break, so that they cannot starve Raft
//! serve              accepts connections, and serves HTTP on them
//! port_threads       chooses the thread for each connection
//! peer_port          serves the peer port, and moves forwarded client traffic off Raft's thread
//! retire             serves the client port, and asks clients to reconnect while this server is unready
//! call_options       a call's deadline, and whether it may be forwarded
//! grpc_timeout       parses the deadline
//! batch_relay        forwards the operations of a batch together
//! edge               clients' session streams, and the route from there to the leader
//! relay              a follower's connection to the leader, for its clients' calls and streams
//! ```

pub mod admin;
mod batch;
mod batch_relay;
pub mod call_metrics;
mod call_options;
mod connection_jwt;
pub mod connection_limits;
pub mod edge;
mod grpc_timeout;
pub mod health;
mod history;
pub mod identify;
pub mod json;
pub mod lock;
pub mod log_level;
pub mod middleware;
pub mod pacing;
pub mod peer;
pub mod peer_port;
pub mod port_threads;
pub mod relay;
pub mod retire;
pub mod serve;
mod teams;
mod unary;
mod wait;
mod wait_gate;
pub mod watch;
