//! Tests the store against silent disk corruption: while a server is stopped, one of its files is truncated or has a bit flipped.
//!
//! The store must either report an error or return a state that it once had. That state may be an *older* one: from the files
//! alone, a SQLite write-ahead log with a truncated or corrupt tail is indistinguishable from one whose last commits never
//! happened. Only replication protects against such a loss, which is one reason why a cluster has three servers.

use std::collections::BTreeSet;

use crate::simdisk::Media;

use super::rig::Rig;
use super::run::{Progress, run};
use super::script::{Content, Script, SplitMix};
use crate::tally::Tally;
use crate::world::lock;

const FILES: [&str; 4] = ["raft.db", "raft.db-wal", "snapshots.db", "snapshots.db-wal"];

/// The number of corruptions to try per seed. Each one requires opening a store.
const CORRUPTIONS: u64 = 60;

/// Runs the seed's script of store operations, then checks copies of the resulting files, each with one corruption.
pub fn check_corruptions(seed: u64, steps: usize) -> Tally {
    let script = Script::random(seed, steps);
    let mut rig = Rig::new();
    let progress = Progress::new(rig.disk.clone());
    let (store, ended) = run(&script, &progress, || rig.open());
    ended.unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    store.expect("the script completed").abandon();
    let whole = lock(&rig.disk).crash(seed, 100);

    let (mut tally, mut rng) = (Tally::default(), SplitMix(seed));
    for damage in 0..CORRUPTIONS {
        let mut media = whole.clone();
        let Some(what) = corrupt(&mut media, &mut rng) else { continue };
        tally.add(what, 1);
        rig.boot(media);
        let context = format!("seed {seed}, damage {damage}: {what}");
        match read(&rig, &script) {
            None => tally.add("damaged images rejected", 1),
            Some(found) if script.versions.last() == Some(&found) => {
                tally.add("harmless corruptions", 1);
            }
            Some(found) => {
                assert_past_state(&found, &script, &context);
                tally.add("damaged images read as an older state", 1);
            }
        }
    }
    tally
}

/// Asserts that each of the two databases is in a state that it once had, and that `snapshots.db` contains the snapshot that
/// `raft.db` points to.
fn assert_past_state(found: &Content, script: &Script, context: &str) {
    let log = script.versions.iter().any(|version| version.same_log(found));
    let snapshots = script.versions.iter().any(|version| version.snapshots == found.snapshots);
    let named = found.pointer.as_ref().is_none_or(|pointer| found.snapshots.contains_key(&pointer.id));
    assert!(
        log && snapshots && named,
        "{context}: the store never had this state ({log}, {snapshots}, {named}): {found:#?}"
    );
}

/// Opens the store and reads its content. Returns `None` if opening or reading fails.
fn read(rig: &Rig, script: &Script) -> Option<Content> {
    let store = rig.open().ok()?;
    let content = Content::read(&store, &script.snapshot_ids);
    store.abandon();
    content.ok()
}

fn corrupt(media: &mut Media, rng: &mut SplitMix) -> Option<&'static str> {
    let there: BTreeSet<&str> = FILES
        .into_iter()
        .filter(|file| media.file_mut(file).is_some_and(|bytes| !bytes.is_empty()))
        .collect();
    let at = rng.below(there.len().max(1) as u64) as usize;
    let file = media.file_mut(there.iter().nth(at)?)?;
    if rng.below(4) == 0 {
        file.truncate(rng.below(file.len() as u64) as usize);
        return Some("files cut short");
    }
    let bit = rng.below(8 * file.len() as u64);
    file[(bit / 8) as usize] ^= 1 << (bit % 8);
    Some("bits flipped")
}
