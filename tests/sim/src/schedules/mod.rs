//! Tests the SDK alone in thousands of schedules: guards dropped in every way, renewals that race with the end of a lease,
//! acquires dropped just when they are granted, answers that arrive late or are lost with their connection.
//!
//! All runs in one thread, in tokio's paused time. The clients are the product's. The leader is the product's lock table and
//! session streams without a log (`instant_leader`), so that a schedule takes a few milliseconds.
//! The connections delay, lose and cut data.
//!
//! ```text
//! lines  connections in memory, and what happens to them
//! leader the leader behind them
//! app    what applications do with their guards
//! run    one schedule, and what must hold of it
//! ```

mod app;
mod instant_leader;
mod leader;
mod lines;
mod run;

pub use run::run;
