//! Scripted tests of whole clusters in simulated time. `tests/sim/README.md` explains how to write one.

mod batching;
mod failover;
mod members;
mod partitions;
mod periodic_jobs;
mod placement;
mod transfers;
mod upgrades;

use std::fmt::Debug;

use tonic::Status;

/// Asserts that a request was rejected with a message that contains `text`, and returns the status.
#[track_caller]
fn assert_rejected(response: Result<impl Debug, Status>, text: &str) -> Status {
    let status = response.expect_err("the request is rejected");
    assert!(status.message().contains(text), "expected {text:?} in {status}");
    status
}
