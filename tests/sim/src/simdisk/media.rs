//! The durability model of the simulated disk: which data is durable, which is pending, and what
//! survives a power cut.
//!
//! The model is a Linux file system on a disk with a write cache:
//!
//! - Syncing a file makes its data and size durable. Until then, each 512-byte sector may or may
//!   not survive, in any order.
//! - The directory is journaled, so a prefix of its unsynced changes survives.
//! - A *failed* sync makes none, half or all of the sectors durable. The others never reach the
//!   disk, because Linux marks their cached pages clean and no later sync writes them. Reads still
//!   return the lost data from the page cache.

use std::collections::BTreeMap;
use std::sync::Arc;

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;

/// A file's number on its disk; never reused.
pub type Inode = u64;

/// A change that the process made to the disk.
#[derive(Debug, Clone)]
pub enum DiskEvent {
    /// A file was created.
    Create(String, Inode),
    /// A file was unlinked.
    Delete(String),
    /// Bytes were written at an offset.
    Write(Inode, usize, Arc<[u8]>),
    /// The file was truncated or extended to a length.
    Truncate(Inode, usize),
    /// The file was synced.
    Sync(Inode),
    /// A sync of the file failed. The number seeds the choice of sectors that became
    /// durable anyway.
    SyncFailed(Inode, u64),
    /// The directory was synced.
    DirSync,
    /// A test-defined marker, which does not change the disk.
    Mark(u64),
}

/// The physical state of a disk. `data` and `names` are durable. `pending` holds the unsynced
/// changes, in order.
#[derive(Debug, Clone, Default)]
pub struct Media {
    pub(super) data: BTreeMap<Inode, Vec<u8>>,
    pub(super) names: BTreeMap<String, Inode>,
    pending: Vec<DiskEvent>,
}

impl Media {
    /// Applies the next event.
    pub fn push(&mut self, event: DiskEvent) {
        match event {
            DiskEvent::Sync(inode) => {
                self.take_pending(|e| touches(e, inode)).iter().for_each(|e| self.persist(e))
            }
            DiskEvent::DirSync => {
                self.take_pending(is_directory_change).iter().for_each(|e| self.persist(e))
            }
            DiskEvent::SyncFailed(inode, seed) => {
                let keep = [0, 50, 100][(seed % 3) as usize];
                let mut rng = SplitMix(seed);
                self.take_pending(|e| touches(e, inode))
                    .iter()
                    .for_each(|e| self.persist_partially(e, keep, &mut rng));
            }
            DiskEvent::Mark(_) => {}
            change => self.pending.push(change),
        }
    }

    /// Whether no change is pending, so that a power cut can have only one result.
    pub fn is_synced(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the state after a power cut now. Each unsynced sector survives with a probability of
    /// `keep` percent.
    pub fn crash(&self, seed: u64, keep: u32) -> Media {
        let mut rng = SplitMix(seed);
        let mut left =
            Media { data: self.data.clone(), names: self.names.clone(), pending: Vec::new() };
        let mut journal_ended = false;
        for event in &self.pending {
            if is_directory_change(event) {
                journal_ended |= !rng.percent(keep);
                if journal_ended {
                    continue;
                }
                left.persist(event);
            } else {
                left.persist_partially(event, keep, &mut rng);
            }
        }
        left
    }

    /// The durable bytes of a file, for a test to inspect or corrupt.
    pub fn file_mut(&mut self, name: &str) -> Option<&mut Vec<u8>> {
        let inode = self.names.get(name)?;
        Some(self.data.entry(*inode).or_default())
    }

    /// Returns the state after a reboot, which discards unlinked files and pending changes.
    pub(super) fn at_boot(mut self) -> Media {
        let named: BTreeMap<Inode, Vec<u8>> =
            self.names.values().map(|i| (*i, self.data.remove(i).unwrap_or_default())).collect();
        Media { data: named, names: self.names, pending: Vec::new() }
    }

    fn take_pending(&mut self, goes: impl Fn(&DiskEvent) -> bool) -> Vec<DiskEvent> {
        let (taken, rest) = std::mem::take(&mut self.pending).into_iter().partition(goes);
        self.pending = rest;
        taken
    }

    fn persist(&mut self, event: &DiskEvent) {
        match event {
            DiskEvent::Create(name, inode) => drop(self.names.insert(name.clone(), *inode)),
            DiskEvent::Delete(name) => drop(self.names.remove(name)),
            DiskEvent::Write(inode, offset, bytes) => {
                write(self.data.entry(*inode).or_default(), *offset, bytes)
            }
            DiskEvent::Truncate(inode, len) => self.data.entry(*inode).or_default().resize(*len, 0),
            DiskEvent::Sync(_)
            | DiskEvent::SyncFailed(..)
            | DiskEvent::DirSync
            | DiskEvent::Mark(_) => {}
        }
    }

    /// Makes a change durable with a probability of `keep` percent. For a write, this is decided
    /// separately for each sector.
    fn persist_partially(&mut self, event: &DiskEvent, keep: u32, rng: &mut SplitMix) {
        match event {
            DiskEvent::Write(inode, offset, bytes) => {
                for (at, sector) in sectors(*offset, bytes) {
                    if rng.percent(keep) {
                        write(self.data.entry(*inode).or_default(), at, sector);
                    }
                }
            }
            other if rng.percent(keep) => self.persist(other),
            _ => {}
        }
    }
}

/// Writes `bytes` at `offset`; a gap before them reads as zeros.
pub(super) fn write(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    // Avoids `resize`, which writes one byte at a time in an unoptimized build.
    file.append(&mut vec![0; offset.saturating_sub(file.len())]);
    let (overwritten, appended) = bytes.split_at(bytes.len().min(file.len() - offset));
    file[offset..][..overwritten.len()].copy_from_slice(overwritten);
    file.extend_from_slice(appended);
}

fn touches(event: &DiskEvent, inode: Inode) -> bool {
    matches!(event, DiskEvent::Write(i, ..) | DiskEvent::Truncate(i, _) if *i == inode)
}

fn is_directory_change(event: &DiskEvent) -> bool {
    matches!(event, DiskEvent::Create(..) | DiskEvent::Delete(_))
}

/// Splits a write at sector boundaries.
fn sectors(offset: usize, bytes: &[u8]) -> Vec<(usize, &[u8])> {
    let mut pieces = Vec::new();
    let (mut at, mut rest) = (offset, bytes);
    while !rest.is_empty() {
        let room = SECTOR_BYTES - at % SECTOR_BYTES;
        let (piece, tail) = rest.split_at(room.min(rest.len()));
        pieces.push((at, piece));
        at += piece.len();
        rest = tail;
    }
    pieces
}

/// A SplitMix64 random number generator, which is small and produces the same sequence on
/// every platform.
pub struct SplitMix(pub u64);

impl SplitMix {
    /// Returns a random number in `0..n`.
    pub fn below(&mut self, n: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % n
    }

    fn percent(&mut self, chance: u32) -> bool {
        self.below(100) < u64::from(chance)
    }
}
