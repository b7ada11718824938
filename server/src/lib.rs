//! The RaftLock server as a library: a Raft-replicated lock table served over gRPC. The `raftlock`
//! binary (`server/cli`) is built on this crate.
//!
//! Use [`Node::builder`] to embed a server in your application, and [`Node::client`] to get an SDK
//! client connected to it. [`Coordinator`] offers a simpler API that manages locks by name. To run
//! a whole cluster in a test, use the `raftlock-testing` crate.
//!
//! `ARCHITECTURE.md` in the repository explains the design, and traces a request through this
//! crate's modules.

#![warn(missing_docs)]

mod api;
#[doc(hidden)]
pub mod auth;
mod cluster;
pub mod config;
mod leader;
#[doc(hidden)]
pub mod net;
pub mod node;
mod observers;
mod peers;
mod proposer;
mod raft;
mod responses;
#[doc(hidden)]
pub mod store;
mod system;

pub use cluster::members;
#[doc(hidden)]
pub use net::dns_cache::cached_resolver;
#[doc(hidden)]
pub use system::clock;
#[doc(hidden)]
pub use system::host;
#[doc(hidden)]
pub use system::size::{brief_bytes, bytes};
#[doc(hidden)]
pub use system::text_file::read_text;

pub use node::builder::NodeBuilder;
pub use node::coordinator::{Coordinator, CoordinatorError, CoordinatorLock};
pub use node::{Node, NodeError};

#[doc(hidden)]
pub use raft::{machine::last_state::LastState, seed_thread_rng};

#[doc(hidden)]
pub use api::{admin::LAG_MAX, missing_voters::lacks_voters};

/// Converts protobuf responses to JSON, for the CLI's output.
#[doc(hidden)]
pub mod protocol_json {
    pub use prost::Message;

    pub use crate::api::json::fields;
}

/// Entry points for fuzz tests, which feed arbitrary bytes to the server's decoders.
#[doc(hidden)]
pub mod fuzz_entry_points {
    pub use crate::raft::codec::{Reread, reread};
}

/// The leader's handling of session streams, exposed so that tests can run the SDK against a leader
/// without a Raft log.
#[doc(hidden)]
pub mod session_streams {
    pub use crate::leader::{Conditions, Leader, respond_to_resume, take_op};
    pub use crate::responses::event_queue::EventQueue;
    pub use crate::responses::streams::{Origin, StreamId, Streams};
}
