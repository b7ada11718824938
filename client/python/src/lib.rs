//! The native module of the Python package. It wraps the Rust SDK, exposing its calls as objects
//! that Python polls.
//!
//! The public API is in `raftlock/_client.py` (threads) and `raftlock/_aio.py` (asyncio). `call`
//! lets Python wait for the SDK's futures, `process` handles forks, and `convert` creates Python
//! values and exceptions. `events` feeds the logger and the event hook, and `stub` controls the
//! stub client in `raftlock.testing`.

mod call;
mod convert;
mod events;
mod guard;
mod process;
mod stub;

use pyo3::prelude::*;
use raftlock::{ClientBuilder, EventFilter};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use call::{Call, PendingWarning, lock};
use convert::{Pem, ScheduleArguments, duration};
use events::EventQueue;
use guard::Guard;
use process::OfProcess;

/// A client's settings, and the SDK client that this process has created from them.
#[pyclass(frozen, module = "raftlock._raftlock")]
struct Client {
    settings: ClientBuilder,
    is_stub: bool,
    /// A forked child cannot inherit this mutex in a locked state: it is locked only while holding
    /// the GIL, and forking also requires the GIL.
    started: Mutex<Option<OfProcess<Started>>>,
}

struct Started {
    client: raftlock::Client,
    stub: Option<raftlock::stub::Stub>,
}

impl Client {
    /// Returns the SDK client, creating it on first use and again after a fork. Until then, there
    /// is no thread or connection.
    fn started(&self, py: Python<'_>) -> PyResult<raftlock::Client> {
        if let Some(started) = lock(&self.started).as_ref().and_then(OfProcess::get) {
            return Ok(started.client.clone());
        }
        self.start_with(py, self.settings.clone())
    }

    fn start_with(&self, py: Python<'_>, settings: ClientBuilder) -> PyResult<raftlock::Client> {
        let started = match self.is_stub {
            true => raftlock::stub::Stub::with(settings)
                .map(|stub| Started { client: stub.client(), stub: Some(stub) }),
            false => settings.lazy().map(|client| Started { client, stub: None }),
        };
        let started = started.map_err(|error| convert::error(py, &error))?;

        let client = started.client.clone();
        *lock(&self.started) = Some(OfProcess::new(started));
        Ok(client)
    }
}

#[pymethods]
impl Client {
    #[new]
    #[pyo3(signature = (
        endpoints, *, owner=None, default_ttl=None, default_max_hold=None, connect_timeout=None,
        tls=None, tls_ca_pem=None, tls_identity_pem=None, tls_system_roots=false, auth_token=None,
        auth_token_file=None, stub=false,
    ))]
    #[allow(clippy::too_many_arguments, reason = "Python's keyword arguments")]
    fn new(
        py: Python<'_>,
        endpoints: Vec<String>,
        owner: Option<String>,
        default_ttl: Option<Bound<'_, PyAny>>,
        default_max_hold: Option<Bound<'_, PyAny>>,
        connect_timeout: Option<Bound<'_, PyAny>>,
        tls: Option<std::path::PathBuf>,
        tls_ca_pem: Option<Pem>,
        tls_identity_pem: Option<(Pem, Pem)>,
        tls_system_roots: bool,
        auth_token: Option<String>,
        auth_token_file: Option<std::path::PathBuf>,
        stub: bool,
    ) -> PyResult<Client> {
        let mut settings = raftlock::Client::builder().endpoints(endpoints);
        if let Some(ttl) = default_ttl {
            settings = settings.default_ttl(duration(&ttl, "default_ttl")?);
        }
        if let Some(limit) = default_max_hold {
            settings = settings.default_max_hold(convert::limit(&limit, "default_max_hold")?);
        }

        // If the timeout equals the default, leave it unset. The SDK counts the first DNS lookup
        // against any timeout that was set explicitly, but not against its default.
        let connect_timeout =
            connect_timeout.map(|timeout| duration(&timeout, "connect_timeout")).transpose()?;
        if let Some(timeout) = connect_timeout
            && timeout != raftlock::DEFAULT_CONNECT_TIMEOUT
        {
            settings = settings.connect_timeout(timeout);
        }

        if let Some(ca) = tls_ca_pem {
            settings = settings.tls_ca_pem(ca);
        }
        if let Some((chain, key)) = tls_identity_pem {
            settings = settings.tls_identity_pem(chain, key);
        }
        if tls_system_roots {
            settings = settings.tls_system_roots();
        }

        if let Some(owner) = owner {
            settings = settings.owner(owner);
        }
        if let Some(directory) = tls {
            settings = settings.tls(directory);
        }
        if let Some(token) = auth_token {
            settings = settings.auth_token(token);
        }
        if let Some(file) = auth_token_file {
            settings = settings.auth_token_file(file);
        }

        settings.check().map_err(|error| convert::error(py, &error))?;
        Ok(Client { settings, is_stub: stub, started: Mutex::default() })
    }

    /// Starts the client in this process, and returns the event queues for its logger and hook.
    /// Returns an empty list if the client is already started.
    fn start(&self, py: Python<'_>, logs_all: bool, has_hook: bool) -> PyResult<Vec<EventQueue>> {
        if self.is_started() {
            return Ok(Vec::new());
        }

        let logged = if logs_all { EventFilter::All } else { EventFilter::Rare };
        let filters = [logged].into_iter().chain(has_hook.then_some(EventFilter::All));
        let (senders, receivers): (Vec<_>, Vec<_>) = filters.map(raftlock::event_queue).unzip();

        let settings = senders.into_iter().fold(self.settings.clone(), ClientBuilder::event_queue);
        self.start_with(py, settings)?;
        Ok(receivers.into_iter().map(EventQueue::new).collect())
    }

    /// Returns the stub's controls, if this client is a stub and has been started.
    fn stub(&self) -> Option<stub::Stub> {
        lock(&self.started).as_ref()?.get()?.stub.clone().map(stub::Stub::new)
    }

    fn report_skip(&self, py: Python<'_>, name: String, last_run: Option<f64>) -> PyResult<()> {
        self.started(py)?
            .report_skip(name, last_run.and_then(|ago| Duration::try_from_secs_f64(ago).ok()));
        Ok(())
    }

    /// Whether this process has used the client.
    fn is_started(&self) -> bool {
        lock(&self.started).as_ref().is_some_and(|client| client.get().is_some())
    }

    #[pyo3(signature = (
        names, *, wait, ttl, max_hold, lock_delay, metadata, shared, permits, auto_renew,
        schedule=None, age=None, candidate=false, marks_done=false, is_block=false
    ))]
    #[allow(clippy::too_many_arguments, reason = "Python's keyword arguments")]
    fn acquire(
        &self,
        py: Python<'_>,
        names: Vec<String>,
        wait: Option<Bound<'_, PyAny>>,
        ttl: Option<Bound<'_, PyAny>>,
        max_hold: Option<Bound<'_, PyAny>>,
        lock_delay: Option<Bound<'_, PyAny>>,
        metadata: BTreeMap<String, String>,
        shared: bool,
        permits: Option<(u32, u32)>,
        auto_renew: bool,
        schedule: Option<ScheduleArguments<'_>>,
        age: Option<Bound<'_, PyAny>>,
        candidate: bool,
        marks_done: bool,
        is_block: bool,
    ) -> PyResult<Call> {
        let candidate = candidate.then(|| names.join(", "));

        let mut acquiring = self.started(py)?.lock_all(names).auto_renew(auto_renew);
        if let Some(wait) = wait {
            acquiring = acquiring.wait(duration(&wait, "wait")?);
        }
        if let Some(ttl) = ttl {
            acquiring = acquiring.ttl(duration(&ttl, "ttl")?);
        }
        if let Some(limit) = max_hold {
            acquiring = acquiring.max_hold(convert::limit(&limit, "max_hold")?);
        }
        if let Some(lock_delay) = lock_delay {
            acquiring = acquiring.lock_delay(duration(&lock_delay, "lock_delay")?);
        }
        for (key, value) in metadata {
            acquiring = acquiring.metadata(key, value);
        }

        acquiring = match permits {
            Some((permits, capacity)) => acquiring.permits(permits, capacity),
            None if shared => acquiring.shared(),
            None => acquiring,
        };
        if let Some(schedule) = schedule {
            let age = age.map_or(Ok(Duration::ZERO), |age| duration(&age, "age"))?;
            acquiring = acquiring.scheduled(convert::schedule(schedule)?, age);
        }
        if marks_done {
            acquiring = acquiring.marks_done();
        }

        let to_python = move |py: Python<'_>, guard: raftlock::LockGuard| {
            let block = if is_block {
                Some(guard.begin_work().map_err(|error| convert::error(py, &error))?)
            } else {
                None
            };
            Ok(Py::new(py, Guard::new(guard, block))?.into_any())
        };

        let Some(name) = candidate else {
            return Ok(Call::new(async { acquiring.await }, to_python));
        };

        let warning = PendingWarning::default();
        let reported = warning.clone();
        let report = move |error: &raftlock::Error| {
            *lock(&reported) =
                Some(format!("{name}: cannot join the election yet, retrying: {error}"));
        };
        Ok(Call::new(acquiring.campaign(report), to_python).logging(warning))
    }

    fn get(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let client = self.started(py)?;
        Ok(Call::new(async move { client.get(name).await }, convert::lock_info))
    }

    fn list(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let client = self.started(py)?;
        Ok(Call::new(async move { client.list(prefix).await }, convert::summaries))
    }

    fn holds(&self, py: Python<'_>, name: String, token: u64) -> PyResult<Call> {
        let client = self.started(py)?;
        let holds = async move { client.holds(name, token.into()).await };
        Ok(Call::new(holds, |py, holds| {
            Ok(holds.into_pyobject(py)?.to_owned().into_any().unbind())
        }))
    }

    fn revoke(&self, py: Python<'_>, name: String, token: u64, reason: String) -> PyResult<Call> {
        let client = self.started(py)?;
        let revoked = async move { client.revoke(name, token.into(), &reason).await };
        Ok(Call::new(revoked, convert::seconds))
    }

    /// Watches one lock, or all whose names begin with a prefix.
    fn watch(&self, py: Python<'_>, name: String, is_prefix: bool) -> PyResult<Watch> {
        let client = self.started(py)?;
        let watch = if is_prefix { client.watch_all(name) } else { client.watch(name) };
        Ok(Watch(OfProcess::new(Arc::new(tokio::sync::Mutex::new(watch)))))
    }

    /// Closes the client in this process.
    fn close(&self, py: Python<'_>) -> PyResult<Call> {
        let client = self.started(py)?;
        let closed = async move {
            client.close_without_caller().await;
            Ok(())
        };
        Ok(Call::new(closed, convert::none))
    }
}

#[pyclass(frozen, module = "raftlock._raftlock")]
struct Watch(OfProcess<Arc<tokio::sync::Mutex<raftlock::Watch>>>);

#[pymethods]
impl Watch {
    /// Waits for the next state. If several threads are waiting, each state goes to only one
    /// of them.
    fn next(&self, py: Python<'_>) -> PyResult<Call> {
        let watch = self.0.get().ok_or_else(|| convert::inherited(py))?.clone();
        Ok(Call::new(async move { watch.lock().await.next().await }, convert::lock_info))
    }
}

/// Validates `keep`, the time for which a lock stays marked done, so that an invalid value fails
/// before the work starts.
#[pyfunction]
fn check_keep(py: Python<'_>, keep: Bound<'_, PyAny>) -> PyResult<()> {
    raftlock::check_keep(duration(&keep, "keep")?).map_err(|error| convert::error(py, &error))
}

/// Returns how many seconds to keep a periodic job's lock marked done, if `every` was called
/// `elapsed` ago.
#[pyfunction]
fn keep_of_run(schedule: ScheduleArguments<'_>, elapsed: Bound<'_, PyAny>) -> PyResult<f64> {
    Ok(convert::schedule(schedule)?.keep(duration(&elapsed, "elapsed")?).as_secs_f64())
}

#[pymodule]
mod _raftlock {
    #[pymodule_export]
    use super::call::{Call, Doorbell};
    #[pymodule_export]
    use super::events::EventQueue;
    #[pymodule_export]
    use super::guard::Guard;
    #[pymodule_export]
    use super::stub::Stub;
    #[pymodule_export]
    use super::{Client, Watch, check_keep, keep_of_run};
    use pyo3::prelude::*;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        module.add("__version__", env!("CARGO_PKG_VERSION"))
    }
}
