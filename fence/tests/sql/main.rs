//! Runs the statements in `raftlock_fence::sql` against real databases. `payments` contains the
//! shared workload, in which delayed lock holders attempt stale writes.
//!
//! The SQLite tests always run. The others are ignored by default: `tests/external/run sql` starts
//! their databases and runs them.

mod payments;
mod servers;
mod sqlite;
