//! `raftlock redis` never lets a lock have two holders, whatever fails.
//!
//! ```text
//! cli          flags, startup checks, signals and TLS
//! calls        one lost, delayed or duplicated call per test
//! abandoned    commands whose client has given up
//! denied       acquires that are denied while an earlier attempt is still in flight
//! order        commands that wait for an abandoned command of another connection
//! pipelined    replies that wait behind a slow command
//! histories    generated sequences of commands, timeouts and faults, checked for lost locks and rejected releases
//! versions     gateways and servers of the previous release beside current ones
//! interceptor  the proxy that loses, delays and duplicates gRPC calls
//! chaos        random faults under contention, verified by the history checks
//! contenders   the Redis clients and SDK clients of `chaos`
//! deployment   the servers and gateways of `chaos`, and the links between them
//! gateway      a gateway process
//! resp         a minimal Redis client
//! ```

mod abandoned;
mod calls;
#[cfg(target_os = "linux")]
mod chaos;
pub mod cli;
#[cfg(target_os = "linux")]
mod contenders;
mod denied;
#[cfg(target_os = "linux")]
mod deployment;
mod gateway;
#[cfg(unix)]
mod histories;
mod interceptor;
mod order;
mod pipelined;
pub mod resp;
mod versions;
