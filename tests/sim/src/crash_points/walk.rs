//! Tests the store against power cuts. Runs a script (a random sequence of store operations), and
//! records the disk's events, such as writes and syncs. Then walks through these events, and
//! simulates a power cut after each one. The store must recover from every resulting *crash image*
//! (the data left on disk). The test then continues from one of the images with a new script.

use std::ops::RangeInclusive;

use crate::simdisk::{Disk, DiskEvent, Media};

use super::rig::{Rig, append, rows};
use super::run::{Progress, run};
use super::script::{Content, Script, SplitMix};
use crate::tally::Tally;
use crate::world::lock;

/// The percentages of unsynced sectors that survive a power cut.
const KEEP: [u32; 5] = [0, 10, 50, 90, 100];

/// The number of scripts that run on one disk. Each round after the first starts from a crash image
/// of the previous round.
const ROUNDS: u64 = 3;

/// Opens the store after a crash, and returns its content. Asserts that it equals one of
/// `script.versions[possible]`: the expected states from the last acknowledged operation to the
/// last submitted one.
pub fn check(
    rig: &Rig,
    script: &Script,
    possible: RangeInclusive<usize>,
    context: &str,
) -> Content {
    let store = rig.open().unwrap_or_else(|e| panic!("{context}: does not open: {e}"));
    let found = Content::of(&store, &script.snapshot_ids);
    if !script.versions[possible.clone()].contains(&found) {
        let near = script.versions.iter().position(|v| *v == found);
        panic!(
            "{context}: found {found:#?}\nwhich is version {near:?}, not one of {possible:?}: {:#?}",
            script.versions[*possible.end()]
        );
    }
    store.abandon();
    found
}

/// Asserts that a recovered store accepts an append, and that the append survives reopening.
pub fn assert_writable(rig: &Rig, found: &Content, context: &str) {
    let store = rig.open().unwrap_or_else(|e| panic!("{context}: does not open: {e}"));
    let next = found.next();
    append(&store, rows(next..next + 1, 30));
    store.abandon();
    let store = rig.open().unwrap_or_else(|e| panic!("{context}: does not open again: {e}"));
    assert_eq!(store.log_state().last, Some(next), "{context}");
}

/// Runs all rounds for one seed. Stops early after checking `images` crash images.
pub fn walk(seed: u64, steps: usize, images: u64) -> Tally {
    let mut tally = Tally::default();
    let (mut media, mut content) = (None, Content::default());
    for round in 0..ROUNDS {
        let script = Script::starting_from(&content, seed ^ (round << 56), steps);
        let left = images.saturating_sub(tally.get("crash images"));
        match run_round(seed, round, &script, media.take(), left, &mut tally) {
            Some((next, found)) => (media, content) = (Some(next), found),
            None => break,
        }
    }
    tally
}

/// Runs one script and checks its crash images. Returns a randomly chosen image and its content for
/// the next round, or `None` if the limit on images was reached first.
fn run_round(
    seed: u64,
    round: u64,
    script: &Script,
    began: Option<Media>,
    images: u64,
    tally: &mut Tally,
) -> Option<(Media, Content)> {
    let mut media = began.clone().unwrap_or_default();
    let mut rig = Rig::on(began.map_or_else(Disk::new, Disk::boot));
    lock(&rig.disk).record();
    let progress = Progress::new(rig.disk.clone());
    let (store, ended) = run(script, &progress, || rig.open());
    ended.unwrap_or_else(|e| panic!("seed {seed}, round {round}: {e}"));
    store.expect("the script completed").abandon();
    let trace = lock(&rig.disk).take_trace();

    let mut rng = SplitMix(seed ^ round);
    let resume_at = rng.below(trace.len().max(1) as u64) as usize;
    let (mut submitted, mut acknowledged, mut checked, mut resume_from) = (0, 0, 0, None);
    for (at, event) in trace.into_iter().enumerate() {
        if checked >= images {
            break;
        }
        match event {
            DiskEvent::Mark(note) if note % 2 == 0 => submitted = submitted.max(note / 2),
            DiskEvent::Mark(note) => acknowledged = acknowledged.max(note / 2),
            change => media.push(change),
        }
        let keeps = if media.is_synced() { &KEEP[..1] } else { &KEEP[..] };
        for keep in keeps {
            rig.boot(media.crash(seed ^ at as u64, *keep));
            let context = format!("seed {seed}, round {round}, event {at}, {keep} % kept");
            let found = check(&rig, script, acknowledged as usize..=submitted as usize, &context);
            if checked % 8 == 0 {
                assert_writable(&rig, &found, &context);
            }
            checked += 1;
            if at == resume_at {
                resume_from = Some((media.crash(seed ^ at as u64, *keep), found));
            }
        }
    }
    tally.add("crash images", checked);
    resume_from
}
