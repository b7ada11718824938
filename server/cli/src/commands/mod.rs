//! The subcommands, grouped as in `raftlock --help`. Each has an `Args` type and an
//! `execute` function.

pub mod auth;
#[cfg(unix)]
pub mod bench;
pub mod cluster;
pub mod completions;
pub mod dashboard;
pub mod demo;
pub mod help;
pub mod hold;
pub mod locks;
pub mod recovery;
pub mod redis;
#[cfg(unix)]
pub mod run;
pub mod serve;
