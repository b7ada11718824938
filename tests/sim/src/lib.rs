//! Deterministic simulation: the same seed produces the same run.
//!
//! - [`world`]: a whole cluster in one thread, with simulated time, network and disks.
//! - [`world::scenario`]: scripted tests in that world, such as those in `tests/sim/tests/scenarios`.
//! - [`founders`]: simulated nodes that found a new cluster while faults happen.
//! - [`history`]: records what clients asked, what they were answered, and which client believed to hold which lock, when and
//!   with which token. Every run must pass its checks. They have numbers, see `tests/sim/README.md`.
//! - [`crash_points`]: makes the store's disk fail at every possible moment, and checks what is on it afterwards.
//! - [`simdisk`]: a SQLite VFS in memory, which loses unsynced data at a power cut.
//! - [`clock_schedules`], [`table_rules`]: rules of the leader's clock and of the lock table that need no cluster.
//! - [`fuzz`]: damaged and forged bytes for every decoder.
//! - [`schedules`]: the SDK alone, over connections that fail, in thousands of schedules.
//! - [`tally`]: counts what happened in a suite. Tallies can be added.
//!
//! The checks look at what clients saw, never at what a server says of itself, except for the final state.

pub mod clock_schedules;
pub mod crash_points;
pub mod founders;
pub mod fuzz;
pub mod history;
pub mod schedules;
pub mod simdisk;
pub mod table_rules;
pub mod tally;
pub mod world;
