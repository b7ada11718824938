//! Shared test helpers for applying a batch and round-tripping a snapshot.

use lock_table::{Batch, LockTable, Output};

/// Applies a whole batch, with `budget` units of work per call of `LockTable::step`. Then checks
/// every invariant.
pub fn apply(table: &mut LockTable, batch: Batch, budget: usize) -> Vec<Output> {
    let commands = batch.commands.len();
    table.begin(batch).expect("a supported version, and no batch in progress");
    let mut out = Vec::new();
    while !table.step(budget, &mut out) {}
    if let Err(problem) = table.check() {
        panic!("broken invariant: {problem}\nafter {out:#?}");
    }
    let completed = out.iter().filter_map(|output| match output {
        Output::Outcome { command, .. } => Some(*command),
        Output::Event(_) => None,
    });
    assert!(completed.eq(0..commands), "each command has one outcome, in order");
    out
}

/// Takes a snapshot of the table and restores a second table from it.
pub fn through_snapshot(table: &mut LockTable, records: usize) -> LockTable {
    table.snapshot_begin().expect("between batches");
    let mut restore = lock_table::Restore::new();
    while let Some(chunk) = table.snapshot_step(records) {
        assert!(chunk.len() < 1024 * 1024);
        restore.push(&chunk).expect("a chunk just written");
    }
    restore.finish().expect("a snapshot of a valid table")
}
