//! Runs the `partitions` example as a fleet of processes, through every failure that it claims
//! to handle.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};

use raftlock::Client;
use raftlock_testing::Cluster;
use raftlock_testing::wait::eventually;
use rusqlite::Connection;
use tempfile::TempDir;

use crate::run::built;

/// Records every checkpoint that lands with a lower fencing token than its predecessor.
const AUDIT: &str = "CREATE TABLE stale (id INTEGER);
    CREATE TRIGGER audit AFTER UPDATE ON checkpoints WHEN new.token < old.token
    BEGIN INSERT INTO stale VALUES (new.id); END";

struct Fleet {
    directory: TempDir,
    database: Connection,
    endpoints: String,
    client: Client,
    workers: BTreeMap<u32, Child>,
}

impl Fleet {
    async fn new(cluster: &Cluster) -> Fleet {
        let directory = tempfile::tempdir().unwrap();
        let database = Connection::open(directory.path().join("partitions.db")).unwrap();
        let (endpoints, client) = (cluster.endpoints(), cluster.connect().await);
        Fleet { directory, database, endpoints, client, workers: BTreeMap::new() }
    }

    fn start(&mut self, worker: u32) {
        let log = File::create(self.directory.path().join(format!("{worker}.log"))).unwrap();
        let mut command = Command::new(built("partitions"));
        command.arg(format!("worker-{worker}")).current_dir(self.directory.path());
        command.env_clear().env("RAFTLOCK_ENDPOINTS", &self.endpoints).stdout(log);
        self.workers.insert(worker, command.spawn().unwrap());
    }

    fn signal(&self, worker: u32, signal: i32) {
        // SAFETY: `kill` touches no memory, and the child has not been reaped, so its PID is
        // still valid.
        assert_eq!(unsafe { libc::kill(self.workers[&worker].id() as i32, signal) }, 0);
    }

    /// Sends a signal that terminates the worker, and returns the worker's output.
    async fn end(&mut self, worker: u32, signal: i32) -> String {
        self.signal(worker, signal);
        let child = self.workers.get_mut(&worker).unwrap();
        let status = eventually("the worker exits", async || child.try_wait().unwrap()).await;
        assert_eq!(status.signal(), Some(signal));

        self.workers.remove(&worker);
        std::fs::read_to_string(self.directory.path().join(format!("{worker}.log"))).unwrap()
    }

    /// The fencing token and the position of each partition's checkpoint.
    fn checkpoints(&self) -> Option<BTreeMap<u32, (i64, i64)>> {
        let mut query =
            self.database.prepare("SELECT id, token, position FROM checkpoints").ok()?;
        let rows = query.query_map([], |row| Ok((row.get(0)?, (row.get(1)?, row.get(2)?))));
        rows.ok()?.collect::<Result<_, _>>().ok()
    }

    /// The worker that holds each partition's lock and has written its checkpoint, if every
    /// partition has one.
    async fn owners(&self) -> Option<Vec<u32>> {
        let locks = self.client.list("partitions/").await.ok()?;
        let checkpoints = self.checkpoints()?;

        let owner = |partition: u32| {
            let lock = locks.iter().find(|lock| lock.name == format!("partitions/{partition}"))?;
            let has_written = checkpoints.get(&partition)?.0 == i64::from(lock.token?);
            let owner = lock.owner.as_ref()?;
            let is_owner = |child: &Child| owner.ends_with(&format!(":{}", child.id()));
            let (worker, _) = self.workers.iter().find(|(_, child)| is_owner(child))?;
            has_written.then_some(*worker)
        };
        (0..64).map(owner).collect()
    }

    /// Waits until the partitions are spread over these workers as rendezvous hashing demands, and
    /// every checkpoint advances.
    async fn settles_on(&self, workers: &BTreeSet<u32>) {
        let assigned = |partition: u64| {
            let name = |worker: u32| format!("worker-{worker}");
            let weight =
                |worker: &u32| twox_hash::XxHash64::oneshot(partition, name(*worker).as_bytes());
            workers.iter().copied().max_by_key(weight).unwrap()
        };
        let expected = Vec::from_iter((0..64).map(assigned));
        let has_settled = async || (self.owners().await? == expected).then_some(());
        eventually(&format!("{workers:?} own the partitions"), has_settled).await;

        let before = eventually("the checkpoints", async || self.checkpoints()).await;
        let have_advanced =
            async || self.checkpoints()?.iter().all(|(id, now)| now.1 > before[id].1).then_some(());
        eventually("every checkpoint advances", have_advanced).await;
    }

    async fn settles(&self) {
        self.settles_on(&self.workers.keys().copied().collect()).await;
    }

    /// Freezes a worker while one of its checkpoints is waiting for the database.
    async fn freeze_during_checkpoint(&self, worker: u32) {
        let begin = async || self.database.execute_batch("BEGIN IMMEDIATE").ok();
        eventually("the database's write lock", begin).await;
        // Longer than a record takes.
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        self.signal(worker, libc::SIGSTOP);
        self.database.execute_batch("COMMIT").unwrap();
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for child in self.workers.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_partition_ends_with_one_owner_and_no_stale_checkpoint_lands() {
    raftlock_harness::cpu::reserve_core();
    let mut cluster = Cluster::start(3).await;
    let mut fleet = Fleet::new(&cluster).await;
    fleet.start(0);
    fleet.settles().await;
    fleet.database.execute_batch(AUDIT).unwrap();

    fleet.start(1);
    fleet.settles().await;

    let output = fleet.end(0, libc::SIGTERM).await;
    let count = |text| output.matches(text).count();
    assert_eq!(count(" hands over partition "), count(" owns partition "), "{output}");
    fleet.settles().await;

    // More than a watch lists.
    (2..=20).for_each(|worker| fleet.start(worker));
    fleet.settles().await;

    let owners = eventually("the owners", async || fleet.owners().await).await;
    let crashed = owners[0];
    let frozen = owners.into_iter().find(|owner| *owner != crashed).unwrap();
    fleet.freeze_during_checkpoint(frozen).await;
    fleet.end(crashed, libc::SIGKILL).await;
    let running = fleet.workers.keys().copied().filter(|worker| *worker != frozen);
    fleet.settles_on(&running.collect()).await;

    fleet.signal(frozen, libc::SIGCONT);
    fleet.settles().await;

    cluster.kill(cluster.leader().await).await;
    fleet.start(21);
    fleet.settles().await;

    let stale = fleet.database.query_row("SELECT count(*) FROM stale", [], |row| row.get(0));
    assert_eq!(stale, Ok(0));
    drop(fleet);
    cluster.end().await;
}
