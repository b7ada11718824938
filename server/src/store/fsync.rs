//! Syncs a file or directory that SQLite does not manage.

use std::path::Path;
use std::{fs, io};

/// Does nothing on Windows, which cannot sync a directory, and needs a writable handle to sync a
/// file. SQLite still syncs there.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    if cfg!(windows) {
        return Ok(());
    }
    fs::File::open(path)?.sync_all()
}
