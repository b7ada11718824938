//! Accepts connections on the client and peer ports, and serves HTTP on them.
//!
//! ```text
//! serve              the accept loop and the HTTP server
//! connection_limits  limits the connections of a port, and the time until the HTTP/2 preface
//! port_threads       chooses the thread for each connection
//! retire             serves the client port, and asks clients to reconnect while this server is unready
//! peer_port          serves the peer port, and moves forwarded client traffic off Raft's thread
//! ```

pub mod connection_limits;
pub mod peer_port;
pub mod port_threads;
pub mod retire;
pub mod serve;
