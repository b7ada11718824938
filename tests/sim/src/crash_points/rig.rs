//! Shared helpers for store tests: they open stores on simulated disks, build test data, and call
//! the store without an async runtime.

use crate::simdisk::{self, Disk, Media, SharedDisk};
use bytes::Bytes;
use raftlock_server::store::{Floor, SnapshotPointer, Store, StoreError, StoreOptions};
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use crate::world::lock;

/// Polls a store call once and returns its result. A simulated store writes on the calling thread,
/// so the first poll completes the call.
#[track_caller]
pub fn now<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("an inline writer completes before the call returns"),
    }
}

/// A simulated disk that is mounted under a unique ID, and unmounted on drop.
pub struct Rig {
    pub id: String,
    pub disk: SharedDisk,
}

impl Rig {
    pub fn new() -> Self {
        Self::on(Disk::new())
    }

    pub fn on(disk: Disk) -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let id = format!("disk-{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let disk = simdisk::mount(&id, disk);
        Self { id, disk }
    }

    pub fn options(&self) -> StoreOptions {
        StoreOptions::simulated(simdisk::VFS, &self.id)
    }

    pub fn open(&self) -> Result<Store, StoreError> {
        Store::open(self.options())
    }

    /// Cuts the power, and remounts the disk with the surviving data. Each unsynced sector survives
    /// with a probability of `keep` percent.
    pub fn power_cut(&mut self, seed: u64, keep: u32) {
        let left = {
            let mut disk = lock(&self.disk);
            disk.kill();
            disk.crash(seed, keep)
        };
        self.boot(left);
    }

    pub fn boot(&mut self, media: Media) {
        self.disk = simdisk::mount(&self.id, Disk::boot(media));
    }

    pub fn ops(&self) -> u64 {
        lock(&self.disk).ops()
    }
}

impl Default for Rig {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        simdisk::unmount(&self.id);
    }
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Builds log rows for the indexes in `range`. Each row contains its own index, padded to
/// `len` bytes.
pub fn rows(range: std::ops::Range<u64>, len: usize) -> Vec<(u64, Bytes)> {
    range.map(|i| (i, Bytes::from(format!("{i:0len$}")))).collect()
}

pub fn floor(index: u64) -> Floor {
    Floor { index, data: bytes(&format!("log id {index}")) }
}

pub fn pointer(id: &str, covers: u64) -> SnapshotPointer {
    SnapshotPointer { id: id.to_owned(), covers: Some(covers), meta: bytes("meta") }
}

/// Records write callbacks in the order in which they ran: each callback's label, and whether its
/// write succeeded.
#[derive(Clone, Default)]
pub struct WriteResults(Arc<Mutex<Vec<(&'static str, bool)>>>);

impl WriteResults {
    pub fn callback(&self, what: &'static str) -> raftlock_server::store::OnWritten {
        let results = self.clone();
        Box::new(move |reply| lock(&results.0).push((what, reply.is_ok())))
    }

    pub fn so_far(&self) -> Vec<(&'static str, bool)> {
        lock(&self.0).clone()
    }
}

/// Appends rows, and panics if the write fails.
#[track_caller]
pub fn append(store: &Store, rows: Vec<(u64, Bytes)>) {
    now(store.append(rows, Box::new(|reply| reply.expect("the write succeeds"))))
        .expect("rows in order");
}

/// Writes a complete snapshot with one chunk, and makes it the current snapshot.
#[track_caller]
pub fn snapshot_up_to(store: &Store, id: &str, covers: u64) {
    now(store.begin_snapshot(id, bytes("meta"))).unwrap();
    now(store.append_chunk(id, 0, bytes("state"))).unwrap();
    now(store.finish_snapshot(id)).unwrap();
    now(store.switch_snapshot(pointer(id, covers), None)).unwrap();
}

/// Reads the whole log, and panics on an error.
#[track_caller]
pub fn whole_log(store: &Store) -> Vec<(u64, Bytes)> {
    read_log_in_pages(store).expect("a readable log")
}

/// Reads the whole log in small pages.
pub fn read_log_in_pages(store: &Store) -> Result<Vec<(u64, Bytes)>, StoreError> {
    let mut all = Vec::new();
    let mut from = 0;
    loop {
        let page = now(store.read_range(from..u64::MAX, 3000))?;
        let Some((last, _)) = page.last() else {
            return Ok(all);
        };
        from = last + 1;
        all.extend(page);
    }
}
