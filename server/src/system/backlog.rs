//! Tells a request that similar requests are waiting for its thread, so that their commands can
//! share a commit.

use std::sync::{Arc, OnceLock};

tokio::task_local! {
    static CURRENT: Option<Arc<RequestBacklog>>;
}

type OnDrain = Box<dyn Fn() + Send + Sync>;

/// Exists while requests of one kind wait for their turn (`api/middleware/pacing.rs`).
#[derive(Default)]
pub struct RequestBacklog(OnceLock<OnDrain>);

impl RequestBacklog {
    /// Polls a request that belongs to `backlog`.
    pub fn scope<T>(backlog: Option<Arc<RequestBacklog>>, poll: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(backlog, poll)
    }

    /// Returns whether the current request belongs to a backlog. If so, the first action that any
    /// of its requests passes here runs when the backlog has drained.
    pub fn on_drain(action: impl FnOnce() -> OnDrain) -> bool {
        let register = |backlog: &Arc<RequestBacklog>| _ = backlog.0.get_or_init(action);
        CURRENT.try_with(|backlog| backlog.as_ref().map(register).is_some()).unwrap_or(false)
    }
}

impl Drop for RequestBacklog {
    fn drop(&mut self) {
        if let Some(action) = self.0.get() {
            action();
        }
    }
}
