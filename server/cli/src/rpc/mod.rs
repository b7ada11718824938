//! Unary calls to the cluster, with dialing, retries and failover.

pub mod calls;
pub mod dial;
