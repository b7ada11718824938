//! Checks the schedule of a periodic job, and converts it for the lock table.

use std::time::Duration;

use lock_table::{JobSchedule, Rejection};
use raftlock_proto::limits::{KEEP_MAX, KEEP_MIN};
use raftlock_proto::v1;

/// Validates and converts a request's schedule. `names` is the number of requested locks, and
/// `mode` is the protobuf lock mode.
pub fn convert(
    schedule: Option<v1::Schedule>,
    names: usize,
    mode: i32,
) -> Result<Option<Box<JobSchedule>>, Rejection> {
    let Some(v1::Schedule { period_ms, min_gap_ms, elapsed_ms }) = schedule else {
        return Ok(None);
    };

    let invalid = |field, problem| Err(Rejection::InvalidArgument { field, problem });
    if names != 1 || mode != i32::from(v1::Mode::Exclusive) {
        return invalid("schedule", "can only be used with a single, exclusive lock".to_owned());
    }
    if !(KEEP_MIN..=KEEP_MAX).contains(&Duration::from_millis(period_ms)) {
        return invalid(
            "period_ms",
            format!("must be between 1 second and 366 days, got {period_ms} ms"),
        );
    }
    if min_gap_ms >= period_ms {
        let problem = format!("must be less than the period ({period_ms} ms), got {min_gap_ms} ms");
        return invalid("min_gap_ms", problem);
    }

    let min_gap_ms = if min_gap_ms == 0 { period_ms * 5 / 6 } else { min_gap_ms };
    Ok(Some(Box::new(JobSchedule { period_ms, min_gap_ms, elapsed_ms })))
}

/// Updates the schedule of a request that this server resends after a delay of `waited`.
/// `elapsed_ms` is the time since the client started this run of the job, so it must include
/// that delay.
pub fn after(schedule: Option<v1::Schedule>, waited: Duration) -> Option<v1::Schedule> {
    schedule.map(|schedule| v1::Schedule {
        elapsed_ms: schedule.elapsed_ms.saturating_add(waited.as_millis() as u64),
        ..schedule
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schedule_is_checked_and_gets_the_default_gap() {
        let of =
            |period_ms, min_gap_ms| Some(v1::Schedule { period_ms, min_gap_ms, elapsed_ms: 7 });
        let expected = JobSchedule { period_ms: 6_000, min_gap_ms: 5_000, elapsed_ms: 7 };
        assert_eq!(convert(of(6_000, 0), 1, 0), Ok(Some(Box::new(expected))));
        for (schedule, names, mode, field) in [
            (of(6_000, 0), 2, 0, "schedule"),
            (of(6_000, 0), 1, v1::Mode::Shared.into(), "schedule"),
            (of(999, 0), 1, 0, "period_ms"),
            (of(u64::MAX, 0), 1, 0, "period_ms"),
            (of(6_000, 6_000), 1, 0, "min_gap_ms"),
        ] {
            let error = convert(schedule, names, mode).expect_err(field).to_string();
            assert!(error.contains(field), "{error}");
        }
    }
}
