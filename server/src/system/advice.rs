//! The shared wording of all advice that deletes data.
//!
//! An operator does what a message says, on every server that prints it. Emptying the data
//! directories of a majority erases locks that clients still hold, so such advice must always state
//! its condition.

/// A macro, because `concat!` accepts only literals.
macro_rules! follow_runbook {
    () => {
        "keep every data directory, and follow the quorum loss runbook \
         (docs/operations/disaster-recovery.md#quorum-loss)"
    };
}

/// What to do after the loss of a quorum. Completes a sentence that begins with a condition.
pub const FOLLOW_RUNBOOK: &str = follow_runbook!();

/// Must follow any advice to replace a member or empty its data directory, unless that advice
/// states its own condition.
pub const CHECK_QUORUM_FIRST: &str = concat!(
    "Before you replace a server or empty its data directory, check that the other servers have a \
     quorum without it: run `raftlock health` with their endpoints. If they have none, start any \
     stopped voters. If that does not restore the quorum, ",
    follow_runbook!()
);

/// The error of a server whose data directory is stale or a copy. `cause` must be one sentence.
pub fn for_stale_storage(cause: &str) -> String {
    format!(
        "{cause}. If this server is a clone or a restore test, leave it stopped. Otherwise, it can \
         rejoin only with an empty data directory. {CHECK_QUORUM_FIRST}"
    )
}
