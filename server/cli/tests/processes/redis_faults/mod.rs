//! `raftlock redis` never lets a lock have two holders, whatever fails.
//!
//! ```text
//! calls        one lost, delayed or duplicated call per test
//! abandoned    commands whose client has given up
//! pipelined    replies that wait behind a slow command
//! interceptor  the proxy that loses, delays and duplicates gRPC calls
//! chaos        random faults under contention, verified by the history checks
//! contenders   the Redis clients and SDK clients of `chaos`
//! deployment   the servers and gateways of `chaos`, and the links between them
//! gateway      a gateway process
//! redis        a minimal Redis client
//! ```

mod abandoned;
mod calls;
#[cfg(target_os = "linux")]
mod chaos;
#[cfg(target_os = "linux")]
mod contenders;
#[cfg(target_os = "linux")]
mod deployment;
mod gateway;
mod interceptor;
mod pipelined;
pub mod redis;
