//! Converts values and errors between the SDK and Python. The Python classes are in
//! `raftlock/_types.py`.

use std::time::Duration;

use pyo3::exceptions::{PyOSError, PyTypeError};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use raftlock::{
    Error, Holder, LockInfo, LockSummary, LostReason, Mode, Revocation, Schedule, Waiter,
};

/// Converts a number of seconds or a `timedelta`. `what` is the argument's name, for
/// error messages.
pub fn duration(value: &Bound<'_, PyAny>, what: &str) -> PyResult<Duration> {
    let seconds = value.call_method0("total_seconds").unwrap_or_else(|_| value.clone());
    let wrong = |_| {
        PyTypeError::new_err(format!(
            "{what} must be a number of seconds or a timedelta, not {}",
            value.get_type()
        ))
    };
    let seconds: f64 = seconds.extract().map_err(wrong)?;

    Duration::try_from_secs_f64(seconds).map_err(|_| {
        let text =
            format!("{what} must be a finite, non-negative number of seconds, got {seconds}");
        error(value.py(), &Error::InvalidArgument(text))
    })
}

/// Converts a maximum hold time, which may be `math.inf`.
pub fn limit(value: &Bound<'_, PyAny>, what: &str) -> PyResult<Duration> {
    match value.extract::<f64>() {
        Ok(f64::INFINITY) => Ok(Duration::MAX),
        _ => duration(value, what),
    }
}

/// PEM data.
#[derive(FromPyObject)]
pub enum Pem {
    #[pyo3(annotation = "str")]
    Text(String),
    #[pyo3(annotation = "bytes")]
    Bytes(Vec<u8>),
}

impl From<Pem> for Vec<u8> {
    fn from(pem: Pem) -> Vec<u8> {
        match pem {
            Pem::Text(text) => text.into_bytes(),
            Pem::Bytes(bytes) => bytes,
        }
    }
}

/// The schedule of a periodic job: its period, and an optional minimum gap between runs.
pub type ScheduleArguments<'py> = (Bound<'py, PyAny>, Option<Bound<'py, PyAny>>);

pub fn schedule((period, min_gap): ScheduleArguments<'_>) -> PyResult<Schedule> {
    let schedule = Schedule::every(duration(&period, "period")?);
    min_gap.map_or(Ok(schedule), |gap| Ok(schedule.min_gap(duration(&gap, "min_gap")?)))
}

fn class<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    py.import("raftlock._types")?.getattr(name)
}

pub fn error(py: Python<'_>, error: &Error) -> PyErr {
    raised(py, error).unwrap_or_else(|failed| failed)
}

/// Creates a `LockLost` exception with the SDK's explanation of the loss.
pub fn lost(py: Python<'_>, reason: LostReason, detail: &str) -> PyErr {
    lock_lost(py, reason, &format!("lock lost: {detail}"))
}

fn lock_lost(py: Python<'_>, reason: LostReason, text: &str) -> PyErr {
    let made = class(py, "LockLost").and_then(|class| {
        let lost = class.call1((text,))?;
        lost.setattr("cause", reason.code()).map(|()| lost)
    });
    made.map_or_else(|failed| failed, PyErr::from_value)
}

fn lost_reason(error: &Error) -> Option<LostReason> {
    match error {
        Error::Lost(reason) => Some(*reason),
        Error::MayRunAgain(why) => lost_reason(why),
        _ => None,
    }
}

fn class_name(error: &Error) -> &'static str {
    match error {
        Error::WaitTimeout(_) => "NotAcquired",
        Error::Done(_) => "AlreadyDone",
        Error::InvalidArgument(_) => "InvalidArgument",
        Error::Unavailable(_) => "Unavailable",
        Error::Lost(_) => "LockLost",
        Error::Closed => "ClientClosed",
        Error::QueueFull(_) | Error::LimitReached(_) => "LimitReached",
        Error::PermissionDenied(_) => "PermissionDenied",
        // The client tried to mark the lock done until its lease expired, and no server responded.
        // The lock is therefore lost.
        Error::MayRunAgain(why) if matches!(**why, Error::Unavailable(_)) => "LockLost",
        Error::MayRunAgain(why) => class_name(why),
        _ => "RaftLockError",
    }
}

fn raised(py: Python<'_>, error: &Error) -> PyResult<PyErr> {
    if let Error::System(source) = error {
        return Ok(PyOSError::new_err(source.to_string()));
    }

    let raised = class(py, class_name(error))?.call1((error.to_string(),))?;
    if let Some(reason) = lost_reason(error) {
        raised.setattr("cause", reason.code())?;
    }

    if let Error::WaitTimeout(timeout) = error {
        raised.setattr("name", &timeout.name)?;
        raised.setattr("holder", &timeout.holder)?;
        raised.setattr("token", timeout.token.map(|token| token.get()))?;
        raised.setattr("place", timeout.place)?;
    }
    if let Error::Done(done) = error {
        raised.setattr("name", &done.name)?;
        raised.setattr("owner", &done.owner)?;
        raised.setattr("remaining", done.remaining.as_secs_f64())?;
        raised.setattr("metadata", &done.metadata)?;
        raised.setattr("last_run", done.last_run.map(|ago| ago.as_secs_f64()))?;
    }

    Ok(PyErr::from_value(raised))
}

/// Creates the exception for using an inherited guard or watch in a forked child.
pub fn inherited(py: Python<'_>) -> PyErr {
    let text = "this lock belongs to the parent process; a forked child does not hold it";
    lock_lost(py, LostReason::NotHolder, text)
}

pub fn none(py: Python<'_>, (): ()) -> PyResult<Py<PyAny>> {
    Ok(py.None())
}

pub fn seconds(py: Python<'_>, duration: Duration) -> PyResult<Py<PyAny>> {
    Ok(duration.as_secs_f64().into_pyobject(py)?.into_any().unbind())
}

pub fn text(py: Python<'_>, reason: LostReason) -> PyResult<Py<PyAny>> {
    Ok(reason.to_string().into_pyobject(py)?.into_any().unbind())
}

pub fn revocation(py: Python<'_>, revocation: Revocation) -> PyResult<Py<PyAny>> {
    Ok(class(py, "Revocation")?.call1((revocation.by, revocation.reason))?.unbind())
}

fn mode(mode: Mode) -> String {
    match mode {
        Mode::Shared => "shared".to_owned(),
        Mode::Permits { permits: 0, .. } => "permits".to_owned(),
        Mode::Permits { permits, capacity } => format!("{permits} of {capacity} permits"),
        _ => "exclusive".to_owned(),
    }
}

pub fn lock_info(py: Python<'_>, lock: LockInfo) -> PyResult<Py<PyAny>> {
    let holders =
        lock.holders.into_iter().map(|one| holder(py, one)).collect::<PyResult<Vec<_>>>()?;
    let waiters =
        lock.waiters.into_iter().map(|one| waiter(py, one)).collect::<PyResult<Vec<_>>>()?;
    let fields = (lock.name, holders, waiters, lock.holder_count, lock.queue_length);
    Ok(class(py, "LockInfo")?.call1(fields)?.unbind())
}

fn holder(py: Python<'_>, holder: Holder) -> PyResult<Py<PyAny>> {
    let revoked = holder.revocation.map(|one| revocation(py, one)).transpose()?;

    let fields = PyDict::new(py);
    fields.set_item("owner", holder.owner)?;
    fields.set_item("token", holder.token.get())?;
    fields.set_item("remaining", holder.remaining.as_secs_f64())?;
    fields.set_item("held", holder.held.as_secs_f64())?;
    fields.set_item("mode", mode(holder.mode))?;
    fields.set_item("metadata", holder.metadata)?;
    fields.set_item("done", holder.done)?;
    fields.set_item("revocation", revoked)?;

    Ok(class(py, "Holder")?.call((), Some(&fields))?.unbind())
}

fn waiter(py: Python<'_>, waiter: Waiter) -> PyResult<Py<PyAny>> {
    let fields = (waiter.owner, waiter.place, waiter.waiting.as_secs_f64(), mode(waiter.mode));
    Ok(class(py, "Waiter")?.call1(fields)?.unbind())
}

pub fn summaries(py: Python<'_>, locks: Vec<LockSummary>) -> PyResult<Py<PyAny>> {
    let class = class(py, "LockSummary")?;
    let convert = |lock: LockSummary| {
        let token = lock.token.map(|token| token.get());
        let remaining = lock.remaining.as_secs_f64();
        class.call1((
            lock.name,
            lock.owner,
            token,
            remaining,
            mode(lock.mode),
            lock.holder_count,
            lock.queue_length,
            lock.done,
        ))
    };

    let locks = locks.into_iter().map(convert).collect::<PyResult<Vec<_>>>()?;
    Ok(locks.into_pyobject(py)?.into_any().unbind())
}
