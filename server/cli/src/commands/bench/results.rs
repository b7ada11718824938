//! One row of benchmark results, as text or JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

use super::cost::Cost;
use crate::output::failure::Failure;
use crate::output::print;

/// The results of one run. Latencies are in microseconds. A field is `None` if it could not
/// be measured.
#[derive(Debug, Default, Serialize)]
pub struct Measurement {
    pub workload: String,
    /// The number of concurrent clients.
    pub clients: usize,
    pub nodes: usize,
    pub api: String,
    pub secs: f64,
    pub ops: u64,
    pub per_s: f64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
    /// Median latency of a 4 KiB write and fsync on the servers' disk, with one writer and
    /// with three.
    pub flush_us: Option<u64>,
    pub flush3_us: Option<u64>,
    #[serde(flatten)]
    pub cost: Cost,
    /// Metrics that are specific to the workload.
    #[serde(flatten)]
    pub more: BTreeMap<&'static str, f64>,
}

impl Measurement {
    /// Fills in the latency percentiles from `times`.
    pub fn timed(self, times: &Histogram<u64>) -> Measurement {
        Measurement {
            p50_us: times.value_at_quantile(0.5),
            p99_us: times.value_at_quantile(0.99),
            p999_us: times.value_at_quantile(0.999),
            max_us: times.max(),
            ..self
        }
    }
}

/// A histogram with three significant digits, from 1 µs to 100 s.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 100_000_000, 3).expect("the bounds are valid")
}

/// Converts a duration to microseconds, the unit of the histograms.
pub fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Prints one JSON object per line.
pub fn print_json(rows: &[Measurement]) -> Result<(), Failure> {
    rows.iter().try_for_each(|row| {
        print::line(serde_json::to_string(row).expect("a measurement is serializable"))
    })
}

/// Prints a table with one row per run.
pub fn print_table(rows: &[Measurement]) -> Result<(), Failure> {
    print::table(
        [
            "workload",
            "clients",
            "nodes",
            "api",
            "ops",
            "per s",
            "p50",
            "p99",
            "p99.9",
            "max",
            "flush",
            "flush3",
            "wal B/op",
            "ops/batch",
            "cpu s server",
            "cpu s client",
            "elections",
            "",
        ],
        rows.iter().map(|row| {
            [
                row.workload.clone(),
                row.clients.to_string(),
                row.nodes.to_string(),
                row.api.clone(),
                row.ops.to_string(),
                format!("{:.0}", row.per_s),
                time(row.p50_us),
                time(row.p99_us),
                time(row.p999_us),
                time(row.max_us),
                row.flush_us.map_or_else(dash, time),
                row.flush3_us.map_or_else(dash, time),
                row.cost.wal_bytes_per_op.map_or_else(dash, |bytes| format!("{bytes:.0}")),
                row.cost.ops_per_batch.map_or_else(dash, |ops| format!("{ops:.1}")),
                row.cost.cpu_s_server.map_or_else(dash, |secs| format!("{secs:.2}")),
                format!("{:.2}", row.cost.cpu_s_client),
                row.cost.elections.to_string(),
                more(&row.more),
            ]
        }),
    )
}

fn more(metrics: &BTreeMap<&'static str, f64>) -> String {
    let each = metrics.iter().map(|(what, value)| format!("{what} {value:.0}"));
    each.collect::<Vec<_>>().join(", ")
}

fn dash() -> String {
    "-".to_owned()
}

fn time(us: u64) -> String {
    match us {
        0..10_000 => format!("{us} us"),
        10_000..10_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// The fields that every JSON line must have.
    const FIELDS: [&str; 18] = [
        "workload",
        "clients",
        "nodes",
        "api",
        "secs",
        "ops",
        "per_s",
        "p50_us",
        "p99_us",
        "p999_us",
        "max_us",
        "flush_us",
        "flush3_us",
        "wal_bytes_per_op",
        "ops_per_batch",
        "cpu_s_server",
        "cpu_s_client",
        "elections",
    ];

    #[test]
    fn a_json_line_has_every_field() {
        let row = Measurement {
            workload: "pairs".to_owned(),
            clients: 1,
            nodes: 3,
            api: "session".to_owned(),
            secs: 1.0,
            ops: 2,
            per_s: 2.0,
            p50_us: 0,
            p99_us: 0,
            p999_us: 0,
            max_us: 0,
            flush_us: None,
            flush3_us: None,
            cost: Cost::default(),
            more: BTreeMap::new(),
        };
        let mut times = histogram();
        (1..=1_000).for_each(|us| times.saturating_record(us));
        let row = row.timed(&times);
        assert_eq!((row.p50_us, row.p99_us, row.max_us), (500, 990, 1_000));
        let Value::Object(line) =
            serde_json::to_value(&row).expect("a measurement is serializable")
        else {
            panic!()
        };
        assert!(FIELDS.iter().all(|field| line.contains_key(*field)) && line.len() == FIELDS.len());
    }

    #[test]
    fn latencies_are_formatted_in_a_suitable_unit() {
        assert_eq!(
            [time(90), time(9_999), time(12_345), time(12_345_678)],
            ["90 us", "9999 us", "12.3 ms", "12.3 s"]
        );
    }
}
