//! Tests periodic jobs (`every`) against real and scripted servers. A successful run marks the
//! job's lock done, and this *done mark* makes other hosts skip the job until it is due again.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use raftlock::{Error, LockGuard, Schedule};
use raftlock_proto::v1::ticket_outcome::Outcome;
use raftlock_proto::{reason, v1};
use raftlock_testing::Cluster;
use tokio::time::{Instant, sleep, sleep_until};

use crate::support::*;

const HOUR: Duration = Duration::from_secs(60 * 60);

async fn succeed(_: &LockGuard) -> Result<(), Error> {
    Ok(())
}

/// Follows the example of the Java library ShedLock: a 3-minute job runs every 15 minutes, with
/// starts at least 14 minutes apart. A minute is scaled to 100 ms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_triggered_on_three_hosts_runs_once_per_period() {
    let cluster = Cluster::start(1).await;
    let hosts = [cluster.connect().await, cluster.connect().await, cluster.connect().await];
    let schedule = Schedule::every(s(1.5)).min_gap(s(1.4));
    let starts = RefCell::new(Vec::new());
    let job = async |_: &LockGuard| {
        starts.borrow_mut().push(Instant::now());
        sleep(s(0.3)).await;
        Ok::<_, Error>(())
    };
    for round in 1..=8 {
        // Count from the actual start of the last run, so that a slow machine cannot shorten
        // a period.
        let last = starts.borrow().last().copied();
        sleep_until(last.map_or_else(Instant::now, |last| last + schedule.period())).await;
        let outcomes = join_all(hosts.iter().map(|host| host.every("job", schedule, job))).await;
        let runs = outcomes.into_iter().map(Result::unwrap).filter(|ran| *ran).count();
        assert_eq!((runs, starts.borrow().len()), (1, round));
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_due_based_on_its_last_start_even_if_its_done_mark_has_not_expired() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let other = raftlock::Client::builder().endpoints(cluster.endpoints()).owner("other");
    let other = other.connect().await.unwrap();
    let (warnings, _collecting) = Warnings::collect();
    let hour = s(3_600.0);
    for (name, age, runs, warned) in
        [("new", 0.0, false, 0), ("due", 3_100.0, true, 0), ("old", 2_000.0, false, 1)]
    {
        other.lock(name).scheduled(hour, s(age)).await.unwrap().finish(hour).await.unwrap();
        assert_eq!(client.every(name, hour, succeed).await.unwrap(), runs, "{name}");
        assert_eq!(warnings.count("job skipped"), warned, "{name}");
    }
    let Err(Error::Done(done)) = client.lock("old").scheduled(hour, s(0.0)).await else {
        panic!("not done")
    };
    assert!(done.last_run.is_some_and(|ago| (s(1_900.0)..s(2_100.0)).contains(&ago)), "{done:?}");
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_resent_acquire_carries_the_current_age_of_its_run() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let run = client.lock("k").scheduled(Schedule::every(s(60.0)).min_gap(s(40.0)), s(5.0));
    sleep(s(2.0)).await;
    let _waiting = tokio::spawn(run.clone().acquire());
    stream.open(1).await;
    let first = stream.acquire().await;
    let sent = first.schedule.unwrap();
    assert_eq!((sent.period_ms, sent.min_gap_ms, sent.elapsed_ms / 1_000), (60_000, 40_000, 7));

    let busy = v1::OpError {
        reason: reason::QUEUE_BUSY.into(),
        retry_after_ms: 1_000,
        ..Default::default()
    };
    stream.outcome(1, 1, Outcome::Error(busy)).await;
    let again = stream.acquire().await;
    assert_eq!((again.ticket, again.schedule.unwrap().elapsed_ms / 1_000), (first.ticket, 8));
}

#[tokio::test(start_paused = true)]
async fn the_done_mark_lasts_for_the_rest_of_the_minimum_gap_and_a_full_quota_is_an_error() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let every = |client: raftlock::Client| {
        tokio::spawn(
            async move { client.every("k", s(60.0), async |guard| succeed(guard).await).await },
        )
    };
    let ran = every(client.clone());
    stream.open(1).await;
    assert_eq!(stream.acquire().await.schedule.unwrap().min_gap_ms, 0);
    stream.queued(1, 1, 1).await;
    assert!(stream.is_quiet_for(s(7.5)).await);
    stream.granted(1, 1, 5).await;
    assert_eq!(stream.release().await.keep_ms / 1_000, 42);
    stream.finished(1, 1).await;
    assert!(ran.await.unwrap().unwrap());

    let rejected = every(client);
    stream.acquire().await;
    stream.error(1, 2, reason::LIMIT_REACHED).await;
    assert!(matches!(rejected.await.unwrap(), Err(Error::LimitReached(_))));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_schedule_is_rejected_with_the_callers_value() {
    let (_net, _server, client) = pair().await;
    let minute = Schedule::every(s(60.0));
    for (lock, schedule, text) in [
        (client.lock("k"), s(0.5).into(), "got 500ms"),
        (client.lock("k"), Duration::MAX.into(), "366 days"),
        (client.lock("k"), minute.min_gap(s(60.0)), "got 60s"),
        (client.lock("k"), minute.min_gap(s(0.0)), "got 0ns"),
        (client.lock("k").shared(), minute, "single exclusive"),
        (client.lock_all(["a", "b"]), minute, "single exclusive"),
    ] {
        let error = lock.every(schedule, succeed).await.unwrap_err();
        assert!(matches!(&error, Error::InvalidArgument(why) if why.contains(text)), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_is_skipped_after_its_own_run_and_warns_unless_the_gap_is_explicit() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let (warnings, _collecting) = Warnings::collect();
    let day = Schedule::every(24 * HOUR);
    client.lock("job").scheduled(day, 17 * HOUR).await.unwrap().finish(3 * HOUR).await.unwrap();

    assert!(!client.every("job", day.min_gap(20 * HOUR), succeed).await.unwrap());
    assert_eq!(warnings.count("job skipped"), 0);
    assert!(!client.every("job", day, succeed).await.unwrap());
    assert_eq!(warnings.count("job skipped"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_queued_behind_a_slow_one_is_logged_as_coalesced() {
    let (_net, mut server, client) = pair().await;
    let mut stream = open_stream(&mut server, &client).await;
    let (warnings, _collecting) = Warnings::collect();

    let skip = async {
        stream.open(1).await;
        stream.acquire().await;
        let kind = v1::contention::Kind::Done.into();
        let mark = v1::Contention { kind, last_run_ms: 3_600_000, ..Default::default() };
        stream.outcome(1, 1, Outcome::WaitEnded(mark)).await;
    };
    let (has_run, ()) = tokio::join!(client.every("job", HOUR, succeed), skip);

    assert!(!has_run.unwrap());
    assert_eq!(warnings.count("runs that queue up behind a slow one are coalesced"), 1);
    assert_eq!(warnings.count("started_at"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::disallowed_methods, reason = "a scheduled time is a wall clock time")]
async fn a_run_counts_from_its_scheduled_time() {
    let cluster = Cluster::start(1).await;
    let client = cluster.connect().await;
    let day = Schedule::every(24 * HOUR).min_gap(20 * HOUR);
    let late = client.lock("job").scheduled(day, 21 * HOUR);
    assert!(late.every(day, succeed).await.unwrap());
    let also_late = day.started_at(SystemTime::now() - 21 * HOUR);
    assert!(!client.every("job", also_late, succeed).await.unwrap(), "another host catches up too");
    assert!(client.get("job").await.unwrap().holders[0].remaining > 19 * HOUR);
    assert!(client.every("job", day, succeed).await.unwrap(), "the next run is due");
}
