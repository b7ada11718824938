//! The check of all stored data, which a running server repeats periodically.

use super::log_file::LogWork;
use super::slices::ROW_BYTES_MIN;
use super::snapshot_file::{SnapshotReply, SnapshotWork};
use super::{Entries, Store, StoreError};

impl Store {
    /// Verifies every row of both files, and updates [`damage`](Self::damage). Awaits `pause` with the size of each slice.
    ///
    /// The writers do the reading, because closing a second descriptor of a database would drop the process's lock on it.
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
