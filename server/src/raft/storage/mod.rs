//! openraft's log, vote and snapshots, kept by `store`.

pub mod deferred;
pub mod log;
pub mod membership;
pub mod snapshot;
