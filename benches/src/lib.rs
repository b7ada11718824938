//! An overview of the benches, and the helper that creates their data directory.
//!
//! - `lock_throughput`: acquire and release through the SDK, on one server and on three.
//! - `lock_table`: the state machine alone, without disk and network.
//! - `session_codec`: encodes and decodes the messages of a session stream.
//! - `store_append`: appends to the log on disk, compared with a bare write and fsync on the
//!   same disk.
//!
//! All servers of a bench run in one process, on one machine and one disk. The results show how the
//! components compare and how a change affects them, not how fast a cluster on three machines is.

#![warn(missing_docs)]

use std::path::Path;

/// Creates a temporary directory on the same disk as the build directory. The system's temporary
/// directory may be in memory, where fsync costs nothing. Pass `env!("CARGO_TARGET_TMPDIR")`, which
/// Cargo sets for benches but not for this library.
pub fn tempdir_on_disk(target_tmpdir: &str) -> tempfile::TempDir {
    let parent = Path::new(target_tmpdir);
    std::fs::create_dir_all(parent).expect("the target directory is writable");
    tempfile::tempdir_in(parent).expect("the target directory is writable")
}
