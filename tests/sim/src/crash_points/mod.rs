//! Crash tests for the store. After a power cut at any moment, every acknowledged write must be
//! present, and nothing may appear that was never written. After a disk error, the store must not
//! write again.
//!
//! - [`script`] generates a random sequence of store operations, with the expected disk content
//!   after each one.
//! - [`run`](mod@run) executes a script, and records which writes were submitted and which were
//!   acknowledged.
//! - [`walk`](mod@walk) simulates a power cut after every disk event, and checks what is left on
//!   disk (the *crash image*).
//! - [`faults`] makes each disk call fail in turn.
//! - [`damage`] corrupts the files of a stopped server.
//! - [`rig`] has helpers that the store's other tests also use.
//!
//! All of these use the simulated disk in [`simdisk`](crate::simdisk). The seed determines the
//! script and every other random choice.

pub mod damage;
pub mod faults;
pub mod rig;
pub mod run;
pub mod script;
pub mod walk;

use crate::simdisk::Fault;

use crate::tally::Tally;

/// The number of operations in a script for the power cut and corruption tests.
const STEPS: usize = 30;

/// The number of operations in a script for the disk failure test. That test reruns the script for
/// each disk call, so its cost is quadratic.
const FAULT_STEPS: usize = 12;

/// Runs the power cut, disk failure and corruption tests for one seed. `images` limits the number
/// of crash images.
///
/// # Panics
/// If a check fails. The message names the seed and the crash point.
pub fn run_seed(seed: u64, images: u64) -> Tally {
    let mut tally = Tally::default();
    tally.add("store histories", 1);
    tally.merge(&walk::walk(seed, STEPS, images));
    // Each seed tests only one kind of fault, because each kind takes hundreds of short runs of
    // the script.
    let fault = [Fault::Eio, Fault::Enospc, Fault::PowerCut][(seed % 3) as usize];
    tally.merge(&faults::at_every_call(seed, FAULT_STEPS, fault));
    tally.merge(&damage::check_corruptions(seed, STEPS));
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_writes_survive_any_crash_and_a_failed_store_stops_writing() {
        let mut tally = Tally::default();
        std::thread::scope(|scope| {
            // One seed for each kind of fault.
            let runs = [0, 1, 2].map(|seed| scope.spawn(move || run_seed(seed, 250)));
            runs.into_iter().for_each(|run| tally.merge(&run.join().expect("every check passes")));
        });
        println!("{tally}");
        assert!(tally.get("crash images") > 500, "too few crash images were checked");
        for name in
            ["I/O errors", "full disks", "power cuts in a call", "bits flipped", "files cut short"]
        {
            assert!(tally.get(name) > 0, "no {name}");
        }
        assert!(tally.get("damaged images rejected") > 0, "no corruption was detected");
        assert!(tally.get("stores poisoned") > 0, "no fault hit a store that was open");
    }
}
