//! The limits that the lock table checks when it applies a command. They are replicated.
//!
//! A cluster's first command sets the limits, and only commands change them. The lock table never
//! falls back to defaults: the leader of a new cluster explicitly proposes [`Limits::standard`].

use crate::types::{NAME_BYTES_CEILING, OWNER_BYTES_CEILING, REQUEST_ID_BYTES_CEILING, Rejection};

/// Hard upper bound on the lock names in one request. Bounds the work per command and the size of a
/// snapshot record.
pub const NAMES_PER_REQUEST_CEILING: u64 = 64;
/// Hard upper bound on the size of metadata, in bytes. Bounds the size of a snapshot record.
pub const METADATA_BYTES_CEILING: u64 = 65_536;
/// Hard upper bound on [`Limits::ticket_window`]. Bounds the number of finished requests that the
/// table remembers per session.
pub const TICKET_WINDOW_CEILING: u64 = 65_536;

/// Shortest retention period of a done mark, in milliseconds. A done mark keeps a lock unavailable
/// after its work is finished.
pub const KEEP_MS_MIN: u64 = 1_000;
/// Longest retention period of a done mark, in milliseconds: 366 days, enough for a yearly job.
pub const KEEP_MS_MAX: u64 = 366 * 24 * 3600 * 1000;

/// Cluster-wide limits, checked whenever a command is applied. The ranges are those that
/// `raftlock limits` accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum length of a lock name, in bytes. Range: 1 to 512.
    pub name_bytes_max: u64,
    /// Maximum length of an owner name (`client_id` in unary calls), in bytes. Range: 1 to 256.
    pub owner_bytes_max: u64,
    /// Maximum length of a request ID, in bytes. Range: 1 to 256. Below 16, a `Lock` without a
    /// request ID is rejected.
    pub request_id_bytes_max: u64,
    /// Maximum size of a lock request's metadata, in bytes, counting keys and values. Range:
    /// 0 to 4096.
    pub metadata_bytes_max: u64,
    /// Shortest TTL that a client can request, in milliseconds. Range: 1000 to `ttl_ms_max`.
    pub ttl_ms_min: u64,
    /// Longest TTL that a client can request, in milliseconds. Range: `ttl_ms_min` to 86400000
    /// (24 hours).
    pub ttl_ms_max: u64,
    /// Maximum number of waiters for one lock. Further requests to wait fail with `QUEUE_FULL`.
    pub waiters_per_lock_max: u64,
    /// Maximum number of locks that one session can hold and wait for, combined. Further requests
    /// fail with `LIMIT_REACHED`.
    pub locks_per_session_max: u64,
    /// Maximum number of sessions in the cluster. Each unary call that holds or waits for a lock
    /// counts as a session, and so does each done mark. Done marks can use at most half of this
    /// limit. Further sessions fail with `LIMIT_REACHED`.
    pub sessions_max: u64,
    /// Maximum number of distinct locks in the cluster that are held, waited for or marked done.
    /// Requests for further locks fail with `LIMIT_REACHED`.
    pub locks_max: u64,
    /// Maximum number of locks that one request can acquire together. Range: 1 to 64.
    pub names_per_request_max: u64,
    /// How far a session's newest ticket (request number) can be ahead of the tickets that the
    /// client has acknowledged. Requests beyond the window fail with `TICKET_GAP`. Range:
    /// 1 to 65536.
    pub ticket_window: u64,
    /// Longest time that one unary call can wait for a lock, in milliseconds. Requests on a session
    /// stream can wait indefinitely. Range: 0 to 600000 (10 minutes).
    pub wait_ms_max: u64,
    /// Maximum estimated memory of the lock table on each server, in bytes. At the limit, new locks
    /// and sessions fail with `LIMIT_REACHED`, while renewals and releases still work, except that
    /// a release cannot set a done mark. Done marks can use at most half of this limit. Give each
    /// server twice this much memory, because it holds two copies of the table while loading a
    /// snapshot. Range: 1 or more.
    pub table_bytes_max: u64,
}

/// Pairs each field of `Limits` with its name. Fails to compile if a field is missing from
/// the list.
macro_rules! by_name {
    ($limits:expr, $($field:ident)+) => {{
        let Limits { $($field),+ } = $limits;
        [$((stringify!($field), $field)),+]
    }};
}

impl Limits {
    /// Returns the default limits of a new cluster.
    pub fn standard() -> Self {
        Self {
            name_bytes_max: 512,
            owner_bytes_max: 256,
            request_id_bytes_max: 256,
            metadata_bytes_max: 4096,
            ttl_ms_min: 1000,
            ttl_ms_max: 24 * 3600 * 1000,
            waiters_per_lock_max: 100_000,
            locks_per_session_max: 1_000_000,
            sessions_max: 1_000_000,
            locks_max: 20_000_000,
            names_per_request_max: 64,
            ticket_window: 65_536,
            wait_ms_max: 600_000,
            // About four million locks without metadata. A server needs twice this much memory,
            // which even a small machine has.
            table_bytes_max: 1 << 30,
        }
    }

    /// Returns each limit with its name. Limits are encoded in this order, so add new ones at
    /// the end.
    pub fn by_name(&mut self) -> [(&'static str, &mut u64); 14] {
        by_name!(
            self, name_bytes_max owner_bytes_max request_id_bytes_max metadata_bytes_max ttl_ms_min
            ttl_ms_max waiters_per_lock_max locks_per_session_max sessions_max locks_max
            names_per_request_max ticket_window wait_ms_max table_bytes_max
        )
    }
}

/// The replicated settings of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The limits that every command is checked against.
    pub limits: Limits,
    /// The target number of voters for the membership controller. Must be odd.
    pub voters: u32,
}

impl Settings {
    /// Validates the settings. The error names the invalid field and its bounds.
    pub fn check(&self) -> Result<(), Rejection> {
        let limits = &self.limits;
        let bounds = [
            ("name_bytes_max", limits.name_bytes_max, 1, NAME_BYTES_CEILING as u64),
            ("owner_bytes_max", limits.owner_bytes_max, 1, OWNER_BYTES_CEILING as u64),
            (
                "request_id_bytes_max",
                limits.request_id_bytes_max,
                1,
                REQUEST_ID_BYTES_CEILING as u64,
            ),
            ("metadata_bytes_max", limits.metadata_bytes_max, 0, METADATA_BYTES_CEILING),
            ("ttl_ms_min", limits.ttl_ms_min, 1, limits.ttl_ms_max),
            ("names_per_request_max", limits.names_per_request_max, 1, NAMES_PER_REQUEST_CEILING),
            ("ticket_window", limits.ticket_window, 1, TICKET_WINDOW_CEILING),
            ("table_bytes_max", limits.table_bytes_max, 1, u64::MAX),
        ];
        for (field, value, min, max) in bounds {
            if !(min..=max).contains(&value) {
                return Err(Rejection::invalid(
                    field,
                    format!("must be between {min} and {max}, got {value}"),
                ));
            }
        }

        if self.voters.is_multiple_of(2) {
            return Err(Rejection::invalid("voters", format!("must be odd, got {}", self.voters)));
        }
        Ok(())
    }
}

pub(crate) fn check_len(field: &'static str, len: u64, max: u64) -> Result<(), Rejection> {
    if len <= max {
        return Ok(());
    }
    Err(Rejection::invalid(field, format!("must be at most {max} bytes, got {len}")))
}
