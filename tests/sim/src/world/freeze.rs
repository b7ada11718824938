//! Freezes a simulated process, as SIGSTOP does. While the process is frozen, futures wrapped with
//! [`Freezer::around`] are not polled. The process's clock keeps running and incoming data waits in
//! its sockets, as with a real kernel.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::lock;

/// A handle that freezes and resumes one process. Clones control the same process.
#[derive(Clone, Default)]
pub(crate) struct Freezer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    frozen: bool,
    /// Wakers of the futures that were polled while frozen.
    wakers: Vec<Waker>,
}

impl Freezer {
    pub(crate) fn freeze(&self) {
        lock(&self.0).frozen = true;
    }

    pub(crate) fn thaw(&self) {
        let mut state = lock(&self.0);
        state.frozen = false;
        state.wakers.drain(..).for_each(Waker::wake);
    }

    /// Wraps a future, so that it is not polled while the process is frozen.
    pub(crate) fn around<F: Future>(&self, inner: F) -> Freezable<F> {
        Freezable { freezer: self.clone(), inner: Box::pin(inner) }
    }
}

pub(crate) struct Freezable<F> {
    freezer: Freezer,
    inner: Pin<Box<F>>,
}

impl<F: Future> Future for Freezable<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        {
            let mut state = lock(&self.freezer.0);
            if state.frozen {
                state.wakers.push(context.waker().clone());
                return Poll::Pending;
            }
        }
        self.inner.as_mut().poll(context)
    }
}
