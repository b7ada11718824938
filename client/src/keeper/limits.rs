//! Validates request arguments against the cluster's limits, so that the client can report a
//! mistake without sending a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raftlock_proto::limits::{
    KEEP_MAX, KEEP_MIN, LOCK_DELAY_MAX, METADATA_BYTES_MAX, NAME_BYTES_MAX, NAMES_MAX,
    OWNER_BYTES_MAX, REASON_BYTES_MAX, TTL_MAX, TTL_MIN,
};

use crate::error::Error;
use crate::info::Mode;
use crate::schedule::Schedule;
use crate::session::lease::LeaseTerms;

pub(crate) fn names(names: &[String]) -> Result<(), Error> {
    let count = names.len();
    check((1..=NAMES_MAX).contains(&count), || {
        format!("a request must have between 1 and {NAMES_MAX} lock names, got {count}")
    })?;
    for name in names {
        text("lock name", name, NAME_BYTES_MAX)?;
    }
    let are_distinct = count == 1 || names.iter().collect::<BTreeSet<_>>().len() == count;
    check(are_distinct, || "a request must not contain duplicate lock names".into())
}

pub(crate) fn prefix(prefix: &str) -> Result<(), Error> {
    let bytes = prefix.len();
    check(bytes <= NAME_BYTES_MAX, || {
        format!("prefix must be at most {NAME_BYTES_MAX} bytes, got {bytes}")
    })
}

pub(crate) fn owner(owner: &str) -> Result<(), Error> {
    text("owner", owner, OWNER_BYTES_MAX)
}

pub(crate) fn ttl(ttl: Duration) -> Result<(), Error> {
    check((TTL_MIN..=TTL_MAX).contains(&ttl), || {
        format!("TTL must be between 1s and 24h, got {ttl:?}")
    })
}

pub(crate) fn max_hold(limit: Option<Duration>) -> Result<(), Error> {
    check(limit != Some(Duration::ZERO), || "maximum hold time must be above 0s, got 0s".into())
}

/// `None` if the duration is so long that it counts as unlimited.
pub(crate) fn finite(duration: Duration) -> Option<Duration> {
    const TEN_YEARS: Duration = Duration::from_hours(10 * 365 * 24);
    (duration <= TEN_YEARS).then_some(duration)
}

pub(crate) fn terms(LeaseTerms { ttl, lock_delay }: LeaseTerms) -> Result<(), Error> {
    check(lock_delay <= LOCK_DELAY_MAX, || {
        format!("lock delay must be at most 60s, got {lock_delay:?}")
    })?;
    self::ttl(ttl)?;
    let both = ttl + lock_delay;
    check(both <= TTL_MAX, || format!("TTL plus lock delay must be at most 24h, got {both:?}"))
}

/// Validates how long a lock stays marked done. Public for the Python package; not part of the
/// stable API.
pub fn keep(keep: Duration) -> Result<(), Error> {
    let is_valid = (KEEP_MIN..=KEEP_MAX).contains(&keep);
    check(is_valid, || {
        format!("retention period (keep) must be between 1s and 366 days, got {keep:?}")
    })
}

pub(crate) fn schedule(schedule: Schedule) -> Result<(), Error> {
    let period = schedule.period();
    check((KEEP_MIN..=KEEP_MAX).contains(&period), || {
        format!("period must be between 1s and 366 days, got {period:?}")
    })?;

    let gap = schedule.gap();
    check((1..period.as_millis()).contains(&gap.as_millis()), || {
        format!(
            "minimum gap must be at least 1ms and less than the period ({period:?}), got {gap:?}"
        )
    })
}

/// Validates the reason for a revocation, which may be empty.
pub(crate) fn reason(reason: &str) -> Result<(), Error> {
    if reason.is_empty() { Ok(()) } else { text("reason", reason, REASON_BYTES_MAX) }
}

pub(crate) fn mode(mode: Mode) -> Result<(), Error> {
    let Mode::Permits { permits, capacity } = mode else { return Ok(()) };
    check((1..=capacity).contains(&permits), || {
        format!("permits must be between 1 and the capacity ({capacity}), got {permits}")
    })
}

pub(crate) fn metadata(metadata: &BTreeMap<String, String>) -> Result<(), Error> {
    let bytes: usize = metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
    check(bytes <= METADATA_BYTES_MAX, || {
        format!("metadata must be at most {METADATA_BYTES_MAX} bytes, got {bytes}")
    })
}

/// Rounds a TTL down to whole milliseconds, the protocol's unit, so that the client never counts a
/// longer lease than it requested.
pub(crate) fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(duration.as_millis() as u64)
}

fn text(what: &str, text: &str, bytes_max: usize) -> Result<(), Error> {
    let bytes = text.len();
    check((1..=bytes_max).contains(&bytes), || {
        format!("{what} must be between 1 and {bytes_max} bytes, got {bytes}")
    })?;
    match text.chars().find(|&c| is_forbidden(c)) {
        Some(c) => {
            Err(Error::InvalidArgument(format!("{what} must not contain U+{:04X}", u32::from(c))))
        }
        None => Ok(()),
    }
}

/// Characters that could manipulate a log line or a terminal, and Unicode noncharacters.
fn is_forbidden(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{061C}' | '\u{200E}' | '\u{200F}' | '\u{2028}'..='\u{202E}' | '\u{2066}'..='\u{2069}'
        )
        || matches!(c, '\u{FDD0}'..='\u{FDEF}')
        || u32::from(c) & 0xFFFE == 0xFFFE
}

/// Fails with the message from `text` unless `is_valid` is true.
fn check(is_valid: bool, text: impl FnOnce() -> String) -> Result<(), Error> {
    is_valid.ok_or_else(|| Error::InvalidArgument(text()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_in_bytes_and_free_of_control_characters() {
        for good in ["a", "../x", "'; DROP", "%s", "zahlung:ü", &"x".repeat(512)] {
            assert!(names(&[good.to_owned()]).is_ok(), "{good:?}");
        }
        let long = "x".repeat(513);
        let wide = "ü".repeat(257);
        for bad in [
            "", "a\nb", "\0", "\u{7f}", "\u{85}", "\u{2028}", "\u{202e}", "\u{fffe}", "\u{fdd0}",
            &long, &wide,
        ] {
            assert!(names(&[bad.to_owned()]).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_request_needs_1_to_64_distinct_lock_names() {
        let many = |n: usize| (0..n).map(|i| i.to_string()).collect::<Vec<_>>();
        assert!(names(&many(64)).is_ok());
        assert!(names(&many(65)).is_err());
        assert!(names(&[]).is_err());
        assert!(names(&["a".into(), "a".into()]).is_err());
    }

    #[test]
    fn ttls_permits_and_metadata_have_bounds() {
        assert!(ttl(Duration::from_millis(999)).is_err());
        assert!(ttl(TTL_MIN).is_ok() && ttl(TTL_MAX).is_ok());
        assert!(ttl(TTL_MAX + Duration::from_millis(1)).is_err());
        assert!(mode(Mode::Permits { permits: 3, capacity: 3 }).is_ok());
        assert!(mode(Mode::Permits { permits: 0, capacity: 3 }).is_err());
        assert!(mode(Mode::Permits { permits: 4, capacity: 3 }).is_err());
        assert!(metadata(&BTreeMap::from([("k".into(), "x".repeat(4095))])).is_ok());
        assert!(metadata(&BTreeMap::from([("k".into(), "x".repeat(4096))])).is_err());
    }
}
