//! The time zone of a schedule that names none.

use std::ffi::OsStr;

use jiff::Timestamp;
use jiff::civil::date;
use jiff::tz::TimeZone;

/// Debian's cron ignores both variables, and cronie obeys `CRON_TZ`.
const VARIABLES: [&str; 2] = ["TZ", "CRON_TZ"];

/// Returns the host's zone. Fails if a variable names a different one, because we cannot tell which
/// of the two the scheduler has used.
pub fn of_host(now: Timestamp) -> Result<TimeZone, String> {
    let host = system_zone(None);

    for variable in VARIABLES {
        let Some(value) = std::env::var_os(variable) else { continue };
        if !value.is_empty() && !have_same_offsets(&host, &system_zone(Some(&value)), now) {
            return Err(format!(
                "{variable} is {}, but this host's time zone is {}, and schedulers differ in which they use; \
                 start the schedule with your scheduler's zone, as in --cron 'CRON_TZ=Europe/Berlin 0 2 * * *'",
                value.display(),
                name(&host, now)
            ));
        }
    }
    Ok(host)
}

/// The zone's IANA name, or else its UTC offset at `time`.
pub fn name(zone: &TimeZone, time: Timestamp) -> String {
    zone.iana_name().map_or_else(|| format!("UTC{}", zone.to_offset(time)), str::to_owned)
}

/// The zone that the C library would use with this value of `TZ`.
fn system_zone(tz: Option<&OsStr>) -> TimeZone {
    TimeZone::try_system_with_tz_env(tz.map(OsStr::as_encoded_bytes)).unwrap_or(TimeZone::UTC)
}

/// Compares both winter and summer, so that a job does not start to fail when the clocks change.
pub(super) fn have_same_offsets(one: &TimeZone, other: &TimeZone, now: Timestamp) -> bool {
    let year = TimeZone::UTC.to_datetime(now).year();
    [1, 7].into_iter().all(|month| {
        let day = date(year, month, 1).at(0, 0, 0, 0);
        let time = TimeZone::UTC.to_timestamp(day).expect("the year is that of a timestamp");
        one.to_offset(time) == other.to_offset(time)
    })
}
