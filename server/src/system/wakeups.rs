//! Coalesces the wakeups that the Raft thread sends to the connection threads, which serve clients.
//!
//! tokio makes a system call for each task that another thread wakes. The Raft thread wakes one
//! task per response, so those calls would be a fifth of its work. To avoid them, each connection
//! thread has an *inbox* of wakers. The Raft thread adds to the inbox, and wakes the connection
//! thread only if the inbox was empty. That thread then wakes the tasks itself, which needs no
//! system call. They run after the tasks that are already ready, as they do on a server with
//! one thread.

use std::cell::OnceCell;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

use futures_util::future::poll_fn;
use tokio::sync::Notify;

use super::mutex::lock;

thread_local! {
    /// Set on connection threads only.
    static INBOX: OnceCell<Arc<Inbox>> = const { OnceCell::new() };
}

#[derive(Default)]
struct Inbox {
    /// There is at most one waker per stream or waiting operation, so the limits on connections,
    /// streams and `Batch` calls bound this list.
    wakers: Mutex<Vec<Waker>>,
    filled: Notify,
}

struct InboxWaker {
    inbox: Arc<Inbox>,
    task: Waker,
}

impl Wake for InboxWaker {
    fn wake(self: Arc<Self>) {
        let mut wakers = lock(&self.inbox.wakers);
        wakers.push(self.task.clone());
        let is_first = wakers.len() == 1;
        drop(wakers);
        if is_first {
            self.inbox.filled.notify_one();
        }
    }
}

/// Gives the current thread an inbox, and drains the inbox until the thread exits.
pub(super) async fn deliver() {
    let inbox = INBOX.with(|inbox| inbox.get_or_init(Arc::default).clone());
    loop {
        inbox.filled.notified().await;
        let wakers = std::mem::take(&mut *lock(&inbox.wakers));
        wakers.into_iter().for_each(Waker::wake);
    }
}

/// Awaits a future that the Raft thread completes. On a connection thread, the wakeup goes through
/// that thread's inbox.
pub fn batched<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    poll_fn(move |context| match INBOX.with(|inbox| inbox.get().cloned()) {
        None => Pin::new(&mut future).poll(context),
        Some(inbox) => {
            let waker = Waker::from(Arc::new(InboxWaker { inbox, task: context.waker().clone() }));
            Pin::new(&mut future).poll(&mut Context::from_waker(&waker))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;

    use super::*;
    use crate::system::connection_threads::ConnectionThreads;

    #[test]
    fn wakeups_collect_in_the_inbox_of_a_busy_thread_and_arrive_in_order() {
        let threads = ConnectionThreads::start(1).expect("a thread");
        let (runtime, (woken, order)) = (threads.runtimes().remove(0), mpsc::channel());
        let wait = |number| {
            let ((respond, response), woken) = (oneshot::channel(), woken.clone());
            runtime.spawn(async move { batched(response).await.map(|()| woken.send(number)) });
            respond
        };
        let responses: Vec<_> = (0..100).map(wait).collect();
        let (counted, count) = mpsc::channel();
        runtime.spawn(async move {
            let respond = || responses.into_iter().try_for_each(|respond| respond.send(()));
            std::thread::scope(|scope| drop(scope.spawn(respond)));
            counted.send(INBOX.with(|inbox| inbox.get().map(|inbox| lock(&inbox.wakers).len())))
        });
        assert_eq!(count.recv(), Ok(Some(100)));
        assert!(order.iter().take(100).eq(0..100));
    }
}
