//! Freezes a simulated process, as SIGSTOP does: futures that are wrapped with [`Freezer::around`] are not polled while it is
//! frozen. Its clock continues, and received bytes wait in its sockets, as in a real kernel.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use super::lock;

/// Whether one process is frozen. Clones share it.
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
        Freezable { ice: self.clone(), inner: Box::pin(inner) }
    }
}

pub(crate) struct Freezable<F> {
    ice: Freezer,
    inner: Pin<Box<F>>,
}

impl<F: Future> Future for Freezable<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        {
            let mut state = lock(&self.ice.0);
            if state.frozen {
                state.wakers.push(context.waker().clone());
                return Poll::Pending;
            }
        }
        self.inner.as_mut().poll(context)
    }
}
