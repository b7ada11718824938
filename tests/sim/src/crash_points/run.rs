//! Runs a script of operations on a store, and tracks which versions of the store's content a crash
//! could leave on disk. Version `v` is the expected content after `v` steps of the script
//! (`Script::versions[v]`).

use super::rig::{bytes, now};
use super::script::{Op, Script};
use crate::simdisk::SharedDisk;
use crate::world::lock;
use bytes::Bytes;
use raftlock_server::store::{Store, StoreError};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Waker};

/// The highest version that was submitted to the store, and the highest that the store
/// acknowledged.
///
/// `walk.rs` replays the disk's event trace, and needs both values at every point. So they are also
/// written to the trace, as numeric markers: `2 * v` when version `v` is submitted, and `2 * v + 1`
/// when it is acknowledged.
#[derive(Clone)]
pub struct Progress {
    disk: SharedDisk,
    submitted: Arc<AtomicU64>,
    acknowledged: Arc<AtomicU64>,
}

impl Progress {
    pub fn new(disk: SharedDisk) -> Self {
        Self { disk, submitted: Arc::default(), acknowledged: Arc::default() }
    }

    fn submit(&self, version: u64) {
        self.submitted.fetch_max(version, Ordering::Relaxed);
        lock(&self.disk).mark(2 * version);
    }

    fn acknowledge(&self, version: u64) {
        self.acknowledged.fetch_max(version, Ordering::Relaxed);
        lock(&self.disk).mark(2 * version + 1);
    }

    /// The versions that may be on disk.
    pub fn possible(&self) -> std::ops::RangeInclusive<usize> {
        self.acknowledged.load(Ordering::Relaxed) as usize
            ..=self.submitted.load(Ordering::Relaxed) as usize
    }
}

/// Runs the script to its end or its first error. Also returns the store, unless it failed to open.
pub fn run(
    script: &Script,
    progress: &Progress,
    open: impl Fn() -> Result<Store, StoreError>,
) -> (Option<Store>, Result<(), StoreError>) {
    let mut store = match open() {
        Ok(store) => store,
        Err(e) => return (None, Err(e)),
    };
    for (version, op) in &script.ops {
        let version = *version;
        if !matches!(op, Op::Group(..)) {
            progress.submit(version);
        }
        let done = match op {
            Op::Close | Op::Abandon => {
                let closed = if matches!(op, Op::Close) { now(store.close()) } else { Ok(()) };
                if let Err(e) = closed {
                    return (Some(store), Err(e));
                }
                store.abandon();
                match open() {
                    Ok(new) => {
                        store = new;
                        Ok(())
                    }
                    Err(e) => return (None, Err(e)),
                }
            }
            op => perform(&store, op, version, progress),
        };
        match done {
            Ok(()) => progress.acknowledge(version),
            Err(e) => return (Some(store), Err(e)),
        }
    }
    (Some(store), Ok(()))
}

fn perform(store: &Store, op: &Op, version: u64, progress: &Progress) -> Result<(), StoreError> {
    match op {
        Op::Append(rows) => append(store, rows, version, progress),
        Op::Truncate(from) => now(store.truncate_from(*from)),
        Op::Vote(vote) => now(store.save_vote(vote.clone())),
        Op::Put(name, value) => now(store.put_value(name, value.clone())),
        Op::Committed(index) => store.set_committed(index.clone()),
        Op::Purge(floor) => store.purge(floor.clone()),
        Op::Switch(pointer, floor) => now(store.switch_snapshot(pointer.clone(), floor.clone())),
        Op::Keep(ids) => now(store.keep_snapshots(ids)),
        Op::Snapshot(id, chunks) => {
            now(store.begin_snapshot(id, bytes("meta")))?;
            for (seq, chunk) in (0..).zip(chunks) {
                now(store.append_chunk(id, seq, chunk.clone()))?;
            }
            now(store.finish_snapshot(id)).map(drop)
        }
        Op::Group(first, rest) => group(store, first, rest, version, progress),
        Op::Close | Op::Abandon => unreachable!("the runner does these"),
    }
}

/// Appends rows. Records the acknowledgement inside the write callback, because that is when a real
/// caller would act on it.
fn append(
    store: &Store,
    rows: &[(u64, Bytes)],
    version: u64,
    progress: &Progress,
) -> Result<(), StoreError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let progress = progress.clone();
    let done = Box::new(move |reply: Result<(), StoreError>| {
        if reply.is_ok() {
            progress.acknowledge(version);
        }
        sender.send(reply).expect("the caller waits");
    });
    now(store.append(rows.to_vec(), done))?;
    receiver.recv().expect("an inline writer has run the callback")
}

/// Tests a group commit. Appends `first`, which produces `version - 1`, and queues the operations
/// in `rest` from its callback. The store's writer is still busy at that point, so they all go into
/// its next transaction, which produces `version`.
fn group(
    store: &Store,
    first: &[(u64, Bytes)],
    rest: &[Op],
    version: u64,
    progress: &Progress,
) -> Result<(), StoreError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let (inner, rest, theirs) = (store.clone(), rest.to_vec(), progress.clone());
    let done = Box::new(move |reply: Result<(), StoreError>| {
        if let Err(e) = reply {
            return drop(sender.send(Err(e)));
        }
        theirs.acknowledge(version - 1);
        theirs.submit(version);
        for op in rest {
            match op {
                Op::Append(rows) => {
                    let (sender, progress) = (sender.clone(), theirs.clone());
                    let done = Box::new(move |reply: Result<(), StoreError>| {
                        if reply.is_ok() {
                            progress.acknowledge(version);
                        }
                        drop(sender.send(reply));
                    });
                    now(inner.append(rows, done)).expect("rows in order");
                }
                Op::Truncate(from) => poll_once(inner.truncate_from(from)),
                Op::Vote(vote) => poll_once(inner.save_vote(vote)),
                other => unreachable!("{other:?} is not put into groups"),
            }
        }
    });
    progress.submit(version - 1);
    now(store.append(first.to_vec(), done))?;
    receiver.try_iter().collect()
}

/// Polls a store call once to queue its write, and discards the result.
fn poll_once<T>(future: impl Future<Output = T>) {
    let pending = pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_pending();
    assert!(pending, "the write is queued behind the current transaction");
}
