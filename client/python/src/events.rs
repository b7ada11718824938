//! Passes the SDK's events to a Python thread, which logs them or calls the event hook. The SDK's
//! thread only queues the events and signals a [`Doorbell`], a socket on which the Python
//! thread waits.

use std::sync::Mutex;
use std::task::{Context, Poll};

use pyo3::prelude::*;
use pyo3::types::PyDict;
use raftlock::{EventReceiver, LockEvent};

use crate::call::{Doorbell, lock, waker};
use crate::process::OfProcess;

/// The maximum number of events that one call to `take` converts. Converting holds the GIL, which
/// blocks other Python threads.
const TAKEN_MAX: usize = 256;

/// One queue of events. In a forked child it is empty and closed.
#[pyclass(frozen, module = "raftlock._raftlock")]
pub struct EventQueue(OfProcess<Mutex<EventReceiver>>);

impl EventQueue {
    pub fn new(receiver: EventReceiver) -> EventQueue {
        EventQueue(OfProcess::new(Mutex::new(receiver)))
    }
}

#[pymethods]
impl EventQueue {
    /// Returns the next events as a list of dicts, or `None` after the client's last event. If the
    /// list is empty, `doorbell` is signaled when an event arrives.
    #[pyo3(signature = (doorbell))]
    fn take<'py>(
        &self,
        py: Python<'py>,
        doorbell: Option<&Doorbell>,
    ) -> PyResult<Option<Vec<Bound<'py, PyDict>>>> {
        let Some(receiver) = self.0.get() else { return Ok(None) };

        let waker = waker(doorbell, 0);
        let mut events = Vec::new();
        while events.len() < TAKEN_MAX {
            match lock(receiver).poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(Some(event)) => events.push(event),
                Poll::Ready(None) if events.is_empty() => return Ok(None),
                Poll::Ready(None) | Poll::Pending => break,
            }
        }

        events.into_iter().map(|event| fields(py, event)).collect::<PyResult<_>>().map(Some)
    }

    /// The total number of events that did not fit into the queue.
    fn dropped(&self) -> u64 {
        self.0.get().map_or(0, |receiver| lock(receiver).dropped())
    }

    /// Lets the client close without waiting for the reader of this queue.
    fn detach(&self) {
        if let Some(receiver) = self.0.get() {
            lock(receiver).detach();
        }
    }
}

/// The keyword arguments of Python's `LockEvent`.
fn fields(py: Python<'_>, event: LockEvent) -> PyResult<Bound<'_, PyDict>> {
    let fields = PyDict::new(py);
    fields.set_item("kind", event.kind())?;

    let set_hold = |names: Vec<String>, token: raftlock::FencingToken, time: &str, seconds: f64| {
        fields.set_item("names", pyo3::types::PyTuple::new(py, names)?)?;
        fields.set_item("token", token.get())?;
        fields.set_item(time, seconds)
    };

    match event {
        LockEvent::Acquired { names, token, waited, .. } => {
            set_hold(names, token, "waited", waited.as_secs_f64())?
        }
        LockEvent::Released { names, token, held, .. } => {
            set_hold(names, token, "held", held.as_secs_f64())?
        }
        LockEvent::Lost { names, token, held, reason, detail, .. } => {
            set_hold(names, token, "held", held.as_secs_f64())?;
            fields.set_item("cause", reason.code())?;
            fields.set_item("detail", detail)?;
        }
        LockEvent::Failed { names, waited, failure, .. } => {
            fields.set_item("names", pyo3::types::PyTuple::new(py, names)?)?;
            fields.set_item("waited", waited.as_secs_f64())?;
            fields.set_item("failure", failure.code())?;
        }
        LockEvent::Skipped { name, last_run, .. } => {
            fields.set_item("names", (name,))?;
            fields.set_item("last_run", last_run.map(|ago| ago.as_secs_f64()))?;
        }
        LockEvent::Failover { endpoint, reason, .. } => {
            fields.set_item("endpoint", endpoint)?;
            fields.set_item("detail", reason)?;
        }
        _ => {}
    }

    Ok(fields)
}
