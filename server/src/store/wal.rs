//! Tells a corrupt WAL from one that a power failure tore. SQLite treats both alike: it keeps the
//! commits before the first bad frame, and silently drops the rest. A server that lost acknowledged
//! entries that way could help to elect a leader without them.
//!
//! A frame is *intact* if it has the header's salt, and its checksum follows from the one stored
//! before it. A WAL is corrupt if:
//!
//! - Its header is invalid. SQLite syncs the header before it writes any frame.
//! - After the first bad frame, an intact commit frame is directly followed by an intact frame. The
//!   store syncs each commit before it writes the next, so the bad frame was once on disk in full.
//!
//! A power failure causes neither, provided that the disk writes each 512-byte sector atomically.
//! The rule can miss damage that reaches the last three commits, a partly truncated WAL, and stale
//! but valid blocks. `needs_wal.rs` detects a missing WAL.
//! See <https://sqlite.org/fileformat2.html#walformat>.

use std::ffi::c_int;

use rusqlite::{Connection, ffi};

use super::StoreError;

const FILE: &str = "raft.db-wal";
const HEADER_BYTES: usize = 32;

/// A frame's header has the page number (4 bytes), the commit flag (4), the salt (8) and the
/// checksum (8).
const FRAME_HEADER_BYTES: usize = 24;

/// Whether `raft.db` has a WAL with anything after its header.
pub(super) fn exists(db: &Connection) -> Result<bool, StoreError> {
    read(db, 0, &mut [0; HEADER_BYTES + 1])
}

/// Checks the WAL of `raft.db`. Call this after the first read, which locks the file, and before
/// the first checkpoint, after which the next write erases the evidence.
pub(super) fn check(db: &Connection) -> Result<(), StoreError> {
    let corrupt = |what: String| Err(StoreError::bad_file(FILE, what));
    // Read one extra byte, so that a WAL with nothing after its header counts as absent.
    let mut header = [0; HEADER_BYTES + 1];
    if !read(db, 0, &mut header)? {
        return Ok(());
    }

    let salt = word(&header, 16);
    let mut stored = word(&header, 24);
    let is_big_endian = header[3] & 1 == 1;
    let has_magic = matches!(header, [0x37, 0x7f, 0x06, 0x82 | 0x83, ..]);
    if !has_magic || checksum(is_big_endian, 0, &header[..24]) != stored {
        return corrupt("the header is corrupt, so all commits would be lost".to_owned());
    }

    // SQLite's pages have at most 64 KiB.
    let page_bytes = (word(&header, 8) >> 32).min(1 << 16) as usize;
    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
    let mut at = HEADER_BYTES;
    let mut first_bad = None;
    let mut follows_commit = false;
    while read(db, at, &mut frame)? {
        let (head, page) = frame.split_at(FRAME_HEADER_BYTES);
        let is_intact = word(head, 8) == salt
            && checksum(is_big_endian, checksum(is_big_endian, stored, &head[..8]), page)
                == word(head, 16);

        match first_bad {
            None if !is_intact => first_bad = Some(at),
            Some(bad) if is_intact && follows_commit => {
                return corrupt(format!(
                    "the frame at byte {bad} is corrupt, so later commits would be lost"
                ));
            }
            _ => {}
        }

        follows_commit = is_intact && head[4..8] != [0; 4];
        stored = word(head, 16);
        at += frame.len();
    }
    Ok(())
}

/// The eight bytes at `at`, as a big-endian number.
fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_be_bytes(*bytes[at..].first_chunk().expect("the field is within the header"))
}

/// Continues SQLite's WAL checksum, whose two halves are in `previous`, over `data`.
fn checksum(is_big_endian: bool, previous: u64, data: &[u8]) -> u64 {
    let number = if is_big_endian { u32::from_be_bytes } else { u32::from_le_bytes };
    let (mut first, mut second) = ((previous >> 32) as u32, previous as u32);
    for &[a, b, c, d, e, f, g, h] in data.as_chunks().0 {
        first = first.wrapping_add(number([a, b, c, d])).wrapping_add(second);
        second = second.wrapping_add(number([e, f, g, h])).wrapping_add(first);
    }
    u64::from(first) << 32 | u64::from(second)
}

/// Fills `out` through SQLite's own handle, which also works on a simulated disk. Returns `false`
/// if the WAL is too short or absent.
fn read(db: &Connection, at: usize, out: &mut [u8]) -> Result<bool, StoreError> {
    let mut file: *mut ffi::sqlite3_file = std::ptr::null_mut();
    // SAFETY: the connection is open, and no other thread uses it. SQLite stores a pointer in
    // `file` that is valid until the next statement. The file is open if it has methods, and
    // `xRead` writes at most `out.len()` bytes.
    let code = unsafe {
        let request = ffi::SQLITE_FCNTL_JOURNAL_POINTER;
        ffi::sqlite3_file_control(db.handle(), c"main".as_ptr(), request, (&raw mut file).cast());
        let Some(read) = file.as_ref().and_then(|file| file.pMethods.as_ref()?.xRead) else {
            return Ok(false);
        };
        read(file, out.as_mut_ptr().cast(), out.len() as c_int, at as i64)
    };

    match code {
        ffi::SQLITE_OK => Ok(true),
        ffi::SQLITE_IOERR_SHORT_READ => Ok(false),
        _ => Err(StoreError::from_sqlite(
            FILE,
            "reading",
            rusqlite::Error::SqliteFailure(ffi::Error::new(code), None),
        )),
    }
}
