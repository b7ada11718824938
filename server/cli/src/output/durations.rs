//! Formats durations and times for display.

use std::time::{Duration, SystemTime};

/// Formats a duration for display: in tenths of a second below a minute, otherwise in
/// whole seconds.
pub fn brief(duration: Duration) -> String {
    if duration < Duration::from_secs(60) {
        let tenths = duration.as_millis() / 100;
        return match tenths % 10 {
            0 => format!("{}s", tenths / 10),
            _ => format!("{}.{}s", tenths / 10, tenths % 10),
        };
    }
    const DAY: u64 = 24 * 60 * 60;
    let words = |seconds| humantime::format_duration(Duration::from_secs(seconds)).to_string();
    match duration.as_secs() {
        // Scripts match the output of `lock` and `renew`, in which the longest TTL is "1day".
        seconds @ ..=DAY => words(seconds),
        seconds if seconds % DAY == 0 => format!("{}d", seconds / DAY),
        seconds => format!("{}d {}", seconds / DAY, words(seconds % DAY)),
    }
}

/// Like [`brief`], but with "29days" instead of "29d", for output that scripts match.
pub fn brief_spelled(duration: Duration) -> String {
    if duration.as_secs() < 60 {
        brief(duration)
    } else {
        humantime::format_duration(Duration::from_secs(duration.as_secs())).to_string()
    }
}

/// Formats a duration as a flag value: without spaces, and rounded up to whole seconds.
pub fn brief_word(time: Duration) -> String {
    brief(Duration::from_secs(time.as_millis().div_ceil(1_000).max(1) as u64)).replace(' ', "")
}

/// This machine's wall clock in Unix milliseconds. Only for user input and output, never
/// for leases.
pub fn unix_ms() -> i64 {
    #[allow(clippy::disallowed_methods, reason = "for people")]
    let now = SystemTime::now();
    now.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}

/// Formats the wall clock time `wait` from now, in UTC. Only for display.
pub fn in_utc(wait: Duration) -> String {
    #[allow(clippy::disallowed_methods, reason = "for people")]
    let now = SystemTime::now();
    humantime::format_rfc3339_seconds(now + wait).to_string()
}

/// Like [`brief`], for a millisecond field of a response.
pub fn brief_ms(ms: i64) -> String {
    brief(Duration::from_millis(u64::try_from(ms).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_truncated_for_display() {
        let of = |ms| brief(Duration::from_millis(ms));
        assert_eq!(of(0), "0s");
        assert_eq!(of(29_990), "29.9s");
        assert_eq!(of(30_000), "30s");
        assert_eq!(of(3_661_500), "1h 1m 1s");
        assert_eq!(
            [24, 719, 2_400].map(|hours| of(hours * 3_600_000)),
            ["1day", "29d 23h", "100d"]
        );
    }
}
