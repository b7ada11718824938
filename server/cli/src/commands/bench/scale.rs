//! Workloads with many sessions, connections, held locks or waiters. They measure memory use,
//! renewals, expiry, restarts and snapshots.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::try_join_all;
use raftlock_server::host::usage_of;

use super::load::{self, Measured};
use super::raw_sessions::{RawSessions, STREAM_SESSIONS};
use super::results::{histogram, micros};
use super::{Args, Bench, Workload, pairs};
use crate::output::failure::Failure;
use crate::rpc::calls;

/// The session TTL in the `renew` and `expire` workloads.
const TTL: Duration = Duration::from_secs(10);

/// A TTL that outlasts a typical run, so that locks stay held without renewals.
const LONG_TTL: Duration = Duration::from_hours(1);

/// The number of background clients that acquire and release locks during a workload.
const BACKGROUND_CLIENTS: usize = 64;

/// How long the cluster may take to free expired sessions.
const FREED_LIMIT: Duration = Duration::from_mins(2);

/// How long the `snapshot` workload waits for the leader to compact its log, and for the lagging
/// server to install a snapshot.
const CATCH_UP_LIMIT: Duration = Duration::from_mins(5);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of locks per session. With more, renewing or closing a single session would
/// dominate the measurement.
const SESSION_LOCKS: usize = 1_000;

/// Runs the workload with `count` sessions, connections, locks or waiters.
pub async fn run(
    bench: &mut Bench,
    args: &Args,
    count: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    match args.workload {
        Workload::Renew => renew(bench, count, time).await,
        Workload::Expire => expire(bench, count).await,
        Workload::Sessions => sessions(bench, count, time).await,
        Workload::Connections => connections(bench, count, time).await,
        Workload::Held => held(bench, count, time).await,
        Workload::Waiters => waiters(bench, count, time).await,
        Workload::Restart => restart(bench, count).await,
        Workload::Snapshot => snapshot(bench, count, time).await,
        other => unreachable!("{other:?} is not a scale workload"),
    }
}

/// Renews all sessions every third of their TTL: first for `time` on an idle cluster, then for
/// `time` with background clients. Latency is measured in the first phase, from when a stream's
/// renewal was due until its last response.
async fn renew(bench: &Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let mut raw_sessions = RawSessions::open(bench, count, TTL).await?;
    let leader = match &bench.local {
        Some(local) => local.pid(local.leader().await?),
        None => None,
    };

    let cpu = || Some(usage_of(leader?)?.cpu_seconds);
    let before = cpu();
    let began = bench.clock.monotonic();
    let mut measured = renewed(bench, &mut raw_sessions, count, time).await?;
    if let Some((now, before)) = cpu().zip(before) {
        let share = (now - before) / (bench.clock.monotonic() - began).as_secs_f64();
        measured = measured.with("leader_core_percent", 100.0 * share);
    }

    let background = pairs::background(bench, BACKGROUND_CLIENTS, time);
    let (_, others) = tokio::try_join!(renewed(bench, &mut raw_sessions, count, time), background)?;
    Ok(measured.with("others_per_s", others.ops as f64 / others.took.as_secs_f64()))
}

async fn renewed(
    bench: &Bench,
    raw_sessions: &mut RawSessions,
    count: usize,
    time: Duration,
) -> Result<Measured, Failure> {
    let clock = bench.clock.clone();
    let began = bench.clock.monotonic();
    let renewing = raw_sessions.streams.iter_mut().enumerate().map(|(at, stream)| {
        let clock = clock.clone();
        async move {
            let mut times = Vec::new();
            // Stagger the renewals of the streams.
            let mut due = began + TTL / 3 * at as u32 / (count.div_ceil(STREAM_SESSIONS) as u32);
            while due < began + time {
                tokio::time::sleep(due.saturating_sub(clock.monotonic())).await;
                stream.renew().await?;
                times.push(clock.monotonic() - due);
                due += TTL / 3;
            }
            Ok::<_, Failure>((times, stream.sessions.len() as u64))
        }
    });

    let mut times = histogram();
    let mut ops = 0;
    for (of_stream, sessions) in try_join_all(renewing).await? {
        ops += sessions * of_stream.len() as u64;
        of_stream.into_iter().for_each(|time| times.saturating_record(micros(time)));
    }
    Ok(Measured::new(times, ops, bench.clock.monotonic() - began))
}

/// Lets many sessions, each holding a lock, expire simultaneously. Latency is measured on the
/// background clients.
async fn expire(bench: &Bench, count: usize) -> Result<Measured, Failure> {
    let mut raw_sessions = RawSessions::open(bench, count, TTL).await?;
    let holding = raw_sessions.streams.iter_mut().enumerate().map(|(at, stream)| {
        let names = (0..stream.sessions.len()).map(|number| format!("bench-{at}-{number}"));
        stream.acquire(names.collect(), false)
    });
    try_join_all(holding).await?;

    // Renew all sessions, so that they expire at nearly the same time.
    try_join_all(raw_sessions.streams.iter_mut().map(super::raw_sessions::RawStream::renew))
        .await?;
    let due = bench.clock.monotonic() + TTL;

    let working = pairs::background(bench, BACKGROUND_CLIENTS, TTL + Duration::from_secs(5));
    let freed = async {
        tokio::time::sleep(due.saturating_sub(bench.clock.monotonic())).await;
        loop {
            let status = calls::status(&bench.target, &bench.addresses[0]).await;
            let late = bench.clock.monotonic() - due;
            if status.is_ok_and(|status| (status.sessions as usize) < count / 100 + 10) {
                return Ok(late);
            }
            if late > FREED_LIMIT {
                return Err(Failure::Other(format!(
                    "expired sessions were not removed within {FREED_LIMIT:?}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };

    let (measured, freed) = tokio::try_join!(working, freed)?;
    Ok(Measured { ops: count as u64, ..measured }.with("freed_after_ms", freed.as_secs_f64() * 1e3))
}

async fn sessions(bench: &Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let before = bench.rss();
    let _raw_sessions = RawSessions::open(bench, count, LONG_TTL).await?;
    measure_memory(bench, before, count, "rss_bytes_per_session", time).await
}

async fn connections(bench: &Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let leader = match &bench.local {
        Some(local) => local.leader().await?,
        None => 0,
    };
    let before = bench.rss();
    let _raw_sessions =
        RawSessions::connect(&bench.target, &bench.addresses[leader], count, LONG_TTL).await?;
    measure_memory(bench, before, count, "rss_bytes_per_connection", time).await
}

async fn held(bench: &Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let before = bench.rss();
    let _raw_sessions = hold(bench, count).await?;
    measure_memory(bench, before, count, "rss_bytes_per_lock", time).await
}

async fn waiters(bench: &Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let mut holder = RawSessions::open(bench, 1, LONG_TTL).await?;
    let stream = &mut holder.streams[0];
    stream.acquire(vec!["bench-waited-for".to_owned()], false).await?;

    let mut raw_sessions =
        RawSessions::open(bench, count.div_ceil(SESSION_LOCKS), LONG_TTL).await?;
    let before = bench.rss();
    spread(&mut raw_sessions, count, true, |_, _| "bench-waited-for".to_owned()).await?;
    measure_memory(bench, before, count, "rss_bytes_per_waiter", time).await
}

/// Kills all servers while `count` locks are held. Measures the time from their restart until the
/// cluster grants a lock.
async fn restart(bench: &mut Bench, count: usize) -> Result<Measured, Failure> {
    let began = bench.clock.monotonic();
    let raw_sessions = hold(bench, count).await?;
    drop(raw_sessions);

    let servers = bench.addresses.len();
    let local = bench.local.as_mut().expect("this workload requires a local cluster");
    for at in 0..servers {
        local.kill(at).await?;
    }

    let started = bench.clock.monotonic();
    for at in 0..servers {
        local.begin(at)?;
    }
    local.ready().await?;
    let client = pairs::connect(&bench.target).await?;
    client.lock("bench-after").await?.release().await?;
    let serving = bench.clock.monotonic() - started;
    client.close().await;

    // Ask the leader, because followers may still be applying entries.
    let leader =
        bench.local.as_ref().expect("this workload requires a local cluster").leader().await?;
    let status = calls::status(&bench.target, &bench.addresses[leader]).await?;
    if (status.locks as usize) < count {
        return Err(Failure::Other(format!(
            "only {} of {count} locks survived the restart",
            status.locks
        )));
    }

    let mut times = histogram();
    times.saturating_record(micros(serving));
    Ok(Measured::new(times, count as u64, bench.clock.monotonic() - began))
}

/// Measures the latency of background clients while the servers take snapshots of `count` held
/// locks. One follower is kept down until the leader has compacted its log, so that the follower
/// must install a snapshot to catch up. Runs for at least `time`, and until that follower has
/// caught up.
async fn snapshot(bench: &mut Bench, count: usize, time: Duration) -> Result<Measured, Failure> {
    let _raw_sessions = hold(bench, count).await?;
    let local = bench.local.as_mut().expect("this workload requires a local cluster");
    let leader = local.leader().await?;
    let lagging = (leader + 1) % bench.addresses.len();
    local.kill(lagging).await?;

    let target = bench.target.clone();
    let addresses = bench.addresses.clone();
    let status = async |at: usize| calls::status(&target, &addresses[at]).await;
    let before = status(leader).await?;

    let client = pairs::connect(&target.with(vec![addresses[leader].clone()])).await?;
    let is_back = Rc::new(Cell::new(false));
    let watched = is_back.clone();
    let should_continue = move |elapsed| elapsed < time || !watched.get();
    let clock = bench.clock.clone();
    let worker = client.clone();
    let pair = move |number| pairs::private(worker.clone(), number);
    let working = load::closed(&clock, BACKGROUND_CLIENTS, should_continue, pair);

    let catching_up = async {
        let began = clock.monotonic();
        let pause_or_time_out = async |what: &str| match clock.monotonic() - began {
            elapsed if elapsed > CATCH_UP_LIMIT => {
                Err(Failure::Other(format!("{what} within {CATCH_UP_LIMIT:?}")))
            }
            _ => {
                tokio::time::sleep(POLL_INTERVAL).await;
                Ok(())
            }
        };

        while status(leader).await?.purged_index <= before.last_log_index {
            pause_or_time_out("the leader did not compact its log").await?;
        }

        local.begin(lagging)?;
        local.ready().await?;
        while status(lagging).await?.snapshot_index <= before.last_log_index {
            pause_or_time_out("the restarted server did not receive a snapshot").await?;
        }

        is_back.set(true);
        Ok::<_, Failure>(clock.monotonic() - began)
    };

    let (measured, caught_up) = tokio::try_join!(working, catching_up)?;
    client.close().await;
    Ok(measured.with("caught_up_ms", caught_up.as_secs_f64() * 1e3))
}

/// Acquires `count` locks, a thousand in each session.
async fn hold(bench: &Bench, count: usize) -> Result<RawSessions, Failure> {
    let mut raw_sessions =
        RawSessions::open(bench, count.div_ceil(SESSION_LOCKS), LONG_TTL).await?;
    // Each lock name has 16 bytes.
    spread(&mut raw_sessions, count, false, |at, number| format!("held{at:04}{number:08}")).await?;
    Ok(raw_sessions)
}

/// Acquires `count` locks, spread evenly over the streams. `name` gets the index of the stream and
/// of the lock on that stream.
async fn spread(
    raw_sessions: &mut RawSessions,
    count: usize,
    waits: bool,
    name: impl Fn(usize, usize) -> String,
) -> Result<(), Failure> {
    let streams = raw_sessions.streams.len();
    for (at, stream) in raw_sessions.streams.iter_mut().enumerate() {
        let share = count / streams + usize::from(at < count % streams);
        stream.acquire((0..share).map(|number| name(at, number)).collect(), waits).await?;
    }
    Ok(())
}

/// Measures the memory growth since `before`, divided by `count`, on the server that uses the most
/// memory. Then measures the latency of background clients.
async fn measure_memory(
    bench: &Bench,
    before: Option<u64>,
    count: usize,
    what: &'static str,
    time: Duration,
) -> Result<Measured, Failure> {
    let grown = bench.rss().zip(before).map(|(now, before)| now.saturating_sub(before));
    let measured = pairs::background(bench, BACKGROUND_CLIENTS, time).await?;
    Ok(match grown {
        Some(grown) => measured.with(what, grown as f64 / count as f64),
        None => measured,
    })
}
