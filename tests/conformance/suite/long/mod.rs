//! Tests that wait long, or measure time. `.ci/run long-conformance` runs them.

mod busy_transfers;
mod leader_failures;
mod many_locks;
mod outage;
