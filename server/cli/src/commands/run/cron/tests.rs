//! Tests which run a trigger belongs to, and which schedules are accepted.

use jiff::tz::TimeZone;

use super::*;

/// Parses a time such as `2027-03-28T02:00+01:00`, or one in UTC without the offset.
pub(super) fn time(text: &str) -> Timestamp {
    text.parse().or_else(|_| format!("{text}Z").parse()).expect("a time")
}

/// The run of a trigger on a host in UTC.
pub(super) fn run_at(schedule: &str, trigger: Timestamp) -> Result<CronRun, String> {
    let schedule = CronSchedule::parse(schedule)?;
    let zone = schedule.zone.clone().unwrap_or(TimeZone::UTC);
    CronRun::triggered_at(&schedule, &trigger.to_zoned_datetime(zone))
}

fn scheduled(schedule: &str, trigger: &str) -> String {
    run_at(schedule, time(trigger)).expect("it is valid").scheduled_time()
}

/// The runs of a trigger every minute, during the six hours from `start`.
fn runs_from(schedule: &str, start: &str) -> Vec<String> {
    let triggers = (0..360).map(|minutes| time(start) + Duration::from_mins(minutes));
    let runs = triggers.map(|trigger| run_at(schedule, trigger).expect("it is valid"));
    let mut times: Vec<String> = runs
        .filter(|run| run.scheduled.timestamp() >= time(start))
        .map(|run| run.scheduled_time()[11..].replace(":00+", "+"))
        .collect();
    times.dedup();
    times
}

/// Midnight in Berlin, before the clocks change.
const SPRING: &str = "2027-03-28T00:00+01:00";
const AUTUMN: &str = "2027-10-31T00:00+02:00";

#[test]
fn a_trigger_belongs_to_the_latest_scheduled_time() {
    for trigger in ["2027-01-09T02:00", "2027-01-09T02:00:00.999", "2027-01-10T01:54"] {
        assert_eq!(scheduled("0 2 * * *", trigger), "2027-01-09T02:00:00+00:00", "{trigger}");
    }
}

#[test]
fn a_timer_may_be_five_minutes_or_a_quarter_of_the_interval_early() {
    let early = run_at("0 2 * * *", time("2027-01-10T01:56")).expect("it is valid");
    assert_eq!(early.scheduled_time(), "2027-01-10T02:00:00+00:00");
    assert_eq!(early.remaining(time("2027-01-10T01:56")), Duration::from_mins(4));

    assert_eq!(scheduled("* * * * *", "2027-01-09T02:00:44"), "2027-01-09T02:00:00+00:00");
    assert_eq!(scheduled("* * * * *", "2027-01-09T02:00:45"), "2027-01-09T02:01:00+00:00");
}

#[test]
fn a_run_is_late_after_half_of_its_period() {
    let is_late = |trigger| run_at("0 2 * * *", time(trigger)).expect("it is valid").is_late();
    assert!(!is_late("2027-01-09T14:00") && !is_late("2027-01-10T01:56"));
    assert!(is_late("2027-01-09T14:01"));
}

#[test]
fn a_fixed_time_runs_once_when_the_clocks_change() {
    assert_eq!(runs_from("CRON_TZ=Europe/Berlin 30 2 * * *", SPRING), ["03:00+02:00"]);
    assert_eq!(runs_from("CRON_TZ=Europe/Berlin 30 2 * * *", AUTUMN), ["02:30+02:00"]);

    let twice = "CRON_TZ=Europe/Berlin 30 2,4 * * *";
    assert_eq!(runs_from(twice, SPRING), ["03:00+02:00", "04:30+02:00"]);
    assert_eq!(runs_from(twice, AUTUMN), ["02:30+02:00", "04:30+01:00"]);
}

#[test]
fn an_hourly_job_follows_the_clock() {
    for schedule in ["CRON_TZ=Europe/Berlin 0 * * * *", "CRON_TZ=Europe/Berlin @hourly"] {
        assert_eq!(runs_from(schedule, SPRING)[1..3], ["01:00+01:00", "03:00+02:00"]);
        assert_eq!(
            runs_from(schedule, AUTUMN)[2..5],
            ["02:00+02:00", "02:00+01:00", "03:00+01:00"]
        );
    }
}

#[test]
fn zones_differ_if_they_do_in_winter_or_in_summer() {
    let are_same = |one, other| {
        let [one, other] = [one, other].map(|name| TimeZone::get(name).expect("a zone"));
        zone::have_same_offsets(&one, &other, time("2027-01-09T00:00"))
    };
    assert!(are_same("Europe/Berlin", "Europe/Paris") && are_same("UTC", "Etc/UTC"));
    assert!(!are_same("Europe/London", "UTC") && !are_same("Europe/Berlin", "Africa/Cairo"));
}

#[test]
fn schedules_are_accepted_as_people_type_them() {
    // A Saturday.
    let trigger = "2027-01-09T12:34";
    for (schedule, expected) in [
        ("@daily", "2027-01-09T00:00:00+00:00"),
        ("@Weekly", "2027-01-03T00:00:00+00:00"),
        ("  0  2\t* * Mon-fri ", "2027-01-08T02:00:00+00:00"),
        ("0 2 1 DEC *", "2026-12-01T02:00:00+00:00"),
        ("00 02 * * 7", "2027-01-03T02:00:00+00:00"),
        ("0/10 * * * *", "2027-01-09T12:30:00+00:00"),
        ("0 2 L * *", "2026-12-31T02:00:00+00:00"),
        ("0 2 1 * thu", "2027-01-07T02:00:00+00:00"),
        ("0 2 29 2 *", "2024-02-29T02:00:00+00:00"),
        ("CRON_TZ=\"Europe/Berlin\" 0 2 * * *", "2027-01-09T02:00:00+01:00"),
        ("CRON_TZ=asia/kolkata  0 2 * * *", "2027-01-09T02:00:00+05:30"),
    ] {
        assert_eq!(scheduled(schedule, trigger), expected, "{schedule}");
    }
}

#[test]
fn an_invalid_schedule_gets_an_error_that_names_the_cause() {
    for (schedule, cause) in [
        ("", "quotes"),
        ("0", "quotes"),
        ("CRON_TZ=Europe/Berlin", "quotes"),
        ("@reboot", "@reboot has no scheduled time"),
        ("@every 5m", "@hourly"),
        ("0 0 2 * * *", "got 6; omit the seconds"),
        ("30 6 * *", "got 4; write * for each field"),
        ("0 2 * * 1, 2", "spaces after the commas"),
        ("‘0", "curly quotes"),
        ("H 2 * * *", "invalid minute \"H\""),
        ("0~30 2 * * *", "invalid minute \"0~30\""),
        ("6 30 * * *", "invalid hour \"30\"; expected 0-23"),
        ("0 2 * * Monday-Friday", "expected 0-7 or sun-sat"),
        ("0 2 30 2 *", "no date matches"),
        ("CRON_TZ=Berlin 0 2 * * *", "unknown time zone \"Berlin\""),
        ("TZ=Europe/Berlin 0 2 * * *", "CRON_TZ="),
        ("CRON_TZ = Europe/Berlin 0 2 * * *", "time zone first"),
        ("Europe/Berlin 0 2 * * *", "time zone first"),
        ("0 2 * * * UTC", "time zone first"),
    ] {
        let error = run_at(schedule, time("2027-01-09T12:34")).expect_err(schedule);
        assert!(error.contains(cause), "{schedule}: {error}");
    }
}
