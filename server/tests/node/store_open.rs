//! Tests opening a store: which data directories are rejected and with what error, and what the
//! first start writes.
//!
//! A *poisoned* store has failed a write, and rejects all writes. The *ballast* is a file that
//! reserves disk space, and can be deleted when the disk is full.

use raftlock_server::store::{Space, SpaceGauge, Store, StoreError, StoreOptions, Watermarks};
use raftlock_sim::crash_points::rig::*;
use raftlock_sim::simdisk::{Fault, Media};
use std::path::Path;

/// A temporary directory on a real disk, under Cargo's target directory.
fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

fn inline(dir: &Path) -> StoreOptions {
    StoreOptions {
        writer: raftlock_server::store::WriterMode::Inline,
        allow_volatile: true,
        ..StoreOptions::new(dir)
    }
}

/// The disk image of a closed store with a log, a vote, a value and a snapshot, for tests
/// to corrupt.
fn closed() -> (Rig, Media) {
    let rig = Rig::new();
    let store = rig.open().unwrap();
    append(&store, rows(0..20, 200));
    now(store.save_vote(bytes("the vote of term 7"))).unwrap();
    now(store.put_value("identity", bytes("the name of the node"))).unwrap();
    snapshot_up_to(&store, "snap-1", 10);
    now(store.close()).unwrap();
    let media = rig.disk.lock().unwrap().crash(0, 100);
    (rig, media)
}

/// Corrupts one byte in every occurrence of `needle`. The first occurrence may be only a stale copy
/// in a page's free space.
fn flip(media: &mut Media, file: &str, needle: &[u8]) {
    let file = media.file_mut(file).unwrap();
    let is_at = |at: &usize| file[*at..].starts_with(needle);
    let offsets: Vec<usize> = (0..file.len()).filter(is_at).collect();
    assert!(!offsets.is_empty(), "it is in the file");
    for at in offsets {
        file[at + needle.len() / 2] ^= 1;
    }
}

fn open_error(rig: &mut Rig, media: Media) -> StoreError {
    rig.boot(media);
    rig.open().expect_err("a damaged store")
}

#[test]
fn a_corrupt_log_row_is_reported_with_its_index() {
    let (mut rig, mut media) = closed();
    flip(&mut media, "raft.db", &rows(13..14, 200)[0].1);
    let error = open_error(&mut rig, media);
    let StoreError::Corrupt { file: "raft.db", table: "log", row, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!(row, "13");
    let text = error.to_string();
    assert!(text.contains("row 13") && text.contains("replace the server"), "{text}");
}

#[test]
fn a_corrupt_value_is_reported_with_its_name() {
    for (needle, name) in
        [("the vote of term 7", "raft/vote"), ("the name of the node", "node/identity")]
    {
        let (mut rig, mut media) = closed();
        flip(&mut media, "raft.db", needle.as_bytes());
        let error = open_error(&mut rig, media);
        assert!(matches!(&error, StoreError::Corrupt { row, .. } if row == name), "{error:?}");
    }
}

#[test]
fn a_corrupt_snapshot_fails_the_read_but_not_the_store() {
    let (mut rig, mut media) = closed();
    flip(&mut media, "snapshots.db", b"state");
    rig.boot(media);
    let store = rig.open().unwrap();
    let read = now(store.read_chunk("snap-1", 0));
    assert!(
        matches!(read, Err(StoreError::Corrupt { file: "snapshots.db", table: "chunk", .. })),
        "{read:?}"
    );
    append(&store, rows(20..21, 10));

    let (mut rig, mut media) = closed();
    flip(&mut media, "snapshots.db", b"snap-1");
    let error = open_error(&mut rig, media);
    assert!(matches!(error, StoreError::Corrupt { file: "snapshots.db", .. }), "{error:?}");
}

#[test]
fn quick_check_detects_corruption_outside_the_rows() {
    let (mut rig, mut media) = closed();
    // Corrupt the freelist page count in the SQLite header.
    media.file_mut("raft.db").unwrap()[39] = 5;
    let error = open_error(&mut rig, media);
    assert!(error.to_string().contains("quick_check"), "{error}");
}

#[test]
fn a_file_in_a_newer_format_is_rejected_and_left_unchanged() {
    for file in ["raft.db", "snapshots.db"] {
        let (mut rig, mut media) = closed();
        // Raise `user_version` in the SQLite header.
        media.file_mut(file).unwrap()[63] = 2;
        let error = open_error(&mut rig, media.clone());
        assert!(matches!(error, StoreError::Newer { found: 2, known: 1, .. }), "{error:?}");
        assert!(error.to_string().contains(file), "{error}");
        assert_eq!(
            rig.disk.lock().unwrap().file(file).unwrap(),
            media.file_mut(file).unwrap().as_slice()
        );
    }
}

#[test]
fn a_file_from_another_application_is_rejected() {
    let (mut rig, mut media) = closed();
    // Change `application_id` in the SQLite header.
    media.file_mut("raft.db").unwrap()[68] ^= 1;
    assert!(matches!(open_error(&mut rig, media), StoreError::Foreign { file: "raft.db" }));

    let (mut rig, mut media) = closed();
    media.file_mut("raft.db").unwrap()[..16].fill(b'x');
    assert!(matches!(open_error(&mut rig, media), StoreError::Corrupt { file: "raft.db", .. }));
}

#[test]
fn a_log_purged_beyond_its_snapshot_is_rejected() {
    let rig = Rig::new();
    let store = rig.open().unwrap();
    append(&store, rows(0..9, 10));
    snapshot_up_to(&store, "s", 3);
    store.purge(floor(4)).unwrap();
    now(store.close()).unwrap();
    let error = rig.open().unwrap_err();
    assert!(error.to_string().contains("no current snapshot covers"), "{error}");
}

#[test]
fn opening_fails_if_the_current_snapshot_is_missing() {
    let dir = temp_dir();
    let store = Store::open(inline(dir.path())).unwrap();
    append(&store, rows(0..9, 10));
    snapshot_up_to(&store, "snap-1", 3);
    now(store.close()).unwrap();
    for name in ["snapshots.db", "snapshots.db-wal"] {
        drop(std::fs::remove_file(dir.path().join(name)));
    }
    let error = Store::open(inline(dir.path())).unwrap_err();
    assert!(error.to_string().contains("snap-1"), "{error}");
}

#[test]
fn opening_fails_if_wal_mode_cannot_be_enabled() {
    let calls = {
        let rig = Rig::new();
        rig.open().unwrap();
        rig.ops()
    };
    let mut rejected = 0;
    for call in 1..=calls {
        let mut rig = Rig::new();
        rig.disk.lock().unwrap().fail_at(call, Fault::Eio);
        let Ok(store) = rig.open() else {
            rejected += 1;
            continue;
        };
        // The store opened despite the I/O error. Check that SQLite did not silently keep its
        // rollback journal, with which a power cut can lose the last commit.
        append(&store, rows(0..1, 10));
        assert!(rig.disk.lock().unwrap().file("raft.db-journal").is_none(), "call {call}");
        assert!(
            rig.disk.lock().unwrap().file("raft.db-wal").is_some_and(|f| !f.is_empty()),
            "call {call}"
        );
        rig.power_cut(call, 0);
        assert_eq!(whole_log(&rig.open().unwrap()), rows(0..1, 10), "call {call}");
    }
    assert!(rejected > 20, "only {rejected} of {calls} injected faults had an effect");
}

#[test]
fn a_store_locks_its_directory_exclusively_and_creates_no_shm_file() {
    let dir = temp_dir();
    let store = Store::open(inline(dir.path())).unwrap();
    append(&store, rows(0..1, 10));
    assert!(matches!(Store::open(inline(dir.path())), Err(StoreError::InUse { file: "raft.db" })));
    append(&store, rows(1..2, 10));
    assert!(!dir.path().join("raft.db-shm").exists(), "EXCLUSIVE was set before the first access");
    store.abandon();
    assert_eq!(whole_log(&Store::open(inline(dir.path())).unwrap()), rows(0..2, 10));
}

#[test]
fn a_store_that_failed_keeps_its_files_locked() {
    let dir = temp_dir();
    let store = Store::open(inline(dir.path())).unwrap();
    // More than SQLite caches.
    append(&store, rows(0..2_000, 2_000));
    now(store.close()).unwrap();
    let store = Store::open(inline(dir.path())).unwrap();
    let path = dir.path().join("raft.db");
    std::fs::write(&path, vec![0; path.metadata().unwrap().len() as usize]).unwrap();
    assert!(matches!(now(store.truncate_from(1)), Err(StoreError::Poisoned(_))));
    store.abandon();
    drop(store);
    // This process must not reopen a failed store: after an I/O error, the OS page cache may hold
    // data that is not on the disk.
    assert!(matches!(Store::open(inline(dir.path())), Err(StoreError::InUse { .. })));
}

#[test]
fn a_new_store_is_durable_before_open_returns() {
    let mut rig = Rig::new();
    rig.open().unwrap();
    let mut left = rig.disk.lock().unwrap().crash(0, 0);
    for file in ["raft.db", "snapshots.db"] {
        assert_eq!(&left.file_mut(file).expect("the file exists")[68..72], b"RLCK", "{file}");
    }
    rig.boot(left);
    rig.open().unwrap();
}

#[cfg(target_os = "linux")]
#[test]
fn a_directory_on_tmpfs_requires_allow_volatile() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let options = StoreOptions { allow_volatile: false, ..inline(dir.path()) };
    let error = Store::open(options).unwrap_err();
    assert!(matches!(&error, StoreError::Volatile { kind: "tmpfs", .. }), "{error:?}");
    assert!(std::fs::read_dir(dir.path()).unwrap().next().is_none(), "no files were created");
    Store::open(inline(dir.path())).unwrap();
}

#[test]
fn the_ballast_takes_real_space_and_can_be_dropped() {
    let dir = temp_dir();
    let options = StoreOptions { ballast_bytes: 3 << 20, ..inline(dir.path()) };
    let ballast = dir.path().join("ballast");
    let store = Store::open(options.clone()).unwrap();
    assert_eq!(ballast.metadata().unwrap().len(), 3 << 20);
    assert!(std::os::unix::fs::MetadataExt::blocks(&ballast.metadata().unwrap()) * 512 >= 3 << 20);
    store.drop_ballast().unwrap();
    store.drop_ballast().unwrap();
    assert!(!ballast.exists());
    let space = store.space().unwrap();
    assert!(0 < space.free_bytes && space.free_bytes < space.total_bytes);
    now(store.close()).unwrap();
    Store::open(options).unwrap();
    assert!(ballast.exists());
    let plain = temp_dir();
    Store::open(inline(plain.path())).unwrap();
    assert!(!plain.path().join("ballast").exists());
}

#[test]
fn disk_space_counts_as_low_until_it_reaches_the_high_watermark() {
    let mut gauge = SpaceGauge::default();
    let marks = Watermarks { low_bytes: 100, high_bytes: 200, critical_bytes: 50 };
    let seen = [150, 99, 100, 199, 200, 150]
        .map(|free_bytes| gauge.observe(Space { free_bytes, total_bytes: 1000 }, marks));
    assert_eq!(seen, [false, true, true, true, false, false]);
}

#[test]
fn the_error_names_a_directory_that_cannot_be_created() {
    let dir = temp_dir();
    std::fs::write(dir.path().join("file"), "in the way").unwrap();
    let error = Store::open(inline(&dir.path().join("file/data"))).unwrap_err();
    assert!(matches!(error, StoreError::Access { .. }), "{error:?}");
    assert!(error.to_string().contains("file/data"), "{error}");
}

/// The store checks file permissions itself. Otherwise SQLite would open the file read-only, and
/// the first write would look like a disk failure.
#[cfg(target_os = "linux")]
#[test]
fn the_error_names_a_file_that_is_not_writable() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = temp_dir();
    now(Store::open(inline(dir.path())).unwrap().close()).unwrap();
    let set_mode = |path: &std::path::Path, mode| {
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    set_mode(dir.path(), 0o777);
    for file in std::fs::read_dir(dir.path()).unwrap() {
        set_mode(&file.unwrap().path(), 0o666);
    }
    for file in ["raft.db", "snapshots.db-wal"] {
        let path = dir.path().join(file);
        set_mode(&path, 0o444);
        let opened = std::thread::scope(|scope| {
            let opened = scope.spawn(|| {
                // Root ignores file permissions, so switch to the user `nobody`. For any other
                // user, the call fails harmlessly. SAFETY: the raw system call takes no pointers,
                // and changes only this thread's effective user ID.
                let _ = unsafe { libc::syscall(libc::SYS_setresuid, -1, 65_534, -1) };
                Store::open(inline(dir.path())).map(drop)
            });
            opened.join().unwrap()
        });
        let error = opened.unwrap_err();
        assert!(matches!(error, StoreError::Access { .. }), "{error:?}");
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        set_mode(&path, 0o666);
    }
}
