//! The fingerprint: a running hash of a table's history, which servers compare to
//! detect divergence.
//!
//! Each batch adds its outputs (outcomes and events) and a summary of the resulting state (time,
//! counters, sizes) to the hash. Tables that applied the same batches have the same fingerprint, on
//! any platform and however a batch was split into calls of `LockTable::step`. Adding the same data
//! to two different fingerprints always gives different results, so a divergence remains visible
//! later. Servers can therefore compare one number instead of whole tables. Snapshots include the
//! fingerprint.
//!
//! Hashing costs a few multiplications per output and never scans the table. It detects corruption
//! caused by bugs or faulty memory as soon as that affects an output or a size. It does not protect
//! against an attacker.
//!
//! Any change to what is hashed, or to the numeric codes below, requires a new state
//! machine version.

use super::{LockTable, TableCounts, TableHeader};
use crate::outcome::{
    Contention, ContentionKind, EndCause, Event, Outcome, Output, ReleaseCause, RevokedHold,
};
use crate::types::{LeaseVersion, Rejection, RenewalNumber};

/// An odd number, so that multiplying by it is one-to-one. Its bits have no pattern.
const FACTOR: u64 = 0x9E37_79B9_7F4A_7C15;

/// The current value of the running hash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprint(pub(crate) u64);

impl Fingerprint {
    fn number(&mut self, number: u64) {
        self.0 = (self.0.rotate_left(29) ^ number).wrapping_mul(FACTOR);
    }

    fn numbers<const N: usize>(&mut self, numbers: [u64; N]) {
        numbers.into_iter().for_each(|number| self.number(number));
    }

    fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        let (eights, rest) = text.as_bytes().as_chunks::<8>();
        eights.iter().for_each(|eight| self.number(u64::from_le_bytes(*eight)));

        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        self.number(u64::from_le_bytes(last));
    }

    fn output(&mut self, output: &Output) {
        match output {
            Output::Outcome { command, outcome } => {
                self.numbers([1, *command as u64]);
                self.outcome(outcome);
            }
            Output::Event(event) => {
                self.number(2);
                self.event(event);
            }
        }
    }

    fn outcome(&mut self, outcome: &Outcome) {
        match outcome {
            Outcome::Configured => self.number(1),
            Outcome::AlreadyConfigured => self.number(2),
            Outcome::Opened { session, number } => self.numbers([3, session.get(), number.get()]),
            Outcome::Closed { session } => self.numbers([4, session.get()]),
            Outcome::Granted { session, ticket, token, remaining_ms, version } => {
                self.numbers([5, session.get(), ticket.get(), token.get(), *remaining_ms]);
                self.lease_version(*version);
            }
            Outcome::Queued { session, ticket, place } => {
                self.numbers([6, session.get(), ticket.get(), u64::from(*place)]);
            }
            Outcome::Refused { session, ticket, contention } => {
                self.numbers([7, session.get(), ticket.get()]);
                self.contention(contention);
            }
            Outcome::Finished { session, ticket, how } => {
                let how = match how {
                    ReleaseCause::Released => 1,
                    ReleaseCause::Cancelled => 2,
                    ReleaseCause::WaitEnded => 3,
                    ReleaseCause::Refused => 4,
                    ReleaseCause::Forgotten => 5,
                    ReleaseCause::Unconfirmed => 6,
                    ReleaseCause::Revoked => 7,
                };
                self.numbers([8, session.get(), ticket.get(), how]);
            }
            Outcome::NotHolder { session, ticket, holder } => {
                self.numbers([9, session.get(), ticket.get()]);
                match holder {
                    None => self.number(0),
                    Some((owner, token)) => {
                        self.numbers([1, token.get()]);
                        self.text(owner.as_str());
                    }
                }
            }
            Outcome::UnaryRefused { contention } => {
                self.number(10);
                self.contention(contention);
            }
            Outcome::Unlocked { token } => self.numbers([11, token.get()]),
            Outcome::Renewed { token, remaining_ms, version } => {
                self.numbers([12, token.get(), *remaining_ms]);
                self.lease_version(*version);
            }
            Outcome::UnaryNotHolder { holder } => {
                self.numbers([13, u64::from(holder.is_some())]);
                if let Some(holder) = holder {
                    self.contention(holder);
                }
            }
            Outcome::Rejected(rejection) => self.numbers([14, kind_of(rejection)]),
            Outcome::SessionUnknown { session } => self.numbers([15, session.get()]),
            Outcome::AlreadyHeld { token, remaining_ms, version } => {
                self.numbers([16, token.get(), *remaining_ms]);
                self.lease_version(*version);
            }
            Outcome::Revoked(hold) => self.revoked(17, hold),
            Outcome::TokenFloorRaised { floor } => self.numbers([18, floor.get()]),
            Outcome::Annotated { token } => self.numbers([19, token.get()]),
        }
    }

    /// Adds nothing for `LeaseVersion::NONE`. State machine versions 1 and 2 have no lease
    /// versions, and hashing even a 0 would change their fingerprints.
    fn lease_version(&mut self, version: LeaseVersion) {
        if version != LeaseVersion::NONE {
            self.number(version.get());
        }
    }

    fn event(&mut self, event: &Event) {
        match event {
            Event::Renewed { session, number } => self.numbers([1, session.get(), number.get()]),
            Event::RenewalUnknown { session } => self.numbers([2, session.get()]),
            Event::RenewalRejected { session, rejection } => {
                self.numbers([3, session.get(), kind_of(rejection)]);
            }
            Event::Granted { session, ticket, token, remaining_ms, renewal, .. } => {
                let renewal = renewal.map_or(0, RenewalNumber::get);
                self.numbers([4, session.get(), ticket.get(), token.get(), *remaining_ms, renewal]);
            }
            Event::WaitEnded { session, ticket, place, contention } => {
                let is_some = u64::from(contention.is_some());
                self.numbers([5, session.get(), ticket.get(), u64::from(*place), is_some]);
                if let Some(contention) = contention {
                    self.contention(contention);
                }
            }
            Event::SessionEnded { session, cause } => {
                let cause = match cause {
                    EndCause::Expired => 1,
                    EndCause::Closed => 2,
                    EndCause::Revoked => 3,
                    EndCause::Reopened => 4,
                };
                self.numbers([6, session.get(), cause]);
            }
            Event::TakenBack { session, ticket, how } => {
                let kind = if *how == ReleaseCause::Revoked { 8 } else { 7 };
                self.numbers([kind, session.get(), ticket.get()]);
            }
            Event::Revoked(hold) => self.revoked(9, hold),
        }
    }

    fn revoked(&mut self, kind: u64, hold: &RevokedHold) {
        let RevokedHold { session, ticket, token, ends_in_ms, .. } = hold;
        self.numbers([kind, session.get(), ticket.get(), token.get(), *ends_in_ms]);
    }

    fn contention(&mut self, contention: &Contention) {
        let Contention {
            kind, name, owner, token, remaining_ms, holder_count, queue_length, ..
        } = contention;
        let kind = match kind {
            ContentionKind::Held => 1,
            ContentionKind::QueuedBehind => 2,
            ContentionKind::Done => 3,
        };

        self.text(name.as_str());
        self.text(owner.as_str());
        self.numbers([kind, token.map_or(0, |token| token.get()), *remaining_ms]);
        self.numbers([u64::from(*holder_count), u64::from(*queue_length)]);
        // This field is always 0 in state machine versions 1 and 2. Hashing that 0 would change
        // their fingerprints.
        if contention.last_run_ms > 0 {
            self.number(contention.last_run_ms);
        }
    }
}

/// Only the kind of a rejection is hashed, so that a new version may change the text.
fn kind_of(rejection: &Rejection) -> u64 {
    match rejection {
        Rejection::InvalidArgument { .. } => 1,
        Rejection::RequestIdReused => 2,
        Rejection::TicketGap { .. } => 3,
        Rejection::QueueFull { .. } => 5,
        Rejection::LimitReached { .. } => 6,
        Rejection::TokenRequired => 7,
        Rejection::NotConfigured => 8,
        Rejection::RequestIdFinished => 9,
        Rejection::TableFull { .. } => 10,
    }
}

impl LockTable {
    /// A running hash of this table's history. Identical on all servers that applied the
    /// same batches.
    pub fn fingerprint(&self) -> u64 {
        self.header.fingerprint.0
    }

    /// Adds further values to the hash. After each batch, the server passes the batch's log index
    /// and a checksum of its bytes.
    pub fn hash_entry(&mut self, numbers: &[u64]) {
        numbers.iter().for_each(|number| self.header.fingerprint.number(*number));
    }

    /// Adds a step's outputs to the hash. After a batch's last step (`is_done`), also adds a
    /// summary of the resulting state.
    pub(crate) fn hash_outputs(&mut self, outputs: &[Output], is_done: bool) {
        outputs.iter().for_each(|output| self.header.fingerprint.output(output));
        if !is_done {
            return;
        }

        let TableHeader { now, token_last, session_last, sequence_last, .. } = &self.header;
        let counters = [now.get(), token_last.get(), session_last.get(), sequence_last.get()];
        let TableCounts { locks, held, sessions, waiters, .. } = self.counts();
        let finished = [self.finished.len(), self.finished_ids.len()];

        self.header.fingerprint.numbers(counters);
        self.header.fingerprint.numbers([locks, held, sessions, waiters]);
        self.header.fingerprint.numbers(finished.map(|count| count as u64));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Batch, CallId, Command, Limits, LockMode, Metadata, Name, Owner, Settings, Token, Ttl,
    };

    fn lock(name: &str, owner: &str) -> Command {
        Command::UnaryLock {
            owner: Owner::new(owner).expect("a valid owner"),
            name: Name::new(name).expect("a valid name"),
            request_id: None,
            ttl: Ttl::new(5_000),
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::default(),
            schedule: None,
        }
    }

    fn table() -> LockTable {
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let mut table = LockTable::new();
        run(
            &mut table,
            vec![Command::Configure { settings, token_start: Token::new(9) }],
            usize::MAX,
        );
        table
    }

    fn run(table: &mut LockTable, commands: Vec<Command>, budget: usize) {
        table.begin(Batch { commands, ..Batch::new(100) }).expect("a supported version");
        while !table.step(budget, &mut Vec::new()) {}
    }

    #[test]
    fn the_fingerprint_is_independent_of_step_size_and_survives_a_snapshot() {
        let (mut whole, mut bits) = (table(), table());
        let commands = || vec![lock("a", "ann"), lock("a", "bob"), lock("b", "bob")];
        run(&mut whole, commands(), usize::MAX);
        run(&mut bits, commands(), 1);
        assert_eq!(whole.fingerprint(), bits.fingerprint());
        assert_ne!(whole.fingerprint(), table().fingerprint());

        whole.snapshot_begin().expect("between batches");
        let mut restore = crate::Restore::new();
        while let Some(chunk) = whole.snapshot_step(1) {
            restore.push(&chunk).expect("a valid chunk");
        }
        let mut restored = restore.finish().expect("a complete snapshot");
        assert_eq!(restored.fingerprint(), whole.fingerprint());
        run(&mut restored, commands(), 2);
        run(&mut whole, commands(), 3);
        assert_eq!(restored.fingerprint(), whole.fingerprint());
    }

    #[test]
    fn diverged_fingerprints_stay_different() {
        let (mut one, mut other) = (table(), table());
        run(&mut one, vec![lock("a", "ann")], usize::MAX);
        run(&mut other, vec![lock("a", "ann"), lock("b", "ann")], usize::MAX);
        for _ in 0..100 {
            assert_ne!(one.fingerprint(), other.fingerprint());
            run(&mut one, vec![lock("c", "eve")], usize::MAX);
            run(&mut other, vec![lock("c", "eve")], usize::MAX);
        }
    }

    #[test]
    fn a_differing_record_is_detected_once_it_affects_an_output() {
        let (mut one, mut other) = (table(), table());
        run(&mut one, vec![lock("a", "ann")], usize::MAX);
        run(&mut other, vec![lock("a", "amy")], usize::MAX);
        assert_eq!(
            one.fingerprint(),
            other.fingerprint(),
            "the outputs are equal, so only `hash_entry` covers the commands"
        );
        run(&mut one, vec![lock("a", "bob")], usize::MAX);
        run(&mut other, vec![lock("a", "bob")], usize::MAX);
        assert_ne!(one.fingerprint(), other.fingerprint(), "the outputs name different holders");

        let (mut one, mut other) = (table(), table());
        one.hash_entry(&[1, 2]);
        other.hash_entry(&[1, 3]);
        assert_ne!(one.fingerprint(), other.fingerprint());
    }
}
