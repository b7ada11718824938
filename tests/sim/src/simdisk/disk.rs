//! A simulated disk: the files that a running process sees, and fault injection for its I/O calls.

use super::media::{DiskEvent, Inode, Media, write};
use rusqlite::ffi;
use std::collections::BTreeMap;
use std::ffi::c_int;
use std::sync::Arc;

/// A fault to inject at a chosen call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The call fails with an I/O error. A failed sync may lose the data that it should have
    /// made durable.
    Eio,
    /// The call fails because the disk is full.
    Enospc,
    /// The call and all later mutating calls fail.
    PowerCut,
}

/// A simulated disk. `seen` holds the file contents that the process reads, and `media` tracks what
/// would survive a power cut. Both receive the same changes in the same order. `ops` counts the
/// mutating calls, including the one at which a fault is injected.
#[derive(Debug, Default)]
pub struct Disk {
    seen: BTreeMap<Inode, Vec<u8>>,
    names: BTreeMap<String, Inode>,
    inode_next: Inode,
    media: Media,
    trace: Option<Vec<DiskEvent>>,
    ops: u64,
    reads: u64,
    fault: Option<(u64, Fault)>,
    read_fault: Option<u64>,
    dead: bool,
}

impl Disk {
    /// An empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a disk from the data that survived a crash.
    pub fn boot(media: Media) -> Self {
        let media = media.at_boot();
        let inode_next = media.names.values().max().map_or(0, |i| i + 1);
        Self {
            seen: media.data.clone(),
            names: media.names.clone(),
            inode_next,
            media,
            ..Self::default()
        }
    }

    /// Makes mutating call number `op` fail, counting from 1 since the disk was created.
    pub fn fail_at(&mut self, op: u64, fault: Fault) {
        self.fault = Some((op, fault));
    }

    /// Makes read number `read` fail, counting from 1 since the disk was created.
    pub fn fail_read_at(&mut self, read: u64) {
        self.read_fault = Some(read);
    }

    /// Makes all further mutating calls fail, to simulate a power cut or a killed process.
    pub fn kill(&mut self) {
        self.dead = true;
    }

    /// The number of mutating calls so far.
    pub fn ops(&self) -> u64 {
        self.ops
    }

    /// The number of reads so far.
    pub fn reads(&self) -> u64 {
        self.reads
    }

    /// Starts recording disk events.
    pub fn record(&mut self) {
        self.trace = Some(Vec::new());
    }

    /// Stops recording, and returns the events since [`record`](Self::record) was called.
    pub fn take_trace(&mut self) -> Vec<DiskEvent> {
        self.trace.take().unwrap_or_default()
    }

    /// Inserts a test-defined marker into the recorded events.
    pub fn mark(&mut self, note: u64) {
        self.push(DiskEvent::Mark(note));
    }

    /// Returns the data that would survive a power cut now. See [`Media::crash`].
    pub fn crash(&self, seed: u64, keep: u32) -> Media {
        self.media.crash(seed, keep)
    }

    /// A file's current contents, including unsynced writes.
    pub fn file(&self, name: &str) -> Option<&[u8]> {
        self.names.get(name).and_then(|i| self.seen.get(i)).map(Vec::as_slice)
    }

    /// Silently changes a file's contents, both in the page cache and on the media.
    pub fn corrupt(&mut self, name: &str, change: impl Fn(&mut [u8])) {
        let Some(inode) = self.names.get(name) else { return };
        [&mut self.seen, &mut self.media.data]
            .into_iter()
            .filter_map(|files| files.get_mut(inode))
            .for_each(|file| change(file));
    }

    pub(super) fn lookup(&self, name: &str) -> Option<Inode> {
        self.names.get(name).copied()
    }

    pub(super) fn create(&mut self, name: &str) -> Result<Inode, c_int> {
        self.op(ffi::SQLITE_CANTOPEN)?;
        let inode = self.inode_next;
        self.inode_next += 1;
        self.names.insert(name.to_owned(), inode);
        self.seen.insert(inode, Vec::new());
        self.push(DiskEvent::Create(name.to_owned(), inode));
        Ok(inode)
    }

    pub(super) fn delete(&mut self, name: &str, sync_directory: bool) -> Result<(), c_int> {
        self.op(ffi::SQLITE_IOERR_DELETE)?;
        if self.names.remove(name).is_none() {
            return Err(ffi::SQLITE_IOERR_DELETE_NOENT);
        }
        self.push(DiskEvent::Delete(name.to_owned()));
        if sync_directory { self.sync_directory() } else { Ok(()) }
    }

    /// Fills `out` from `offset`, padding with zeros past the end of the file. Returns `false` for
    /// such a short read.
    pub(super) fn read(
        &mut self,
        inode: Inode,
        offset: usize,
        out: &mut [u8],
    ) -> Result<bool, c_int> {
        self.reads += 1;
        if self.read_fault == Some(self.reads) {
            return Err(ffi::SQLITE_IOERR_READ);
        }
        let file = self.seen.get(&inode).map(Vec::as_slice).unwrap_or_default();
        let there = file.get(offset..).unwrap_or_default();
        let len = there.len().min(out.len());
        let (head, tail) = out.split_at_mut(len);
        head.copy_from_slice(&there[..len]);
        tail.fill(0);
        Ok(tail.is_empty())
    }

    pub(super) fn write(&mut self, inode: Inode, offset: usize, bytes: &[u8]) -> Result<(), c_int> {
        self.op(ffi::SQLITE_IOERR_WRITE)?;
        write(self.seen.entry(inode).or_default(), offset, bytes);
        self.push(DiskEvent::Write(inode, offset, Arc::from(bytes)));
        Ok(())
    }

    pub(super) fn truncate(&mut self, inode: Inode, len: usize) -> Result<(), c_int> {
        self.op(ffi::SQLITE_IOERR_TRUNCATE)?;
        self.seen.entry(inode).or_default().resize(len, 0);
        self.push(DiskEvent::Truncate(inode, len));
        Ok(())
    }

    pub(super) fn sync(&mut self, inode: Inode) -> Result<(), c_int> {
        let synced = self.op(ffi::SQLITE_IOERR_FSYNC);
        self.push(if synced.is_ok() {
            DiskEvent::Sync(inode)
        } else {
            DiskEvent::SyncFailed(inode, self.ops)
        });
        synced
    }

    pub(super) fn sync_directory(&mut self) -> Result<(), c_int> {
        self.op(ffi::SQLITE_IOERR_DIR_FSYNC)?;
        self.push(DiskEvent::DirSync);
        Ok(())
    }

    pub(super) fn len(&self, inode: Inode) -> usize {
        self.seen.get(&inode).map_or(0, Vec::len)
    }

    fn push(&mut self, event: DiskEvent) {
        if let Some(trace) = &mut self.trace {
            trace.push(event.clone());
        }
        self.media.push(event);
    }

    /// Counts a mutating call, and fails it if a fault is scheduled for it.
    fn op(&mut self, failure: c_int) -> Result<(), c_int> {
        if self.dead {
            return Err(failure);
        }
        self.ops += 1;
        match self.fault {
            Some((at, fault)) if at == self.ops => match fault {
                Fault::Eio => Err(failure),
                Fault::Enospc => Err(ffi::SQLITE_FULL),
                Fault::PowerCut => {
                    self.dead = true;
                    Err(failure)
                }
            },
            _ => Ok(()),
        }
    }
}
