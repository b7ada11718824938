//! Checks that current code reads the logs and snapshots of old data with identical results.
//! For each state machine version (`rules` in the code), `tests/rules` has a log, a snapshot, and
//! the fingerprint (state hash) of the resulting table.
//!
//! `UPDATE_RULES=1 cargo test -p lock-table --test rules` writes the files of an unreleased
//! version. It never overwrites those of a released version, because that would hide the
//! incompatibilities that this test must detect.

mod interpreter;
mod support;

use std::fs;
use std::path::PathBuf;

use interpreter::Interpreter;
use lock_table::{Batch, LockTable, RULES_NEWEST, RULES_OLDEST, Restore};
use support::apply;

/// The newest version that has been released. `tests/compat/make` raises it.
const RULES_FROZEN: u32 = 3;

/// Covers every command, every lock mode, and every way in which a request can end. The final table
/// has held, queued and finished requests.
const SCRIPT: &str = "
acquire a name=k ttl=60 meta=x
acquire b name=k,l wait ttl=30
acquire c name=k wait=3 ttl=20
acquire c name=s shared
acquire a name=s shared
acquire b name=p permits=1/3
acquire c name=p permits=3/3 wait
retry c ticket=3
advance 4
cancel c ticket=9
cancel c ticket=3
lock eve name=u id=one ttl=40 meta=y
lock eve name=k id=two wait=30
extend eve name=u ttl=90
lock dan name=u wait=20 call=7
abandon dan name=u call=7
lock dan name=free
unlock dan name=free
unlock eve name=u id=one
lock eve name=u id=one
settings waiters_per_lock_max=50
release a
advance 5
renew b
advance 12
close c
acquire a name=k wait
release a ticket=1
acquire b name=r ttl=60
acquire c name=r wait ttl=60
annotate b meta=step2
release b keep=50
acquire b name=q,r2 ttl=60
revoke q reason=stuck
acquire b name=r3
revoke r3 now
lock dan name=u2
unlock dan name=u2 keep=1
lock dan name=q id=5 wait=20 call=8
lock dan name=q id=5 wait=20 call=9
abandon dan name=q id=5 call=9
lock eve name=q id=6 wait=20
unlock eve name=q id=6
lock eve name=v ttl=60
extend eve name=v at_least=90
extend eve name=v ttl=20 version=1
lock eve name=v call=2
floor token=500
lock dan name=v2 ttl=60
update dan name=v2 token=501 number=2 meta=z
wall 1000
lock dan name=job every=60
unlock dan name=job keep=50
wall 1040
lock eve name=job every=60
lock eve name=job every=60 gap=30 elapsed=5
wall 1100
lock dan name=job every=60 wait=60
unlock eve name=job keep=5
unlock dan name=job keep=50
advance 9
";

fn path(rules: u32, what: &str) -> PathBuf {
    let file = format!("tests/rules/{rules}.{what}");
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(file)
}

/// Splits a file into its length-prefixed frames.
fn frames(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut frames = Vec::new();
    while let Some((len, rest)) = bytes.split_first_chunk::<4>() {
        let (frame, rest) = rest.split_at(u32::from_le_bytes(*len) as usize);
        frames.push(frame);
        bytes = rest;
    }
    frames
}

fn joined(frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let framed =
        frames.into_iter().map(|frame| [&(frame.len() as u32).to_le_bytes(), &frame[..]].concat());
    framed.collect::<Vec<_>>().concat()
}

#[test]
fn logs_and_snapshots_of_every_version_stay_readable() {
    if std::env::var_os("UPDATE_RULES").is_some() {
        write(RULES_NEWEST);
    }
    for rules in RULES_OLDEST..=RULES_NEWEST {
        read(rules);
    }
}

fn write(rules: u32) {
    assert!(
        rules > RULES_FROZEN,
        "state machine version {rules} is released and frozen: raise RULES_NEWEST to change an outcome"
    );
    let mut interpreter = Interpreter::new();
    interpreter.run_block(&SCRIPT.lines().collect::<Vec<_>>());
    fs::write(path(rules, "log"), joined(interpreter.log())).expect("a writable directory");
    let mut table = interpreter.table();
    fs::write(path(rules, "snapshot"), snapshot(&mut table)).expect("a writable directory");
    fs::write(path(rules, "fingerprint"), format!("{:016x}\n", table.fingerprint()))
        .expect("a writable directory");
}

fn read(rules: u32) {
    let golden = |what| fs::read(path(rules, what)).expect("a golden file");
    let fingerprint = String::from_utf8(golden("fingerprint")).expect("digits");
    let mut table = LockTable::new();
    for batch in frames(&golden("log")) {
        apply(&mut table, Batch::decode(batch).expect("it was written by a server"), 3);
    }
    assert_eq!(format!("{:016x}", table.fingerprint()), fingerprint.trim(), "version {rules}");
    let mut restore = Restore::new();
    for chunk in frames(&golden("snapshot")) {
        restore.push(chunk).expect("it was written by a server");
    }
    assert!(restore.finish().expect("a valid table") == table, "version {rules}");
    // Current code must also write the same bytes, because it may send its snapshot to a server of
    // an older release.
    assert_eq!(snapshot(&mut table), golden("snapshot"), "version {rules}");
}

fn snapshot(table: &mut LockTable) -> Vec<u8> {
    table.snapshot_begin().expect("between batches");
    joined(std::iter::from_fn(|| table.snapshot_step(5)))
}
