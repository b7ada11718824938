//! `raftlock list --stopped DIR --commands`: the commands that restore a lost cluster's limits and
//! done marks in a new one. A *done mark* on a lock records that a job has completed, and keeps it
//! from running again during a retention period.

use std::time::{Duration, UNIX_EPOCH};

use raftlock_proto::limits::KEEP_MIN;
use raftlock_proto::v1::LockSummary;
use raftlock_server::LastState;
use raftlock_server::config::VOTERS_DEFAULT;

use crate::args::values::EVERY_MIN;
use crate::output::durations::brief_word;
use crate::output::{print, shell};

/// How many locks are read at a time.
const PAGE_SIZE: usize = 1_000;

/// The commands, in the order in which they must run. Limits that are looser than the defaults come
/// first, because the done marks may not fit within the defaults. Stricter limits come after the
/// marks, because they could block restoring a mark.
pub fn commands<'a>(state: &'a LastState, prefix: &'a str) -> impl Iterator<Item = String> + 'a {
    let limits = |stricter: bool| {
        let chosen = state
            .changed_limits()
            .into_iter()
            .filter(move |(name, _)| state.is_stricter(name) == stricter);
        chosen.map(|(name, value)| format!("raftlock limits {name} {value}"))
    };

    let next_page = |page: &Vec<LockSummary>| {
        Some(state.locks(prefix, Some(&page.last()?.resource_id), PAGE_SIZE))
    };
    let locks =
        std::iter::successors(Some(state.locks(prefix, None, PAGE_SIZE)), next_page).flatten();
    let marks = locks.filter(|lock| lock.done).filter_map(|lock| done_mark(state, &lock));

    let voters = state.voters().filter(|voters| *voters != VOTERS_DEFAULT);
    // The voter count comes last, because that command fails if too few servers have joined the
    // new cluster.
    limits(false)
        .chain(marks)
        .chain(limits(true))
        .chain(voters.map(|voters| format!("raftlock members voters {voters}")))
}

/// The `raftlock once` flags that restore a done mark's retention period. A periodic job keeps the
/// start time of its last run, so that its next run is due on schedule however long the
/// recovery takes.
fn retention(state: &LastState, lock: &LockSummary) -> String {
    match state.periodic_run(&lock.resource_id) {
        Some((schedule, started)) if schedule.period() >= EVERY_MIN => {
            let exact = |time| humantime::format_duration(time).to_string().replace(' ', "");
            let period = exact(schedule.period());
            let gap = exact(schedule.gap().max(KEEP_MIN));
            format!(
                "--every {period} --min-gap {gap} --started-at {}",
                humantime::format_rfc3339_millis(UNIX_EPOCH + started)
            )
        }
        _ => {
            let remaining = Duration::from_millis(lock.remaining_ms.max(0).cast_unsigned());
            format!("--keep {}", brief_word(remaining))
        }
    }
}

/// Warns about what no command line can express: a NUL character, and a metadata key that is empty
/// or contains `=`.
fn done_mark(state: &LastState, lock: &LockSummary) -> Option<String> {
    let name = &lock.resource_id;
    let omit = |what: String| {
        print::aside(format_args!(
            "warning: the script cannot restore {what}; use the API for that"
        ))
    };

    if name.contains('\0') {
        omit(format!("the done mark of {name:?}"));
        return None;
    }

    let mut command = format!("raftlock once {}", retention(state, lock));
    match lock.owner.contains('\0') {
        true => omit(format!("the owner {:?} of {name:?}", lock.owner)),
        false => command += &format!(" --id={}", shell::word(&lock.owner)),
    }
    for (key, value) in state.metadata(name).iter() {
        let entry = format!("{key}={value}");
        match key.is_empty() || key.contains('=') || entry.contains('\0') {
            true => omit(format!("the metadata key {key:?} of {name:?}")),
            false => command += &format!(" --metadata={}", shell::word(&entry)),
        }
    }

    Some(format!("{command} -- {} true", shell::word(name)))
}
