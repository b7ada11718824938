//! What the client knows about the work that runs under one lock.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// Shared by the application and the keeper (the client's background thread). Each side writes one field and then reads the other
/// side's, so all accesses are sequentially consistent.
#[derive(Debug, Default)]
pub(crate) struct WorkState {
    running: AtomicU32,
    /// Whether the guard belongs to a callback or a job. Closing the client must not come before its done mark.
    is_scoped: AtomicBool,
    /// Whether the guard was dropped, so that the last work to end must release the lock.
    has_no_guard: AtomicBool,
    /// Whether the work that ended last was canceled.
    was_canceled: AtomicBool,
    /// Whether the client is closing, so that the work must stop.
    is_closing: AtomicBool,
    /// Whether the application has been told to stop, or has a cancellation token that can tell it without the client's knowledge.
    is_observed: AtomicBool,
}

impl WorkState {
    pub(crate) fn begin(&self) {
        self.running.fetch_add(1, SeqCst);
    }

    pub(crate) fn end(&self) {
        self.running.fetch_sub(1, SeqCst);
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.load(SeqCst) > 0
    }

    pub(crate) fn set_scoped(&self) {
        self.is_scoped.store(true, SeqCst);
    }

    /// Whether the application will still send a release, which a closing client must wait for.
    pub(crate) fn needs_lock(&self) -> bool {
        self.is_running() || self.is_scoped.load(SeqCst)
    }

    pub(crate) fn set_no_guard(&self) {
        self.has_no_guard.store(true, SeqCst);
    }

    /// Returns `true`, at most once, if the guard was dropped and no work is running.
    pub(crate) fn take_release(&self) -> bool {
        !self.is_running() && self.has_no_guard.swap(false, SeqCst)
    }

    pub(crate) fn set_canceled(&self, was_canceled: bool) {
        self.was_canceled.store(was_canceled, SeqCst);
    }

    pub(crate) fn was_canceled(&self) -> bool {
        self.was_canceled.load(SeqCst)
    }

    pub(super) fn set_closing(&self) {
        self.is_closing.store(true, SeqCst);
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.is_closing.load(SeqCst)
    }

    pub(crate) fn set_observed(&self) {
        self.is_observed.store(true, SeqCst);
    }

    /// Whether the work may have stopped early because the client is closing.
    pub(crate) fn may_have_seen_close(&self) -> bool {
        self.is_closing() && self.is_observed.load(SeqCst)
    }
}
