//! All tests that assert a limit on real time. They need an optimized build and an otherwise
//! idle machine:
//!
//! ```sh
//! cargo test --profile sim --workspace --test processes -- --ignored --test-threads 1 performance::
//! ```
//!
//! Many of them time a scenario that an ordinary test runs without a time limit.

#![allow(clippy::disallowed_methods, reason = "these tests measure real time")]

mod acl_file;
mod clients;
mod cluster;
mod connections;
mod costs;
mod quiet_log;
mod restore;
mod shared_cluster;
mod storm;
mod transfer;
