//! Server processes that start, stop, crash and are misconfigured.

mod copies;
mod crash;
mod fatal;
mod idle;
pub mod lifecycle;
mod lost_quorum;
mod mistakes;
pub mod readiness;
mod rolling_restart;
mod serve;
mod silent_failures;
pub mod slow_servers;
