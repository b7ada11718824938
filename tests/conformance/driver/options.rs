//! Parses the `KEY=VALUE` options of a driver command into a lock request.

use std::time::{Duration, SystemTime};

use anyhow::{Context, bail};
use raftlock::{Client, LockBuilder, Schedule};

/// A lock request, and the options that only jobs use.
pub struct Request {
    pub lock: LockBuilder,
    pub keep: Duration,
    pub schedule: Schedule,
    pub is_stubborn: bool,
}

pub fn millis(text: &str) -> anyhow::Result<Duration> {
    Ok(Duration::from_millis(text.parse()?))
}

#[allow(clippy::disallowed_methods, reason = "a scheduled time is a wall clock time")]
pub fn request(client: &Client, names: &str, options: &[&str]) -> anyhow::Result<Request> {
    let mut lock = client.lock_all(names.split(','));
    let (mut keep, mut period, mut gap) = (Duration::ZERO, Duration::ZERO, None);
    let mut started_at = None;
    for option in options {
        match option.split_once('=').context("an option is KEY=VALUE")? {
            ("ttl", ms) => lock = lock.ttl(millis(ms)?),
            ("wait", ms) => lock = lock.wait(millis(ms)?),
            ("delay", ms) => lock = lock.lock_delay(millis(ms)?),
            ("max", ms) => lock = lock.max_hold(millis(ms)?),
            ("renew", flag) => lock = lock.auto_renew(flag != "0"),
            ("shared", _) => lock = lock.shared(),
            ("permits", permits) => {
                let (permits, capacity) =
                    permits.split_once('/').context("permits are N/CAPACITY")?;
                lock = lock.permits(permits.parse()?, capacity.parse()?);
            }
            ("meta", entry) => {
                let (key, value) = entry.split_once(':').context("metadata is KEY:VALUE")?;
                lock = lock.metadata(key, value);
            }
            ("stubborn" | "quiet" | "background", _) => {}
            ("age", ms) => started_at = Some(SystemTime::now() - millis(ms)?),
            ("keep", ms) => keep = millis(ms)?,
            ("period", ms) => period = millis(ms)?,
            ("gap", ms) => gap = Some(millis(ms)?),
            _ => bail!("unknown option {option:?}"),
        }
    }
    let schedule = Schedule::every(period);
    let schedule = gap.map_or(schedule, |gap| schedule.min_gap(gap));
    let schedule = started_at.map_or(schedule, |time| schedule.started_at(time));
    Ok(Request { lock, keep, schedule, is_stubborn: options.contains(&"stubborn=1") })
}
