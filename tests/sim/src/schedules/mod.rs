//! Tests the SDK without a cluster, in thousands of *schedules*: random sequences of client actions
//! and network faults, one per seed. They cover every way to drop a guard, renewals that race with
//! lease expiry, acquires that are dropped just as they are granted, and responses that are late
//! or lost.
//!
//! Everything runs on one thread, with tokio's clock paused. The SDK, lock table and session
//! streams are the real ones. There is no Raft log, so a schedule takes only a few milliseconds.
//!
//! - `connections`: in-memory connections that delay data, lose data or close.
//! - `instant_leader`: the lock table and session streams, committing immediately.
//! - `leader`: the gRPC server and clock around `instant_leader`.
//! - `app`: the simulated applications.
//! - `run`: runs one schedule and checks the result.

mod app;
mod connections;
mod instant_leader;
mod leader;
mod run;

pub use run::run;
