//! The lock table applies a batch in several steps, and [`MidBatchView`] reads the half-updated
//! table between two of them. This test checks that none of those reads panics, after any step of
//! randomly generated batches.

#[allow(dead_code, reason = "shared with `properties.rs`")]
mod history;
#[allow(dead_code, reason = "shared with `properties.rs`")]
mod model;

use std::collections::BTreeMap;
use std::hint::black_box;

use history::{batch, history, initial_batch, name};
use lock_table::*;
use model::Model;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

fn read_all(view: MidBatchView<'_>, commands: &[Command]) {
    black_box((view.now(), view.rules(), view.settings(), view.last_token(), view.needs_time()));
    black_box((
        view.more_due(),
        view.next_timeout_ms(),
        view.counts(),
        view.memory_bytes(),
        view.no_room(),
        view.done_marks_percent(),
        view.overrunning_jobs().last(),
    ));
    black_box((view.teams().count(), view.team(""), view.all_but(["a"].into_iter())));
    black_box(view.all_but_named(&Default::default()));
    black_box(view.has_session(SessionId::new(1)));
    for name in view.names("", None) {
        black_box((view.queue_length(name), view.no_room_for_mark(name)));
    }
    for command in commands {
        black_box((view.is_repeat(command), view.would_wait(command), view.successor(command)));
        black_box((view.requested(command), view.stored(command), view.adds_receipt(command)));
        black_box(view.mark_to_succeed(command));
        if let Some(owner) = view.owner_of(command) {
            black_box([0, 1, 2].map(|number| view.unary_lease(owner, &name(number))));
        }
    }
}

/// Builds unary calls with the owner and fencing token of each current hold. That includes holds
/// acquired on a session stream, because nothing stops a client from sending such a call.
fn calls_for_holds(table: &LockTable) -> Vec<Command> {
    let mut calls = Vec::new();
    for name in (0..3).map(name) {
        for HolderView { owner, token, .. } in table.get(name.as_str(), 100).holders {
            let metadata = Metadata::new(BTreeMap::from([("k".to_owned(), "v".to_owned())]));
            calls.push(Command::UnaryAnnotate {
                owner: owner.clone(),
                name: name.clone(),
                token,
                metadata,
                number: 1,
            });
            calls.push(Command::UnaryUnlock {
                owner,
                name: name.clone(),
                request_id: None,
                token: Some(token),
                keep: None,
            });
        }
    }
    calls
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(200) })]

    #[test]
    fn no_read_panics_between_two_steps(rounds in history(1..30)) {
        let mut model = Model::default();
        model.apply(&initial_batch());
        let mut batches = vec![initial_batch()];
        for round in rounds {
            let batch = batch(&round, &model);
            model.apply(&batch);
            batches.push(batch);
        }
        // Some reads take a command, so try every command of the history. To the table, those
        // already applied look like retries, and the rest like new requests.
        let all: Vec<Command> = batches.iter().flat_map(|batch| batch.commands.clone()).collect();
        let mut table = LockTable::new();
        for batch in batches {
            let calls = calls_for_holds(&table);
            table.begin(batch).expect("a supported version");
            loop {
                read_all(table.mid_batch(), &all);
                read_all(table.mid_batch(), &calls);
                if table.step(1, &mut Vec::new()) {
                    break;
                }
            }
            prop_assert_eq!(table.check(), Ok(()));
        }
    }
}
