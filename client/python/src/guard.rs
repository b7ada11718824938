//! The Python wrapper for a held lock, which can be used from any thread.

use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

use futures_util::FutureExt as _;
use pyo3::prelude::*;
use raftlock::{GuardState, LockGuard, LostReason, Work};

use crate::call::{Call, lock};
use crate::convert::{self, duration};
use crate::process::OfProcess;

/// Owns the SDK's guard until the lock is released. Garbage-collecting this object also releases
/// the lock.
#[pyclass(frozen, module = "raftlock._raftlock")]
pub struct Guard {
    #[pyo3(get)]
    names: Vec<String>,
    #[pyo3(get)]
    token: u64,
    held: OfProcess<Mutex<Option<LockGuard>>>,
    /// Set while a `with` block is open.
    block: OfProcess<Mutex<Option<Work>>>,
    is_block: bool,
    /// The cause and error text of a loss, saved when a lost guard is removed from `held`, so that
    /// later calls still report the lock as lost rather than released.
    loss: OnceLock<(LostReason, String)>,
}

impl Guard {
    pub fn new(guard: LockGuard, block: Option<Work>) -> Guard {
        let names = guard.names().to_vec();
        let token = guard.token().get();
        let held = OfProcess::new(Mutex::new(Some(guard)));
        let is_block = block.is_some();
        let block = OfProcess::new(Mutex::new(block));
        Guard { names, token, held, block, is_block, loss: OnceLock::new() }
    }

    fn take_block(&self) -> Option<Work> {
        lock(self.block.get()?).take()
    }

    /// Whether the client is closed, but the holder can still release the lock without an error. A
    /// block cannot, once it has ended after noticing the close.
    fn outlives_close(&self, py: Python<'_>) -> bool {
        let state = self.ask(py, LockGuard::state);
        let is_closed =
            state.is_ok_and(|state| state == GuardState::Lost(LostReason::ClientClosed));
        let is_block_open = self.block.get().is_some_and(|block| lock(block).is_some());
        is_closed && (!self.is_block || is_block_open)
    }

    /// Calls the closure with the guard. Fails if the guard has been released or belongs to the
    /// parent process.
    fn ask<T>(&self, py: Python<'_>, ask: impl FnOnce(&LockGuard) -> T) -> PyResult<T> {
        let held = self.held.get().ok_or_else(|| convert::inherited(py))?;
        let output = lock(held).as_ref().map(ask);
        output.ok_or_else(|| self.gone(py))
    }

    fn gone(&self, py: Python<'_>) -> PyErr {
        match self.loss.get() {
            Some((reason, detail)) => convert::lost(py, *reason, detail),
            None => convert::error(py, &LostReason::Released.into()),
        }
    }

    /// Takes the guard if it reports its lock as lost for this reason.
    fn take_lost(&self, reason: LostReason) -> Option<LockGuard> {
        let is_lost = |guard: &mut LockGuard| guard.state() == GuardState::Lost(reason);
        let guard = lock(self.held.get()?).take_if(is_lost)?;
        self.loss.get_or_init(|| (reason, guard.loss_detail().unwrap_or_default()));
        Some(guard)
    }

    /// Takes the guard in order to release it. Fails if the lock is lost, and leaves the guard in
    /// place so that Python can still read its state. The exceptions are still held on the cluster:
    /// a lock past its maximum hold time, and a lock of a closed client.
    fn take(&self, py: Python<'_>) -> PyResult<LockGuard> {
        if let Err(lost) = self.check(py)
            && !self.outlives_close(py)
        {
            let overdue = self.take_lost(LostReason::MaxHold);
            return overdue.or_else(|| self.take_lost(LostReason::ClientClosed)).ok_or(lost);
        }

        let held = self.held.get().ok_or_else(|| convert::inherited(py))?;
        let guard = lock(held).take();
        guard.ok_or_else(|| self.gone(py))
    }

    fn take_for_close(&self, py: Python<'_>) -> Option<LockGuard> {
        let guard = self.take(py).ok()?;
        let reason = LostReason::ClientClosed;
        self.loss.get_or_init(|| (reason, reason.to_string()));
        Some(guard)
    }
}

#[pymethods]
impl Guard {
    /// The time remaining in seconds, or 0 if the lock is not held.
    fn remaining(&self, py: Python<'_>) -> f64 {
        self.ask(py, LockGuard::remaining).unwrap_or_default().as_secs_f64()
    }

    fn state(&self, py: Python<'_>) -> &'static str {
        match self.ask(py, LockGuard::state) {
            Ok(GuardState::Held) => "held",
            Ok(GuardState::AtRisk) => "at_risk",
            Ok(GuardState::Revoked) => "revoked",
            Err(_) if self.held.get().is_some() && self.loss.get().is_none() => "released",
            _ => "lost",
        }
    }

    /// Raises `LockLost` if the lock is not held.
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        match self.ask(py, LockGuard::state)? {
            GuardState::Lost(reason) => {
                let detail = self.ask(py, LockGuard::loss_detail)?.unwrap_or_default();
                Err(convert::lost(py, reason, &detail))
            }
            GuardState::Released => Err(convert::error(py, &LostReason::Released.into())),
            _ => Ok(()),
        }
    }

    /// Who revoked the lock and why, or `None` if it has not been revoked.
    fn revocation(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let revocation = self.ask(py, |guard| guard.revoked().now_or_never()).ok().flatten();
        revocation.map(|revocation| convert::revocation(py, revocation)).transpose()
    }

    fn lost(&self, py: Python<'_>) -> PyResult<Call> {
        let held = self.held.get().ok_or_else(|| convert::inherited(py))?;
        let lost = lock(held).as_ref().map(LockGuard::lost);
        let gone = self.loss.get().map_or(LostReason::Released, |(reason, _)| *reason);

        let reason = async move {
            match lost {
                Some(lost) => Ok(lost.await),
                None => Ok(gone),
            }
        };
        Ok(Call::new(reason, convert::text))
    }

    fn at_risk(&self, py: Python<'_>) -> PyResult<Call> {
        Ok(Call::new(self.ask(py, LockGuard::at_risk)?.map(Ok), convert::none))
    }

    fn revoked(&self, py: Python<'_>) -> PyResult<Call> {
        Ok(Call::new(self.ask(py, LockGuard::revoked)?.map(Ok), convert::revocation))
    }

    fn extend(&self, py: Python<'_>, ttl: Bound<'_, PyAny>) -> PyResult<Call> {
        let ttl = duration(&ttl, "ttl")?;
        Ok(Call::new(self.ask(py, |guard| guard.extend(ttl))?, convert::none))
    }

    fn annotate(&self, py: Python<'_>, metadata: BTreeMap<String, String>) -> PyResult<Call> {
        Ok(Call::new(self.ask(py, |guard| guard.annotate(metadata))?, convert::none))
    }

    /// Lets the lock expire at the end of its current lease.
    fn expire(&self, py: Python<'_>, reason: &str) {
        // An error means that the guard is already gone, so there is nothing to do.
        let _ = self.ask(py, |guard| guard.expire(reason));
    }

    /// If the lock has exceeded its maximum hold time, drops the guard without releasing the lock.
    /// Python calls this after canceling the work that the lock protects. Threads started by that
    /// work may still be running, so the lock must stay held until its lease expires.
    fn abandon_if_overdue(&self) {
        drop(self.take_lost(LostReason::MaxHold).map(LockGuard::for_aborted_work));
    }

    /// Records that the block's work has returned or failed. Raises `LockLost` if the lock was lost
    /// first, or if the work has noticed that the client is closed. Otherwise the lock can still be
    /// released or marked done, until `end_block`.
    fn complete_block(&self, py: Python<'_>) -> PyResult<()> {
        let Some(block) = self.block.get() else { return Err(convert::inherited(py)) };
        if lock(block).take_if(|work| work.complete().is_err()).is_some() {
            self.check(py)?;
        }
        Ok(())
    }

    /// Without an earlier `complete_block`, the work counts as canceled.
    fn end_block(&self) {
        drop(self.take_block());
    }

    /// Drops the guard unless the lock is lost. After canceled work, the SDK then releases the lock
    /// when its lock delay has passed.
    fn discard(&self, py: Python<'_>) {
        self.end_block();
        drop(self.take(py));
    }

    /// Like `discard`, for a client that is about to close. Later calls report the lock as lost.
    fn discard_for_close(&self, py: Python<'_>) {
        self.end_block();
        drop(self.take_for_close(py));
    }

    /// Like `discard_for_close`, but the lock stays held until its lease expires.
    fn expire_for_close(&self, py: Python<'_>) {
        if let Some(guard) = self.take_for_close(py) {
            guard.leave_to_expire();
        }
    }

    /// Keeps `close` from waiting for this guard's release.
    fn exempt_from_close_wait(&self, py: Python<'_>) {
        // An error means that the guard is already gone, so there is nothing to do.
        let _ = self.ask(py, LockGuard::exempt_from_close_wait);
    }

    /// Sends the release immediately. The returned call waits for the cluster's response.
    fn release(&self, py: Python<'_>) -> PyResult<Call> {
        Ok(Call::new(self.take(py)?.release(), convert::none))
    }

    fn finish(&self, py: Python<'_>, keep: Bound<'_, PyAny>) -> PyResult<Call> {
        let keep = duration(&keep, "keep")?;
        Ok(Call::new(self.take(py)?.finish(keep), convert::none))
    }

    fn finish_within_lease(&self, py: Python<'_>, keep: Bound<'_, PyAny>) -> PyResult<Call> {
        let keep = duration(&keep, "keep")?;
        Ok(Call::new(self.take(py)?.finish_within_lease(keep), convert::none))
    }
}
