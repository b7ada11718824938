//! A mutex that gives the thread that runs Raft priority over the connection threads, which
//! serve clients.
//!
//! A standard mutex is unfair: threads that lock it in quick succession can starve a sleeping
//! thread for seconds. With this mutex, Raft's thread waits only for the current holder and at most
//! one other thread.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, MutexGuard};

use super::connection_threads::is_connection_thread;
use super::mutex::lock;

#[derive(Debug, Default)]
pub struct PriorityMutex<T> {
    /// A connection thread locks this first, and holds it until it unlocks `value`. So at most one
    /// connection thread at a time competes with Raft's thread.
    among_connections: Mutex<()>,
    /// Every thread holds this while it waits for `value`. A thread that unlocks `value` and wants
    /// it again blocks here, and so cannot overtake the waiting thread.
    next: Mutex<()>,
    value: Mutex<T>,
}

pub struct PriorityGuard<'a, T> {
    value: MutexGuard<'a, T>,
    _among_connections: Option<MutexGuard<'a, ()>>,
}

impl<T> PriorityMutex<T> {
    pub fn new(value: T) -> PriorityMutex<T> {
        PriorityMutex {
            among_connections: Mutex::new(()),
            next: Mutex::new(()),
            value: Mutex::new(value),
        }
    }

    /// Ignores poisoning, as [`lock`] does.
    pub fn lock(&self) -> PriorityGuard<'_, T> {
        let among_connections = is_connection_thread().then(|| lock(&self.among_connections));
        let _next = lock(&self.next);
        PriorityGuard { value: lock(&self.value), _among_connections: among_connections }
    }
}

impl<T> Deref for PriorityGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for PriorityGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use raftlock_harness::cluster::until;

    use super::*;
    use crate::system::connection_threads::ConnectionThreads;

    #[test]
    fn a_connection_thread_that_locks_again_does_not_overtake_a_waiting_thread() {
        let (threads, order) = (ConnectionThreads::start(1).expect("a thread"), Arc::default());
        let (shared, (step, steps)): (Arc<PriorityMutex<Vec<&str>>>, _) =
            (Arc::clone(&order), mpsc::channel());
        threads.runtimes()[0].spawn(async move {
            let first = shared.lock();
            step.send(()).expect("the test waits");
            until("the other thread waits", || shared.next.try_lock().is_err());
            drop(first);
            shared.lock().push("connection");
            step.send(()).expect("the test waits");
        });
        steps.recv().expect("the mutex is locked");
        order.lock().push("raft");
        steps.recv().expect("the task completes");
        assert_eq!(*order.lock(), ["raft", "connection"]);
    }
}
