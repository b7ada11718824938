//! `raftlock once --cron` succeeds once per scheduled time.
//!
//! The schedules are computed from the current time, so that no test waits for one.
//! `server/cli/src/commands/run/cron/` tests the calendar, and long series of triggers.

#![cfg(target_os = "linux")]

use std::process::Command;
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Timestamp, TimestampRound, Unit};
use raftlock_harness::released;
use serde_json::json;

use crate::support::Processes;
use crate::support::cli::{Done, Running, Server, finish, raftlock, until};
use crate::support::shifted_clock::ShiftedClock;

const HOUR: Duration = Duration::from_hours(1);
const PRINT_TIME: &str = "echo $RAFTLOCK_SCHEDULED_TIME";

fn whole_minute(time: Timestamp) -> Timestamp {
    time.round(TimestampRound::new().smallest(Unit::Minute)).expect("a time")
}

/// A daily schedule that includes `time`.
fn daily_at(time: Timestamp) -> String {
    time.strftime("CRON_TZ=UTC %M %H * * *").to_string()
}

/// The line that [`PRINT_TIME`] prints for `time`.
fn printed(time: Timestamp) -> String {
    time.strftime("%FT%T+00:00\n").to_string()
}

fn hours_ago(hours: u32) -> Timestamp {
    whole_minute(Timestamp::now() - HOUR * hours)
}

fn job(server: &Server, schedule: &str, script: &str) -> Command {
    server.command(["once", "job", "--cron", schedule, "--", "sh", "-c", script])
}

#[track_caller]
fn assert_skipped_silently(done: Done) {
    let done = done.exits(0);
    assert_eq!(done.stdout + &done.stderr, "");
}

#[test]
fn a_job_succeeds_once_for_its_scheduled_time_until_its_mark_is_revoked() {
    let server = Server::start();
    let scheduled = hours_ago(6);
    let trigger = |script| finish(job(&server, &daily_at(scheduled), script));

    trigger("exit 3").exits(3);
    let ran = trigger(PRINT_TIME).exits(0);
    assert_eq!((ran.stdout, ran.stderr), (printed(scheduled), String::new()));
    assert_skipped_silently(trigger(PRINT_TIME));

    let lock = server.run(["get", "job", "--json"]).exits(0).json();
    let fields = scheduled.strftime("%M %H * * *").to_string();
    let metadata = json!({ "cron": fields, "scheduled": printed(scheduled).trim() });
    assert_eq!(lock["holders"][0]["metadata"], metadata);

    server.run(["revoke", "job"]).exits(0);
    assert_eq!(trigger(PRINT_TIME).exits(0).stdout, printed(scheduled));
}

#[test]
fn a_late_run_names_its_scheduled_time_and_zone() {
    let server = Server::start();
    let zone = TimeZone::get("Asia/Kolkata").expect("a zone");
    let scheduled = hours_ago(13).to_zoned_datetime(zone);
    let schedule = scheduled.strftime("CRON_TZ=Asia/Kolkata %M %H * * *").to_string();
    let time = scheduled.strftime("%FT%T+05:30").to_string();

    let ran = finish(job(&server, &schedule, PRINT_TIME)).exits(0);
    assert_eq!(ran.stderr.lines().count(), 1, "{ran:?}");
    assert_eq!(ran.complains(&["late", &time, "Asia/Kolkata"]).stdout.trim(), time);
}

#[test]
fn an_early_timer_waits_for_the_scheduled_time_without_the_lock() {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("a directory"));

    let scheduled = whole_minute(Timestamp::now() + Duration::from_mins(4));
    let mut waiting = Running::start(job(&server, &daily_at(scheduled), "true"));

    // This host's clock is three seconds before the scheduled time.
    let clock = ShiftedClock::set_to(scheduled - Duration::from_secs(3), dir.path());
    let mut early = job(&server, &daily_at(scheduled), &format!("{PRINT_TIME}; date +%s"));
    clock.apply(&mut early);
    let output = finish(early).exits(0).stdout;

    let started = output.strip_prefix(&printed(scheduled)).expect(&output).trim();
    assert!(started.parse::<i64>().expect("a number") >= scheduled.as_second(), "{output}");

    waiting.signal(libc::SIGTERM);
    assert_eq!(waiting.wait().code(), Some(143));
}

#[test]
fn of_the_runs_that_queue_behind_a_slow_one_the_oldest_runs_and_the_rest_are_coalesced() {
    let server = Server::start();
    server.run(["lock", "job", "--ttl=1h"]).exits(0);

    // Both schedules are hourly around their latest time, like two triggers of one hourly job.
    let queue = |hours: u32, place: u64| {
        let latest = hours_ago(hours);
        let hours = [latest - HOUR, latest].map(|time| time.strftime("%H").to_string()).join(",");
        let schedule = format!("CRON_TZ=UTC {} {hours} * * *", latest.strftime("%M"));
        let run = Running::start(job(&server, &schedule, "echo ran >&2"));
        until("it waits", || server.run(["get", "job", "--json"]).json()["queue_length"] == place);
        run
    };
    let mut oldest = queue(2, 1);
    let mut later = queue(1, 2);
    server.run(["unlock", "job"]).exits(0);

    assert_eq!([oldest.wait().code(), later.wait().code()], [Some(0); 2]);
    assert_eq!(oldest.rest(), "ran");
    let warning = later.rest();
    assert!(warning.contains("coalesced") && warning.lines().count() == 1, "{warning}");
}

#[test]
fn the_mark_of_another_schedule_is_an_error_that_names_both() {
    let server = Server::start();
    let [old, new] = [hours_ago(3), hours_ago(1)].map(daily_at);
    finish(job(&server, &old, "true")).exits(0);

    let [old_fields, new_fields] = [&old, &new].map(|text| text.trim_start_matches("CRON_TZ=UTC "));
    let skipped = finish(job(&server, &new, "echo ran")).exits(1);
    assert_eq!(skipped.complains(&[old_fields, new_fields, "raftlock revoke job"]).stdout, "");
}

#[test]
fn every_and_cron_can_share_a_job() {
    let server = Server::start();
    let scheduled = hours_ago(1);
    let started_at = format!("--started-at={scheduled}");
    let every = || server.run(["once", "job", "--every=1d", &started_at, "--", "echo", "ran"]);
    let cron = || finish(job(&server, &daily_at(scheduled), "echo ran"));

    assert_eq!(every().exits(0).stdout, "ran\n");
    assert_skipped_silently(cron());

    server.run(["revoke", "job"]).exits(0);
    assert_eq!(cron().exits(0).stdout, "ran\n");
    assert_skipped_silently(every());
}

#[test]
fn a_mark_survives_a_backup_and_the_next_scheduled_time_replaces_it() {
    let (old, new) = (Server::start(), Server::start());
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("marks").display().to_string();
    let schedule = daily_at(hours_ago(20));
    finish(job(&old, &schedule, "true")).exits(0);

    old.run(["backup", &file]).exits(0);
    new.run(["restore", &file]).exits(0);

    assert_skipped_silently(finish(job(&new, &schedule, "echo ran")));
    assert_eq!(finish(job(&new, &daily_at(hours_ago(1)), "echo ran")).exits(0).stdout, "ran\n");
}

#[test]
fn a_zone_variable_that_differs_from_the_hosts_zone_requires_the_prefix() {
    let server = Server::start();
    // No host is in this zone.
    let elsewhere = "XYZ-11:17";
    for variable in ["TZ", "CRON_TZ"] {
        let mut unclear = job(&server, "@daily", "echo ran");
        unclear.env(variable, elsewhere);
        assert_eq!(finish(unclear).exits(2).complains(&[variable, "'CRON_TZ="]).stdout, "");
    }

    let scheduled = hours_ago(1);
    let mut clear = job(&server, &daily_at(scheduled), PRINT_TIME);
    clear.env("TZ", elsewhere);
    assert_eq!(finish(clear).exits(0).stdout, printed(scheduled));
}

#[test]
fn a_mistake_in_the_flags_exits_with_2_and_names_the_cause() {
    let mistakes: [(&[&str], &str); 7] = [
        (&["--cron", "0", "2", "a.txt", "b.txt"], "in quotes"),
        (&["--cron", "CRON_TZ=UTC 0 2 30 2 *"], "no date matches"),
        (&["--cron", "@reboot"], "no scheduled time"),
        (&["--cron", "CRON_TZ=UTC @daily", "--metadata=scheduled=now"], "\"scheduled\""),
        (&["--cron", "@daily", "--every=1d"], "cannot be used with"),
        (&["--cron", "@daily", "--started-at=1h"], "cannot be used with"),
        (&[], "--cron"),
    ];
    for (flags, cause) in mistakes {
        let line = [&["once", "job"], flags, &["--", "echo", "ran"]].concat();
        assert_eq!(finish(raftlock(line)).exits(2).complains(&[cause]).stdout, "");
    }
}

#[test]
fn a_new_server_starts_with_the_variables_of_a_job() {
    let server = Server::with(|serve| {
        serve.env("RAFTLOCK_SCHEDULED_TIME", "2027-01-09T02:00:00+00:00");
        serve.env("RAFTLOCK_ID", "web-1:7").env("RAFTLOCK_GENERATED_ID", "web-1:7");
    });
    assert!(!server.logs("http=").contains("unknown environment variables"));
}

#[tokio::test]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn the_previous_releases_servers_run_a_job_once() {
    let cluster = Processes::start_binary(1, &[], released::program()).await;
    let trigger = |scheduled| {
        let mut once =
            raftlock(["once", "job", "--cron", &daily_at(scheduled), "sh", "-c", PRINT_TIME]);
        once.env("RAFTLOCK_ENDPOINTS", cluster.endpoints());
        finish(once)
    };

    for scheduled in [hours_ago(20), hours_ago(1)] {
        assert_eq!(trigger(scheduled).exits(0).stdout, printed(scheduled));
        assert_skipped_silently(trigger(scheduled));
    }
}
