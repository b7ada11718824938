//! Runs the code of client/README.md that does work under a lock, as printed, with a caller that
//! gives up, a lost lock and an outage.

use std::cell::{Cell, RefCell};
use std::pin::{Pin, pin};
use std::time::Duration;

use raftlock::{CancellationToken, Client, Error};
use raftlock_testing::Cluster;
use raftlock_testing::wait::{eventually, soon};

use crate::readme::{blocks, unindented};

const README: &str = include_str!("../../../client/README.md");

/// Survives any stall of a test, and the restart of its server.
const LONG_TTL: Duration = Duration::from_secs(120);

/// Ends soon after a revocation.
const SHORT_TTL: Duration = Duration::from_secs(5);

thread_local! {
    static PRINTED: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    static IS_WORK_STALLED: Cell<bool> = const { Cell::new(false) };
}

/// The snippets' work is a `println!`. In them, it records the line, and waits while the test
/// stalls it.
macro_rules! println {
    ($($arguments:tt)*) => { super::work(format!($($arguments)*)).await };
}

async fn work(line: String) {
    PRINTED.with_borrow_mut(|printed| printed.push(line));
    eventually("the work may finish", async || (!IS_WORK_STALLED.get()).then_some(())).await;
}

#[rustfmt::skip]
mod first {
    use std::time::Duration;

    pub async fn main(client: &raftlock::Client) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let guard = client.lock("document:42").wait(Duration::from_secs(5)).await?;
        guard.run(save(guard.token())).await??; // dropped if the lock is lost
        drop(guard); // releases the lock in the background
        Ok(())
    }

    async fn save(token: raftlock::FencingToken) -> std::io::Result<()> {
        println!("saved, with token {token}");
        Ok(())
    }
}

#[rustfmt::skip]
#[allow(clippy::unit_arg, reason = "only our `println!` causes this")]
mod jobs {
    use std::time::Duration;

    use raftlock::{CancellationToken, Client, Error};

    /// Run this on every host. One sends the report, and the rest find it marked done.
    pub async fn send_report(client: &Client) -> Result<(), Error> {
        let month = Duration::from_hours(30 * 24);
        client.once("report:2026-12", month, async |_| Ok::<(), Error>(println!("sent"))).await?;
        Ok(())
    }

    /// Call this on every host at :00, :15, :30 and :45. The job runs on one of them in each period.
    pub async fn sync(client: &Client) -> Result<(), Error> {
        let period = Duration::from_mins(15); // or `Schedule::every(period).started_at(due)`
        client.every("sync", period, async |_| Ok::<(), Error>(println!("synced"))).await?;
        Ok(())
    }

    /// One process leads while the others wait, even through a full quota. On `stop`, the leader finishes and waiters give up.
    pub async fn lead(client: &Client, stop: CancellationToken) -> Result<(), Error> {
        let scheduler = client.lock("scheduler").metadata("addr", "10.0.0.7:80").until(stop.clone());
        match scheduler.lead(async |_| stop.cancelled().await).await {
            Err(Error::Stopped) => Ok(()),
            led => led,
        }
    }

    /// Any client can observe the election.
    pub async fn follow(client: &Client) -> Result<(), Error> {
        let mut scheduler = client.watch("scheduler");
        loop {
            let lock = scheduler.next().await?;
            println!("{:?}", lock.holder().and_then(|leader| leader.metadata.get("addr")));
        }
    }
}

async fn start(ttl: Duration) -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    let builder = Client::builder().endpoints(cluster.endpoints()).default_ttl(ttl);
    (cluster, builder.connect().await.expect("it serves"))
}

fn printed_lines() -> usize {
    PRINTED.with_borrow(Vec::len)
}

/// Runs `snippet` until `action` has completed. The snippet must not return before that.
async fn during<T>(snippet: Pin<&mut impl Future>, action: impl Future<Output = T>) -> T {
    tokio::select! {
        _ = snippet => panic!("the snippet returned early"),
        output = action => output,
    }
}

/// Runs `snippet` until its work has started, and stalls that work.
async fn stall_work(snippet: Pin<&mut impl Future>) {
    IS_WORK_STALLED.set(true);
    let before = printed_lines();
    let has_started = async || (printed_lines() > before).then_some(());
    during(snippet, eventually("the work starts", has_started)).await;
}

/// Waits for a grant of `name` whose fencing token is above `after`, and returns that token.
async fn next_grant(client: &Client, name: &str, after: u64) -> u64 {
    eventually("the lock is granted", async || {
        let token = client.get(name).await.ok()?.holder()?.token.get();
        (token > after).then_some(token)
    })
    .await
}

async fn revoke(client: &Client, name: &str) {
    let lock = client.get(name).await.expect("it serves");
    let token = lock.holder().expect("it is held").token;
    client.revoke(name, token, "a test").await.expect("it serves");
}

#[test]
fn the_tested_code_is_the_readmes() {
    let tested = unindented(&include_str!("client_readme.rs").replace("pub async fn", "async fn"));
    let blocks = blocks(README, "rust,no_run");

    let (_, first) = blocks[0].split_once("comma-separated\n").expect("it connects");
    let is_job =
        |block: &&String| [".once(", ".every(", ".lead("].iter().any(|call| block.contains(call));
    let jobs = Vec::from_iter(blocks.iter().filter(is_job).map(String::as_str));
    assert!(!jobs.is_empty());

    for snippet in [first].into_iter().chain(jobs) {
        assert!(tested.contains(snippet), "this snippet does not run under faults:\n{snippet}");
    }
}

/// The copies of the first example have other work, but must end in the same way.
#[test]
fn no_first_example_fails_because_of_its_release() {
    let crate_doc = include_str!("../../../client/src/lib.rs");
    let copies =
        [include_str!("../../../README.md"), include_str!("../../first_lock.rs"), crate_doc];
    for copy in copies {
        assert!(copy.contains("drop(guard);") && !copy.contains(".release().await?"), "{copy}");
    }
}

#[tokio::test]
async fn the_first_example_reports_success_if_an_outage_follows_its_work() {
    let (mut cluster, client) = start(LONG_TTL).await;
    let mut saving = pin!(first::main(&client));
    stall_work(saving.as_mut()).await;

    cluster.kill(0).await;
    IS_WORK_STALLED.set(false);
    saving.await.expect("the work has completed");

    cluster.restart(0).await;
    let is_free = async || client.get("document:42").await.ok()?.is_free().then_some(());
    eventually("the lock is released", is_free).await;
}

#[tokio::test]
async fn the_first_example_fails_if_it_loses_its_lock() {
    let (_cluster, client) = start(SHORT_TTL).await;
    let mut saving = pin!(first::main(&client));
    stall_work(saving.as_mut()).await;

    revoke(&client, "document:42").await;
    let error = soon("the example returns", saving).await.expect_err("its work was dropped");
    std::assert_matches!(error.downcast_ref(), Some(Error::Lost(_)));
}

#[tokio::test]
async fn the_first_example_frees_its_lock_if_its_caller_gives_up() {
    let (_cluster, client) = start(LONG_TTL).await;
    stall_work(pin!(first::main(&client))).await;

    let is_free = async || client.get("document:42").await.ok()?.is_free().then_some(());
    eventually("the lock is released", is_free).await;
}

#[derive(Clone, Copy)]
enum Job {
    Once,
    Every,
}

impl Job {
    fn lock_name(self) -> &'static str {
        match self {
            Job::Once => "report:2026-12",
            Job::Every => "sync",
        }
    }

    async fn call(self, client: &Client) -> Result<(), Error> {
        match self {
            Job::Once => jobs::send_report(client).await,
            Job::Every => jobs::sync(client).await,
        }
    }

    /// Calls the job twice, and returns how often its work ran.
    async fn count_runs(self, client: &Client) -> usize {
        IS_WORK_STALLED.set(false);
        let before = printed_lines();
        for _ in 0..2 {
            soon("the job returns", self.call(client)).await.expect("it runs or is skipped");
        }
        printed_lines() - before
    }
}

#[tokio::test]
async fn a_job_whose_caller_gives_up_runs_again() {
    let (_cluster, client) = start(LONG_TTL).await;
    for job in [Job::Once, Job::Every] {
        stall_work(pin!(job.call(&client))).await;
        assert_eq!(job.count_runs(&client).await, 1);
    }
}

#[tokio::test]
async fn a_job_that_loses_its_lock_fails_and_runs_again() {
    let (_cluster, client) = start(SHORT_TTL).await;
    for job in [Job::Once, Job::Every] {
        let mut running = pin!(job.call(&client));
        stall_work(running.as_mut()).await;

        revoke(&client, job.lock_name()).await;
        std::assert_matches!(soon("the job returns", running).await, Err(Error::Lost(_)));
        assert_eq!(job.count_runs(&client).await, 1);
    }
}

#[tokio::test]
async fn a_job_that_finishes_in_an_outage_is_marked_done_afterward() {
    let (mut cluster, client) = start(LONG_TTL).await;
    for job in [Job::Once, Job::Every] {
        let mut running = pin!(job.call(&client));
        stall_work(running.as_mut()).await;

        cluster.kill(0).await;
        IS_WORK_STALLED.set(false);
        let (finished, ()) = tokio::join!(running, cluster.restart(0));
        finished.expect("the outage is shorter than the lease");
        assert_eq!(job.count_runs(&client).await, 0);
    }
}

#[tokio::test]
async fn the_leader_rejoins_after_a_loss_and_an_outage_and_its_follower_sees_it() {
    let (mut cluster, client) = start(SHORT_TTL).await;
    let stop = CancellationToken::new();
    let mut leading = pin!(jobs::lead(&client, stop.clone()));
    let mut following = pin!(jobs::follow(&client));

    let until_printed = async |line: &str| {
        let is_last =
            || PRINTED.with_borrow(|printed| printed.last().is_some_and(|last| last == line));
        eventually("the follower reports it", async || is_last().then_some(())).await;
    };
    let faults = async {
        let first = next_grant(&client, "scheduler", 0).await;
        revoke(&client, "scheduler").await;
        let second = next_grant(&client, "scheduler", first).await;

        cluster.kill(0).await;
        // The outage must outlast the lease.
        tokio::time::sleep(SHORT_TTL).await;
        cluster.restart(0).await;
        next_grant(&client, "scheduler", second).await;
        until_printed(r#"Some("10.0.0.7:80")"#).await;
    };
    during(following.as_mut(), during(leading.as_mut(), faults)).await;

    stop.cancel();
    leading.await.expect("a stop is not an error");
    during(following, until_printed("None")).await;
}
