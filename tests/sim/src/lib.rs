//! RaftLock's deterministic simulator and its test suites. The same seed always produces the
//! same run.
//!
//! - [`world`]: a whole cluster in one thread, with simulated time, network and disks.
//! - [`world::scenario`]: scripted tests of such a cluster, like those in
//!   `tests/sim/tests/scenarios`.
//! - [`bootstrap`]: simulated servers bootstrap a new cluster under faults.
//! - [`history`]: records the requests, responses and lock holds that clients observed. Every run
//!   must pass its checks, which `tests/sim/README.md` lists.
//! - [`crash_points`]: makes the store's disk fail at every possible moment, and checks
//!   what survives.
//! - [`simdisk`]: an in-memory SQLite VFS that loses unsynced data in a power cut.
//! - [`clock_schedules`], [`table_edge_cases`]: tests of the leader's clock and of the lock table
//!   that need no cluster.
//! - [`fuzz`]: feeds corrupted and forged input to every decoder.
//! - [`schedules`]: runs the SDK without a cluster, over faulty connections, with thousands of
//!   random timings.
//! - [`tally`]: event counts that can be summed over runs.
//!
//! The history checks rely on what clients observed and on the Raft log. They use a server's status
//! only for the final state.

pub mod bootstrap;
pub mod clock_schedules;
pub mod crash_points;
pub mod fuzz;
pub mod history;
pub mod schedules;
pub mod simdisk;
pub mod table_edge_cases;
pub mod tally;
pub mod world;
