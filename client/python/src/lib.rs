//! The native half of the Python package: the Rust SDK, with its calls as objects that Python polls.
//!
//! `raftlock/_client.py` and `raftlock/_aio.py` are the half that users see, for threads and for asyncio. `call` says how the two halves
//! wait for each other, `process` what happens in a forked child, and `convert` makes Python's values and errors.

mod call;
mod convert;
mod guard;
mod process;

use pyo3::prelude::*;
use raftlock::ClientBuilder;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use call::{Call, PendingWarning, lock};
use convert::{ScheduleArguments, duration};
use guard::Guard;
use process::OfProcess;

/// The settings of a client, and the client that this process has made of them.
#[pyclass(frozen, module = "raftlock._raftlock")]
struct Client {
    settings: ClientBuilder,
    /// Locked only with the GIL, which a process needs to fork. So it is never locked during a fork.
    started: Mutex<Option<OfProcess<raftlock::Client>>>,
}

impl Client {
    /// The client, which is made at its first use: no thread and no connection before that, and new ones after a fork.
    fn started(&self, py: Python<'_>) -> PyResult<raftlock::Client> {
        let mut started = lock(&self.started);
        if let Some(client) = started.as_ref().and_then(OfProcess::get) {
            return Ok(client.clone());
        }
        let client = self.settings.clone().lazy().map_err(|error| convert::error(py, &error))?;
        *started = Some(OfProcess::new(client.clone()));
        Ok(client)
    }
}

#[pymethods]
impl Client {
    #[new]
    #[pyo3(signature = (endpoints, *, owner, default_ttl, connect_timeout, tls, auth_token, auth_token_file))]
    #[allow(clippy::too_many_arguments, reason = "Python's keyword arguments")]
    fn new(
        py: Python<'_>,
        endpoints: Vec<String>,
        owner: Option<String>,
        default_ttl: Bound<'_, PyAny>,
        connect_timeout: Bound<'_, PyAny>,
        tls: Option<std::path::PathBuf>,
        auth_token: Option<String>,
        auth_token_file: Option<std::path::PathBuf>,
    ) -> PyResult<Client> {
        let mut settings = raftlock::Client::builder()
            .endpoints(endpoints)
            .default_ttl(duration(&default_ttl, "default_ttl")?);
        // Only the SDK's own default excludes a slow first DNS lookup.
        let connect_timeout = duration(&connect_timeout, "connect_timeout")?;
        if connect_timeout != raftlock::DEFAULT_CONNECT_TIMEOUT {
            settings = settings.connect_timeout(connect_timeout);
        }
        if let Some(owner) = owner {
            settings = settings.owner(owner);
        }
        if let Some(folder) = tls {
            settings = settings.tls(folder);
        }
        if let Some(token) = auth_token {
            settings = settings.auth_token(token);
        }
        if let Some(file) = auth_token_file {
            settings = settings.auth_token_file(file);
        }
        settings.check().map_err(|error| convert::error(py, &error))?;
        Ok(Client { settings, started: Mutex::default() })
    }

    /// Whether this process has used the client.
    fn is_started(&self) -> bool {
        lock(&self.started).as_ref().is_some_and(|client| client.get().is_some())
    }

    #[pyo3(signature = (names, *, wait, ttl, lock_delay, metadata, shared, permits, auto_renew, schedule=None, candidate=false))]
    #[allow(clippy::too_many_arguments, reason = "Python's keyword arguments")]
    fn acquire(
        &self,
        py: Python<'_>,
        names: Vec<String>,
        wait: Option<Bound<'_, PyAny>>,
        ttl: Option<Bound<'_, PyAny>>,
        lock_delay: Option<Bound<'_, PyAny>>,
        metadata: BTreeMap<String, String>,
        shared: bool,
        permits: Option<(u32, u32)>,
        auto_renew: bool,
        schedule: Option<ScheduleArguments<'_>>,
        candidate: bool,
    ) -> PyResult<Call> {
        let candidate = candidate.then(|| names.join(", "));
        let mut acquiring = self.started(py)?.lock_all(names).auto_renew(auto_renew);
        if let Some(wait) = wait {
            acquiring = acquiring.wait(duration(&wait, "wait")?);
        }
        if let Some(ttl) = ttl {
            acquiring = acquiring.ttl(duration(&ttl, "ttl")?);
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
            acquiring = acquiring.scheduled(convert::schedule(schedule)?, Duration::ZERO);
        }
        let to_python = |py: Python<'_>, guard| Ok(Py::new(py, Guard::new(guard))?.into_any());
        let Some(name) = candidate else { return Ok(Call::new(async { acquiring.await }, to_python)) };
        let warning = PendingWarning::default();
        let reported = warning.clone();
        let report = move |error: &raftlock::Error| {
            *lock(&reported) = Some(format!("{name}: cannot join the election yet, retrying: {error}"));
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
        Ok(Call::new(holds, |py, holds| Ok(holds.into_pyobject(py)?.to_owned().into_any().unbind())))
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

    /// Ends all sessions of this process.
    fn close(&self, py: Python<'_>) -> PyResult<Call> {
        let client = self.started(py)?;
        let closed = async move {
            client.close().await;
            Ok(())
        };
        Ok(Call::new(closed, convert::none))
    }
}

#[pyclass(frozen, module = "raftlock._raftlock")]
struct Watch(OfProcess<Arc<tokio::sync::Mutex<raftlock::Watch>>>);

#[pymethods]
impl Watch {
    /// The next state. If several threads ask, each state goes to one of them.
    fn next(&self, py: Python<'_>) -> PyResult<Call> {
        let watch = self.0.get().ok_or_else(|| convert::inherited(py))?.clone();
        Ok(Call::new(async move { watch.lock().await.next().await }, convert::lock_info))
    }
}

/// Checks the time for which finished work is kept, before the work begins.
#[pyfunction]
fn check_keep(py: Python<'_>, keep: Bound<'_, PyAny>) -> PyResult<()> {
    raftlock::check_keep(duration(&keep, "keep")?).map_err(|error| convert::error(py, &error))
}

/// The retention period, in seconds, of a periodic job's done mark, `elapsed` after the run started.
#[pyfunction]
fn keep_of_run(schedule: ScheduleArguments<'_>, elapsed: Bound<'_, PyAny>) -> PyResult<f64> {
    Ok(convert::schedule(schedule)?.keep(duration(&elapsed, "elapsed")?).as_secs_f64())
}

#[pymodule]
mod _raftlock {
    #[pymodule_export]
    use super::call::{Call, Doorbell};
    #[pymodule_export]
    use super::guard::Guard;
    #[pymodule_export]
    use super::{Client, Watch, check_keep, keep_of_run};
    use pyo3::prelude::*;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        module.add("__version__", env!("CARGO_PKG_VERSION"))
    }
}
