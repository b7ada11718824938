//! Named event counts for a test suite, which can be summed over seeds, processes and runs.
//!
//! A child process reports its tally as one line of JSON. A tally holds only values that can be
//! summed, so it has no timestamps or rates.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Event counts by name. A suite uses the same names for every seed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tally(BTreeMap<String, u64>);

impl Tally {
    /// Adds `more` to the count of `name`. Adding zero creates the entry, so that the output also
    /// lists events that never happened.
    pub fn add(&mut self, name: &str, more: u64) {
        *self.0.entry(name.to_owned()).or_default() += more;
    }

    /// The count of `name`; zero if there is none.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Adds all counts of another tally.
    pub fn merge(&mut self, other: &Tally) {
        other.0.iter().for_each(|(name, more)| self.add(name, *more));
    }

    /// Iterates over the names and counts, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(name, count)| (name.as_str(), *count))
    }
}

/// Formats the tally on one line, such as `12 cuts, 3 deaths`.
impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (name, count)) in self.iter().enumerate() {
            let comma = if at == 0 { "" } else { ", " };
            write!(f, "{comma}{count} {name}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_serialized_tally_can_be_merged_into_another() {
        let (mut one, mut other) = (Tally::default(), Tally::default());
        one.add("cuts", 2);
        one.add("deaths", 0);
        other.add("cuts", 3);
        let line = serde_json::to_string(&other).unwrap();
        one.merge(&serde_json::from_str(&line).unwrap());
        assert_eq!(one.to_string(), "5 cuts, 0 deaths");
    }
}
