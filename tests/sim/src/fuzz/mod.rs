//! Fuzzes every decoder with corrupted and forged input. A decoder must either reject the input or
//! return a fully valid value.
//!
//! The fuzzer mutates valid encodings: it flips bits, falsifies lengths, and removes, duplicates or
//! splices in byte ranges. It then recomputes any checksum, so that the input reaches the decoder.
//! No input may cause a panic. An accepted value must preserve every invariant, survive an encoding
//! round trip, and have the same effect after that round trip.
//!
//! - `tables`: batches of commands, and snapshots.
//! - `rows`: log entries, votes and snapshot metadata.

mod rows;
mod tables;

use crate::tally::Tally;

/// The number of mutated inputs of each kind per seed.
const INPUTS: usize = 200;

/// Runs one seed.
///
/// # Errors
/// Describes the failed check and the input that caused it.
pub fn run(seed: u64) -> Result<Tally, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut tally = Tally::default();
    tables::batches(&mut rng, &mut tally)?;
    tables::snapshots(&mut rng, &mut tally)?;
    rows::all(&mut rng, &mut tally)?;
    Ok(tally)
}

/// Applies one to three random mutations to `bytes`. A mutation may copy data from `others`.
pub fn change(rng: &mut fastrand::Rng, bytes: &mut Vec<u8>, others: &[Vec<u8>]) {
    for _ in 0..rng.usize(1..4) {
        let at = rng.usize(0..=bytes.len());
        let end = rng.usize(at..=bytes.len().min(at + 64));
        match rng.u8(0..9) {
            0 | 1 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte ^= 1 << rng.u8(0..8);
                }
            }
            2 => {
                if let Some(byte) = bytes.get_mut(at) {
                    *byte = rng.u8(..);
                }
            }
            3 => drop(bytes.drain(at..end)),
            4 => bytes.truncate(at),
            5 => {
                let twice = bytes[at..end].to_vec();
                bytes.splice(at..at, twice);
            }
            6 => {
                let other = &others[rng.usize(0..others.len())];
                let from = rng.usize(0..=other.len());
                let to = rng.usize(from..=other.len().min(from + 64));
                bytes.splice(at..end, other[from..to].iter().copied());
            }
            // A large varint of up to ten bytes, which may replace a number, a length or a tag.
            7 => {
                let length = rng.usize(1..=10);
                let mut number = vec![0xFF; length];
                number[length - 1] = rng.u8(0..0x80);
                bytes.splice(at..end, number);
            }
            _ => {
                let noise: Vec<u8> = (0..rng.usize(1..20)).map(|_| rng.u8(..)).collect();
                bytes.splice(at..at, noise);
            }
        }
    }
}

/// Counts an input as accepted or rejected.
fn count(tally: &mut Tally, what: &str, accepted: bool) {
    tally.add(&format!("{what} {}", if accepted { "accepted" } else { "rejected" }), 1);
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoders_reject_mutated_input_or_return_valid_values() {
        let mut all = Tally::default();
        (1..=10).for_each(|seed| {
            all.merge(&run(seed).unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}")))
        });
        // Both outcomes must occur. Otherwise the mutations are too mild or too destructive to
        // find bugs.
        for what in ["batches", "snapshots", "rows"] {
            for how in ["accepted", "rejected"] {
                assert!(all.get(&format!("{what} {how}")) > 20, "{what} {how}: {all}");
            }
        }
    }
}
