//! What this server derives from the entries that it applies: metrics, history, watches and
//! consistency checks. `raft/machine` feeds these observers. None of them affects the lock table,
//! or knows about consensus.

mod activity;
pub mod ages;
mod clock_offsets;
pub mod history;
pub mod state_hash;
pub mod watches;
mod witness;

pub use activity::{LockActivity, Shortage};
pub use watches::{ChangesMissed, WATCHERS_MAX, WatchedLocks, Watcher};
pub use witness::{Applied, Witness};
