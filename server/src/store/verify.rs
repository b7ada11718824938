//! The check of all stored data, which a running server repeats periodically.

use super::log_file::LogWork;
use super::slices::ROW_BYTES_MIN;
use super::snapshot_file::{SnapshotReply, SnapshotWork};
use super::{Entries, Store, StoreError};

impl Store {
    /// Verifies every row of both files, and updates [`damage`](Self::damage). Awaits `pause` with
    /// the size of each slice.
    ///
    /// The writers do the reading, because closing a second descriptor of a database would drop the
    /// process's lock on it.
    pub(crate) async fn verify<F: Future>(&self, pause: impl Fn(usize) -> F) {
        let count = self.inner.damage.count();
        let log = |before| self.inner.log.call(LogWork::Verify(before));
        let chunks = |before| async move {
            match self.inner.snapshots.call(SnapshotWork::Verify(before)).await? {
                SnapshotReply::Rows(rows) => Ok(rows),
                _ => unreachable!("`Verify` returns rows"),
            }
        };
        if read_slices(log, &pause).await.is_ok() && read_slices(chunks, &pause).await.is_ok() {
            self.inner.damage.clear(count);
        }
    }
}

/// Reads a table backward, so that new rows cannot prolong the check.
async fn read_slices<R, F>(
    read: impl Fn(Option<u64>) -> R,
    pause: impl Fn(usize) -> F,
) -> Result<(), StoreError>
where
    R: Future<Output = Result<Entries, StoreError>>,
    F: Future,
{
    let mut before = None;
    loop {
        let rows = read(before).await?;
        let Some((lowest, _)) = rows.last() else { return Ok(()) };
        before = Some(*lowest);
        pause(rows.iter().map(|(_, data)| data.len().max(ROW_BYTES_MIN)).sum()).await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use raftlock_sim::crash_points::rig::{now, rows};
    use raftlock_sim::simdisk::{self, Disk, SplitMix};

    use super::*;
    use crate::store::{Floor, SnapshotPointer, StoreOptions};

    /// Takes a snapshot, and deletes everything that it replaces.
    async fn compact(store: &Store, id: &str, floor: u64) -> Result<(), StoreError> {
        store.begin_snapshot(id, Bytes::new()).await?;
        store.append_chunk(id, 0, vec![7; 6_000].into()).await?;
        store.finish_snapshot(id).await?;
        let pointer =
            SnapshotPointer { id: id.to_owned(), covers: Some(floor), meta: Bytes::new() };
        store.switch_snapshot(pointer, Some(Floor { index: floor, data: Bytes::new() })).await?;
        store.keep_snapshots(&[]).await?;
        store.probe(floor).await
    }

    #[test]
    fn damage_to_the_log_or_the_snapshots_does_not_stop_the_store_in_a_compaction() {
        const DISK: &str = "verify-damage";
        let (disk, options) =
            (simdisk::mount(DISK, Disk::new()), StoreOptions::simulated(simdisk::VFS, DISK));
        let store = Store::open(options.clone()).unwrap();
        now(store.append(rows(0..240, 60), Box::new(Result::unwrap))).unwrap();
        now(compact(&store, "old", 0)).unwrap();
        now(store.close()).unwrap();
        let (healthy, mut found) = (disk.lock().unwrap().crash(0, 100), 0);
        let seeds = raftlock_harness::sweep_size(300, 1_500);
        for seed in 0..seeds {
            let (disk, mut random) =
                (simdisk::mount(DISK, Disk::boot(healthy.clone())), SplitMix(seed));
            let store = Store::open(options.clone()).unwrap();
            // In `raft.db`, the first page and the third, which holds the vote, are needed for
            // every write.
            let (file, pages) =
                [("raft.db", &[1, 3, 4, 5, 6][..]), ("snapshots.db", &[0, 1, 2, 3, 4])]
                    [random.below(2) as usize];
            let page = 4096 * pages[random.below(pages.len() as u64) as usize];
            // A page's structure is at its two ends.
            let at = page
                + [random.below(64), 4095 - random.below(512)][random.below(2) as usize] as usize;
            let (is_zeroed, bit) = (random.below(4) == 0, random.below(8));
            disk.lock().unwrap().corrupt(file, |bytes| match is_zeroed {
                true => bytes[at / 512 * 512..][..512].fill(0),
                false => bytes[at] ^= 1 << bit,
            });
            now(store.verify(|_| async {}));
            found += u64::from(store.damage().is_some());
            let compacted = now(compact(&store, "new", 238));
            let stopped = store.poisoned().borrow().clone();
            assert!(stopped.is_none(), "seed {seed}, byte {at} of {file}: {stopped:?}");
            assert!(compacted.is_ok() || store.damage().is_some(), "seed {seed}: {compacted:?}");
        }
        assert!(found > seeds / 3, "{found}");
        simdisk::unmount(DISK);
    }
}
