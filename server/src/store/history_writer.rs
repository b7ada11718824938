//! Writes the lock history file, `history.db`, and keeps it within its size limit. Each row is
//! a *hold*: the period from a lock's grant to its end.
//!
//! The history is partitioned into *parts*, each with its own `hold` table. New rows go to the
//! newest part. When that part is full, a new one is started, and when the total size exceeds the
//! limit, the oldest one is dropped. Expiring old rows therefore needs no scan.
//!
//! Each new part is indexed by the end time of its holds. Old data has parts without such indexes,
//! which are left unchanged until they are dropped. A hold's flags are in a separate `flag` table,
//! so that the `hold` tables of all parts have the same columns.

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension, params};

use super::past_holds::{HoldClass, HoldFlags, PastHold, has_object};
use super::schema::HISTORY_FILE as FILE;

/// The number of parts in a full file. Old history is dropped one part at a time.
const PARTS: u64 = 16;

/// The maximum number of gaps in the history to keep, see [`HistoryUpdate::gaps`].
pub(super) const GAPS_MAX: u32 = 100;

/// The estimated size of a row and its index entry, excluding strings. It covers the integer
/// columns and unused page space: names are inserted in random order, which leaves B-tree pages
/// about one-third empty.
const ROW_BYTES: u64 = 90;

/// The size of a row in the `flag` table.
const FLAG_BYTES: u64 = 30;

/// The contents of one transaction.
#[derive(Debug, Default)]
pub(super) struct HistoryUpdate {
    pub holds: Vec<PastHold>,
    /// Periods (start, end) in which holds may have ended unrecorded. A gap without a start begins
    /// at the `seen_ms` that was last written to the file.
    pub gaps: Vec<(Option<i64>, i64)>,
    /// The timestamp of the last Raft log entry that the history covers.
    pub seen_ms: Option<i64>,
}

/// Owns the only connection that writes to the file.
pub(super) struct HistoryWriter {
    db: Connection,
    bytes_max: u64,
    /// The number of the newest part. `part_bytes` is its estimated size.
    part: i64,
    part_bytes: u64,
}

impl HistoryWriter {
    /// Opens the file. A corrupt file is renamed to `history.db.damaged`, overwriting any earlier
    /// one, and replaced by a new file.
    pub fn open_or_replace(
        path: &Path,
        bytes_max: u64,
        now_ms: &impl Fn() -> i64,
    ) -> rusqlite::Result<HistoryWriter> {
        let opened = HistoryWriter::open(path, bytes_max, now_ms());
        let Some(error) = opened.as_ref().err().filter(|error| is_damage(error)) else {
            return opened;
        };

        tracing::warn!(
            %error,
            file = FILE,
            "the lock history is corrupt: renamed it to {FILE}.damaged and started a new one"
        );
        let _ = std::fs::rename(path, format!("{}.damaged", path.display()));
        for ending in ["-wal", "-shm"] {
            let _ = std::fs::remove_file(format!("{}{ending}", path.display()));
        }
        HistoryWriter::open(path, bytes_max, now_ms())
    }

    pub fn open(path: &Path, bytes_max: u64, now_ms: i64) -> rusqlite::Result<HistoryWriter> {
        let db = Connection::open(path)?;
        super::data_dir::restrict(path);
        db.busy_timeout(Duration::from_secs(1))?;

        // An fsync per commit would delay the Raft log, which is on the same disk. A power failure
        // may lose the last few seconds.
        db.execute_batch(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=NORMAL; PRAGMA journal_size_limit=4194304;",
        )?;
        // Keep temporary data in memory. Dropping a large part would otherwise need a temporary
        // file (a statement journal), which cannot be created on a read-only root file system.
        db.execute_batch("PRAGMA temp_store=MEMORY")?;

        let health: String = db.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
        if health != "ok" {
            // The variant only carries the text: `is_damage` treats it as corruption.
            return Err(rusqlite::Error::InvalidParameterName(health));
        }

        db.execute_batch(
            "BEGIN IMMEDIATE;
             CREATE TABLE IF NOT EXISTS part(number INTEGER PRIMARY KEY, bytes INTEGER NOT NULL, begins INTEGER NOT NULL);
             CREATE TABLE IF NOT EXISTS gap(begins INTEGER NOT NULL, ends INTEGER NOT NULL);
             CREATE TABLE IF NOT EXISTS seen(only INTEGER PRIMARY KEY CHECK (only = 1), at INTEGER NOT NULL);
             CREATE TABLE IF NOT EXISTS flag(part INTEGER, token INTEGER, to_ms INTEGER, bits INTEGER NOT NULL,
                                             PRIMARY KEY (part, token, to_ms)) WITHOUT ROWID;",
        )?;
        db.execute("INSERT OR IGNORE INTO seen VALUES (1, ?1)", [now_ms])?;

        let newest = db.query_row(
            "SELECT number, bytes FROM part ORDER BY number DESC LIMIT 1",
            [],
            |row| Ok((row.get::<_, i64>(0)?, row.get::<_, i64>(1)?.cast_unsigned())),
        );
        let (part, part_bytes) = newest.optional()?.unwrap_or_default();
        let mut writer = HistoryWriter { db, bytes_max, part, part_bytes };
        if !has_object(&writer.db, &HoldClass::Short.index(part))? {
            writer.begin_part(now_ms)?;
        }

        writer.db.execute_batch("COMMIT")?;
        Ok(writer)
    }

    fn begin_part(&mut self, now_ms: i64) -> rusqlite::Result<()> {
        self.part += 1;
        self.part_bytes = 0;
        self.db.execute_batch(&format!(
            "CREATE TABLE hold{}(name TEXT, to_ms INTEGER, token INTEGER, from_ms INTEGER, waited_ms INTEGER, owner TEXT, how INTEGER,
                                 by_whom TEXT, reason TEXT, PRIMARY KEY (name, to_ms, token)) WITHOUT ROWID;",
            self.part
        ))?;

        for class in HoldClass::ALL {
            let part = self.part;
            let index = class.index(self.part);
            let condition = class.condition();
            self.db.execute_batch(&format!(
                "CREATE INDEX {index} ON hold{part}(to_ms, token, from_ms) WHERE {condition}"
            ))?;
        }

        self.db.execute("INSERT INTO part VALUES (?1, 0, ?2)", params![self.part, now_ms]).map(drop)
    }

    /// Writes `update` in one transaction. After an error, the writer must be dropped.
    pub fn write(&mut self, update: &HistoryUpdate, now_ms: i64) -> rusqlite::Result<()> {
        self.db.execute_batch("BEGIN IMMEDIATE")?;
        self.insert_holds(&update.holds)?;
        self.insert_gaps(&update.gaps)?;
        if let Some(seen_ms) = update.seen_ms {
            self.db.execute("UPDATE seen SET at = ?1", [seen_ms])?;
        }

        self.db.execute(
            "UPDATE part SET bytes = ?1 WHERE number = ?2",
            params![self.part_bytes.cast_signed(), self.part],
        )?;

        if self.part_bytes > self.bytes_max / PARTS {
            self.begin_part(now_ms)?;
            self.drop_oldest()?;
        }
        self.db.execute_batch("COMMIT")
    }

    fn insert_holds(&mut self, holds: &[PastHold]) -> rusqlite::Result<()> {
        let insert = format!(
            "INSERT OR REPLACE INTO hold{} VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
            self.part
        );
        let mut insert = self.db.prepare_cached(&insert)?;
        let mut flag =
            self.db.prepare_cached("INSERT OR REPLACE INTO flag VALUES (?1, ?2, ?3, ?4)")?;

        for hold in holds {
            let PastHold { name, owner, token, from_ms, to_ms, waited_ms, end, by, reason, flags } =
                hold;
            let token = token.cast_signed();
            insert
                .execute(params![name, to_ms, token, from_ms, waited_ms, owner, end, by, reason])?;

            // The name counts twice, because the index stores it too.
            let texts = [Some(name), Some(name), Some(owner), by.as_ref(), reason.as_ref()];
            self.part_bytes +=
                ROW_BYTES + texts.into_iter().flatten().map(|text| text.len() as u64).sum::<u64>();

            if *flags != HoldFlags::default() {
                flag.execute(params![self.part, token, to_ms, flags.bits()])?;
                self.part_bytes += FLAG_BYTES;
            }
        }
        Ok(())
    }

    fn insert_gaps(&self, gaps: &[(Option<i64>, i64)]) -> rusqlite::Result<()> {
        let seen_ms: i64 = self.db.query_row("SELECT at FROM seen", [], |row| row.get(0))?;
        let gaps = gaps.iter().map(|(from_ms, to_ms)| (from_ms.unwrap_or(seen_ms), *to_ms));
        for gap in gaps.filter(|(from_ms, to_ms)| from_ms < to_ms) {
            // An ongoing gap is reported repeatedly, with the same start and a later end. Extend
            // its row if it has one.
            if self.db.execute("UPDATE gap SET ends = max(ends, ?2) WHERE begins = ?1", gap)? == 0 {
                self.db.execute("INSERT INTO gap VALUES (?1, ?2)", gap)?;
            }
        }

        self.db
            .execute("DELETE FROM gap WHERE rowid <= (SELECT max(rowid) FROM gap) - ?1", [GAPS_MAX])
            .map(drop)
    }

    /// Drops the oldest parts until there is room for another one. SQLite reuses their pages.
    fn drop_oldest(&self) -> rusqlite::Result<()> {
        loop {
            let (oldest, bytes): (i64, i64) =
                self.db.query_row("SELECT min(number), sum(bytes) FROM part", [], |row| {
                    Ok((row.get(0)?, row.get(1)?))
                })?;
            let has_room = bytes.cast_unsigned() <= self.bytes_max / PARTS * (PARTS - 1);
            if has_room || oldest == self.part {
                return Ok(());
            }

            self.db.execute_batch(&format!(
                "DROP TABLE hold{oldest}; DELETE FROM part WHERE number = {oldest}; DELETE FROM flag WHERE part <= {oldest};"
            ))?;
        }
    }
}

/// Whether the error means that the file is corrupt, as opposed to a transient condition such as a
/// locked file or a full disk.
fn is_damage(error: &rusqlite::Error) -> bool {
    use rusqlite::ErrorCode::{DatabaseCorrupt, NotADatabase, Unknown};
    match error {
        rusqlite::Error::SqliteFailure(failure, _) => {
            [DatabaseCorrupt, NotADatabase, Unknown].contains(&failure.code)
        }
        _ => true,
    }
}
