//! Fencing token checks: reject stale writes from a client that has lost its lock without noticing.
//!
//! Every lock is a lease. A process that pauses for longer than its lease resumes as if it still
//! held the lock, and no lock service can prevent that. The protected resource can. Every RaftLock
//! grant carries a [`FencingToken`] that is higher than those of all earlier grants. The holder
//! sends the token with every write, and the resource rejects any token lower than the highest it
//! has seen:
//!
//! ```
//! use raftlock_fence::{Fenced, FencingToken};
//!
//! let frozen = FencingToken::from(33);
//! let next = FencingToken::from(34);
//! let charges = Fenced::new(Vec::new());
//! charges.lock(next)?.push("payment 1");
//! assert_eq!(
//!     charges.lock(frozen).unwrap_err().to_string(),
//!     "stale fencing token 33: the highest seen is 34"
//! );
//! # Ok::<(), raftlock_fence::Stale>(())
//! ```
//!
//! - [`Fenced`] protects an in-memory value within one process.
//! - [`sql`] provides statements that protect data in a database.
//! - [`FencingToken::HEADER`] names the request header that carries a fencing token.
//!
//! These checks are for exclusive locks. See `docs/guides/fencing.md` in the repository for the
//! guarantees, and for how to protect services that cannot check fencing tokens. This crate has no
//! required dependencies, so a storage service can use it without building the `raftlock` client.

#![warn(missing_docs)]

mod fenced;
pub mod sql;
mod token;

pub use fenced::{Fenced, FencedGuard, Stale};
pub use token::{FencingToken, InvalidToken};
