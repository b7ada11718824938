//! Reports a failed acquire to the event hook, the log and the acquire's span.

use std::sync::Arc;
use std::time::Duration;

use tracing::level_filters::LevelFilter;

use crate::error::Error;
use crate::events::FailureKind;
use crate::keeper::{KeeperCommand, KeeperHandle};
use crate::net::wire::{LockArguments, WaitLimit};
use crate::session::lease::BootTime;

/// What to remember of an acquire, in case it fails.
pub(super) struct Attempt {
    /// `None` if no hook or log wants the time waited, so that such a client reads no clock.
    started: Option<BootTime>,
    is_try_lock: bool,
}

impl Attempt {
    pub(super) fn begin(handle: &KeeperHandle, wait: WaitLimit) -> Attempt {
        let is_observed =
            handle.shared.wants_failures || LevelFilter::current() >= LevelFilter::DEBUG;
        let started = is_observed.then(|| BootTime::read(&handle.shared.clock));
        Attempt { started, is_try_lock: wait == Some(Duration::ZERO) }
    }

    /// Returns `None` if the error is no failure: the job is skipped, or the caller has given up.
    pub(super) fn classify(&self, lock: &LockArguments, error: &Error) -> Option<FailureKind> {
        Some(match error {
            Error::Stopped | Error::Closed => return None,
            Error::Done(_) if lock.marks_done => return None,
            Error::Done(_) => FailureKind::Done,
            Error::WaitTimeout(_) if self.is_try_lock => FailureKind::Busy,
            Error::WaitTimeout(_) => FailureKind::Timeout,
            Error::Unavailable(_) => FailureKind::Unavailable,
            Error::PermissionDenied(_) => FailureKind::PermissionDenied,
            Error::InvalidArgument(_) => FailureKind::InvalidArgument,
            _ if error.is_temporary() => FailureKind::LimitReached,
            _ => FailureKind::Other,
        })
    }

    pub(super) fn report(&self, handle: &KeeperHandle, lock: &Arc<LockArguments>, error: &Error) {
        let Some(failure) = self.classify(lock, error) else { return };
        let waited =
            self.started.map(|started| started.until(BootTime::read(&handle.shared.clock)));

        let name = lock.names.first().map(String::as_str);
        let waited_field = waited.map(tracing::field::debug);
        tracing::debug!(name, failure = failure.code(), waited = waited_field, %error, "lock not acquired");

        if handle.shared.wants_failures {
            let waited = waited.unwrap_or_default();
            handle.send(KeeperCommand::Failed { lock: lock.clone(), waited, failure });
        }
    }
}
