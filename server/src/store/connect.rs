//! Opens and configures one of the two SQLite files. Each setting is read back to verify that it
//! took effect.
//!
//! Reading back is not enough for WAL mode. SQLite may report an I/O error of
//! `PRAGMA journal_mode=WAL` only at the statement's last `sqlite3_step`, so a caller that stops at
//! the first row misses it. The setting then reads `wal`, but the connection uses a rollback
//! journal, and the last acknowledged commit can be lost. Every PRAGMA is therefore stepped to
//! completion. WAL mode is also confirmed with a checkpoint, whose result shows whether a
//! WAL exists.

use super::schema::{self, DatabaseFile, pragma};
use super::{StoreError, StoreOptions, needs_wal, refusal, wal};
use rusqlite::config::DbConfig;
use rusqlite::types::Value;
use rusqlite::{Connection, OpenFlags};
use std::time::Duration;

/// Before 3.51.3, two connections that wrote and checkpointed a WAL at the same time could corrupt
/// the file.
const SQLITE_VERSION_MIN: i32 = 3_051_003;

/// The capacity of the statement cache. It exceeds the store's number of statements, so that each
/// is prepared only once.
const STATEMENTS_MAX: usize = 64;

/// Decides whether a file is opened although some of its data may be lost.
pub(super) type OnLoss<'a> = &'a mut dyn FnMut(StoreError) -> Result<(), StoreError>;

/// Opens `file` or creates it, and checks everything that the store relies on. Also returns whether
/// the file is new.
pub(super) fn connect(
    file: &DatabaseFile,
    options: &StoreOptions,
    on_loss: OnLoss<'_>,
) -> Result<(Connection, bool), StoreError> {
    check_version_number(file.name, rusqlite::version_number())?;
    let failed = |doing| move |e| StoreError::from_sqlite(file.name, doing, e);

    let path = options.dir.join(file.name);
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
        | OpenFlags::SQLITE_OPEN_CREATE
        | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let db = match &options.vfs {
        Some(vfs) => Connection::open_with_flags_and_vfs(path, flags, vfs.as_str()),
        None => Connection::open_with_flags(path, flags),
    }
    .map_err(failed("opening"))?;

    db.set_prepared_statement_cache_capacity(STATEMENTS_MAX);
    // Fail immediately if the file is in use: another server would keep it locked, so waiting
    // is pointless.
    db.busy_timeout(Duration::ZERO).map_err(failed("opening"))?;
    // By default, dropping a connection checkpoints and deletes the WAL. Only `close` may write
    // at shutdown.
    db.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
        .map_err(failed("opening"))?;

    // Must precede the first access. SQLite then locks out other processes, needs no shared memory,
    // and avoids SQLITE_BUSY later.
    set(&db, file.name, "locking_mode", "EXCLUSIVE", &text("exclusive"))?;

    // Reject a foreign file or a newer format before changing anything.
    let is_new = schema::is_new(&db, file)?;

    // A simulated disk has no directory for the marker.
    let has_marker = file.name == schema::RAFT.name && options.vfs.is_none();
    if !is_new {
        // Commits that `snapshots.db` has lost are noticed later, if they matter: the current
        // snapshot is then missing.
        let wal = if file.name == schema::RAFT.name { wal::check(&db) } else { Ok(()) };
        let wal = if has_marker { refusal::check(&options.dir, wal) } else { wal };
        // A missing WAL leaves no marker, because putting it back must cure it.
        let presence =
            || if file.name == schema::RAFT.name { needs_wal::check(&db) } else { Ok(()) };
        wal.and_then(|()| schema::check(&db, file)).and_then(|()| presence()).or_else(on_loss)?;
    } else if has_marker {
        refusal::forget(&options.dir)?;
    }

    // On macOS, a plain fsync does not flush the disk's cache. Other systems ignore this setting.
    set(&db, file.name, "fullfsync", "ON", &Value::Integer(1))?;
    switch_to_wal(&db, file.name)?;
    // One sync of the WAL per commit. NORMAL syncs only at checkpoints, and a power failure then
    // loses commits.
    set(&db, file.name, "synchronous", "FULL", &Value::Integer(2))?;
    // Disable mmap, which turns an I/O error into a SIGBUS. The PRAGMA returns no row if the VFS
    // cannot map files at all.
    let mapped = pragma(&db, file.name, "PRAGMA mmap_size=0")?;
    if !mapped.iter().all(|row| row == &[Value::Integer(0)]) {
        return Err(StoreError::Unfit {
            file: file.name,
            what: format!("mmap_size is {mapped:?}"),
        });
    }
    // The writer runs checkpoints between batches, never inside a COMMIT that a caller waits for.
    set(&db, file.name, "wal_autocheckpoint", "0", &Value::Integer(0))?;
    // Never create temporary files.
    set(&db, file.name, "temp_store", "MEMORY", &Value::Integer(2))?;

    if is_new {
        schema::create(&db, file)?;
        checkpoint(&db, file.name, "TRUNCATE")?;
    }

    // SQLite has checksums for WAL frames, but not for the pages of the main file, so check
    // their structure.
    schema::quick_check(&db, file.name, "1")?;
    if !is_new {
        restart_wal(&db, file.name)?;
    }
    Ok((db, is_new))
}

/// Invalidates the WAL's frames after a complete checkpoint. SQLite does that only at the next
/// write, so this makes a no-op write.
///
/// Without this write, the checkpointed frames would stay valid. If one of them were corrupted
/// while the server is down, the next start would read only the frames before it. Those contain old
/// pages, which would hide newer pages of the main file. The result would be a state that never
/// existed, and no checksum would detect it.
pub(super) fn restart_wal(db: &Connection, file: &'static str) -> Result<(), StoreError> {
    let version = pragma(db, file, "PRAGMA user_version")?;
    match version.first().map(Vec::as_slice) {
        Some([Value::Integer(version)]) => {
            pragma(db, file, &format!("PRAGMA user_version={version}")).map(drop)
        }
        _ => Err(StoreError::Unfit { file, what: format!("unexpected user_version {version:?}") }),
    }
}

/// Runs `PRAGMA wal_checkpoint(mode)`, and returns whether another connection kept it from
/// completing. If the file is not in WAL mode, this is an error.
pub(super) fn checkpoint(
    db: &Connection,
    file: &'static str,
    mode: &str,
) -> Result<bool, StoreError> {
    let result = pragma(db, file, &format!("PRAGMA wal_checkpoint({mode})"))?;
    match result.first().map(Vec::as_slice) {
        Some([Value::Integer(busy), Value::Integer(frames), _]) if *frames >= 0 => Ok(*busy != 0),
        _ => Err(StoreError::Unfit {
            file,
            what: format!("not in WAL mode: a checkpoint returned {result:?}"),
        }),
    }
}

/// Like [`checkpoint`], but fails if the checkpoint does not complete.
pub(super) fn complete_checkpoint(
    db: &Connection,
    file: &'static str,
    mode: &str,
) -> Result<(), StoreError> {
    if checkpoint(db, file, mode)? {
        // Only a second connection could block the checkpoint, and locking_mode=EXCLUSIVE
        // allows none.
        let what = "a checkpoint was blocked by another connection".to_owned();
        return Err(StoreError::Unfit { file, what });
    }
    Ok(())
}

fn switch_to_wal(db: &Connection, file: &'static str) -> Result<(), StoreError> {
    let result = pragma(db, file, "PRAGMA journal_mode=WAL")?;
    if result != [[text("wal")]] {
        return Err(StoreError::Unfit {
            file,
            what: format!("journal_mode=WAL returned {result:?}"),
        });
    }
    if checkpoint(db, file, "PASSIVE")? {
        return Err(StoreError::InUse { file });
    }
    Ok(())
}

/// Sets a PRAGMA and reads it back.
fn set(
    db: &Connection,
    file: &'static str,
    name: &str,
    to: &str,
    reads: &Value,
) -> Result<(), StoreError> {
    pragma(db, file, &format!("PRAGMA {name}={to}"))?;
    let result = pragma(db, file, &format!("PRAGMA {name}"))?;
    if result.first().and_then(|row| row.first()) == Some(reads) {
        Ok(())
    } else {
        Err(StoreError::Unfit {
            file,
            what: format!("{name} is {result:?} after it was set to {to}"),
        })
    }
}

fn check_version_number(file: &'static str, number: i32) -> Result<(), StoreError> {
    if number >= SQLITE_VERSION_MIN {
        return Ok(());
    }
    let [found, required] = [number, SQLITE_VERSION_MIN]
        .map(|n| format!("{}.{}.{}", n / 1_000_000, n / 1_000 % 1_000, n % 1_000));
    let what = format!("SQLite {found} has a WAL corruption bug; {required} or later is required");
    Err(StoreError::Unfit { file, what })
}

fn text(s: &str) -> Value {
    Value::Text(s.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlock_sim::simdisk::{self, Disk, Fault};

    #[test]
    fn every_setting_takes_effect() {
        simdisk::mount("connect-1", Disk::new());
        let db =
            connect(&schema::RAFT, &StoreOptions::simulated(simdisk::VFS, "connect-1"), &mut Err)
                .unwrap()
                .0;
        let settings = [
            ("journal_mode", text("wal")),
            ("synchronous", Value::Integer(2)),
            ("fullfsync", Value::Integer(1)),
            ("locking_mode", text("exclusive")),
            ("wal_autocheckpoint", Value::Integer(0)),
            ("temp_store", Value::Integer(2)),
        ];
        for (name, value) in settings {
            assert_eq!(
                pragma(&db, "raft.db", &format!("PRAGMA {name}")).unwrap(),
                [[value]],
                "{name}"
            );
        }
        assert!(db.db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE).unwrap());
        simdisk::unmount("connect-1");
    }

    /// Runs `switch`, which changes a fresh database to WAL mode, and injects an I/O error into its
    /// `call`-th disk operation.
    fn switched<T>(disk: &str, call: u64, switch: impl Fn(&Connection) -> T) -> (Connection, T) {
        let path = format!("{disk}/x.db");
        let disk = simdisk::mount(disk, Disk::new());
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
        let db = Connection::open_with_flags_and_vfs(path, flags, simdisk::VFS).unwrap();
        pragma(&db, "x.db", "PRAGMA locking_mode=EXCLUSIVE").unwrap();
        disk.lock().unwrap().fail_at(call, Fault::Eio);
        let result = switch(&db);
        disk.lock().unwrap().fail_at(0, Fault::Eio);
        (db, result)
    }

    fn is_in_wal_mode(db: &Connection) -> bool {
        checkpoint(db, "x.db", "PASSIVE").is_ok()
    }

    #[test]
    fn a_pragma_stepped_to_completion_reports_every_error_of_the_wal_switch() {
        let drained = |db: &Connection| pragma(db, "x.db", "PRAGMA journal_mode=WAL");
        let mut failures = 0;
        for call in 1..20 {
            let (db, result) = switched("connect-2", call, drained);
            if result.is_ok_and(|mode| mode == [[text("wal")]]) {
                assert!(is_in_wal_mode(&db), "an error at call {call} was lost");
            } else {
                failures += 1;
            }
        }
        assert!(failures > 3, "only {failures} injected faults caused an error");
    }

    #[test]
    fn a_connection_that_falsely_reports_wal_mode_is_detected() {
        // `query_row` steps once and then finalizes, which loses the error of the PRAGMA's
        // internal commit.
        let stepped = |db: &Connection| {
            db.query_row("PRAGMA journal_mode=WAL", [], |r| r.get::<_, String>(0))
        };
        let mut false_reports = 0;
        for call in 1..20 {
            let (db, result) = switched("connect-4", call, stepped);
            if result.is_ok_and(|mode| mode == "wal") && !is_in_wal_mode(&db) {
                false_reports += 1;
                // Even on this connection, `switch_to_wal` must either return an error or really
                // switch to WAL mode.
                let switched = switch_to_wal(&db, "x.db");
                assert!(switched.is_err() || is_in_wal_mode(&db), "call {call}");
            }
        }
        assert!(false_reports > 0, "SQLite no longer loses that error");
    }

    #[test]
    fn a_first_connection_leaves_the_tables_in_the_main_file() {
        let disk = simdisk::mount("connect-3", Disk::new());
        let (_db, is_new) =
            connect(&schema::RAFT, &StoreOptions::simulated(simdisk::VFS, "connect-3"), &mut Err)
                .unwrap();
        assert!(is_new);
        let mut left = disk.lock().unwrap().crash(0, 0);
        assert_eq!(&left.file_mut("raft.db").unwrap()[68..72], b"RLCK");
        assert_eq!(disk.lock().unwrap().file("raft.db-wal").unwrap().len(), 0);
    }

    #[test]
    fn a_checkpoint_outside_of_wal_mode_is_an_error() {
        let db = Connection::open_in_memory().unwrap();
        assert!(matches!(checkpoint(&db, "raft.db", "PASSIVE"), Err(StoreError::Unfit { .. })));
    }

    #[test]
    fn a_sqlite_version_with_the_wal_bug_is_rejected() {
        assert!(check_version_number("raft.db", 3_051_002).is_err());
        assert!(check_version_number("raft.db", 3_051_003).is_ok());
        assert!(check_version_number("raft.db", rusqlite::version_number()).is_ok());
    }

    #[test]
    fn a_setting_that_does_not_take_effect_is_an_error() {
        let db = Connection::open_in_memory().unwrap();
        // A database in memory has no WAL.
        assert!(set(&db, "raft.db", "journal_mode", "WAL", &text("wal")).is_err());
        assert!(switch_to_wal(&db, "raft.db").is_err());
    }
}
