//! Peer identity and connections.

pub mod identity;
pub mod links;
pub mod versions;
