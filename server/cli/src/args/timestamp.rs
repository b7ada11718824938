//! Parses points in time as people paste them from logs. A time without an offset is in UTC.

use std::ops::RangeInclusive;

use jiff::civil::{self, DateTime};
use jiff::fmt::strtime;
use jiff::tz::Offset;

use super::values;
use crate::output::durations::unix_ms;

const DAY_MS: i64 = 24 * 3600 * 1000;

const UNIX_EPOCH: DateTime = civil::date(1970, 1, 1).at(0, 0, 0, 0);

const WITH_SECONDS: &str = "%Y-%m-%d %H:%M:%S%.f";
const WITHOUT_SECONDS: &str = "%Y-%m-%d %H:%M";

/// What may follow a time: nothing, `Z`, `+0100`, and `+01:00` or `+01`.
const OFFSETS: [&str; 4] = ["", "Z", "%z", "%:::z"];

/// A date, a date and time, a time of day, or a duration before now. Returns Unix time in
/// milliseconds.
pub fn parse(text: &str) -> Result<i64, String> {
    parse_at(text.trim(), unix_ms())
}

/// Like [`parse`], but returns the whole of the last unit that is written: a day, a minute, a second
/// or a fraction of one. A duration is an instant.
pub fn parse_span(text: &str) -> Result<RangeInclusive<i64>, String> {
    let start = parse(text)?;
    Ok(start..=start + (last_unit_ms(text.trim()) - 1))
}

/// The last millisecond of [`parse_span`].
pub fn parse_end(text: &str) -> Result<i64, String> {
    parse_span(text).map(|span| *span.end())
}

fn last_unit_ms(text: &str) -> i64 {
    let has_format = |format| {
        [text, &on_first_day(text)].into_iter().any(|text| in_format(text, format).is_some())
    };

    if has_format(WITH_SECONDS) {
        let fraction = text.split_once(['.', ',']).map_or("", |(_, fraction)| fraction);
        match fraction.bytes().take_while(u8::is_ascii_digit).count() {
            0 => 1_000,
            1 => 100,
            2 => 10,
            _ => 1,
        }
    } else if has_format(WITHOUT_SECONDS) {
        60_000
    } else if date(text).is_some() {
        DAY_MS
    } else {
        1
    }
}

fn on_first_day(time_of_day: &str) -> String {
    format!("1970-01-01 {time_of_day}")
}

fn parse_at(text: &str, now_ms: i64) -> Result<i64, String> {
    if let Some(time) = date_and_time(text).or_else(|| date(text)) {
        return Ok(time);
    }

    // A time of day means its most recent occurrence.
    if let Some(time) = date_and_time(&on_first_day(text)) {
        return Ok(now_ms - (now_ms - time).rem_euclid(DAY_MS));
    }

    // Such a number of seconds would be over 115 days ago.
    if text.parse().is_ok_and(|number: f64| number >= 1e7) {
        return Err("a number means seconds ago, not a Unix time or a date; write a time such as 2026-01-31T02:13:00".to_owned());
    }

    // `0200` and `02.00` look like times of day.
    if let [b'0', b'0'..=b'9', ..] = text.as_bytes()
        && text.parse::<f64>().is_ok()
    {
        return Err("a number means seconds ago; write a time of day as 02:00".to_owned());
    }

    let ago = values::duration(text).map_err(|_| {
        "expected a duration such as 24h, or a time such as 02:13, 2026-01-31 or 2026-01-31T02:13:00+01:00; \
         times are in UTC unless they have a numeric offset"
    })?;
    Ok(now_ms.saturating_sub(i64::try_from(ago.as_millis()).unwrap_or(i64::MAX)))
}

fn date(text: &str) -> Option<i64> {
    date_and_time(&format!("{text} 00:00"))
}

fn date_and_time(text: &str) -> Option<i64> {
    in_format(text, WITH_SECONDS).or_else(|| in_format(text, WITHOUT_SECONDS))
}

fn in_format(text: &str, format: &str) -> Option<i64> {
    // jiff would read `26-03-02` as the year 26.
    if !text.get(..4)?.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    // Java and Python logs have a decimal comma, and Go prints `+0000 UTC`.
    let text = text.to_uppercase().replace(',', ".");
    let text = text.trim_end_matches("UTC").trim_end().replacen('T', " ", 1);

    let with_offset = |offset| strtime::parse(format!("{format} {offset}").trim_end(), &text).ok();
    let parsed = OFFSETS.into_iter().find_map(with_offset)?;

    // Not a `Timestamp`, whose range excludes 9999-12-31.
    let local = parsed.to_datetime().ok()?.duration_since(UNIX_EPOCH);
    let offset = parsed.offset().unwrap_or(Offset::UTC).duration_since(Offset::UTC);
    i64::try_from((local - offset).as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-03-02 10:00:00 UTC.
    const NOW: i64 = 1_772_445_600_000;
    const HOUR: i64 = 3_600_000;

    fn ago(text: &str) -> Result<i64, String> {
        parse_at(text, NOW).map(|at| NOW - at)
    }

    #[test]
    fn a_timestamp_is_a_time_of_day_a_date_or_a_duration() {
        assert_eq!(ago("09:59"), Ok(60_000));
        assert_eq!(ago("10:00:01"), Ok(DAY_MS - 1000), "yesterday");
        assert_eq!(ago("2026-03-01 10:00"), Ok(DAY_MS));
        assert_eq!(ago("2026-03-02"), Ok(10 * HOUR));
        assert_eq!(ago("24h"), Ok(DAY_MS));
        assert_eq!(ago("90"), Ok(90_000));
        assert_eq!(ago("0"), Ok(0));
        assert_eq!(ago("0.5"), Ok(500));
        assert_eq!(ago("05m"), Ok(300_000));
        assert_eq!(ago("2026-3-2 9:00"), Ok(HOUR));
        assert_eq!(parse_at("9999-12-31", NOW), Ok(253_402_214_400_000));
    }

    #[test]
    fn a_time_covers_its_last_written_unit() {
        for (texts, unit_ms) in [
            (&["2026-03-02", " 2026-3-2 "][..], DAY_MS),
            (&["03:12", "3:12", "03:12+01:00", "2026-03-02 03:12", "2026-03-02T03:12Z"], 60_000),
            (&["03:12:00", "03:12:00+01:00", "2026-03-02T03:12:00Z"], 1_000),
            (&["03:12:00.5", "03:12:00,5+0100"], 100),
            (&["03:12:00.123", "2026-03-02T03:12:00.123456Z"], 1),
            (&["5m", "90", "0.5"], 1),
        ] {
            for text in texts {
                let span = parse_span(text).unwrap();
                assert_eq!(span.end() - span.start() + 1, unit_ms, "{text}");
            }
        }
    }

    #[test]
    fn utc_offsets_are_applied() {
        for text in [
            "2026-03-02T09:00:00Z",
            "2026-03-02t09:00:00z",
            "2026-03-02 09:00:00 UTC",
            "2026-03-02 09:00:00 +0000 UTC",
            "2026-03-02T10:00:00+01:00",
            "2026-03-02 10:00 +0100",
            "2026-03-02 10:00:00+01",
            "2026-03-02T14:30:00+05:30",
            "2026-03-01T23:00:00-10:00",
            "10:00+01:00",
        ] {
            assert_eq!(ago(text), Ok(HOUR), "{text}");
        }
        assert_eq!(ago("2026-03-02T10:59:59.487+01:00"), Ok(513));
        assert_eq!(ago("2026-03-02 09:59:59,487"), Ok(513));
    }

    #[test]
    fn invalid_times_and_trailing_text_are_rejected() {
        for text in [
            "",
            "yesterday",
            "25:00",
            "2026-02-30",
            "2026-03-02 10:00:00 CET",
            "2026-03-02T10:00:00.4+01:00x",
        ] {
            assert!(ago(text).is_err(), "{text}");
        }
    }
}
