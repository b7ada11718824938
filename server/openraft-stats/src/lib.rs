//! Replaces the crate `base2histogram`, by `[patch]` in the workspace's Cargo.toml.
//!
//! openraft records its own histograms with that crate and shows them under its feature `runtime-stats`, which we do
//! not use: a node has counters of its own. The first histogram of a process fills tables for all sixteen widths that
//! the crate supports. They stay resident: `server/README.md` has their size. This crate has the functions that
//! openraft calls, and stores nothing. Without the `[patch]` everything works too, with that much more memory.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that stores nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Ignores the value.
    pub fn record(&mut self, _value: u64) {}

    /// Ignores the values.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// The statistics of no values: all zero.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The number of values, and the value below which each percentage of them lies.
#[allow(missing_docs, reason = "each is named by its percentile")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not kept")
    }
}

/// A chart of histograms; always empty.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates an empty chart.
    pub fn new() -> Self {
        Self
    }

    /// Ignores the histogram.
    pub fn add<T>(self, _name: impl Into<String>, _histogram: Histogram<T>) -> Self {
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}
