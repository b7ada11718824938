//! Property tests over random command histories. The lock table must produce the same outputs as
//! the reference model in `model/mod.rs`. The table applies each batch in steps, and neither the
//! size of those steps nor restoring a snapshot may change the outputs. Decoding arbitrary bytes
//! must not panic.
//!
//! A failure prints the minimized history and saves its seed in `properties.proptest-regressions`,
//! which later runs try first.

mod history;
mod model;
mod support;

use history::{batch, history, initial_batch, name, round};
use lock_table::*;
use model::Model;
use proptest::prelude::*;
use support::{apply, through_snapshot};

/// Runs enough cases to take a few seconds, unless `PROPTEST_CASES` overrides the number.
fn config() -> ProptestConfig {
    match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None if std::env::var_os("FULL_SWEEPS").is_some() => ProptestConfig::with_cases(1000),
        None => ProptestConfig::with_cases(250),
    }
}

/// Invariants that can be checked from the outputs alone: fencing tokens increase, and an ended
/// session is never granted a lock.
#[derive(Default)]
struct OutputInvariants {
    token: Option<Token>,
    granted: std::collections::BTreeSet<(SessionId, Ticket)>,
    ended: std::collections::BTreeSet<SessionId>,
}

impl OutputInvariants {
    fn check(&mut self, outputs: &[Output]) {
        for output in outputs {
            match output {
                Output::Event(Event::SessionEnded { session, .. }) => {
                    assert!(self.ended.insert(*session))
                }
                Output::Event(Event::Granted { session, ticket, token, remaining_ms, .. })
                | Output::Outcome {
                    outcome: Outcome::Granted { session, ticket, token, remaining_ms, .. },
                    ..
                } => {
                    assert!(!self.ended.contains(session), "a grant to a session that ended");
                    if self.granted.insert((*session, *ticket)) {
                        assert!(self.token < Some(*token), "a new grant without a new token");
                        assert!(*remaining_ms > 0, "a new grant past the deadline");
                        self.token = Some(*token);
                    }
                }
                _ => {}
            }
        }
    }
}

proptest! {
    #![proptest_config(config())]

    /// Outputs and lock states must match the model's. `table` applies each batch in one step.
    /// `twin` gets the batch after an encoding round trip, and applies it in small steps.
    #[test]
    fn the_table_matches_the_reference_model(rounds in history(1..40), budget in 1usize..20) {
        let mut model = Model::default();
        let (mut table, mut twin) = (LockTable::new(), LockTable::new());
        let mut promises = OutputInvariants::default();
        for table in [&mut table, &mut twin] {
            apply(table, initial_batch(), 100);
        }
        model.apply(&initial_batch());
        for round in rounds {
            let batch = batch(&round, &model);
            let expected = model.apply(&batch);
            prop_assert_eq!(&apply(&mut table, batch.clone(), usize::MAX), &expected);
            let decoded = Batch::decode(&batch.encode()).expect("bytes just written");
            prop_assert_eq!(&apply(&mut twin, decoded, budget), &expected);
            promises.check(&expected);
            let TableCounts { locks, held, sessions, waiters, done } = table.counts();
            prop_assert_eq!([locks, held, sessions, waiters, done], model.counts());
            for number in 0..3 {
                let view = table.get(name(number).as_str(), 100);
                let holders = view.holders.into_iter();
                let holders = holders.map(|held| (held.owner, held.token, held.remaining_ms));
                let waiters = view.waiters.into_iter().map(|waiter| waiter.owner);
                prop_assert_eq!((holders.collect(), waiters.collect()), model.view(&name(number)));
            }
        }
        prop_assert!(table == twin);
    }

    /// A server that wrote an old log skipped the command fields added in state machine version 3,
    /// while a current server decodes them. Both can be in a cluster that runs version 1 or 2, so
    /// both must end up with the same table.
    #[test]
    fn older_state_machine_versions_ignore_newer_fields(rounds in history(1..40), rules in RULES_OLDEST..=2) {
        let mut model = Model::default();
        let (mut new, mut old) = (LockTable::new(), LockTable::new());
        model.apply(&initial_batch());
        apply(&mut new, initial_batch(), 100);
        apply(&mut old, initial_batch(), 100);
        for round in rounds {
            let mut batch = Batch { rules, ..batch(&round, &model) };
            model.apply(&batch);
            let outputs = apply(&mut new, batch.clone(), 100);
            for command in &mut batch.commands {
                if let Command::UnaryRenew { at_least, version, .. } = command {
                    (*at_least, *version) = (None, LeaseVersion::NONE);
                }
            }
            prop_assert_eq!(apply(&mut old, batch, 100), outputs);
        }
        prop_assert!(new == old);
    }

    /// Each response confirms a lease and gives it a new version. The caller sends each renewal
    /// with the newest version that it has received. The network delays, reorders and duplicates
    /// the renewals. A renewal must never shorten a lease that was confirmed after the renewal
    /// was sent.
    #[test]
    fn a_delayed_renewal_never_shortens_a_lease_confirmed_later(
        steps in prop::collection::vec((0u8..4, 1u64..60, any::<prop::sample::Index>(), 0u64..20), 1..40),
    ) {
        let (owner, name) = (Owner::new("ann").expect("a valid owner"), name(0));
        let lock = |ttl| Command::UnaryLock {
            owner: owner.clone(),
            name: name.clone(),
            request_id: None,
            ttl,
            wait_ms: 0,
            mode: LockMode::Exclusive,
            metadata: Metadata::default(),
            call: CallId::NONE,
            schedule: None,
        };
        let renew = |ttl, at_least, version| {
            Command::UnaryRenew { owner: owner.clone(), name: name.clone(), token: None, ttl, at_least, version }
        };
        let mut table = LockTable::new();
        apply(&mut table, initial_batch(), 100);
        // Returns the new version, and when the confirmed lease ends.
        let mut deliver = |command, dt_ms| {
            let batch = Batch { rules: RULES_NEWEST, commands: vec![command], ..Batch::new(dt_ms) };
            match apply(&mut table, batch, 100).pop() {
                Some(Output::Outcome {
                    outcome: Outcome::Granted { version, remaining_ms, .. } | Outcome::Renewed { version, remaining_ms, .. },
                    ..
                }) => (version, table.now().after(remaining_ms)),
                other => panic!("the history is shorter than the shortest TTL, but the lease is gone: {other:?}"),
            }
        };
        let (mut version, end) = deliver(lock(Ttl::new(30_000)), 0);
        let mut promises = vec![end];
        // Each command sent so far, paired with the number of lease confirmations (`promises`) that
        // the caller had received by then.
        let mut in_flight = Vec::new();
        for (kind, seconds, pick, dt_ms) in steps {
            let ttl = Ttl::new(seconds * 1_000);
            in_flight.push(match kind {
                0 => (renew(Some(ttl), None, version), promises.len()),
                // The remaining kinds may never shorten the lease. `usize::MAX` makes the check
                // below always apply to them.
                1 => (renew(None, Some(ttl), LeaseVersion::NONE), usize::MAX),
                2 => (renew(None, None, LeaseVersion::NONE), usize::MAX),
                _ => (lock(ttl), usize::MAX),
            });
            let (command, known) = pick.get(&in_flight).clone();
            let (confirmed, end) = deliver(command, dt_ms);
            if known != promises.len() {
                prop_assert!(Some(&end) >= promises.last(), "{end:?} after {promises:?}");
            }
            version = confirmed;
            promises.push(end);
        }
    }

    /// A watcher that rereads only the locks reported as changed stays up to date on all locks.
    #[test]
    fn every_changed_lock_is_reported(rounds in history(1..40), budget in 1usize..20) {
        // The parts of a lock's state that renewals and elapsed time do not affect.
        let seen = |table: &LockTable, number| {
            let LockView { holders, waiters, .. } = table.get(name(number).as_str(), 100);
            let holders = holders.into_iter().map(|its| (its.token, its.metadata, its.is_done, its.revocation));
            let waiters = waiters.into_iter().map(|waiter| (waiter.owner, waiter.place));
            (holders.collect::<Vec<_>>(), waiters.collect::<Vec<_>>())
        };
        let (mut model, mut table) = (Model::default(), LockTable::new());
        table.note_changes(true);
        let mut known = [0, 1, 2].map(|number| seen(&table, number));
        model.apply(&initial_batch());
        apply(&mut table, initial_batch(), budget);
        for round in rounds {
            let batch = batch(&round, &model);
            model.apply(&batch);
            apply(&mut table, batch, budget);
            let changed = table.take_changes();
            for number in 0..3 {
                if changed.contains(&name(number)) {
                    known[usize::from(number)] = seen(&table, number);
                }
                prop_assert_eq!(&known[usize::from(number)], &seen(&table, number));
            }
        }
    }

    /// A snapshot is written in chunks, and the table may apply new batches between them. The
    /// chunks must be the same as without those batches. The restored table must then produce the
    /// same outputs as the original.
    #[test]
    fn a_snapshot_ignores_batches_applied_after_it_began(
        before in history(1..25),
        during in history(1..10),
        records in 1usize..5,
        pauses in 1usize..12,
    ) {
        let mut model = Model::default();
        let (mut table, mut twin) = (LockTable::new(), LockTable::new());
        for table in [&mut table, &mut twin] {
            apply(table, initial_batch(), 100);
        }
        model.apply(&initial_batch());
        for round in &before {
            let batch = batch(round, &model);
            model.apply(&batch);
            apply(&mut table, batch.clone(), 100);
            apply(&mut twin, batch, 100);
        }
        let mut uninterrupted = Vec::new();
        twin.snapshot_begin().expect("between batches");
        uninterrupted.extend(std::iter::from_fn(|| twin.snapshot_step(records)));
        let mut restored = through_snapshot(&mut twin, records);
        prop_assert!(restored == twin);

        let mut interleaved = Vec::new();
        table.snapshot_begin().expect("between batches");
        for round in &during {
            let batch = batch(round, &model);
            model.apply(&batch);
            let expected = apply(&mut restored, batch.clone(), 100);
            table.begin(batch).expect("the previous batch is done");
            prop_assert!(table.snapshot_begin().is_err());
            let mut outputs = Vec::new();
            let mut steps = 0;
            while !table.step(1, &mut outputs) {
                steps += 1;
                if steps % pauses == 0 {
                    interleaved.extend(table.snapshot_step(records));
                }
            }
            prop_assert_eq!(outputs, expected);
        }
        interleaved.extend(std::iter::from_fn(|| table.snapshot_step(records)));
        prop_assert_eq!(interleaved, uninterrupted);
        prop_assert!(table == restored);
    }

    #[test]
    fn arbitrary_bytes_are_rejected_without_a_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(Batch::decode(&bytes).is_err());
        prop_assert!(Restore::new().push(&bytes).is_err());
        prop_assert!(Restore::new().finish().is_err());
    }

    #[test]
    fn decoding_detects_a_flipped_bit(
        round in round(),
        at in any::<prop::sample::Index>(),
        bit in 0u32..8,
    ) {
        let mut bytes = batch(&round, &Model::default()).encode();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        prop_assert!(Batch::decode(&bytes).is_err());
    }

    /// The leader encodes commands one by one, and `Batch::seal` wraps those bytes into a batch.
    /// Sealing adds at most `SEAL_BYTES_MAX`, so the leader knows in advance how many commands fit
    /// within the size limit.
    #[test]
    fn a_batch_can_be_built_from_already_encoded_parts(round in round()) {
        let batch = batch(&round, &Model::default());
        let mut content = Vec::new();
        batch.renewals.iter().for_each(|renewal| renewal.encode_into(&mut content));
        batch.commands.iter().for_each(|command| command.encode_into(&mut content));
        let sealed = batch.seal(&content);
        prop_assert!(sealed.len() <= content.len() + SEAL_BYTES_MAX);
        prop_assert_eq!(Batch::decode(&sealed), Ok(batch));
    }
}
