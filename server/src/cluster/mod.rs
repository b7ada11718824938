//! The cluster: bootstrap, membership, and checks of its clock and timeouts.
//!
//! ```text
//! bootstrap    how new servers form exactly one cluster
//! members      voters, learners and their liveness; joining and leaving
//! clock_drift  whether cluster time keeps pace with this server's clock
//! timing       whether the election timeouts suit the network and the disk
//! ```

pub mod bootstrap;
pub mod clock_drift;
pub mod members;
pub mod timing;
