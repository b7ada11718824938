//! One suite for the clients of all languages. The variable `DRIVER` is the command of a small program around one client: `README.md` beside
//! this file says what it does. `tests/conformance/run` runs the suite for each language. The Rust SDK is the one who waits.

mod driver;

mod events;
mod failures;
mod features;
mod jobs;
mod losses;
mod schedulers;
mod shortages;
mod table;
mod tokens;
mod upgrade;
mod uses;
