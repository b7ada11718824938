//! The sending end of the peer protocol, and what the leader learns from the responses.
//! `handle/incoming.rs` is the receiving end.

pub mod addresses;
pub mod confirmations;
pub mod empty_appends;
pub mod network;
pub mod standing;
