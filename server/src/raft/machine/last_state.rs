//! Reads the last known lock state of a stopped server, for disaster recovery after a cluster has
//! permanently lost its quorum.
//!
//! The state is read from a copy of the data directory, so the original is never modified, no
//! matter which user runs the command.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures_util::{FutureExt, TryStreamExt};
use lock_table::{Limits, LockTable, RULES_SERVED};
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;
use raftlock_proto::v1::LockSummary;

use super::Machine;
use crate::observers::history::Past;
use crate::peers::identity::ClusterId;
use crate::raft::storage::log::LogStore;
use crate::responses::convert;
use crate::store::{self, Store, StoreError, StoreOptions, WriterMode};
use crate::system::clock::SystemClock;

/// The lock table of a stopped server. It includes every entry of the log, because any of them may
/// have been committed.
pub struct LastState {
    machine: Machine,
    /// When the server last wrote to its disk.
    pub written: SystemTime,
    /// Set if the data is corrupt, so that recent changes may be missing.
    pub corruption: Option<StoreError>,
}

impl LastState {
    /// Reads the data directory `dir` of a stopped server. `copy` must be an empty directory with
    /// enough space for a copy of `dir`.
    ///
    /// # Errors
    /// Fails if the server is still running, or if its data is missing or unreadable.
    pub async fn read(dir: &Path, copy: &Path) -> io::Result<LastState> {
        let written = store::copy(dir, copy)?;
        let options = StoreOptions {
            writer: WriterMode::Inline,
            allow_volatile: true,
            ..StoreOptions::new(copy)
        };
        let mut corruption = None;
        let store = Store::open_with(options, &mut |error| {
            corruption.get_or_insert(error);
            Ok(())
        })?;

        let past = Past::new(SystemClock::shared(), None);
        let mut machine =
            Machine::new(store.clone(), Default::default(), past.into(), None, RULES_SERVED);

        let mut next = 0;
        if let Some(snapshot) = machine.get_current_snapshot().await? {
            machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await?;
            next = snapshot.meta.last_log_id.map_or(0, |last| last.index + 1);
        }

        let end = store.log_state().last.map_or(next, |last| last + 1);
        let mut log = LogStore(store, Default::default(), Default::default());
        let entries = log.entries_stream(next..end).await;
        machine.apply(entries.map_ok(|entry| (entry, None))).await?;
        Ok(LastState { machine, written, corruption })
    }

    fn table<T>(&self, read: impl FnOnce(&LockTable) -> T) -> T {
        self.machine
            .read(read)
            .now_or_never()
            .expect("the whole log is applied, so no batch is in progress")
    }

    /// Returns up to `max` locks whose names begin with `prefix`, sorted by name and starting after
    /// the name `after`.
    pub fn locks(&self, prefix: &str, after: Option<&str>, max: usize) -> Vec<LockSummary> {
        let lines = self.table(|table| table.list(prefix, after, max));
        lines.into_iter().map(convert::lock_summary).collect()
    }

    /// Like [`locks`](LastState::locks) without a prefix, and with the details of each done mark.
    pub fn locks_with_marks(&self, after: Option<&str>, max: usize) -> Vec<LockSummary> {
        let lines = self.table(|table| table.list("", after, max));
        lines.into_iter().map(convert::lock_summary_with_mark).collect()
    }

    /// The leader's Unix time in the last applied batch, if known. A server that outlives its
    /// quorum keeps writing to its disk, so `written` can be much later.
    pub fn as_of(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.table(LockTable::wall_ms))).filter(|time| !time.is_zero())
    }

    /// The ID of the server's cluster, as in its status.
    pub fn cluster_id(&self) -> Option<String> {
        ClusterId::stored(self.machine.store()).map(|id| id.to_string())
    }

    /// The longest time for which a client may still believe that it holds a lock, after its
    /// last renewal.
    pub fn longest_ttl(&self) -> Duration {
        self.table(|table| Duration::from_millis(table.longest_ttl().get()))
    }

    /// The longest TTL that the cluster allowed. It also covers any lock delay (extra time for
    /// which a lost lock stays blocked), because clients add that delay to the TTL that
    /// they request.
    pub fn ttl_max(&self) -> Duration {
        let changed = self.changed_limits().get("ttl_ms_max").copied();
        Duration::from_millis(changed.unwrap_or(Limits::standard().ttl_ms_max))
    }

    /// The metadata of a lock's first holder, or of its done mark (which blocks the lock after its
    /// job has finished).
    pub fn metadata(&self, name: &str) -> BTreeMap<String, String> {
        let view = self.table(|table| table.get(name, 1));
        let lock =
            convert::name(name).map(|name| convert::lock_view(&name, view)).unwrap_or_default();
        lock.holders.into_iter().next().map(|holder| holder.metadata).unwrap_or_default()
    }

    /// If the lock `name` is marked done by a periodic job, returns the job's schedule and the Unix
    /// time at which that run started.
    pub fn periodic_run(&self, name: &str) -> Option<(raftlock::Schedule, Duration)> {
        let run = self.table(|table| table.get(name, 1)).holders.pop()?.run?;
        let schedule = raftlock::Schedule::every(Duration::from_millis(run.period_ms));
        Some((
            schedule.min_gap(Duration::from_millis(run.min_gap_ms)),
            Duration::from_millis(run.started_ms),
        ))
    }

    /// Whether the limit `name` rejects requests that its default allows.
    pub fn is_stricter(&self, name: &str) -> bool {
        let default = Limits::standard()
            .by_name()
            .into_iter()
            .find(|(other, _)| *other == name)
            .map(|(_, value)| *value);
        let values = self.changed_limits().get(name).copied().zip(default);
        let Some((value, default)) = values else { return false };
        if name.ends_with("_min") { value > default } else { value < default }
    }

    /// The last fencing token.
    pub fn last_token(&self) -> u64 {
        self.table(|table| table.last_token().get())
    }

    /// The configured number of voters.
    pub fn voters(&self) -> Option<u32> {
        self.table(|table| table.settings().map(|settings| settings.voters))
    }

    /// The limits that differ from their defaults.
    pub fn changed_limits(&self) -> BTreeMap<&'static str, u64> {
        let limits = self.table(|table| table.settings().map(|now| now.limits.clone()));
        let mut now = limits.unwrap_or_else(Limits::standard);
        let mut standard = Limits::standard();
        let pairs = now.by_name().into_iter().zip(standard.by_name());
        pairs
            .filter(|((_, now), (_, standard))| now != standard)
            .map(|((name, now), _)| (name, *now))
            .collect()
    }
}
