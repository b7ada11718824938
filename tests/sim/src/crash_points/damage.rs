//! Tests the store against silent disk corruption: while a server is stopped, one of its files is
//! truncated, has a bit flipped, or has a block zeroed.
//!
//! The store must either report an error or return everything that it acknowledged. There are two
//! exceptions, which look exactly like commits that never happened: a truncated file, and damage
//! that reaches the WAL's last three commits. The store may then return an older state.

use std::ops::Range;

use raftlock_server::store::StoreError;

use super::rig::{Rig, now};
use super::run::{Progress, run};
use super::script::{Content, Script, SplitMix};
use crate::simdisk::Media;
use crate::tally::Tally;
use crate::world::lock;

const WAL: &str = "raft.db-wal";
const FILES: [&str; 4] = ["raft.db", WAL, "snapshots.db", "snapshots.db-wal"];

/// The number of corruptions to try per seed. Each one requires opening a store.
const CORRUPTIONS: u64 = 60;

const BLOCK_BYTES: usize = 4096;
const WAL_HEADER_BYTES: usize = 32;
const FRAME_BYTES: usize = 24 + 4096;

/// The files of a store that has run a script, and what it has acknowledged.
struct Stopped {
    rig: Rig,
    script: Script,
    media: Media,
    acknowledged: Content,
}

/// Runs the seed's script of store operations, then checks copies of the resulting files, each with
/// one corruption. One seed in four closes the store cleanly, and the others crash it.
pub fn check_corruptions(seed: u64, steps: usize) -> Tally {
    let mut stopped = Stopped::new(seed, steps, seed % 4 == 3);
    let (mut tally, mut rng) = (Tally::default(), SplitMix(seed));
    let recent = last_three_commits(stopped.media.file_mut(WAL).map_or(&[], |wal| wal));
    for damage in 0..CORRUPTIONS {
        let mut media = stopped.media.clone();
        let files = Vec::from_iter(
            FILES
                .into_iter()
                .filter(|file| media.file_mut(file).is_some_and(|bytes| !bytes.is_empty())),
        );
        let file = files[rng.below(files.len() as u64) as usize];
        let (what, bytes) = corrupt(media.file_mut(file).expect("the file exists"), &mut rng);
        let is_exempt = what == "files cut short"
            || (file == WAL && bytes.start < recent.end && bytes.end > recent.start);
        let context = format!("seed {seed}, damage {damage}: {what} at {bytes:?} of {file}");
        tally.add(what, 1);
        tally.add(stopped.check(media, is_exempt, &context), 1);
    }
    tally
}

impl Stopped {
    fn new(seed: u64, steps: usize, is_clean: bool) -> Stopped {
        let (script, rig) = (Script::random(seed, steps), Rig::new());
        let (store, ended) = run(&script, &Progress::new(rig.disk.clone()), || rig.open());
        ended.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        let store = store.expect("the script completed");
        let mut acknowledged = script.versions.last().expect("there is a first version").clone();
        if is_clean {
            acknowledged = Content::of(&store, &script.snapshot_ids);
            now(store.close()).expect("the disk works");
        }
        store.abandon();
        let media = lock(&rig.disk).crash(seed, 100);
        Stopped { rig, script, media, acknowledged }
    }

    /// Opens the store on corrupt files, and returns the kind of result.
    fn check(&mut self, media: Media, is_exempt: bool, context: &str) -> &'static str {
        self.rig.boot(media);
        let read =
            self.rig.open().and_then(|store| Content::read(&store, &self.script.snapshot_ids));
        let found = match read {
            Ok(found) => found,
            Err(error) => {
                use StoreError::{Access, Corrupt, Foreign, Io, Newer};
                let names_the_cause = matches!(
                    error,
                    Corrupt { .. } | Io { .. } | Foreign { .. } | Newer { .. } | Access { .. }
                );
                assert!(names_the_cause, "{context}: {error:?}");
                return "damaged images rejected";
            }
        };
        // A server uses only its current snapshot.
        let current =
            |content: &Content| content.snapshots.get(&content.pointer.as_ref()?.id).cloned();
        let is_found =
            |version: &Content| version.same_log(&found) && current(version) == current(&found);
        if is_found(&self.acknowledged) {
            return "harmless corruptions";
        }
        assert!(is_exempt, "{context}: acknowledged data is lost: {found:#?}");
        assert!(
            self.script.versions.iter().any(is_found),
            "{context}: the store never had this state: {found:#?}"
        );
        "damaged images read as an older state"
    }
}

/// Corrupts a file. Returns the kind of corruption, and the bytes that it affects.
fn corrupt(file: &mut Vec<u8>, rng: &mut SplitMix) -> (&'static str, Range<usize>) {
    let (at, len) = (rng.below(file.len() as u64) as usize, file.len());
    match rng.below(8) {
        0 => {
            file.truncate(at);
            ("files cut short", at..len)
        }
        1..=3 => {
            let start = at - at % BLOCK_BYTES;
            let block = start..len.min(start + BLOCK_BYTES);
            file[block.clone()].fill(0);
            ("blocks zeroed", block)
        }
        _ => {
            file[at] ^= 1 << rng.below(8);
            ("bits flipped", at..at + 1)
        }
    }
}

/// The bytes of a WAL's last three commits.
fn last_three_commits(wal: &[u8]) -> Range<usize> {
    let (frames, _) = wal.get(WAL_HEADER_BYTES..).unwrap_or_default().as_chunks::<FRAME_BYTES>();
    let current = frames.iter().take_while(|frame| frame[8..16] == wal[16..24]).zip(1..);
    let commits = current.filter(|(frame, _)| frame[4..8] != [0; 4]).map(|(_, frames)| frames);
    let ends = Vec::from_iter(
        [0].into_iter().chain(commits).map(|frames| WAL_HEADER_BYTES + frames * FRAME_BYTES),
    );
    ends[ends.len().saturating_sub(4)]..ends[ends.len() - 1]
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: usize = 30;

    #[test]
    fn a_corrupt_store_has_everything_that_it_acknowledged_or_does_not_open() {
        let mut tally = Tally::default();
        let seeds = raftlock_harness::sweep_size(10, 40);
        (0..seeds).for_each(|seed| tally.merge(&check_corruptions(seed, STEPS)));
        println!("{tally}");
        assert!(tally.get("bits flipped") + tally.get("blocks zeroed") > 50 * seeds);
    }

    /// A store with log entries and a snapshot. After a crash, its WAL has more than three commits.
    fn typical(is_clean: bool) -> Stopped {
        let is_typical = |seed: &u64| {
            let Stopped { acknowledged, mut media, .. } = Stopped::new(*seed, STEPS, false);
            let has_commits =
                last_three_commits(media.file_mut(WAL).unwrap()).start > 3 * FRAME_BYTES;
            has_commits && !acknowledged.log.is_empty() && acknowledged.pointer.is_some()
        };
        Stopped::new((0..100).find(is_typical).expect("most scripts qualify"), STEPS, is_clean)
    }

    fn check_every_bit(stopped: &mut Stopped, file: &str, bytes: Range<usize>) {
        // A step of 7 still reaches every byte, and every position within a byte.
        for bit in (8 * bytes.start..8 * bytes.end).step_by(raftlock_harness::sweep_size(7, 1)) {
            let mut media = stopped.media.clone();
            media.file_mut(file).expect("the file exists")[bit / 8] ^= 1 << (bit % 8);
            stopped.check(media, false, &format!("bit {bit} of {file}"));
        }
    }

    #[test]
    fn no_bit_of_the_wal_header_hides_data() {
        check_every_bit(&mut typical(false), WAL, 0..WAL_HEADER_BYTES);
    }

    #[test]
    fn no_bit_of_a_database_header_or_schema_hides_data() {
        let mut stopped = typical(true);
        for file in ["raft.db", "snapshots.db"] {
            // The schema's rows are at the end of the first page. The page's header says where
            // they start.
            let page = stopped.media.file_mut(file).expect("the file exists");
            let rows = usize::from(u16::from_be_bytes([page[105], page[106]]));
            check_every_bit(&mut stopped, file, 0..116);
            check_every_bit(&mut stopped, file, rows..4096);
        }
    }
}
