//! Tests the store against disk failures. A script (a random sequence of store operations) runs
//! many times, and in each run a different disk call fails with an I/O error, a full disk or a
//! power cut.

use crate::simdisk::Fault;
use raftlock_server::store::{Store, StoreError};

use super::rig::{Rig, bytes, now, rows};
use super::run::{Progress, run};
use super::script::{Script, SplitMix};
use super::walk::{assert_writable, check};
use crate::tally::Tally;
use crate::world::lock;

/// Runs the seed's script once per disk call, injecting `fault` at that call. This includes the
/// calls that create the store.
pub fn at_every_call(seed: u64, steps: usize, fault: Fault) -> Tally {
    let script = Script::random(seed, steps);
    let mut rng = SplitMix(seed);
    let mut tally = Tally::default();
    for call in 1.. {
        let mut rig = Rig::new();
        lock(&rig.disk).fail_at(call, fault);
        let progress = Progress::new(rig.disk.clone());
        let (store, ended) = run(&script, &progress, || rig.open());
        let context = format!("seed {seed}, {fault:?} at call {call}");
        let calls = rig.ops();
        match (store, &ended) {
            (Some(store), Err(e)) => {
                check_poisoned(&rig, store, e, &context);
                tally.add("stores poisoned", 1);
            }
            (Some(store), Ok(())) => store.abandon(),
            (None, _) => tally.add("stores that did not open", 1),
        }
        let keep = [0, 50, 100][rng.below(3) as usize];
        rig.power_cut(call, keep);
        let context = format!("{context}, {keep} % kept");
        let found = check(&rig, &script, progress.possible(), &context);
        assert_writable(&rig, &found, &context);
        if ended.is_ok() && calls < call {
            break;
        }
        let name = match fault {
            Fault::Eio => "I/O errors",
            Fault::Enospc => "full disks",
            Fault::PowerCut => "power cuts in a call",
        };
        tally.add(name, 1);
    }
    tally
}

/// Asserts that a failed store is poisoned: it reports the original disk error, rejects every
/// write, and no longer writes to the disk.
fn check_poisoned(rig: &Rig, store: Store, error: &StoreError, context: &str) {
    let poisoned = store.poisoned();
    let cause =
        poisoned.borrow().clone().unwrap_or_else(|| panic!("{context}: {error} did not poison"));
    assert!(
        matches!(cause, StoreError::Io { .. } | StoreError::DiskFull { .. }),
        "{context}: the cause is {cause:?}"
    );
    let ops = rig.ops();
    let is_poisoned = |result: Result<(), StoreError>| {
        assert!(matches!(result, Err(StoreError::Poisoned(_))), "{context}: {result:?}");
    };
    is_poisoned(now(store.save_vote(bytes("late"))));
    is_poisoned(now(store.truncate_from(0)));
    is_poisoned(now(store.append(rows(0..1, 1), Box::new(|_| panic!("never called")))));
    is_poisoned(now(store.append_chunk("s", 0, bytes("late"))));
    is_poisoned(store.set_committed(bytes("late")));
    is_poisoned(now(store.close()));
    drop(store);
    assert_eq!(rig.ops(), ops, "{context}: a failed store wrote");
}
