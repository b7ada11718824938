//! Commands that inspect and administer a cluster.

pub mod diagnosis;
mod disks;
pub mod health;
mod latency;
pub mod limits;
pub mod log_level;
pub mod members;
mod readiness;
mod reloads;
mod restart_check;
pub mod status;
pub mod teams;
mod tolerance;
pub mod transfer_leader;
