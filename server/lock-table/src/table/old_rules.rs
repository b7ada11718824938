//! What state machine versions 1 and 2 lack.
//!
//! This code serves no requests under them, but it still applies their entries: when it replays old
//! data, and when it follows a leader that has not upgraded that data yet. Outputs, snapshots and
//! fingerprints must then equal those of the server that wrote the entries, so the table ignores
//! the fields that the version does not have.

use super::LockTable;

impl LockTable {
    /// Whether a waiting unary request that has a request ID can be canceled even after a retry: by
    /// canceling its most recent `Lock` call, or by an `Unlock` with that ID.
    pub(super) fn can_cancel_retried_waits(&self) -> bool {
        self.rules() >= 2
    }

    /// Whether unary leases have a lease version, and a renewal honors `at_least` and `version`.
    pub(super) fn has_lease_versions(&self) -> bool {
        self.rules() >= 3
    }

    /// Whether the metadata of a unary lock can be replaced.
    pub(super) fn has_unary_annotations(&self) -> bool {
        self.rules() >= 3
    }

    /// Whether the minimum fencing token of an existing cluster can be raised.
    pub(super) fn has_token_floor(&self) -> bool {
        self.rules() >= 3
    }

    /// Whether jobs can be periodic.
    pub(super) fn has_schedules(&self) -> bool {
        self.rules() >= 3
    }

    /// Whether the limit on pending revocations applies per holder, and not to the whole table.
    pub(super) fn limits_revocations_per_holder(&self) -> bool {
        self.rules() >= 3
    }
}
