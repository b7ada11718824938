//! The cost of a benchmark: CPU time, log bytes, batches and elections, sampled before and after.

use futures_util::future::join_all;
use raftlock_proto::v1::StatusResponse;
use raftlock_server::host::{process_usage, usage_of};
use serde::Serialize;

use crate::args::target::Target;
use crate::rpc::calls;

/// The counters at one moment.
#[derive(Debug)]
pub struct CostReading {
    statuses: Vec<StatusResponse>,
    /// CPU time of the servers in seconds, if they run on this machine and `/proc` is available.
    server_cpu: Option<f64>,
    client_cpu: f64,
}

/// The difference between two readings. A field is `None` if it could not be measured.
#[derive(Debug, Default, Serialize)]
pub struct Cost {
    /// Bytes written to each server's write-ahead log, per command.
    pub wal_bytes_per_op: Option<f64>,
    /// The average number of commands in a batch.
    pub ops_per_batch: Option<f64>,
    /// Total CPU time of all servers, in seconds.
    pub cpu_s_server: Option<f64>,
    pub cpu_s_client: f64,
    pub elections: u64,
}

impl CostReading {
    /// Reads the servers' counters, and the CPU time of the processes in `pids`.
    pub async fn take(target: &Target, pids: &[u32]) -> CostReading {
        let statuses = target.endpoints.iter().map(|address| calls::status(target, address));
        let statuses = join_all(statuses).await;
        let cpu: Option<Vec<f64>> =
            pids.iter().map(|pid| Some(usage_of(pid)?.cpu_seconds)).collect();
        CostReading {
            statuses: statuses.into_iter().filter_map(Result::ok).collect(),
            server_cpu: cpu.filter(|cpu| !cpu.is_empty()).map(|cpu| cpu.iter().sum()),
            client_cpu: process_usage().map_or(0.0, |usage| usage.cpu_seconds),
        }
    }

    /// The cost incurred since `before`.
    pub fn since(&self, before: &CostReading) -> Cost {
        let sum = |of: &dyn Fn(&StatusResponse) -> u64| {
            let all = |reading: &CostReading| reading.statuses.iter().map(of).sum::<u64>();
            all(self).saturating_sub(all(before)) as f64
        };
        let work = |status: &StatusResponse| status.counters.unwrap_or_default();
        let batches = sum(&|s| work(s).batches);
        let commands = sum(&|s| work(s).commands);
        let wal = sum(&|s| work(s).wal_bytes) / self.statuses.len().max(1) as f64;
        let term = |reading: &CostReading| {
            reading.statuses.iter().map(|status| status.term).max().unwrap_or(0)
        };

        // The readings are comparable only if no server has restarted, which resets its counters.
        let mut pairs = self.statuses.iter().zip(&before.statuses);
        let is_comparable = self.statuses.len() == before.statuses.len()
            && pairs.all(|(now, then)| work(now).flushes >= work(then).flushes);

        let server_cpu = self.server_cpu.zip(before.server_cpu).map(|(now, then)| now - then);
        Cost {
            wal_bytes_per_op: (is_comparable && commands > 0.0).then(|| wal / commands),
            ops_per_batch: (is_comparable && batches > 0.0).then(|| commands / batches),
            cpu_s_server: server_cpu.filter(|cpu| *cpu >= 0.0),
            cpu_s_client: self.client_cpu - before.client_cpu,
            elections: term(self).saturating_sub(term(before)),
        }
    }
}
