//! Runs the pipelined commands of one connection concurrently, and returns their results in the
//! order of the requests.
//!
//! Commands start in order. A command starts only when every earlier command on one of its locks
//! has its reply, so the commands on one lock behave as if the connection were serial.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::rejection::Rejection;
use crate::resp::Reply;

/// The maximum number of locks that one connection's commands use at a time. It is half of the
/// gateway-wide limit in `admission.rs`, to leave room for other clients. Locks are counted rather
/// than commands, because each lock can need a call to the cluster.
const CONNECTION_KEYS_MAX: usize = 128;

/// The maximum number of locks that pipelined commands use at a time, across all connections. Each
/// connection's oldest command is exempt. This bounds memory, because every running command can
/// buffer a request and a reply. The value equals the default connection limit, so pipelining at
/// most doubles the number of those buffers.
pub const PIPELINED_KEYS_MAX: usize = 4_096;

pub type Executed = Result<Reply, Rejection>;

/// The locks that a command is expected to use.
pub struct Scope {
    pub names: Vec<String>,
    /// The command may use other locks too.
    pub may_use_other_keys: bool,
}

pub struct Window {
    running: FuturesUnordered<BoxFuture<'static, (u64, Executed)>>,
    /// The commands without a reply, oldest first.
    pending_replies: VecDeque<PendingReply>,
    /// The sequence number of the command with the first pending reply.
    first: u64,
    reserved: Arc<Mutex<Reservations>>,
    /// [`PIPELINED_KEYS_MAX`] permits, shared by all connections.
    pipelined: Arc<Semaphore>,
}

struct PendingReply {
    names: Vec<String>,
    /// Dropped when this reply becomes the next to be written, which wakes
    /// [`PipelineSlot::wait_for_earlier_replies`].
    next_to_reply: Option<oneshot::Sender<()>>,
    result: Option<Executed>,
    _room: Option<OwnedSemaphorePermit>,
}

#[derive(Default)]
struct Reservations {
    /// The sequence number of the command that uses each lock.
    by_name: HashMap<String, u64>,
    /// The sequence number of a command that must have its reply before any further command starts.
    barrier: Option<u64>,
}

/// A command's position among the running commands of its connection.
pub struct PipelineSlot {
    number: u64,
    /// `None` once the command's reply is the next to be written.
    next_to_reply: Option<oneshot::Receiver<()>>,
    reserved: Arc<Mutex<Reservations>>,
}

/// Allows one command to start.
pub struct Vacancy(Option<OwnedSemaphorePermit>);

impl Window {
    pub fn new(pipelined: Arc<Semaphore>) -> Window {
        Window {
            running: FuturesUnordered::new(),
            pending_replies: VecDeque::new(),
            first: 0,
            reserved: Arc::default(),
            pipelined,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.pending_replies.is_empty()
    }

    /// Returns permission to start a command with this scope, or `None` if it must wait for an
    /// earlier command's reply.
    pub fn vacancy(&self, scope: &Scope) -> Option<Vacancy> {
        if self.is_empty() {
            return Some(Vacancy(None));
        }

        let reserved = lock(&self.reserved);
        let must_wait = scope.may_use_other_keys
            || scope.names.is_empty()
            || reserved.by_name.len() + scope.names.len() > CONNECTION_KEYS_MAX
            || reserved.barrier.is_some_and(|barrier| barrier >= self.first)
            || scope.names.iter().any(|name| reserved.by_name.contains_key(name));
        if must_wait {
            return None;
        }

        self.pipelined
            .clone()
            .try_acquire_many_owned(scope.names.len() as u32)
            .ok()
            .map(|room| Vacancy(Some(room)))
    }

    /// Adds a command, which runs only while [`poll_results`](Self::poll_results) is being called.
    pub fn start<F>(
        &mut self,
        Vacancy(room): Vacancy,
        scope: Scope,
        command: impl FnOnce(PipelineSlot) -> F,
    ) where
        F: Future<Output = Executed> + Send + 'static,
    {
        let number = self.first + self.pending_replies.len() as u64;
        let mut reserved = lock(&self.reserved);
        reserved.by_name.extend(scope.names.iter().map(|name| (name.clone(), number)));
        reserved.barrier = scope.may_use_other_keys.then_some(number);

        let (sender, receiver) = (!self.is_empty()).then(oneshot::channel).unzip();
        let slot =
            PipelineSlot { number, next_to_reply: receiver, reserved: self.reserved.clone() };
        self.running.push(command(slot).map(move |result| (number, result)).boxed());
        self.pending_replies.push_back(PendingReply {
            names: scope.names,
            next_to_reply: sender,
            result: None,
            _room: room,
        });
    }

    /// Polls the running commands. If `can_reply` is set, returns the results that are ready, in
    /// request order.
    pub fn poll_results(
        &mut self,
        context: &mut Context<'_>,
        can_reply: bool,
    ) -> Poll<Vec<Executed>> {
        let mut results = Vec::new();
        loop {
            if can_reply && let Some(first) = self.pending_replies.front_mut() {
                first.next_to_reply = None;
            }
            while let Poll::Ready(Some((number, result))) = self.running.poll_next_unpin(context) {
                self.pending_replies[(number - self.first) as usize].result = Some(result);
            }

            let Some(reply) =
                self.pending_replies.pop_front_if(|reply| can_reply && reply.result.is_some())
            else {
                return if results.is_empty() { Poll::Pending } else { Poll::Ready(results) };
            };
            self.first += 1;
            let mut reserved = lock(&self.reserved);
            for name in &reply.names {
                reserved.by_name.remove(name);
            }
            results.extend(reply.result);
        }
    }
}

impl PipelineSlot {
    pub fn is_next_to_reply(&self) -> bool {
        self.next_to_reply.is_none()
    }

    /// Waits until the command's reply is the next to be written. Cancel safe.
    pub async fn wait_for_earlier_replies(&mut self) {
        if let Some(signal) = &mut self.next_to_reply {
            let _ = signal.await;
            self.next_to_reply = None;
        }
    }

    /// Whether these locks are in the command's scope.
    pub fn is_in_scope(&self, names: &[String]) -> bool {
        let reserved = lock(&self.reserved);
        names.iter().all(|name| reserved.by_name.get(name) == Some(&self.number))
    }

    /// Keeps later commands from starting, so that this one can use locks outside its scope once it
    /// has [waited for the earlier replies](Self::wait_for_earlier_replies).
    ///
    /// # Errors
    /// A later command on one of the locks has started already.
    pub fn widen_scope(&self, names: &[String]) -> Result<(), Rejection> {
        let mut reserved = lock(&self.reserved);
        reserved.barrier = reserved.barrier.max(Some(self.number));

        let is_used_later =
            |name: &&String| reserved.by_name.get(*name).is_some_and(|user| *user > self.number);
        match names.iter().find(is_used_later) {
            None => Ok(()),
            Some(name) => Err(Rejection::Refused(format!(
                "the script uses {name:?}, which is not in KEYS, and a later command on that lock has started; add the key to KEYS, or retry"
            ))),
        }
    }
}

fn lock(reserved: &Mutex<Reservations>) -> MutexGuard<'_, Reservations> {
    reserved.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    fn scope(name: &str) -> Scope {
        Scope { names: vec![name.to_owned()], may_use_other_keys: false }
    }

    /// Starts a command that never ends, if there is room.
    fn start(window: &mut Window, name: &str) -> Option<PipelineSlot> {
        let (vacancy, mut slot) = (window.vacancy(&scope(name))?, None);
        window.start(vacancy, scope(name), |own| {
            slot = Some(own);
            pending()
        });
        slot
    }

    #[test]
    fn per_connection_and_global_limits_apply_except_to_a_connections_first_command() {
        let pipelined = Arc::new(Semaphore::new(CONNECTION_KEYS_MAX + 1));
        let mut windows = [(); 3].map(|()| Window::new(pipelined.clone()));
        let started = windows
            .each_mut()
            .map(|window| (0..1_000).map_while(|at| start(window, &at.to_string())).count());
        assert_eq!(started, [CONNECTION_KEYS_MAX, 3, 1]);
    }

    #[test]
    fn each_key_of_a_command_counts_toward_the_limit() {
        let mut window = Window::new(Arc::new(Semaphore::new(PIPELINED_KEYS_MAX)));
        let wide = Scope {
            names: (0..64).map(|at| format!("wide {at}")).collect(),
            may_use_other_keys: false,
        };
        let fitting = (0..1_000).take_while(|at| {
            start(&mut window, &at.to_string()).is_some() && window.vacancy(&wide).is_some()
        });
        assert_eq!(fitting.count(), CONNECTION_KEYS_MAX - 64);
    }

    #[test]
    fn widening_a_scope_blocks_later_commands_and_fails_if_one_already_uses_the_lock() {
        let mut window = Window::new(Arc::new(Semaphore::new(10)));
        let [_, script, _] =
            ["earlier", "declared", "later"].map(|name| start(&mut window, name).unwrap());
        assert!(
            script.is_in_scope(&["declared".to_owned()])
                && !script.is_in_scope(&["earlier".to_owned()])
        );
        assert!(script.widen_scope(&["earlier".to_owned(), "other".to_owned()]).is_ok());
        assert!(start(&mut window, "other").is_none());
        assert!(script.widen_scope(&["later".to_owned()]).is_err());
    }
}
