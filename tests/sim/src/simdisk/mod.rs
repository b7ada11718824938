//! A simulated disk that loses unsynced data in a power cut. It is an in-memory SQLite VFS, for
//! tests only.
//!
//! A [`Disk`] holds the files that the process sees, and a [`Media`] that tracks what would survive
//! a power cut (the *crash image*). Tests can inject faults into a running store with
//! [`Disk::fail_at`]. They can also record every change as a [`DiskEvent`] and examine all crash
//! points afterward: feed the events to a [`Media`] one by one, take a crash image after each, and
//! pass it to [`Disk::boot`].
//!
//! SQLite paths have the form `"<disk id>/<file>"`, and the ID is looked up in a process-wide
//! table. This module uses no clock or system randomness, so a crash image is determined by
//! its seed.
//!
//! To cut the power of a running server:
//!
//! 1. Call [`Disk::kill`], so that the server's destructors cannot write.
//! 2. Drop the server.
//! 3. Call [`Disk::crash`], and [`mount`] the image under the same ID.
//! 4. Reopen the store.
//!
//! File locks are not simulated, so nothing prevents two stores from opening the same disk.

mod disk;
mod media;
mod vfs;

pub use disk::{Disk, Fault};
pub use media::{DiskEvent, Media, SplitMix};
pub use vfs::VFS;

use crate::world::lock;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// A disk that is shared between SQLite's callbacks and the test.
pub type SharedDisk = Arc<Mutex<Disk>>;

static DISKS: Mutex<BTreeMap<String, SharedDisk>> = Mutex::new(BTreeMap::new());

/// Mounts `disk` as `id`, replacing any previous disk with that ID. Files that are already open
/// keep using the previous disk.
pub fn mount(id: &str, disk: Disk) -> SharedDisk {
    vfs::register();
    let disk = Arc::new(Mutex::new(disk));
    lock(&DISKS).insert(id.to_owned(), Arc::clone(&disk));
    disk
}

/// The disk that is mounted as `id`.
pub fn mounted(id: &str) -> Option<SharedDisk> {
    lock(&DISKS).get(id).cloned()
}

/// Removes the disk that is mounted as `id`.
pub fn unmount(id: &str) {
    lock(&DISKS).remove(id);
}
