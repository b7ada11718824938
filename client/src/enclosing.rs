//! Tracks the *blocks* that enclose the running code: the work of `run`, `run_blocking`,
//! `with_lock`, a job or `lead`. A task that a block spawns is outside of that block.

use std::sync::Arc;

use tokio::task;

use crate::error::Error;
use crate::info::Mode;
use crate::keeper::KeeperHandle;
use crate::net::wire::LockArguments;
use crate::session::lease::GuardCell;

tokio::task_local! {
    static INNERMOST: Arc<Block>;
}

pub(crate) struct Block {
    client: KeeperHandle,
    cell: Arc<GuardCell>,
    /// A `LocalSet` polls its own tasks inside the block that awaits it.
    task: Option<task::Id>,
    outer: Option<Arc<Block>>,
}

impl Block {
    /// Creates a block in the current task, inside its current block.
    pub(crate) fn new(client: KeeperHandle, cell: Arc<GuardCell>) -> Block {
        Block { client, cell, task: task::try_id(), outer: INNERMOST.try_with(Arc::clone).ok() }
    }

    pub(crate) fn enclose<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        INNERMOST.scope(Arc::new(self), work)
    }

    pub(crate) fn enclose_blocking<T>(self, work: impl FnOnce() -> T) -> T {
        INNERMOST.sync_scope(Arc::new(self), work)
    }

    /// Returns a name for which `wanted` must wait until this block has ended.
    fn conflict(&self, client: &KeeperHandle, wanted: &LockArguments) -> Option<&String> {
        let held = &self.cell.lock;
        let is_same_caller =
            self.task == task::try_id() && Arc::ptr_eq(&self.client.shared, &client.shared);
        let is_exclusive = held.mode == Mode::Exclusive || wanted.mode == Mode::Exclusive;
        if !is_same_caller || !is_exclusive || self.cell.check().is_err() {
            return None;
        }
        held.names.iter().find(|name| wanted.names.contains(name))
    }
}

pub(crate) fn is_in_block() -> bool {
    INNERMOST.try_with(|_| ()).is_ok()
}

/// Fails if waiting indefinitely for `wanted` would deadlock, because an enclosing block holds it.
pub(crate) fn check_not_held(client: &KeeperHandle, wanted: &LockArguments) -> Result<(), Error> {
    let innermost = INNERMOST.try_with(Arc::clone).ok();
    let mut blocks = std::iter::successors(innermost.as_deref(), |block| block.outer.as_deref());
    match blocks.find_map(|block| block.conflict(client, wanted)) {
        None => Ok(()),
        Some(name) => Err(Error::InvalidArgument(format!(
            "lock {name:?} is already held by the enclosing block, and locks are not reentrant; pass its guard instead of acquiring the lock again"
        ))),
    }
}
