//! End-to-end tests of the `raftlock` binary: every command, and clusters of `serve` processes that
//! are killed and frozen.

mod support;

mod api;
mod backup;
mod cli;
#[path = "../conformance/suite/mod.rs"]
mod conformance;
mod defaults;
mod install;
mod jobs;
mod load;
mod redis;
mod released;
mod security;
mod server;
