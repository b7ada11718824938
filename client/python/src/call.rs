//! Exposes the SDK's futures as objects that Python can poll from a thread, an event loop or
//! a greenlet.
//!
//! The SDK's thread renews the leases, so it must never wait for Python's global interpreter lock
//! (GIL). When a call is ready, that thread only makes a socket (the *doorbell*) readable, and
//! Python then polls the call. This needs no extra thread or runtime.

use std::future::Future;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use crate::convert;
use crate::process::OfProcess;

/// Converts a call's result to a Python object. Runs with the GIL held.
pub type ToPython = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

type Running = Pin<Box<dyn Future<Output = Result<ToPython, raftlock::Error>> + Send>>;

/// A pending call. Dropping it cancels the request.
#[pyclass(frozen, module = "raftlock._raftlock")]
pub struct Call {
    running: OfProcess<Mutex<Option<Running>>>,
    warning: Option<PendingWarning>,
}

/// A warning that a call has produced but not yet logged. Python's log handlers may block or raise,
/// so they must not run inside the future, or on an event loop.
pub type PendingWarning = Arc<Mutex<Option<String>>>;

impl Call {
    /// Wraps a future whose output is converted by `to_python`.
    pub fn new<T: Send + 'static>(
        output: impl Future<Output = Result<T, raftlock::Error>> + Send + 'static,
        to_python: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    ) -> Call {
        let running: Running = Box::pin(async move {
            let output = output.await?;
            let to_python: ToPython = Box::new(move |py| to_python(py, output));
            Ok(to_python)
        });
        Call { running: OfProcess::new(Mutex::new(Some(running))), warning: None }
    }

    /// Lets Python take any message that the call stores in `warning`.
    pub fn logging(self, warning: PendingWarning) -> Call {
        Call { warning: Some(warning), ..self }
    }
}

#[pymethods]
impl Call {
    /// Returns `(result,)` if the call has completed, and otherwise `None`. `number` is Python's ID
    /// for this call. When the call should be polled again, `doorbell` becomes readable and reports
    /// that number.
    #[pyo3(signature = (doorbell, number))]
    fn poll(
        &self,
        py: Python<'_>,
        doorbell: Option<&Doorbell>,
        number: u64,
    ) -> PyResult<Option<(Py<PyAny>,)>> {
        let mut slot = self.running.get().map(lock);
        let Some(running) = slot.as_deref_mut().and_then(Option::as_mut) else {
            return Err(PyRuntimeError::new_err(
                "this call has finished or belongs to the parent process",
            ));
        };

        let waker = waker(doorbell, number);
        let polled = running.as_mut().poll(&mut Context::from_waker(&waker));
        drop(slot);
        let Poll::Ready(output) = polled else { return Ok(None) };

        self.cancel();
        let to_python = output.map_err(|error| convert::error(py, &error))?;
        Ok(Some((to_python(py)?,)))
    }

    /// Returns a warning that the last poll has produced, for the caller to log.
    fn take_warning(&self) -> Option<String> {
        lock(self.warning.as_ref()?).take()
    }

    /// Cancels the request if it is still pending.
    fn cancel(&self) {
        let running = self.running.get().and_then(|slot| lock(slot).take());
        drop(running);
    }
}

/// A socket that is readable when calls should be polled again.
#[pyclass(frozen, module = "raftlock._raftlock")]
pub struct Doorbell(Arc<DoorbellState>);

struct DoorbellState {
    /// The numbers of the calls to poll. While this list is not empty, the socket contains exactly
    /// one byte.
    numbers: Mutex<Vec<u64>>,
    /// This struct owns both ends of the socket, so the reader cannot close first. A write would
    /// then raise SIGPIPE.
    writer: UnixStream,
    reader: UnixStream,
}

/// Returns a waker that signals `doorbell`. Without a doorbell, the waker does nothing, and the
/// caller must poll periodically.
pub fn waker(doorbell: Option<&Doorbell>, number: u64) -> Waker {
    match doorbell {
        Some(doorbell) => Arc::new(CallWaker { doorbell: doorbell.0.clone(), number }).into(),
        None => Waker::noop().clone(),
    }
}

#[pymethods]
impl Doorbell {
    #[new]
    fn new() -> PyResult<Doorbell> {
        let (writer, reader) = UnixStream::pair()?;
        writer.set_nonblocking(true)?;
        reader.set_nonblocking(true)?;
        Ok(Doorbell(Arc::new(DoorbellState { numbers: Mutex::default(), writer, reader })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    /// Resets the doorbell, and returns the numbers of the calls to poll.
    fn answer(&self) -> Vec<u64> {
        let mut numbers = lock(&self.0.numbers);
        // The read fails if the socket is empty, in which case the list is empty too.
        let _ = (&self.0.reader).read(&mut [0]);
        std::mem::take(&mut numbers)
    }
}

struct CallWaker {
    doorbell: Arc<DoorbellState>,
    number: u64,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        let mut numbers = lock(&self.doorbell.numbers);
        if numbers.is_empty() {
            // The socket is empty, so there is room for a byte.
            let _ = (&self.doorbell.writer).write(&[0]);
        }
        numbers.push(self.number);
    }
}

/// Locks a mutex, ignoring poisoning. The critical sections are short, and a panic in them cannot
/// leave inconsistent state.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
