//! Identifies the task or thread that calls the SDK.

use std::thread::{self, ThreadId};

use tokio::task;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    Task(task::Id),
    /// Outside of a tokio task, as in `main`.
    Thread(ThreadId),
}

impl Caller {
    pub(crate) fn current() -> Caller {
        task::try_id().map_or_else(|| Caller::Thread(thread::current().id()), Caller::Task)
    }
}
