//! **Deprecated.** A no-op replacement for the `base2histogram` crate.
//!
//! Applications that embed a server may name this crate in a `[patch.crates-io]` entry, and it
//! remains so that they still build. Remove that entry: openraft allocates no histograms unless its
//! `runtime-stats` feature is enabled, so the patch saves no memory.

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

    /// Returns statistics that are all zero.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

/// The sample count and the percentiles.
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
