//! Tests the store against specific power cuts and disk failures, on a simulated disk. A disk
//! error *poisons* the store: it rejects all further writes.
//!
//! The fixture, `Rig`, comes from `raftlock_sim::crash_points`, which tests a crash at every point
//! of random workloads.

use raftlock_server::store::{Store, StoreError, StoreOptions, WalLimits, WriterMode};
use raftlock_sim::crash_points::rig::*;
use raftlock_sim::simdisk::{Disk, DiskEvent, Fault};

/// The random workloads are too small to reach the WAL's size limit and trigger a checkpoint, so
/// this test targets that case.
#[test]
fn a_power_cut_during_a_checkpoint_or_wal_reuse_loses_nothing() {
    let mut rig = Rig::new();
    let store = rig.open().unwrap();
    let row = |i: u64| vec![(i, bytes::Bytes::from(vec![i as u8; 1 << 20]))];
    (0..7).for_each(|i| append(&store, row(i)));
    // `crash` returns what would survive a power cut now. Everything is synced after a commit, so
    // this is an exact copy of the disk.
    let mut media = rig.disk.lock().unwrap().crash(0, 0);
    rig.disk.lock().unwrap().record();
    for i in 7..10 {
        append(&store, row(i));
        rig.disk.lock().unwrap().mark(i + 1);
    }
    assert_eq!(store.stats().log.checkpoints, 1, "the eighth row exceeded the WAL limit");
    let trace = rig.disk.lock().unwrap().take_trace();
    store.abandon();

    let (mut acked, mut images) = (7, 0);
    let every = trace.len() / 60;
    for (at, event) in trace.into_iter().enumerate() {
        let marked = matches!(event, DiskEvent::Mark(_) | DiskEvent::Sync(_));
        match event {
            DiskEvent::Mark(note) => acked = note,
            change => media.push(change),
        }
        if marked || at % every == 0 {
            rig.boot(media.crash(at as u64, [0, 50, 100][at % 3]));
            let store = rig.open().unwrap_or_else(|e| panic!("event {at}: {e}"));
            let len = store.log_state().last.unwrap() + 1;
            assert!(
                len == acked || len == acked + 1,
                "event {at}: {len} rows, {acked} acknowledged"
            );
            images += 1;
        }
    }
    assert!(images > 50);
}

/// The life of a store with a small WAL: a first start, a crash, a restart, both kinds of
/// checkpoint, a close and another start. Counts the acknowledged rows, and stops at an error.
fn live(rig: &Rig, acknowledged: &mut u64) -> Result<(), StoreError> {
    let wal_limits = WalLimits { restart_frames: 8, truncate_frames: 24 };
    let mut start = |boot: u8, row_sizes: &[usize]| {
        let store = Store::open(StoreOptions { wal_limits, ..rig.options() })?;
        now(store.put_value("boot", vec![boot].into()))?;
        for size in row_sizes {
            let written = WriteResults::default();
            let row = vec![(*acknowledged, bytes::Bytes::from(vec![b'x'; *size]))];
            now(store.append(row, written.callback("row")))?;
            *acknowledged += u64::from(written.so_far() == [("row", true)]);
            store.poisoned().borrow().clone().map_or(Ok(()), Err)?;
        }
        Ok::<_, StoreError>(store)
    };

    start(1, &[100])?.abandon();
    let store = start(2, &[100, 30_000, 100, 100_000, 100])?;
    assert_eq!(store.stats().log.checkpoints, 2);
    now(store.close())?;
    start(3, &[100]).map(|store| store.abandon())
}

#[test]
fn no_power_cut_makes_a_store_refuse_to_open_but_a_missing_wal_does() {
    let whole = Rig::new();
    live(&whole, &mut 0).unwrap();

    let mut refusals = 0;
    for (call, keep) in (1..=whole.ops()).flat_map(|call| [0, 50, 100].map(|keep| (call, keep))) {
        let (mut rig, mut acknowledged) = (Rig::new(), 0);
        rig.disk.lock().unwrap().fail_at(call, Fault::PowerCut);
        let _ = live(&rig, &mut acknowledged);
        let crash = |keep| rig.disk.lock().unwrap().crash(call, keep);
        let was_in_checkpoint = crash(0).file_mut("raft.db") != crash(100).file_mut("raft.db");
        let mut media = crash(keep);
        let has_all = |store: Store| {
            let rows = store.log_state().last.map_or(0, |last| last + 1);
            assert!(
                rows >= acknowledged,
                "call {call}, {keep}% kept: {rows} of {acknowledged} rows"
            );
            store.abandon();
        };

        rig.boot(media.clone());
        has_all(rig.open().unwrap_or_else(|error| panic!("call {call}, {keep}% kept: {error}")));

        let Some(wal) = media.file_mut("raft.db-wal") else { continue };
        wal.clear();
        rig.boot(media);
        match rig.open() {
            // The limit that `needs_wal.rs` states.
            Ok(store) if was_in_checkpoint => store.abandon(),
            Ok(store) => has_all(store),
            Err(error) => refusals += usize::from(matches!(error, StoreError::MissingWal)),
        }
    }
    assert!(refusals > 100, "{refusals}");
}

/// After a crash, SQLite replays the WAL up to its first corrupt frame. If a checkpoint has already
/// copied all frames to the main file, replaying only the earlier ones would mix old pages with new
/// ones. So the store must reset the WAL after each checkpoint.
#[test]
fn a_corrupt_wal_is_never_replayed_over_newer_pages() {
    let copied_at_a_start: fn(&Rig) = |rig| {
        let store = rig.open().unwrap();
        (0..40).for_each(|i| append(&store, rows(i..i + 1, 900)));
        store.abandon();
        rig.open().unwrap().abandon();
    };
    let copied_because_it_was_long: fn(&Rig) = |rig| {
        let store = rig.open().unwrap();
        (0..8).for_each(|i| append(&store, vec![(i, bytes::Bytes::from(vec![i as u8; 1 << 20]))]));
        assert_eq!(store.stats().log.checkpoints, 1, "the eighth row exceeded the WAL limit");
        store.abandon();
    };
    for (what, history) in [("start", copied_at_a_start), ("length", copied_because_it_was_long)] {
        let mut rig = Rig::new();
        history(&rig);
        let mut whole = rig.disk.lock().unwrap().crash(0, 100);
        rig.boot(whole.clone());
        let store = rig.open().unwrap();
        let expected = whole_log(&store);
        store.abandon();
        let len = whole.file_mut("raft.db-wal").unwrap().len();
        for byte in (40..len).step_by(len / 97) {
            let mut media = whole.clone();
            media.file_mut("raft.db-wal").unwrap()[byte] ^= 1;
            rig.boot(media);
            let store = rig.open().unwrap_or_else(|e| panic!("{what}, byte {byte}: {e}"));
            assert!(
                whole_log(&store) == expected,
                "{what}, byte {byte} of the WAL: the log differs"
            );
            store.abandon();
        }
    }
}

#[test]
fn a_failed_checkpoint_poisons_the_store_after_acknowledging_the_commit() {
    let row = |i: u64| vec![(i, bytes::Bytes::from(vec![i as u8; 1 << 20]))];
    let calls = |rig: &Rig, store: &Store| {
        (0..7).for_each(|i| append(store, row(i)));
        let before = rig.ops();
        append(store, row(7));
        (before, rig.ops())
    };
    let (_, last) = {
        let rig = Rig::new();
        calls(&rig, &rig.open().unwrap())
    };
    let mut rig = Rig::new();
    let store = rig.open().unwrap();
    rig.disk.lock().unwrap().fail_at(last, Fault::Eio);
    calls(&rig, &store);
    assert_eq!(store.stats().log.checkpoints, 1);
    assert!(
        store.poisoned().borrow().is_some(),
        "the store is poisoned after acknowledging the write"
    );
    rig.power_cut(1, 0);
    assert_eq!(rig.open().unwrap().log_state().last, Some(7));
}

#[test]
fn a_failed_fsync_is_not_retried() {
    let rig = Rig::new();
    let store = rig.open().unwrap();
    append(&store, rows(0..1, 10));
    let before = rig.ops();
    append(&store, rows(1..2, 10));
    // The last disk operation of a commit is the fsync of the WAL.
    let sync = rig.ops() + (rig.ops() - before);
    rig.disk.lock().unwrap().fail_at(sync, Fault::Eio);
    let acks = WriteResults::default();
    now(store.append(rows(2..3, 10), acks.callback("a"))).unwrap();
    assert_eq!(acks.so_far(), [("a", false)]);
    assert_eq!(rig.ops(), sync, "nothing came after the failed sync");
    assert!(matches!(*store.poisoned().borrow(), Some(StoreError::Io { .. })));
    // Dropping the store must not fsync again. The kernel may discard the data of a failed fsync,
    // so a second one could report success although the data is not on disk.
    drop(store);
    assert_eq!(rig.ops(), sync);
}

#[test]
fn a_read_error_does_not_poison_the_store() {
    let rig = Rig::new();
    let options = StoreOptions { cache_bytes: 0, ..rig.options() };
    let store = Store::open(options.clone()).unwrap();
    for i in 0..600 {
        append(&store, rows(i..i + 1, 8000));
    }
    now(store.close()).unwrap();
    let store = Store::open(options).unwrap();
    let reads = rig.disk.lock().unwrap().reads();
    rig.disk.lock().unwrap().fail_read_at(reads + 1);
    let result = now(store.read_range(0..600, usize::MAX));
    assert!(matches!(result, Err(StoreError::Io { .. })), "{result:?}");
    append(&store, rows(600..601, 10));
}

#[tokio::test]
async fn a_failure_in_the_writer_thread_notifies_subscribers() {
    let rig = Rig::new();
    let options = StoreOptions { writer: WriterMode::Thread, ..rig.options() };
    let store = Store::open(options).unwrap();
    let mut poisoned = store.poisoned();
    let ops = rig.ops();
    rig.disk.lock().unwrap().fail_at(ops + 1, Fault::Eio);
    let acks = WriteResults::default();
    store.append(rows(0..1, 10), acks.callback("a")).await.unwrap();
    poisoned.changed().await.unwrap();
    assert!(matches!(store.save_vote(bytes("late")).await, Err(StoreError::Poisoned(_))));
    assert!(matches!(store.close().await, Err(StoreError::Poisoned(_))));
    store.abandon();
    assert_eq!(acks.so_far(), [("a", false)]);
    assert_eq!(rig.ops(), ops + 1);
}

#[test]
fn a_failed_snapshot_write_also_stops_log_writes() {
    let rig = Rig::new();
    let store = rig.open().unwrap();
    now(store.begin_snapshot("s", bytes("meta"))).unwrap();
    let ops = rig.ops();
    rig.disk.lock().unwrap().fail_at(ops + 1, Fault::Enospc);
    assert!(now(store.append_chunk("s", 0, bytes("x"))).is_err());
    assert!(matches!(
        *store.poisoned().borrow(),
        Some(StoreError::DiskFull { file: "snapshots.db", .. })
    ));
    assert!(matches!(now(store.save_vote(bytes("v"))), Err(StoreError::Poisoned(_))));
}

#[test]
fn an_abandoned_or_dropped_store_writes_nothing() {
    for leave in [Store::abandon, |store: &Store| drop(store.clone())] {
        let mut rig = Rig::new();
        let store = rig.open().unwrap();
        append(&store, rows(0..3, 10));
        let ops = rig.ops();
        leave(&store);
        drop(store);
        assert_eq!(
            rig.ops(),
            ops,
            "a connection that is dropped would checkpoint and delete the WAL"
        );
        rig.power_cut(1, 0);
        assert_eq!(whole_log(&rig.open().unwrap()), rows(0..3, 10));
    }
}

#[test]
fn the_simulated_disk_loses_unsynced_writes() {
    let mut rig = Rig::new();
    let store = rig.open().unwrap();
    append(&store, rows(0..1, 10));
    // If the simulated disk never lost unsynced data, no test in this file would prove anything.
    let ops = rig.ops();
    rig.disk.lock().unwrap().fail_at(ops + 2, Fault::PowerCut);
    now(store.append(rows(1..2, 5000), Box::new(|reply| assert!(reply.is_err())))).unwrap();
    rig.power_cut(1, 0);
    assert_eq!(whole_log(&rig.open().unwrap()), rows(0..1, 10));
    assert!(Disk::new().file("raft.db").is_none());
}

/// The commit index must never reach the disk before its entry. The simulation's slow disks have to
/// keep that order too.
#[tokio::test(start_paused = true)]
async fn a_slow_transaction_omits_a_commit_index_that_was_set_after_it_began() {
    let (rig, fsync) = (Rig::new(), std::time::Duration::from_millis(100));
    let valve = raftlock_server::store::Valve::with_fsync_time(fsync);
    let store =
        Store::open(StoreOptions { writer: WriterMode::Behind(valve.clone()), ..rig.options() })
            .unwrap();
    tokio::spawn(async move { valve.tend().await });
    let meanwhile = async {
        tokio::time::sleep(fsync / 2).await;
        store.append(rows(0..1, 10), Box::new(drop)).await.unwrap();
        store.set_committed(bytes("entry 0")).unwrap();
    };
    tokio::join!(store.save_vote(bytes("vote")), meanwhile).0.unwrap();
    store.abandon();
    let store = rig.open().unwrap();
    assert_eq!(
        (store.vote(), store.log_state().last, store.committed()),
        (Some(bytes("vote")), None, None)
    );
}
