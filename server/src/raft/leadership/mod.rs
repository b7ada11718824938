//! The rules for who may lead: when a leader stops serving or yields, when elections wait, and
//! which servers are preferred. Nothing here calls openraft or the network.

pub mod heartbeat;
pub mod pre_vote;
pub mod quorum;
pub mod rank;
pub mod successor;
