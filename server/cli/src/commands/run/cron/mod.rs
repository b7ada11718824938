//! `once --cron`: identifies a run by its scheduled time, so that it succeeds once, however late or
//! often it is triggered.
//!
//! The servers know nothing of cron. They see a periodic job whose run started at its scheduled
//! time, and whose minimum gap is short enough to make the next scheduled time due.

mod schedule;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
mod zone;

use std::time::Duration;

use jiff::{Timestamp, ZonedDateTime};
use raftlock::{Done, Schedule};
use raftlock_proto::limits::KEEP_MAX;

pub use self::schedule::CronSchedule;
use crate::output::durations::unix_ms;

/// The metadata keys that identify a run in its done mark.
pub const CRON_KEY: &str = "cron";
pub const SCHEDULED_KEY: &str = "scheduled";

/// How early a timer may fire, as it does if its clock is ahead of this host's.
const EARLY_MAX: Duration = Duration::from_mins(5);

/// One scheduled run of a job.
#[derive(Clone, Debug)]
pub struct CronRun {
    /// The schedule, without its zone.
    pub fields: String,
    scheduled: ZonedDateTime,
    previous: ZonedDateTime,
    next: ZonedDateTime,
    triggered: Timestamp,
}

/// What a done mark means to a run that it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CronSkip {
    /// This run, or a later one, has succeeded.
    Expected,
    /// This run was due, but was queued behind a slow one, and another waiter did the work.
    Coalesced,
    /// The mark belongs to another job, schedule or time zone.
    Foreign,
}

impl CronRun {
    /// The run that this process was triggered for.
    pub fn triggered_now(schedule: &CronSchedule) -> Result<CronRun, String> {
        let now = now();
        let zone = match &schedule.zone {
            Some(zone) => zone.clone(),
            None => zone::of_host(now)?,
        };
        CronRun::triggered_at(schedule, &now.to_zoned_datetime(zone))
    }

    /// The run of the latest scheduled time, unless the trigger is only a little early for the next.
    fn triggered_at(schedule: &CronSchedule, trigger: &ZonedDateTime) -> Result<CronRun, String> {
        let latest = schedule.latest(trigger)?;
        let upcoming = schedule.after(&latest)?;
        let early_max = EARLY_MAX.min(between(&latest, &upcoming) / 4);
        let is_early = between(trigger, &upcoming) <= early_max;

        let scheduled = if is_early { upcoming } else { latest };
        Ok(CronRun {
            fields: schedule.fields.clone(),
            previous: schedule.before(&scheduled)?,
            next: schedule.after(&scheduled)?,
            scheduled,
            triggered: trigger.timestamp(),
        })
    }

    /// The scheduled time in RFC 3339, with its zone's offset.
    pub fn scheduled_time(&self) -> String {
        rfc_3339(&self.scheduled)
    }

    pub fn next_time(&self) -> String {
        rfc_3339(&self.next)
    }

    pub fn zone_name(&self) -> String {
        zone::name(self.scheduled.time_zone(), self.scheduled.timestamp())
    }

    /// The entries that the run's lock and done mark carry.
    pub fn metadata(&self) -> [(String, String); 2] {
        [
            (CRON_KEY.to_owned(), self.fields.clone()),
            (SCHEDULED_KEY.to_owned(), self.scheduled_time()),
        ]
    }

    /// The time since the scheduled time, or zero before it.
    pub fn age(&self, now: Timestamp) -> Duration {
        now.duration_since(self.scheduled.timestamp()).try_into().unwrap_or_default()
    }

    /// The time until the scheduled time, or zero after it.
    pub fn remaining(&self, now: Timestamp) -> Duration {
        now.duration_until(self.scheduled.timestamp()).try_into().unwrap_or_default()
    }

    /// Whether the trigger was nearer to the next scheduled time, as it often is in a wrong zone.
    pub fn is_late(&self) -> bool {
        self.age(self.triggered) > self.period() / 2
    }

    /// What to tell the servers. The gap is half of the distance to the nearer neighbor, which
    /// leaves the most room for clock skew in both directions.
    pub fn schedule(&self) -> Schedule {
        let gap = between(&self.previous, &self.scheduled).min(self.period()) / 2;
        Schedule::every(self.period()).min_gap(gap)
    }

    /// How long to keep the done mark. It must last until the next scheduled time on every host's
    /// clock. The next run replaces it.
    pub fn retention(&self) -> Duration {
        (2 * self.period()).min(KEEP_MAX)
    }

    /// Classifies the done mark that has stopped this run at `now`.
    pub fn classify(&self, done: &Done, now: Timestamp) -> CronSkip {
        let gap = self.schedule().gap();
        // This is missing if the marked run started after our scheduled time.
        let started_earlier = done.last_run.unwrap_or_default();
        if started_earlier >= gap {
            return CronSkip::Coalesced;
        }

        let is_ours = match done.metadata.get(CRON_KEY) {
            Some(fields) => {
                let scheduled = done.metadata.get(SCHEDULED_KEY).and_then(|time| time.parse().ok());
                fields.eq_ignore_ascii_case(&self.fields)
                    && scheduled >= Some(self.scheduled.timestamp())
            }
            // A host that still uses `--every`, or a client library, has run the job on time. A
            // more frequent job would have left a shorter mark.
            None => {
                let lasts = started_earlier + self.age(now) + done.remaining;
                started_earlier <= EARLY_MAX.min(gap / 2) && lasts >= gap / 2
            }
        };
        if is_ours { CronSkip::Expected } else { CronSkip::Foreign }
    }

    fn period(&self) -> Duration {
        between(&self.scheduled, &self.next).min(KEEP_MAX)
    }
}

/// This host's wall clock, which decides which run is due, but never a lease.
pub fn now() -> Timestamp {
    Timestamp::from_millisecond(unix_ms()).expect("the year is below 10000")
}

fn between(earlier: &ZonedDateTime, later: &ZonedDateTime) -> Duration {
    later.duration_since(earlier).unsigned_abs()
}

fn rfc_3339(time: &ZonedDateTime) -> String {
    time.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string()
}
