//! The conformance suite for the clients in all languages. `tests/conformance/run` runs it once
//! per language. It is part of the test binary of `tests/processes`, whose helpers it shares.
//!
//! The environment variable `DRIVER` is the command line of a driver: a small process that wraps
//! the client under test, as specified in `../README.md`. When a test needs a competing client, it
//! uses the Rust SDK.

mod any;
pub mod driver;
mod json;
mod long;
mod starved;
mod upgrade;
