//! Recreates done marks as any client would: one `Batch` acquires their locks, and another releases
//! them with a retention period.
//!
//! Every acquire has a random request ID, so that it cannot take over a live hold of the same
//! owner. After an unknown outcome, a mark starts again with its acquire, which finds the lock
//! free, still ours, or done.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::limits::{BATCH_OPERATIONS_MAX, KEEP_MAX, KEEP_MIN};
use raftlock_proto::v1::batch_operation::Operation;
use raftlock_proto::v1::batch_result::Outcome;
use raftlock_proto::v1::{
    BatchError, BatchOperation, BatchRequest, LockRequest, Schedule, UnlockRequest,
};
use raftlock_proto::{SESSION_REQUEST_BYTES_MAX, reason};
use raftlock_server::protocol_json::Message;
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use super::file::SavedMark;
use crate::args::target::Target;
use crate::commands::locks::get;
use crate::output::durations::{brief, unix_ms};
use crate::output::failure::Failure;
use crate::rpc::calls;

/// Outlasts an election. An interrupted restore leaves one batch of locks held for this long.
const TTL_MS: u64 = 10_000;

const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// How many times a restore retries held locks, in total. Together, the pauses outlast the leases
/// of an interrupted restore.
const HELD_RETRIES_MAX: u32 = 60;

/// The restore gives up if no mark is finished for this long. Several elections fit in this time.
const STALL_LIMIT: Duration = Duration::from_secs(60);

/// A full batch may take this much longer than a single call.
const BATCH_TIME: Duration = Duration::from_secs(5);

/// Allows for an operation's framing, and for the fields that its `Unlock` adds.
const OVERHEAD_BYTES: usize = 32;

/// Failures usually share one cause, so only this many are described.
const DESCRIBED_MAX: u64 = 10;

#[derive(Default)]
pub struct RestoreCounts {
    pub restored: u64,
    pub already_done: u64,
    pub expired: u64,
    pub failed: u64,
    pub first_failures: String,
}

pub struct MarkWriter<'a> {
    pub counts: RestoreCounts,
    target: &'a Target,
    ttl_ms: i64,
    /// The marks that still need an acquire. They fit in one `Batch`.
    pending: Vec<PendingMark>,
    pending_bytes: usize,
    held_retries: u32,
    is_owner_checked: bool,
    last_error: String,
}

struct PendingMark {
    saved: SavedMark,
    request_id: u64,
    /// Of the latest grant, or 0.
    token: u64,
}

impl<'a> MarkWriter<'a> {
    pub fn new(target: &'a Target, limits: &BTreeMap<String, u64>) -> MarkWriter<'a> {
        let limit = |name| limits.get(name).copied().unwrap_or(TTL_MS);
        MarkWriter {
            counts: RestoreCounts::default(),
            target,
            ttl_ms: TTL_MS.max(limit("ttl_ms_min")).min(limit("ttl_ms_max")).cast_signed(),
            pending: Vec::new(),
            pending_bytes: 0,
            held_retries: 0,
            is_owner_checked: false,
            last_error: String::new(),
        }
    }

    pub async fn add(&mut self, saved: SavedMark) -> Result<(), Failure> {
        let mark = PendingMark { saved, request_id: rand::random(), token: 0 };
        let bytes = mark.lock(self.ttl_ms).encoded_len() + OVERHEAD_BYTES;
        if self.pending.len() == BATCH_OPERATIONS_MAX
            || self.pending_bytes + bytes > SESSION_REQUEST_BYTES_MAX
        {
            self.flush().await?;
        }

        self.pending_bytes += bytes;
        self.pending.push(mark);
        Ok(())
    }

    /// Returns once every added mark has been counted.
    pub async fn flush(&mut self) -> Result<(), Failure> {
        let mut progressed = Instant::now();
        loop {
            let before = self.pending.len();
            let held = self.acquire().await?;
            self.check_owner(&held).await?;
            self.mark_done(held).await?;

            if self.pending.is_empty() {
                self.pending_bytes = 0;
                return Ok(());
            } else if self.pending.len() < before {
                progressed = Instant::now();
            } else if progressed.elapsed() > STALL_LIMIT {
                return Err(Failure::NoLeader(format!(
                    "no progress for {}: {}",
                    brief(STALL_LIMIT),
                    self.last_error
                )));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the marks whose locks are now ours.
    async fn acquire(&mut self) -> Result<Vec<PendingMark>, Failure> {
        let marks = std::mem::take(&mut self.pending);
        let outcomes = self.send(&marks, |mark| Operation::Lock(mark.lock(self.ttl_ms))).await?;

        let mut held = Vec::new();
        let mut is_blocked = false;
        for (mark, outcome) in marks.into_iter().zip(outcomes) {
            match outcome {
                Outcome::Lock(lock) if lock.success => {
                    held.push(PendingMark { token: lock.fencing_token, ..mark })
                }
                Outcome::Lock(lock) if lock.done && lock.fencing_token == mark.token => {
                    self.counts.restored += 1
                }
                Outcome::Lock(lock) if lock.done => self.counts.already_done += 1,
                Outcome::Lock(_) if self.held_retries < HELD_RETRIES_MAX => {
                    is_blocked = true;
                    self.pending.push(mark);
                }
                Outcome::Lock(lock) => self.fail(&mark, &format!("held by {:?}", lock.holder)),
                Outcome::Error(error) if error.reason == reason::REQUEST_ID_FINISHED => {
                    self.pending.push(PendingMark { request_id: rand::random(), ..mark });
                }
                Outcome::Error(error) if error.reason == reason::PERMISSION_DENIED => {
                    return Err(needs_certificate(&error.message));
                }
                Outcome::Error(error) if !is_transient(&error) => self.fail(&mark, &error.message),
                other => self.retry(mark, other),
            }
        }

        if is_blocked {
            self.held_retries += 1;
        }
        Ok(held)
    }

    /// The servers prefix each owner with the caller's principal, unless the caller has a server
    /// certificate.
    async fn check_owner(&mut self, held: &[PendingMark]) -> Result<(), Failure> {
        if self.is_owner_checked {
            return Ok(());
        }
        let Some(first) = held.first() else { return Ok(()) };

        let holders = get::holders(&first.saved.name, self.target).await?;
        match holders.iter().find(|holder| holder.fencing_token == first.token) {
            Some(holder) if holder.owner != first.saved.owner => {
                self.send(held, |mark| mark.unlock(0)).await?;
                let change =
                    format!("the owner {:?} would become {:?}", first.saved.owner, holder.owner);
                return Err(needs_certificate(&change));
            }
            holder => self.is_owner_checked = holder.is_some(),
        }
        Ok(())
    }

    async fn mark_done(&mut self, held: Vec<PendingMark>) -> Result<(), Failure> {
        let outcomes = self.send(&held, |mark| mark.unlock(mark.keep_ms())).await?;
        let mut rejected = Vec::new();
        for (mark, outcome) in held.into_iter().zip(outcomes) {
            match outcome {
                Outcome::Unlock(unlock) if unlock.success => self.counts.restored += 1,
                Outcome::Error(error) if !is_transient(&error) => {
                    self.fail(&mark, &error.message);
                    rejected.push(mark);
                }
                other => self.retry(mark, other),
            }
        }

        // At the limit on done marks, the locks stay held. If this release fails too, their
        // leases expire.
        self.send(&rejected, |mark| mark.unlock(0)).await.map(drop)
    }

    fn retry(&mut self, mark: PendingMark, outcome: Outcome) {
        self.last_error = match outcome {
            Outcome::Error(error) => error.message,
            _ => "a lease expired before its lock was marked done".into(),
        };
        self.pending.push(mark);
    }

    fn fail(&mut self, mark: &PendingMark, why: &str) {
        self.counts.failed += 1;
        if self.counts.failed <= DESCRIBED_MAX {
            self.counts.first_failures += &format!("\n  {:?}: {why}", mark.saved.name);
        }
    }

    /// Returns one outcome per mark. Each attempt builds its operations again, because they contain
    /// relative times.
    async fn send(
        &self,
        marks: &[PendingMark],
        operation: impl Fn(&PendingMark) -> Operation,
    ) -> Result<Vec<Outcome>, Failure> {
        if marks.is_empty() {
            return Ok(Vec::new());
        }

        let call =
            calls::idempotent(self.target, BATCH_TIME, async |mut attempt: calls::Attempt| {
                let operations =
                    marks.iter().map(|mark| BatchOperation { operation: Some(operation(mark)) });
                let request = attempt.request(BatchRequest { operations: operations.collect() });

                let mut responses = attempt.client.batch(request).await?.into_inner();
                let mut outcomes = BTreeMap::new();
                while let Some(response) = responses.message().await? {
                    for result in response.results {
                        outcomes.insert(result.index as usize, result.outcome);
                    }
                }

                let all: Option<Vec<Outcome>> =
                    (0..marks.len()).map(|index| outcomes.remove(&index)?).collect();
                all.map(Response::new).ok_or_else(|| Status::unknown("the response is incomplete"))
            });
        call.await.map_err(|why| why.into_failure("the last batch of marks may have been restored"))
    }
}

impl PendingMark {
    fn lock(&self, ttl_ms: i64) -> LockRequest {
        LockRequest {
            resource_id: self.saved.name.clone(),
            client_id: self.saved.owner.clone(),
            request_id: format!("{:016x}", self.request_id),
            ttl_ms,
            metadata: self.saved.metadata.clone(),
            schedule: self.saved.schedule.map(|run| Schedule {
                period_ms: run.period_ms,
                min_gap_ms: run.min_gap_ms,
                elapsed_ms: unix_ms().cast_unsigned().saturating_sub(run.started_ms),
            }),
            marks_done: true,
            ..Default::default()
        }
    }

    fn unlock(&self, keep_ms: i64) -> Operation {
        Operation::Unlock(UnlockRequest {
            resource_id: self.saved.name.clone(),
            client_id: self.saved.owner.clone(),
            fencing_token: self.token,
            keep_ms,
            ..Default::default()
        })
    }

    fn keep_ms(&self) -> i64 {
        (self.saved.expires_ms - unix_ms())
            .clamp(KEEP_MIN.as_millis() as i64, KEEP_MAX.as_millis() as i64)
    }
}

fn is_transient(error: &BatchError) -> bool {
    let is_retried =
        matches!(&*error.code, "unavailable" | "deadline_exceeded" | "canceled" | "unknown");
    (is_retried && error.reason != reason::DISK_LOW)
        || [reason::OUTCOME_UNKNOWN, reason::RATE_LIMITED].contains(&&*error.reason)
}

fn needs_certificate(problem: &str) -> Failure {
    Failure::NotAllowed(format!(
        "{problem}; pass a server's certificate directory with --tls, or run the servers without --auth during the restore"
    ))
}
