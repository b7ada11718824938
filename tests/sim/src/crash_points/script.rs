//! Generates scripts: random sequences of store operations, with the expected disk content after
//! each operation.
//!
//! A reference model of the store computes what must survive a power cut: `versions[v]` is the
//! disk's content after `v` steps. `run.rs` executes a script on the real store.

use super::rig::{bytes, now};
pub use crate::simdisk::SplitMix;
use bytes::Bytes;
use raftlock_server::store::{Floor, SnapshotPointer, Store, StoreError};
use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The durable content of a store.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Content {
    pub vote: Option<Bytes>,
    pub committed: Option<Bytes>,
    pub values: BTreeMap<String, Bytes>,
    pub floor: Option<Floor>,
    pub log: BTreeMap<u64, Bytes>,
    pub pointer: Option<SnapshotPointer>,
    /// The metadata and chunks of each finished snapshot, by ID.
    pub snapshots: BTreeMap<String, (Bytes, Vec<Bytes>)>,
}

/// Formats bytes compactly, as their length and a short hash.
struct Short<'a>(&'a [u8]);

impl fmt::Debug for Short<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hasher = DefaultHasher::new();
        self.0.hash(&mut hasher);
        write!(f, "{}:{:04x}", self.0.len(), hasher.finish() as u16)
    }
}

impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |bytes: &Bytes| format!("{:?}", Short(bytes));
        f.debug_struct("Content")
            .field("vote", &self.vote.as_ref().map(short))
            .field("committed", &self.committed)
            .field(
                "values",
                &self.values.iter().map(|(name, value)| (name, short(value))).collect::<Vec<_>>(),
            )
            .field("floor", &self.floor.as_ref().map(|floor| floor.index))
            .field(
                "log",
                &self.log.iter().map(|(index, row)| (index, short(row))).collect::<Vec<_>>(),
            )
            .field("pointer", &self.pointer.as_ref().map(|pointer| (&pointer.id, pointer.covers)))
            .field("snapshots", &self.snapshots.keys().collect::<Vec<_>>())
            .finish()
    }
}

const NAMES: [&str; 3] = ["identity", "boot", "promise"];

impl Content {
    /// Reads a store's whole content, and panics on an error.
    pub fn of(store: &Store, snapshot_ids: &[String]) -> Self {
        Self::read(store, snapshot_ids).expect("the store is readable")
    }

    /// Reads a store's whole content.
    pub fn read(store: &Store, snapshot_ids: &[String]) -> Result<Self, StoreError> {
        let value = |name: &&str| Some(((*name).to_owned(), store.value(name)?));
        let mut snapshots = BTreeMap::new();
        for id in snapshot_ids {
            let Some(info) = now(store.snapshot(id))? else { continue };
            assert!(info.finished, "opening a store deletes unfinished snapshots");
            let chunks: Result<Vec<Bytes>, _> =
                (0..info.chunks).map(|seq| now(store.read_chunk(id, seq))).collect();
            snapshots.insert(id.clone(), (info.meta, chunks?));
        }
        Ok(Self {
            vote: store.vote(),
            committed: store.committed(),
            values: NAMES.iter().filter_map(value).collect(),
            floor: store.log_state().floor,
            log: super::rig::read_log_in_pages(store)?.into_iter().collect(),
            pointer: store.current_snapshot(),
            snapshots,
        })
    }

    /// Whether the data that is stored in `raft.db` (everything except the snapshots) is equal.
    pub fn same_log(&self, other: &Self) -> bool {
        Self { snapshots: BTreeMap::new(), ..self.clone() }
            == Self { snapshots: BTreeMap::new(), ..other.clone() }
    }

    /// The index of the next log entry.
    pub fn next(&self) -> u64 {
        let last = self.log.keys().next_back().copied().or(self.floor.as_ref().map(|f| f.index));
        last.map_or(0, |last| last + 1)
    }

    fn move_floor(&mut self, floor: &Floor) {
        if self.floor.as_ref().is_none_or(|f| f.index < floor.index) {
            self.log = self.log.split_off(&(floor.index + 1));
            self.floor = Some(floor.clone());
        }
    }
}

#[derive(Debug, Clone)]
pub enum Op {
    Append(Vec<(u64, Bytes)>),
    Truncate(u64),
    Vote(Bytes),
    Put(&'static str, Bytes),
    Committed(Bytes),
    Purge(Floor),
    Switch(SnapshotPointer, Option<Floor>),
    /// Begins, fills and finishes a snapshot.
    Snapshot(String, Vec<Bytes>),
    Keep(Vec<String>),
    /// An append whose write callback queues further operations, which then share one transaction.
    /// The append and that transaction each produce a version.
    Group(Vec<(u64, Bytes)>, Vec<Op>),
    /// Closes the store and reopens it.
    Close,
    /// Abandons the store without closing it, and reopens it.
    Abandon,
}

/// A sequence of operations, and every state that the disk passes through while they run.
pub struct Script {
    /// The operations, each with the version that is on disk once it completes.
    pub ops: Vec<(u64, Op)>,
    pub versions: Vec<Content>,
    pub snapshot_ids: Vec<String>,
}

/// The reference model of a store. `seen` is what reads return, and `disk` is what is durable.
/// `committed` and `floor` (the last purged log entry) are deferred writes, which reach the disk
/// with the next transaction.
#[derive(Default)]
struct Model {
    seen: Content,
    disk: Content,
    committed: Option<Bytes>,
    floor: Option<Floor>,
}

impl Model {
    fn change(content: &mut Content, op: &Op) {
        match op {
            Op::Append(rows) => content.log.extend(rows.iter().cloned()),
            Op::Truncate(from) => drop(content.log.split_off(from)),
            Op::Vote(vote) => content.vote = Some(vote.clone()),
            Op::Put(name, value) => drop(content.values.insert((*name).to_owned(), value.clone())),
            Op::Committed(index) => content.committed = Some(index.clone()),
            Op::Purge(floor) => content.move_floor(floor),
            Op::Switch(pointer, floor) => {
                content.pointer = Some(pointer.clone());
                floor.iter().for_each(|floor| content.move_floor(floor));
            }
            Op::Snapshot(id, chunks) => {
                content.snapshots.insert(id.clone(), (bytes("meta"), chunks.clone()));
            }
            Op::Keep(ids) => {
                let current = content.pointer.as_ref().map(|p| p.id.clone());
                content.snapshots.retain(|id, _| ids.contains(id) || Some(id) == current.as_ref());
            }
            Op::Group(_, rest) => rest.iter().for_each(|op| Self::change(content, op)),
            Op::Close | Op::Abandon => {}
        }
    }

    fn write_deferred(&mut self) {
        if let Some(committed) = self.committed.take() {
            self.disk.committed = Some(committed);
        }
        if let Some(floor) = self.floor.take() {
            self.disk.move_floor(&floor);
        }
    }

    fn step(&mut self, op: &Op) {
        Self::change(&mut self.seen, op);
        match op {
            Op::Committed(index) => self.committed = Some(index.clone()),
            // The store ignores a purge that does not raise the floor.
            Op::Purge(floor)
                if self.floor.as_ref().is_some_and(|deferred| deferred.index >= floor.index) => {}
            Op::Purge(floor) => self.floor = Some(floor.clone()),
            Op::Snapshot(..) | Op::Keep(_) => Self::change(&mut self.disk, op),
            Op::Close => self.write_deferred(),
            Op::Abandon => {
                (self.committed, self.floor) = (None, None);
                self.seen = self.disk.clone();
            }
            _ => {
                Self::change(&mut self.disk, op);
                self.write_deferred();
            }
        }
    }
}

impl Script {
    /// Generates `len` valid operations, starting from an empty disk.
    pub fn random(seed: u64, len: usize) -> Self {
        Self::starting_from(&Content::default(), seed, len)
    }

    /// Generates `len` valid operations, starting from the content `found` on disk after a crash.
    pub fn starting_from(found: &Content, seed: u64, len: usize) -> Self {
        let mut rng = SplitMix(seed);
        let mut model = Model { seen: found.clone(), disk: found.clone(), ..Model::default() };
        let mut script = Self {
            ops: Vec::new(),
            versions: vec![found.clone()],
            snapshot_ids: found.snapshots.keys().cloned().collect(),
        };
        for i in 0..len {
            let op = draw(&mut rng, &model.seen, i);
            if let Op::Snapshot(id, _) = &op {
                script.snapshot_ids.push(id.clone());
            }
            if let Op::Group(first, _) = &op {
                model.step(&Op::Append(first.clone()));
                script.versions.push(model.disk.clone());
            }
            model.step(&op);
            script.versions.push(model.disk.clone());
            script.ops.push((script.versions.len() as u64 - 1, op));
        }
        script
    }
}

fn payload(rng: &mut SplitMix, max: u64) -> Bytes {
    let len = rng.below(max) as usize;
    let byte = rng.below(256) as u8;
    Bytes::from(vec![byte; len])
}

fn rows_from(rng: &mut SplitMix, next: u64) -> Vec<(u64, Bytes)> {
    (next..next + 1 + rng.below(5)).map(|i| (i, payload(rng, 3000))).collect()
}

fn draw(rng: &mut SplitMix, seen: &Content, step: usize) -> Op {
    let next = seen.next();
    let floor_at = |index| Floor { index, data: bytes(&format!("log id {index}")) };
    let begin = seen.floor.as_ref().map_or(0, |f| f.index + 1);
    match rng.below(20) {
        0..=5 => Op::Append(rows_from(rng, next)),
        6 | 7 => Op::Truncate(begin + rng.below(next - begin + 1)),
        8 => Op::Vote(payload(rng, 40)),
        9 => Op::Put(NAMES[rng.below(3) as usize], payload(rng, 200)),
        10 => Op::Committed(bytes(&format!("committed {step}"))),
        11 | 12 => match seen.pointer.as_ref().and_then(|p| p.covers) {
            Some(covers) => Op::Purge(floor_at(covers - rng.below(3).min(covers))),
            None => Op::Vote(payload(rng, 40)),
        },
        13 | 14 => Op::Snapshot(
            format!("s{step}-{seed}", seed = rng.below(1 << 32)),
            (0..rng.below(4)).map(|_| payload(rng, 9000)).collect(),
        ),
        15 => match seen.snapshots.keys().next_back() {
            Some(id) => {
                // A locally built snapshot covers part of the log. A snapshot from the leader may
                // extend past the end of the log.
                let covers =
                    seen.floor.as_ref().map_or(0, |f| f.index).max(next + rng.below(4)).max(1) - 1;
                let covers = covers.max(seen.pointer.as_ref().and_then(|p| p.covers).unwrap_or(0));
                let pointer =
                    SnapshotPointer { id: id.clone(), covers: Some(covers), meta: bytes("m") };
                Op::Switch(pointer, (covers >= next || rng.below(2) == 0).then(|| floor_at(covers)))
            }
            None => Op::Append(rows_from(rng, next)),
        },
        16 => Op::Keep(Vec::new()),
        17 => {
            let first = rows_from(rng, next);
            let after = next + first.len() as u64;
            let second = rows_from(rng, after);
            let cut = after + rng.below(second.len() as u64);
            let third = rows_from(rng, cut);
            let vote = Op::Vote(payload(rng, 40));
            Op::Group(first, vec![vote, Op::Append(second), Op::Truncate(cut), Op::Append(third)])
        }
        18 => Op::Close,
        _ => Op::Abandon,
    }
}
