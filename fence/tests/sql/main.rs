//! Runs the statements of `raftlock_fence::sql` on real databases. `payments` has the holders that come too late, and the table
//! that notices a stale write.
//!
//! SQLite is always there. `tests/external/run sql` starts the other databases, and runs the tests that are ignored here.

mod payments;
mod servers;
mod sqlite;
