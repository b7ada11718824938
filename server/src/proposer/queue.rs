//! The queue of commands and renewals that are waiting to be proposed, and its admission control.
//!
//! Commands form one FIFO queue, and an admitted command is never dropped while its caller waits.
//! Renewals from session streams are kept separately, and go first into each batch. A unary `Renew`
//! call waits in the FIFO queue like any other command, because with priority, a flood of such
//! calls would starve acquires.
//!
//! A lease keeps running while its `Renew` waits, so the queue must stay short: under overload, new
//! acquires are rejected early. Each [`CommandClass`] has its own limits, so a flood of one class
//! cannot crowd out another.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use lock_table::{
    BATCH_BYTES_MAX, Batch, Command, Renewal, RenewalNumber, SEAL_BYTES_MAX, SessionId, Ttl,
};
use tokio::time::Instant;

use crate::responses::streams::Origin;

/// The maximum number of queued commands per class: a few seconds' worth at full load.
pub(super) const QUEUED_COMMANDS_MAX: usize = 65_536;

/// The queue counts as delayed once its oldest command has waited this long. A renewal of a 5 s
/// lease must complete within about 3 s. This queue may use only a small part of that, because the
/// renewal also waits at the client port and for its commit.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// This many commands of each class are admitted regardless of the delay. A slow disk or network
/// delays even a short queue, and rejecting commands would not help.
const ADMITTED_MIN: usize = 256;

/// Determines how early a command is rejected under overload. `New` and `Renewal` are rejected as
/// soon as the queue is delayed (see [`DELAY_MAX`]), and the other classes only at their size
/// limits. Before the leader rejects a command, it checks whether the command can be admitted as
/// `Retry` or `Upkeep`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandClass {
    /// Opens a session, acquires a lock or sets metadata.
    New,
    /// Retries an acquire that the cluster has already seen. Its client may hold the lock, or have
    /// a queue position to keep.
    Retry,
    /// Renews a lock through a unary call.
    Renewal,
    /// A release, a cancellation, a revocation, a command from the server itself, or a unary
    /// renewal of a lease that was not just renewed.
    Upkeep,
}

impl CommandClass {
    fn backlog_max(self) -> Backlog {
        let (commands, batches) = match self {
            CommandClass::New | CommandClass::Renewal => (QUEUED_COMMANDS_MAX / 2, 4),
            CommandClass::Retry => (QUEUED_COMMANDS_MAX, 8),
            // These commands carry no metadata, so they reach the limit on bytes only with very
            // long lock names.
            CommandClass::Upkeep => (QUEUED_COMMANDS_MAX, 64),
        };
        Backlog { commands, bytes: batches * BATCH_BYTES_MAX }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Backlog {
    commands: usize,
    bytes: usize,
}

/// The pending proposals: commands in arrival order, and the newest renewal of each session.
#[derive(Debug, Default)]
pub(super) struct ProposalQueue {
    commands: VecDeque<QueuedCommand>,
    /// The encoded commands, in the same order. The first `taken_bytes` bytes are in
    /// batches already.
    encoded: Vec<u8>,
    taken_bytes: usize,
    /// How many of the queued commands and urgent renewals may wait to share a batch. Reset
    /// whenever a batch is taken.
    pub lingering: usize,
    /// The number and size of the queued commands in each [`CommandClass`].
    backlogs: [Backlog; 4],
    /// At most one renewal per session, because the newest supersedes the others.
    renewals: BTreeMap<SessionId, (RenewalNumber, Option<Ttl>)>,
    /// How many callers are waiting for queued renewals.
    urgent_renewals: usize,
}

#[derive(Debug)]
struct QueuedCommand {
    /// The length of the encoded command.
    len: usize,
    class: CommandClass,
    origin: Origin,
    since: Instant,
}

/// The contents of one batch, as taken from the queue.
#[derive(Debug, Default)]
pub(super) struct Taken {
    /// The encoded renewals followed by the encoded commands, as [`Batch::seal`] expects them.
    pub content: Vec<u8>,
    pub renewals: u64,
    /// How many callers are waiting for those renewals.
    pub urgent_renewals: usize,
    /// Whether all queued renewals fit into the batch.
    pub complete: bool,
    /// The recipient of each command's outcome, in command order.
    pub origins: Vec<Origin>,
    /// The total time that the commands spent in the queue.
    pub waited: Duration,
}

impl ProposalQueue {
    /// Whether another command of this class is admitted. The last command may exceed the limit
    /// on bytes.
    pub fn has_room(&self, class: CommandClass) -> bool {
        let backlog = self.backlogs[class as usize];
        let max = class.backlog_max();
        let is_shed_early = matches!(class, CommandClass::New | CommandClass::Renewal);
        let is_delayed =
            || self.commands.front().is_some_and(|oldest| oldest.since.elapsed() >= DELAY_MAX);
        backlog.commands < max.commands
            && backlog.bytes < max.bytes
            && !(is_shed_early && backlog.commands >= ADMITTED_MIN && is_delayed())
    }

    /// Whether a command or renewal is queued that must not wait.
    pub fn is_urgent(&self) -> bool {
        self.commands.len() + self.urgent_renewals > self.lingering
    }

    pub fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.renewals.is_empty()
    }

    pub fn into_origins(self) -> impl Iterator<Item = Origin> {
        self.commands.into_iter().map(|queued| queued.origin)
    }

    pub fn push(&mut self, command: &Command, origin: Origin, class: CommandClass) {
        let before = self.encoded.len();
        command.encode_into(&mut self.encoded);
        let len = self.encoded.len() - before;

        let backlog = &mut self.backlogs[class as usize];
        backlog.commands += 1;
        backlog.bytes += len;
        self.commands.push_back(QueuedCommand { len, class, origin, since: Instant::now() });
    }

    /// Adds a renewal. A renewal that arrives after a newer one is ignored, because its TTL is out
    /// of date.
    pub fn renew(&mut self, session: SessionId, number: RenewalNumber, ttl: Option<Ttl>) {
        let newest = self.renewals.entry(session).or_insert((number, ttl));
        if number >= newest.0 {
            *newest = (number, ttl.or(newest.1));
        }
    }

    /// Notes that a caller is waiting for a renewal. Returns false if no renewal is queued anymore.
    pub fn hurry_renewals(&mut self) -> bool {
        if self.renewals.is_empty() {
            return false;
        }
        self.urgent_renewals += 1;
        true
    }

    /// Takes the content of the next batch off the queue: renewals, then commands, as many as fit.
    pub fn take(&mut self) -> Taken {
        const ROOM: usize = BATCH_BYTES_MAX - SEAL_BYTES_MAX;
        self.lingering = 0;
        let urgent_renewals = std::mem::take(&mut self.urgent_renewals);
        let mut taken = Taken { complete: true, urgent_renewals, ..Taken::default() };

        while let Some(entry) = self.renewals.first_entry() {
            let (number, ttl) = *entry.get();
            let before = taken.content.len();
            Renewal { session: *entry.key(), number, ttl }.encode_into(&mut taken.content);
            if taken.content.len() > ROOM {
                taken.content.truncate(before);
                taken.complete = false;
                return taken;
            }
            entry.remove();
            taken.renewals += 1;
        }

        let now = Instant::now();
        while let Some(queued) =
            self.commands.pop_front_if(|queued| taken.content.len() + queued.len <= ROOM)
        {
            let command = self.taken_bytes..self.taken_bytes + queued.len;
            self.taken_bytes = command.end;
            let backlog = &mut self.backlogs[queued.class as usize];
            backlog.commands -= 1;
            backlog.bytes -= queued.len;

            if queued.origin.call().is_some_and(|caller| caller.result_sender.is_closed()) {
                // The call timed out or its client disconnected, so its command is not proposed.
                continue;
            }
            taken.content.extend_from_slice(&self.encoded[command]);
            taken.waited += now - queued.since;
            taken.origins.push(queued.origin);
        }

        // Compact the buffer only once half of it is consumed, because moving a long queue for
        // every batch would be slow.
        if self.taken_bytes >= self.encoded.len() / 2 {
            self.encoded.drain(..self.taken_bytes);
            self.taken_bytes = 0;
        }
        taken
    }

    /// Puts a batch at the front of the queue, because openraft rejected it or because it must be
    /// proposed first. To put back several batches, start with the newest.
    pub fn put_back(&mut self, batch: Batch, origins: Vec<Origin>) {
        for Renewal { session, number, ttl } in batch.renewals {
            // A renewal that is already queued is newer than the one being put back.
            let newest = self.renewals.entry(session).or_insert((number, ttl));
            newest.1 = newest.1.or(ttl);
        }

        let mut front = ProposalQueue { backlogs: self.backlogs, ..ProposalQueue::default() };
        for (command, origin) in batch.commands.iter().zip(origins) {
            front.push(command, origin, CommandClass::Upkeep);
        }
        front.commands.append(&mut self.commands);
        front.encoded.extend_from_slice(&self.encoded[self.taken_bytes..]);

        self.commands = front.commands;
        self.encoded = front.encoded;
        self.taken_bytes = 0;
        self.backlogs = front.backlogs;
    }
}

#[cfg(test)]
mod tests {
    use lock_table::{Metadata, Ticket, Token};

    use super::*;

    fn push(queue: &mut ProposalQueue, session: u64) {
        queue.push(
            &Command::Close { session: SessionId::new(session) },
            Origin::Node,
            CommandClass::Upkeep,
        );
    }

    fn renew(queue: &mut ProposalQueue, number: u64, ttl: Option<u64>) {
        queue.renew(SessionId::new(1), RenewalNumber::new(number), ttl.map(Ttl::new));
    }

    fn batch(queue: &mut ProposalQueue) -> (Batch, Vec<Origin>) {
        let taken = queue.take();
        let sealed =
            Batch { renewals_complete: taken.complete, ..Batch::new(150) }.seal(&taken.content);
        (Batch::decode(&sealed).expect("sealed just now"), taken.origins)
    }

    #[test]
    fn rejected_batches_are_requeued_in_their_original_order() {
        let mut queue = ProposalQueue::default();
        push(&mut queue, 1);
        push(&mut queue, 2);
        renew(&mut queue, 1, Some(5_000));
        let first = batch(&mut queue);
        push(&mut queue, 3);
        renew(&mut queue, 2, Some(9_000));
        let second = batch(&mut queue);
        push(&mut queue, 4);
        queue.put_back(second.0, second.1);
        queue.put_back(first.0, first.1);
        let (again, origins) = batch(&mut queue);
        let close = |session| Command::Close { session: SessionId::new(session) };
        assert_eq!(again.commands, [1, 2, 3, 4].map(close));
        assert_eq!(origins.len(), 4);
        let newest = Renewal {
            session: SessionId::new(1),
            number: RenewalNumber::new(2),
            ttl: Some(Ttl::new(9_000)),
        };
        assert_eq!(again.renewals, [newest], "the newest renewal supersedes older ones");
        assert!(queue.encoded.is_empty());
        assert_eq!(queue.backlogs, [Backlog::default(); 4]);
    }

    #[test]
    fn an_out_of_order_renewal_does_not_change_the_ttl() {
        let mut queue = ProposalQueue::default();
        renew(&mut queue, 2, Some(60_000));
        renew(&mut queue, 1, Some(5_000));
        let (batch, _) = batch(&mut queue);
        assert_eq!(
            (batch.renewals[0].number.get(), batch.renewals[0].ttl),
            (2, Some(Ttl::new(60_000)))
        );
    }

    #[test]
    fn a_requeued_ttl_change_survives_a_newer_renewal_without_a_ttl() {
        let mut queue = ProposalQueue::default();
        renew(&mut queue, 1, Some(5_000));
        let (first, origins) = batch(&mut queue);
        renew(&mut queue, 2, None);
        queue.put_back(first, origins);
        let (again, _) = batch(&mut queue);
        assert_eq!(
            (again.renewals[0].number.get(), again.renewals[0].ttl),
            (2, Some(Ttl::new(5_000)))
        );
    }

    /// Queues commands with this much metadata until the class has no room, and returns
    /// their number.
    fn fill(queue: &mut ProposalQueue, class: CommandClass, metadata_bytes: usize) -> usize {
        let command = Command::Annotate {
            session: SessionId::new(1),
            ticket: Ticket::new(1),
            token: Token::new(1),
            metadata: Metadata::new([("k".to_owned(), "v".repeat(metadata_bytes))].into()),
            acked: Ticket::new(1),
        };
        let before = queue.commands.len();
        while queue.has_room(class) {
            queue.push(&command, Origin::Node, class);
        }
        queue.commands.len() - before
    }

    #[tokio::test(start_paused = true)]
    async fn a_renewal_is_admitted_behind_a_flood_of_acquires_and_waits_for_few_batches() {
        let mut queue = ProposalQueue::default();
        fill(&mut queue, CommandClass::New, 4_000);
        assert!(queue.has_room(CommandClass::Retry) && queue.has_room(CommandClass::Upkeep));
        let batches = std::iter::from_fn(|| (!queue.is_empty()).then(|| queue.take())).count();
        assert!(batches <= 5, "{batches} batches");
        assert!(queue.has_room(CommandClass::New));
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_queue_admits_few_acquires_even_when_it_is_full_of_renewals() {
        let mut queue = ProposalQueue::default();
        assert_eq!(fill(&mut queue, CommandClass::Upkeep, 0), QUEUED_COMMANDS_MAX);
        tokio::time::advance(DELAY_MAX).await;
        assert_eq!(fill(&mut queue, CommandClass::New, 0), ADMITTED_MIN);
        assert!(queue.has_room(CommandClass::Retry));
    }
}
