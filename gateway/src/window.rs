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
    pub is_open: bool,
}

pub struct Window {
    running: FuturesUnordered<BoxFuture<'static, (u64, Executed)>>,
    /// The commands without a reply, oldest first.
    slots: VecDeque<Slot>,
    /// The sequence number of the command in the first slot.
    first: u64,
    reserved: Arc<Mutex<Reservations>>,
    /// [`PIPELINED_KEYS_MAX`] permits, shared by all connections.
    pipelined: Arc<Semaphore>,
}

struct Slot {
    names: Vec<String>,
    /// Dropped when this slot becomes the first, which wakes [`Position::turn`].
    turn: Option<oneshot::Sender<()>>,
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
pub struct Position {
    number: u64,
    /// `None` once the command is the first.
    turn: Option<oneshot::Receiver<()>>,
    reserved: Arc<Mutex<Reservations>>,
}

/// Allows one command to start.
pub struct Vacancy(Option<OwnedSemaphorePermit>);

impl Window {
    pub fn new(pipelined: Arc<Semaphore>) -> Window {
        Window {
            running: FuturesUnordered::new(),
            slots: VecDeque::new(),
            first: 0,
            reserved: Arc::default(),
            pipelined,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns permission to start a command with this scope, or `None` if it must wait for an
    /// earlier command's reply.
    pub fn vacancy(&self, scope: &Scope) -> Option<Vacancy> {
        if self.is_empty() {
            return Some(Vacancy(None));
        }

        let reserved = lock(&self.reserved);
        let must_wait = scope.is_open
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
        command: impl FnOnce(Position) -> F,
    ) where
        F: Future<Output = Executed> + Send + 'static,
    {
        let number = self.first + self.slots.len() as u64;
        let mut reserved = lock(&self.reserved);
        reserved.by_name.extend(scope.names.iter().map(|name| (name.clone(), number)));
        reserved.barrier = scope.is_open.then_some(number);

        let (sender, receiver) = (!self.is_empty()).then(oneshot::channel).unzip();
        let position = Position { number, turn: receiver, reserved: self.reserved.clone() };
        self.running.push(command(position).map(move |result| (number, result)).boxed());
        self.slots.push_back(Slot { names: scope.names, turn: sender, result: None, _room: room });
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
            if can_reply && let Some(first) = self.slots.front_mut() {
                first.turn = None;
            }
            while let Poll::Ready(Some((number, result))) = self.running.poll_next_unpin(context) {
                self.slots[(number - self.first) as usize].result = Some(result);
            }

            let Some(slot) = self.slots.pop_front_if(|slot| can_reply && slot.result.is_some())
            else {
                return if results.is_empty() { Poll::Pending } else { Poll::Ready(results) };
            };
            self.first += 1;
            let mut reserved = lock(&self.reserved);
            for name in &slot.names {
                reserved.by_name.remove(name);
            }
            results.extend(slot.result);
        }
    }
}

impl Position {
    pub fn is_first(&self) -> bool {
        self.turn.is_none()
    }

    /// Waits until the command's reply is the next to be written. Cancel safe.
    pub async fn turn(&mut self) {
        if let Some(turn) = &mut self.turn {
            let _ = turn.await;
            self.turn = None;
        }
    }

    /// Whether these locks are in the command's scope.
    pub fn covers(&self, names: &[String]) -> bool {
        let reserved = lock(&self.reserved);
        names.iter().all(|name| reserved.by_name.get(name) == Some(&self.number))
    }

    /// Keeps later commands from starting, so that this one can use locks outside its scope once it
    /// has its [`turn`](Self::turn).
    ///
    /// # Errors
    /// A later command on one of the locks has started already.
    pub fn widen(&self, names: &[String]) -> Result<(), Rejection> {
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
        Scope { names: vec![name.to_owned()], is_open: false }
    }

    /// Starts a command that never ends, if there is room.
    fn start(window: &mut Window, name: &str) -> Option<Position> {
        let (vacancy, mut position) = (window.vacancy(&scope(name))?, None);
        window.start(vacancy, scope(name), |own| {
            position = Some(own);
            pending()
        });
        position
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
        let wide =
            Scope { names: (0..64).map(|at| format!("wide {at}")).collect(), is_open: false };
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
        assert!(script.covers(&["declared".to_owned()]) && !script.covers(&["earlier".to_owned()]));
        assert!(script.widen(&["earlier".to_owned(), "other".to_owned()]).is_ok());
        assert!(start(&mut window, "other").is_none());
        assert!(script.widen(&["later".to_owned()]).is_err());
    }
}
