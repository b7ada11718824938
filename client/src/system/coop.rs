//! Keeps tokio's cooperative scheduling from hanging a call that another executor polls.
//!
//! Once a tokio task has used up its budget, tokio's channels and `select!` return `Pending` until
//! the task yields. If synchronous code in that task calls `block_on`, the task never yields. So
//! wherever a caller waits for the client, we yield by waking the caller's own waker instead. A
//! tokio task then yields as often as usual, and any other executor just polls again.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop;

/// Awaits one of the client's own futures. Never wrap the application's work in this, because that
/// work would stop yielding.
pub(crate) async fn on_any_executor<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let mut budget = Budget::default();
    poll_fn(|cx| budget.poll(cx, |cx| future.as_mut().poll(cx))).await
}

/// The state of [`on_any_executor`], for a type that implements `poll` itself.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    has_yielded: bool,
}

impl Budget {
    /// Calls `poll` without a budget, and charges the current task for each result. If the task has
    /// no budget left, first yields once.
    pub(crate) fn poll<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let has_budget = coop::has_budget_remaining();
        if !has_budget && !self.has_yielded {
            self.has_yielded = true;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        let output = ready!(pin!(coop::unconstrained(poll_fn(poll))).poll(cx));
        self.has_yielded = false;

        if has_budget && let Poll::Ready(charge) = coop::poll_proceed(cx) {
            charge.made_progress();
        }
        Poll::Ready(output)
    }
}
