//! Orders the commands on one lock across all connections of this gateway. A client that times out
//! closes its connection, and continues on another. Its next command must not overtake the one that
//! it abandoned.
//!
//! A *reducer* is a command that may release a lock or shorten its lease. A later command that
//! confirmed the lock before the reducer took effect would leave its client with a false belief. So
//! commands wait for earlier reducers.
//!
//! Only a read shows whether a command will reduce: most conditional releases of a contended lock
//! change nothing. So every command starts as a reducer, reads immediately, and unblocks later
//! commands if its plan is harmless. It waits only before it commits or replies, and reads again if
//! the lock was reduced in the meantime. Waiting before the read would serialize all pollers.
//!
//! Waits cannot deadlock: a command waits only for commands with lower numbers, and for `Lock`
//! calls that have been sent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

use crate::hold::{Claim, Hold, STAMP_BITS, Stamp};
use crate::origin::CommandOrigin;

/// The distance between two numbers. A command's attempts to acquire use the numbers that follow
/// its own.
pub const NUMBER_STEP: u64 = 32;

pub struct Order {
    /// A random ID, which changes when the gateway restarts.
    gateway: u64,
    /// Numbers connections and commands.
    sequence: AtomicU64,
    /// A queue lives as long as a [`LockOrderEntry`] is in it.
    queues: Mutex<HashMap<String, watch::Sender<LockQueue>>>,
}

#[derive(Default)]
struct LockQueue {
    /// The numbers of the commands that may still reduce the lock.
    reducers: BTreeSet<u64>,
    /// How many commands have finished reducing the lock.
    reductions: u64,
    /// The acquires whose `Lock` calls are in flight, by sequence number.
    acquires: BTreeMap<u64, Arc<CommandOrigin>>,
}

/// A command's entry in the queues of its locks. Dropping it lets later commands proceed.
pub struct LockOrderEntry {
    order: Arc<Order>,
    number: u64,
    role: CommandRole,
    /// The sequence number of the command's acquire, while that is in flight.
    acquire_in_flight: Option<u64>,
    attempts: u64,
    has_waited: bool,
    joined_queues: Vec<JoinedQueue>,
    /// The acquires of closed connections that the command has waited for.
    abandoned_acquires: BTreeMap<u64, Arc<CommandOrigin>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandRole {
    /// The command may still reduce its locks, so later commands wait for it.
    Undecided,
    /// The command is releasing or shortening its locks, so later commands wait for it.
    Reducing,
    /// No command waits for this one as a reducer.
    Harmless,
}

struct JoinedQueue {
    name: String,
    queue: watch::Sender<LockQueue>,
    /// [`LockQueue::reductions`] when the command joined. `None` once it has waited for the
    /// earlier reducers.
    reductions_at_join: Option<u64>,
    /// The acquires that were in flight when the command joined, until it has read the lock.
    acquires_at_join: BTreeMap<u64, Arc<CommandOrigin>>,
}

/// Where a hold comes from, as seen by one command.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Provenance {
    /// An earlier command of the same connection.
    OwnConnection,
    /// Another acquire of this gateway. It is abandoned if its connection has closed, and the
    /// command has waited for it.
    OwnGateway {
        sequence: u64,
        is_abandoned: bool,
    },
    Unknown,
}

impl Order {
    pub fn new() -> Order {
        let random = |bits: u32| {
            let mut bytes = [0; 8];
            aws_lc_rs::rand::fill(&mut bytes).expect("AWS-LC aborts rather than fail");
            u64::from_be_bytes(bytes) >> (u64::BITS - bits)
        };
        // The random start keeps claims unique even if two gateways get the same ID. The rest of
        // the range lasts for years.
        Order {
            gateway: random(STAMP_BITS),
            sequence: random(STAMP_BITS - 8).into(),
            queues: Mutex::default(),
        }
    }

    pub fn next_number(&self) -> u64 {
        self.sequence.fetch_add(NUMBER_STEP, Ordering::Relaxed) % (1 << STAMP_BITS)
    }

    /// The lowest number that has not been used yet.
    pub fn unused_number(&self) -> u64 {
        self.sequence.load(Ordering::Relaxed) % (1 << STAMP_BITS)
    }

    fn queues(&self) -> MutexGuard<'_, HashMap<String, watch::Sender<LockQueue>>> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LockOrderEntry {
    pub fn new(order: Arc<Order>, number: u64) -> LockOrderEntry {
        LockOrderEntry {
            order,
            number,
            role: CommandRole::Undecided,
            acquire_in_flight: None,
            attempts: 0,
            has_waited: false,
            joined_queues: Vec::new(),
            abandoned_acquires: BTreeMap::new(),
        }
    }

    /// Joins the queues of these locks. Call this before reading them.
    pub fn join_queues(&mut self, names: &[String]) {
        for name in names {
            if self.joined_queues.iter().any(|joined| joined.name == *name) {
                continue;
            }

            let queue = self.order.queues().entry(name.clone()).or_default().clone();
            let mut joined = JoinedQueue {
                name: name.clone(),
                queue,
                reductions_at_join: None,
                acquires_at_join: BTreeMap::new(),
            };
            change_without_waking(&joined.queue, |queue| {
                joined.reductions_at_join = Some(queue.reductions);
                if self.role != CommandRole::Harmless {
                    queue.reducers.insert(self.number);
                    joined.acquires_at_join.clone_from(&queue.acquires);
                }
            });

            self.joined_queues.push(joined);
        }
    }

    /// Whether the command has waited for another since the last call.
    pub fn take_has_waited(&mut self) -> bool {
        std::mem::take(&mut self.has_waited)
    }

    /// Notes that the command is about to release or shorten its locks. If it has unblocked later
    /// commands, they wait for it again.
    pub fn begin_reduction(&mut self) {
        if std::mem::replace(&mut self.role, CommandRole::Reducing) == CommandRole::Harmless {
            for JoinedQueue { queue, .. } in &self.joined_queues {
                change_without_waking(queue, |queue| queue.reducers.insert(self.number));
            }
        }
    }

    /// Lets later commands proceed, because this one has finished reducing its locks, or will not
    /// reduce them.
    pub fn unblock_later_commands(&mut self) {
        let role = std::mem::replace(&mut self.role, CommandRole::Harmless);
        if role == CommandRole::Harmless {
            return;
        }

        for JoinedQueue { queue, .. } in &self.joined_queues {
            queue.send_if_modified(|queue| {
                let was_first = queue.reducers.first() == Some(&self.number);
                queue.reducers.remove(&self.number);
                if role == CommandRole::Reducing {
                    queue.reductions += 1;
                }
                // A waiter checks only the first reducer, so no other removal can end its wait.
                was_first
            });
        }
    }

    /// Moves the entry in one lock's queue to a new [`LockOrderEntry`], which can outlive
    /// the command.
    pub fn split_off(&mut self, name: &str) -> LockOrderEntry {
        let mut entry = LockOrderEntry::new(self.order.clone(), self.number);
        entry.role = self.role;
        entry.joined_queues =
            self.joined_queues.extract_if(.., |joined| joined.name == name).collect();
        entry
    }

    /// Waits until no earlier reducer is left. Returns the locks that may have been reduced since
    /// they were read.
    pub async fn wait_for_earlier_reducers(&mut self) -> Vec<String> {
        let mut reduced = Vec::new();
        for JoinedQueue { name, queue, reductions_at_join, .. } in &mut self.joined_queues {
            let Some(before) = *reductions_at_join else { continue };
            let has_no_earlier_reducer = |queue: &LockQueue| {
                queue.reducers.first().is_none_or(|first| *first >= self.number)
            };
            self.has_waited |= wait_until(queue, has_no_earlier_reducer).await;
            *reductions_at_join = None;

            let queue = queue.borrow();
            if queue.reductions != before {
                reduced.push(name.clone());
            }
        }
        reduced
    }

    /// Waits for the earlier `Lock` calls of connections that have closed, unless `hold` shows that
    /// another acquire has the lock. Redlock libraries send a release after an acquire has timed
    /// out, and that release must find the hold. Returns false if the lock must be read again.
    pub async fn wait_for_abandoned_acquires(&mut self, name: &str, hold: Option<&Hold>) -> bool {
        let Some(joined) = self.joined_queues.iter_mut().find(|joined| joined.name == name) else {
            return true;
        };

        let mut acquires = std::mem::take(&mut joined.acquires_at_join);
        acquires.retain(|_, origin| origin.has_hung_up());
        if acquires.is_empty() {
            return true;
        }

        if let Some(hold) = hold {
            let stamp = hold.claim.as_ref().and_then(Claim::stamp);
            let is_abandoned = stamp.is_some_and(|stamp| acquires.contains_key(&stamp.sequence));
            if !is_abandoned {
                return true;
            }
        }

        let have_all_ended = |queue: &LockQueue| {
            !acquires.keys().any(|sequence| queue.acquires.contains_key(sequence))
        };
        self.has_waited |= wait_until(&joined.queue, have_all_ended).await;
        self.abandoned_acquires.append(&mut acquires);
        false
    }

    /// Notes that the command is about to send its `Lock` calls. Returns the stamp for
    /// their claims.
    pub fn begin_acquire(&mut self, origin: &Arc<CommandOrigin>) -> Stamp {
        let sequence = self.number + self.attempts;
        self.acquire_in_flight = Some(sequence);
        self.attempts += 1;

        for JoinedQueue { queue, .. } in &self.joined_queues {
            change_without_waking(queue, |queue| queue.acquires.insert(sequence, origin.clone()));
        }
        Stamp { gateway: self.order.gateway, connection: origin.identity(), sequence }
    }

    /// Notes that the `Lock` calls have ended. Only an abandoned acquire has waiters to wake.
    pub fn end_acquire(&mut self) {
        let Some(sequence) = self.acquire_in_flight.take() else { return };
        for JoinedQueue { queue, .. } in &self.joined_queues {
            queue.send_if_modified(|queue| {
                queue.acquires.remove(&sequence).is_some_and(|origin| origin.has_hung_up())
            });
        }
    }

    /// Makes the connection's holds so far count as those of another connection.
    pub fn disown_claims(&self, origin: &CommandOrigin) {
        origin.set_identity(self.order.next_number());
    }

    /// `origin` is the connection of this command.
    pub fn provenance(&self, claim: Option<&Claim>, origin: &CommandOrigin) -> Provenance {
        let stamp =
            claim.and_then(Claim::stamp).filter(|stamp| stamp.gateway == self.order.gateway);
        let Some(Stamp { connection, sequence, .. }) = stamp else { return Provenance::Unknown };
        if connection == origin.identity() {
            return Provenance::OwnConnection;
        }
        let is_abandoned = self
            .abandoned_acquires
            .get(&sequence)
            .is_some_and(|closed| closed.identity() == connection);
        Provenance::OwnGateway { sequence, is_abandoned }
    }
}

impl Drop for LockOrderEntry {
    fn drop(&mut self) {
        self.unblock_later_commands();
        self.end_acquire();

        let mut queues = self.order.queues();
        for JoinedQueue { name, queue, .. } in self.joined_queues.drain(..) {
            // The other sender is the map's.
            if queue.sender_count() == 2 {
                queues.remove(&name);
            }
        }
    }
}

/// Makes a change that cannot end any wait.
fn change_without_waking<T>(
    queue: &watch::Sender<LockQueue>,
    change: impl FnOnce(&mut LockQueue) -> T,
) {
    queue.send_if_modified(|queue| {
        change(queue);
        false
    });
}

/// Returns whether it had to wait.
async fn wait_until(
    queue: &watch::Sender<LockQueue>,
    condition: impl Fn(&LockQueue) -> bool,
) -> bool {
    let must_wait = !condition(&queue.borrow());
    if must_wait {
        // This cannot fail, because `queue` is a sender. Boxed, to keep the future of every
        // command small.
        let _ = Box::pin(queue.subscribe().wait_for(condition)).await;
    }
    must_wait
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn enter(order: &Arc<Order>, names: &[&str]) -> LockOrderEntry {
        let mut entry = LockOrderEntry::new(order.clone(), order.next_number());
        entry.join_queues(&names.iter().copied().map(str::to_owned).collect::<Vec<_>>());
        entry
    }

    #[test]
    fn a_command_waits_only_for_earlier_reducers_of_its_own_locks() {
        let order = Arc::new(Order::new());
        let [mut release, mut poll, mut on_a, mut on_b, later] =
            [&["a", "b", "a"][..], &["a"], &["a"], &["b"], &["a", "b"]]
                .map(|names| enter(&order, names));
        assert_eq!(
            enter(&order, &["c"]).wait_for_earlier_reducers().now_or_never(),
            Some(Vec::new())
        );
        poll.unblock_later_commands();
        release.begin_reduction();
        let unanswered = release.split_off("a");
        drop(release);
        assert_eq!(on_b.wait_for_earlier_reducers().now_or_never(), Some(vec!["b".to_owned()]));
        assert_eq!(on_a.wait_for_earlier_reducers().now_or_never(), None);
        drop(unanswered);
        assert_eq!(on_a.wait_for_earlier_reducers().now_or_never(), Some(vec!["a".to_owned()]));
        drop((poll, on_a, on_b, later));
        assert!(order.queues().is_empty());
    }
}
