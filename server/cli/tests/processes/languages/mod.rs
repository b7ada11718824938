//! The conformance suite for the clients in all languages. `tests/conformance/run` runs it once
//! per language.
//!
//! The environment variable `DRIVER` is the command line of a driver: a small process that wraps
//! the client under test, as specified in `README.md` in this directory. When a test needs a
//! competing client, it uses the Rust SDK.

pub mod driver;

mod busy_transfers;
mod certificates;
mod contract;
mod endpoints;
mod events;
mod failures;
mod features;
mod jobs;
mod leader;
mod leader_failures;
mod loggers;
mod losses;
mod many_locks;
mod max_hold;
mod outage;
mod proxies;
mod recovery;
mod schedulers;
mod shortages;
mod tokens;
mod transfers;
mod upgrade;
mod uses;
mod watches;
