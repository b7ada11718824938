//! Load generators. In a closed loop, each client starts an operation when its previous operation
//! completes. In an open loop, operations start at a fixed rate, whether or not earlier operations
//! have completed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use raftlock_server::clock::Clock;
use tokio::task::JoinSet;

use super::results::{histogram, micros};
use crate::output::failure::Failure;

/// The maximum number of in-flight calls in an open loop. Reaching it means that the cluster cannot
/// sustain the rate.
pub const IN_FLIGHT_MAX: usize = 100_000;

/// The latencies and the total duration of `ops` operations.
#[derive(Debug)]
pub struct Measured {
    pub times: Histogram<u64>,
    pub ops: u64,
    pub took: Duration,
    /// Metrics that are specific to the workload.
    pub more: BTreeMap<&'static str, f64>,
}

impl Measured {
    pub fn new(times: Histogram<u64>, ops: u64, took: Duration) -> Measured {
        Measured { times, ops, took, more: BTreeMap::new() }
    }

    /// Adds a metric to `more`.
    pub fn with(mut self, what: &'static str, value: f64) -> Measured {
        self.more.insert(what, value);
        self
    }
}

/// Runs a closed loop of `clients` clients while `should_continue` returns true for the elapsed
/// time. `op` gets its client's number.
pub async fn closed<F, Fut>(
    clock: &Arc<dyn Clock>,
    clients: usize,
    should_continue: impl Fn(Duration) -> bool + Clone + 'static,
    op: F,
) -> Result<Measured, Failure>
where
    F: Fn(usize) -> Fut + 'static,
    Fut: Future<Output = Result<(), Failure>> + 'static,
{
    let op = Rc::new(op);
    let began = clock.monotonic();
    let working = tokio::task::LocalSet::new();
    let ended = working.run_until(async {
        let times = Rc::new(RefCell::new(histogram()));
        let mut tasks: JoinSet<Result<(), Failure>> = JoinSet::new();
        for client in 0..clients {
            let op = op.clone();
            let clock = clock.clone();
            let times = times.clone();
            let should_continue = should_continue.clone();
            tasks.spawn_local(async move {
                loop {
                    let at = clock.monotonic();
                    if !should_continue(at - began) {
                        return Ok(());
                    }
                    op(client).await?;
                    times.borrow_mut().saturating_record(micros(clock.monotonic() - at));
                }
            });
        }

        while let Some(ended) = tasks.join_next().await {
            ended.expect("a client does not panic")?;
        }
        Ok::<_, Failure>(times.borrow().clone())
    });

    let times = ended.await?;
    let ops = times.len();
    Ok(Measured::new(times, ops, clock.monotonic() - began))
}

/// Runs an open loop of `per_second` operations per second for `time`. Latency counts from each
/// operation's scheduled start.
pub async fn open<F, Fut>(
    clock: &Arc<dyn Clock>,
    per_second: f64,
    time: Duration,
    op: F,
) -> Result<Measured, Failure>
where
    F: Fn(usize) -> Fut + 'static,
    Fut: Future<Output = Result<(), Failure>> + 'static,
{
    let op = Rc::new(op);
    let began = clock.monotonic();
    let working = tokio::task::LocalSet::new();
    let ended = working.run_until(async {
        let mut tasks: JoinSet<Result<u64, Failure>> = JoinSet::new();
        let mut times = histogram();
        let mut number = 0;
        loop {
            let due = began + Duration::from_secs_f64(number as f64 / per_second);
            if due - began >= time {
                break;
            }
            let early = due.saturating_sub(clock.monotonic());
            if !early.is_zero() {
                tokio::time::sleep(early).await;
            }

            while let Some(done) = tasks.try_join_next() {
                times.saturating_record(done.expect("an operation does not panic")?);
            }
            if tasks.len() >= IN_FLIGHT_MAX {
                return Err(Failure::Other(format!(
                    "{IN_FLIGHT_MAX} requests are in flight: the cluster cannot sustain this rate; lower --rate"
                )));
            }

            let op = op.clone();
            let clock = clock.clone();
            tasks.spawn_local(async move {
                op(number).await?;
                Ok(micros(clock.monotonic() - due))
            });
            number += 1;
        }

        while let Some(done) = tasks.join_next().await {
            times.saturating_record(done.expect("an operation does not panic")?);
        }
        Ok(times)
    });

    let times = ended.await?;
    let ops = times.len();
    Ok(Measured::new(times, ops, clock.monotonic() - began))
}
