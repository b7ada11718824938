//! The commands that run a job under a lock: `run`, `once`, `elect` and `hold`.

mod cron;
pub mod elect;
mod every;
pub mod hold;
mod lock_delay;
mod metrics;
mod once;
mod pid_1;
mod problems;
mod recipes;
mod run;
mod run_terminal;
mod services;
