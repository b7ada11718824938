//! Searches the lock history that `history_writer.rs` has written, using a separate read-only
//! connection to the file.
//!
//! The history lists *holds*: periods from a lock's grant to its end. It is partitioned by time
//! into *parts*, each with its own table. A *gap* is a period that this server did not record, so
//! holds that ended in it may be missing.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, ErrorCode, OptionalExtension, Row, named_params};

/// The longest [`HoldClass::Short`] hold. It is part of the indexes in existing files, so it must
/// not change.
const SHORT_HOLD_MS: i64 = 10_000;

/// The number of SQLite VM steps between checks of whether a query may continue: a few tens of
/// microseconds.
const STEPS_PER_CHECK: i32 = 10_000;

/// How many of a part's newest holds [`search_newest`] reads. Sorting this many takes a few
/// milliseconds.
const NEWEST_HOLDS: u32 = 2_000;

/// A hold that has ended. Timestamps are Unix time in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PastHold {
    pub name: String,
    pub owner: String,
    pub token: u64,
    pub from_ms: i64,
    pub to_ms: i64,
    pub waited_ms: i64,
    /// How the hold ended, as a code that the caller defines.
    pub end: i32,
    /// Who revoked the hold, if it was revoked.
    pub by: Option<String>,
    pub reason: Option<String>,
    pub flags: HoldFlags,
}

/// Special conditions of a [`PastHold`]. `PastHold` in `raftlock.proto` describes each flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HoldFlags {
    pub start_estimated: bool,
    pub end_estimated: bool,
    pub done_mark: bool,
}

impl HoldFlags {
    pub(super) fn bits(self) -> u8 {
        u8::from(self.start_estimated)
            | (u8::from(self.end_estimated) << 1)
            | (u8::from(self.done_mark) << 2)
    }

    fn from_bits(bits: u8) -> HoldFlags {
        HoldFlags {
            start_estimated: bits & 1 != 0,
            end_estimated: bits & 2 != 0,
            done_mark: bits & 4 != 0,
        }
    }
}

/// Classifies holds by duration. Each class has its own index by end time. A short hold that was
/// active at a given time must have ended soon after, so a search for that time reads only a small
/// range of the index of short holds.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum HoldClass {
    Short,
    Long,
}

impl HoldClass {
    pub const ALL: [HoldClass; 2] = [HoldClass::Short, HoldClass::Long];

    pub fn index(self, part: i64) -> String {
        match self {
            HoldClass::Short => format!("short{part}"),
            HoldClass::Long => format!("long{part}"),
        }
    }

    pub fn condition(self) -> String {
        match self {
            HoldClass::Short => format!("to_ms - from_ms <= {SHORT_HOLD_MS}"),
            HoldClass::Long => format!("to_ms - from_ms > {SHORT_HOLD_MS}"),
        }
    }
}

/// Which holds to read.
#[derive(Clone, Debug, Default)]
pub struct HoldFilter {
    /// An exact lock name. If `None`, the filter matches all names that start with `prefix`.
    pub name: Option<String>,
    pub prefix: String,
    /// A prefix of the hold's owner.
    pub holder: String,
    pub since_ms: i64,
    pub until_ms: i64,
    pub most: usize,
}

impl HoldFilter {
    /// Whether `hold` matches this filter.
    pub fn wants(&self, hold: &PastHold) -> bool {
        self.name.as_ref().is_none_or(|name| *name == hold.name)
            && hold.name.starts_with(&self.prefix)
            && hold.owner.starts_with(&self.holder)
            && hold.to_ms >= self.since_ms
            && hold.from_ms <= self.until_ms
    }
}

/// The result of a history search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PastHolds {
    /// The matching holds, most recently ended first.
    pub holds: Vec<PastHold>,
    /// The history is complete from this time on, except for `gaps` and holds that were skipped
    /// under load.
    pub reaches_back_ms: i64,
    pub gaps: Vec<(i64, i64)>,
    /// The search was stopped early, so `holds` may be incomplete.
    pub is_cut_short: bool,
}

impl PastHolds {
    /// Adds `holds`, and keeps only the most recently ended ones, up to `most`.
    pub(super) fn merge(&mut self, holds: Vec<PastHold>, most: usize) {
        self.holds.extend(holds);
        self.holds.sort_by(|a, b| (b.to_ms, b.token, &b.name).cmp(&(a.to_ms, a.token, &a.name)));
        self.holds.dedup();
        self.holds.truncate(most);
    }
}

/// One partition of the history, stored in its own `hold` table.
struct HistoryPart {
    number: i64,
    begins_ms: i64,
    /// When the next part began.
    ends_ms: Option<i64>,
}

/// Searches the file, and stops early once `may_continue` returns false. `queued_gaps` are gaps
/// that are not in the file yet.
pub(super) fn read(
    path: &Path,
    filter: &HoldFilter,
    queued_gaps: &[(Option<i64>, i64)],
    mut may_continue: impl FnMut() -> bool + Send + 'static,
) -> rusqlite::Result<PastHolds> {
    let mut db = Connection::open_with_flags(path, rusqlite::OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    db.busy_timeout(Duration::from_millis(500))?;
    // Sort in memory, because a read-only root file system has no directory for temporary files.
    db.execute_batch("PRAGMA temp_store=MEMORY; BEGIN")?;

    let mut parts: Vec<HistoryPart> = db
        .prepare(
            "SELECT number, begins, lead(begins) OVER (ORDER BY number) FROM part ORDER BY number",
        )?
        .query_map([], |row| {
            Ok(HistoryPart { number: row.get(0)?, begins_ms: row.get(1)?, ends_ms: row.get(2)? })
        })?
        .collect::<rusqlite::Result<_>>()?;

    let reaches_back_ms = parts.first().map_or(0, |part| part.begins_ms);
    let mut found =
        PastHolds { reaches_back_ms, gaps: gaps(&db, queued_gaps)?, ..Default::default() };
    found.gaps.retain(|(from_ms, to_ms)| from_ms < to_ms && *to_ms >= reaches_back_ms);

    // Search the likeliest parts first, in case the search is stopped early. That is usually newest
    // first. A search for a single moment goes oldest first, because most holds that were active at
    // that moment ended soon after it.
    if filter.since_ms != filter.until_ms {
        parts.reverse();
    }

    db.progress_handler(STEPS_PER_CHECK, Some(move || !may_continue()))?;
    match parts.iter().try_for_each(|part| search(&db, part, filter, &mut found)) {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
            found.is_cut_short = true
        }
        result => result?,
    }
    Ok(found)
}

fn gaps(db: &Connection, queued: &[(Option<i64>, i64)]) -> rusqlite::Result<Vec<(i64, i64)>> {
    let mut gaps: Vec<(i64, i64)> = db
        .prepare("SELECT begins, ends FROM gap")?
        .query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?
        .collect::<rusqlite::Result<_>>()?;

    let seen_ms: Option<i64> =
        db.query_row("SELECT at FROM seen", [], |row| row.get(0)).optional()?;
    gaps.extend(queued.iter().filter_map(|(from_ms, to_ms)| Some((from_ms.or(seen_ms)?, *to_ms))));

    gaps.sort_by_key(|(from_ms, to_ms)| (*from_ms, Reverse(*to_ms)));
    gaps.dedup_by_key(|(from_ms, _)| *from_ms);
    Ok(gaps)
}

/// Adds the matching holds of one part.
fn search(
    db: &Connection,
    part: &HistoryPart,
    filter: &HoldFilter,
    found: &mut PastHolds,
) -> rusqlite::Result<()> {
    // Once the result is full, only holds that ended after its oldest one can still be included.
    let since_ms = |found: &PastHolds| {
        let is_full = found.holds.len() >= filter.most;
        let oldest = if is_full { found.holds.last() } else { None };
        oldest.map_or(filter.since_ms, |hold| hold.to_ms)
    };

    let has_indexes = has_object(db, &HoldClass::Short.index(part.number))?;
    // Skipping a part that ended before the search range is safe only if the part's and the holds'
    // timestamps are comparable. In old data, whose parts have no indexes, both come from one
    // clock. An indexed part has timestamps from the local clock and its holds from the leader's,
    // so it is never skipped. Its indexes keep the search cheap.
    if !has_indexes && part.ends_ms.is_some_and(|ends_ms| ends_ms < since_ms(found)) {
        return Ok(());
    }

    // If the whole part is within the time range, the time index excludes no rows. A filter by name
    // prefix is then faster with the primary key, which starts with the name. A filter by holder is
    // faster with a table scan.
    let is_selective = !filter.prefix.is_empty() || !filter.holder.is_empty();
    let is_in_range =
        |found: &PastHolds| since_ms(found) <= part.begins_ms && filter.until_ms == i64::MAX;
    let can_use_time = has_indexes && filter.name.is_none();
    if can_use_time && is_selective && is_in_range(found) {
        search_newest(db, part.number, filter, found)?;
    }

    let by_time = can_use_time && !(is_selective && is_in_range(found));
    let classes = if by_time { HoldClass::ALL.map(Some).to_vec() } else { vec![None] };
    let filter = HoldFilter { since_ms: since_ms(found), ..filter.clone() };
    classes.into_iter().try_for_each(|class| select(db, part.number, class, &filter, found))
}

/// Adds the matches among a part's newest holds, unless few holds have the filter's prefix. A
/// filter that matches most holds fills the result this way, which narrows the time range.
/// Otherwise the search would sort the whole part.
fn search_newest(
    db: &Connection,
    part: i64,
    filter: &HoldFilter,
    found: &mut PastHolds,
) -> rusqlite::Result<()> {
    let next_one = format!("LIMIT 1 OFFSET {NEWEST_HOLDS}");
    // SQLite sorts a blob after all text.
    let names = format!(
        "SELECT 1 FROM hold{part} WHERE name >= ?1 AND name < coalesce(?2, x'') {next_one}"
    );
    if !db.prepare(&names)?.exists((&filter.prefix, after_all_with(&filter.prefix)))? {
        return Ok(());
    }

    for class in HoldClass::ALL {
        let source =
            format!("hold{part} INDEXED BY {} WHERE {}", class.index(part), class.condition());
        let times = format!("SELECT to_ms FROM {source} ORDER BY to_ms DESC {next_one}");
        let next_ms: Option<i64> = db.query_row(&times, [], |row| row.get(0)).optional()?;
        let since_ms = next_ms.unwrap_or(i64::MIN).max(filter.since_ms);
        select(db, part, Some(class), &HoldFilter { since_ms, ..filter.clone() }, found)?;
    }
    Ok(())
}

/// Adds the newest matching holds of one class by its index, or of all classes by the primary key.
fn select(
    db: &Connection,
    part: i64,
    class: Option<HoldClass>,
    filter: &HoldFilter,
    found: &mut PastHolds,
) -> rusqlite::Result<()> {
    // Write both an exact name and a prefix as conditions that can use the primary key.
    let from = filter.name.as_deref().unwrap_or(&filter.prefix);
    let below = if filter.name.is_some() { None } else { after_all_with(from) };
    let names = match (&filter.name, &below) {
        (Some(_), _) => "name = :name AND :below IS NULL",
        (None, Some(_)) => "name >= :name AND name < :below",
        (None, None) => "substr(name, 1, length(:name)) = :name AND :below IS NULL",
    };

    let source = match class {
        // The self-join makes SQLite filter on the index first (`entry`), and fetch the full row
        // (`stored`) only for matches.
        Some(class) => format!(
            "AS entry INDEXED BY {} CROSS JOIN hold{part} AS stored USING (name, to_ms, token, from_ms) WHERE {} AND",
            class.index(part),
            class.condition()
        ),
        None => "AS stored WHERE".to_owned(),
    };

    let flags = match has_object(db, "flag")? {
        true => format!(
            "(SELECT bits FROM flag WHERE part = {part} AND token = hold.token AND to_ms = hold.to_ms)"
        ),
        false => "NULL".to_owned(),
    };
    let last_ms = if class == Some(HoldClass::Short) {
        filter.until_ms.saturating_add(SHORT_HOLD_MS)
    } else {
        i64::MAX
    };

    let mut rows = db.prepare(&format!(
        "SELECT *, {flags} FROM (
           SELECT name, to_ms, token, from_ms, stored.waited_ms, stored.owner, stored.how, stored.by_whom, stored.reason
           FROM hold{part} {source} {names}
           AND to_ms BETWEEN :since AND :last AND from_ms <= :until AND substr(stored.owner, 1, length(:holder)) = :holder
           ORDER BY to_ms DESC, token DESC LIMIT :most
         ) AS hold"
    ))?;
    let arguments = named_params! {
        ":name": from,
        ":below": below,
        ":since": filter.since_ms,
        ":last": last_ms,
        ":until": filter.until_ms,
        ":holder": filter.holder,
        ":most": i64::try_from(filter.most).unwrap_or(i64::MAX),
    };

    // Keep the holds that were read even if the query is interrupted.
    let mut holds = Vec::new();
    let result =
        rows.query_map(arguments, hold_of)?.try_for_each(|hold| hold.map(|hold| holds.push(hold)));
    found.merge(holds, filter.most);
    result
}

/// Whether the file has a table or index with this name.
pub(super) fn has_object(db: &Connection, name: &str) -> rusqlite::Result<bool> {
    db.prepare_cached("SELECT 1 FROM sqlite_master WHERE name = ?1")?.exists([name])
}

/// The exclusive upper bound of all strings that start with `prefix`. `None` if there is no such
/// bound in valid UTF-8.
fn after_all_with(prefix: &str) -> Option<String> {
    let last = prefix.chars().next_back()?;
    let next = char::from_u32(u32::from(last) + 1)?;
    Some(format!("{}{next}", &prefix[..prefix.len() - last.len_utf8()]))
}

fn hold_of(row: &Row<'_>) -> rusqlite::Result<PastHold> {
    Ok(PastHold {
        name: row.get(0)?,
        to_ms: row.get(1)?,
        token: row.get::<_, i64>(2)?.cast_unsigned(),
        from_ms: row.get(3)?,
        waited_ms: row.get(4)?,
        owner: row.get(5)?,
        end: row.get(6)?,
        by: row.get(7)?,
        reason: row.get(8)?,
        flags: HoldFlags::from_bits(row.get::<_, Option<u8>>(9)?.unwrap_or_default()),
    })
}
