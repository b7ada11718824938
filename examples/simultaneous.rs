//! Three processes with embedded servers form their own cluster, then all request the same lock at
//! the same time.
//!
//! Run these commands in three terminals, with a start time in the near future:
//!
//! ```sh
//! cargo run --example simultaneous -- 127.0.0.1:7946 127.0.0.1:7946 12:00
//! cargo run --example simultaneous -- 127.0.0.1:7947 127.0.0.1:7946 12:00
//! cargo run --example simultaneous -- 127.0.0.1:7948 127.0.0.1:7946 12:00
//! ```
//!
//! The arguments are this server's address, its comma-separated seeds, and the start time. The
//! first server's only seed is itself. The processes can start in any order. One of them acquires
//! the lock `example-key` with a TTL of 120 s, and renews it once, after 45 s. Ctrl+C stops a
//! process gracefully and hands the lock over immediately. After `kill -9`, the lock is handed over
//! when its lease expires. Every 10 s, each process prints the holder and the waiters.
//!
//! By default, data is kept in a temporary directory that is deleted on exit, so each run starts a
//! new cluster. Never restart the first server with itself as its only seed while the others are
//! running: it would bootstrap a second cluster (split brain). With `--data-dir`, a restarted
//! server rejoins as the same member.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, value_parser};
use jiff::civil::Time;
use jiff::{SignedDuration, ToSpan, ZonedDateTime};
use raftlock_server::{Coordinator, CoordinatorError, Node};

const KEY: &str = "example-key";

/// A start time less than this far in the past still means today, so a late process starts
/// immediately.
const LATE_LIMIT: SignedDuration = SignedDuration::from_mins(1);

/// Acquires the lock, holds it until the lease expires, and repeats.
async fn contend(me: &Me, coordinator: &Coordinator) -> Result<()> {
    loop {
        me.says(format_args!("is waiting for {KEY}"));
        let token = coordinator.lock(KEY, me.ttl).await?;
        let ttl = me.ttl.as_secs();
        me.says(format_args!("acquired {KEY} with fencing token {token} for {ttl} s"));

        let lost = coordinator.lost(KEY)?;
        tokio::pin!(lost);

        // Do your work here, sending the fencing token to the protected resource.
        let renewal = tokio::select! {
            why = &mut lost => {
                me.says(format_args!("lost {KEY}: {why}"));
                continue;
            }
            () = tokio::time::sleep(me.renew_after) => coordinator.renew(KEY, me.ttl).await,
        };

        match renewal {
            Ok(()) => me.says(format_args!("renewed {KEY} for {ttl} s")),
            // The lock was lost, or no server responded. `lost` resolves when the lease expires.
            Err(error @ (CoordinatorError::NotHeld { .. } | CoordinatorError::Client(_))) => {
                me.says(format_args!("failed to renew {KEY}: {error}"));
            }
            Err(error) => return Err(error.into()),
        }

        let why = lost.await;
        me.says(format_args!("lost {KEY}: {why}"));
    }
}

/// Periodically prints the holder, its fencing token and remaining lease, and the waiters.
async fn watch(me: &Me, coordinator: &Coordinator) -> Result<()> {
    let client = coordinator.client()?;
    loop {
        match client.get(KEY).await {
            Ok(info) => {
                let holder = match info.holders.first() {
                    Some(holder) => format!(
                        "held by {}, token {}, {} s left",
                        holder.owner,
                        holder.token,
                        holder.remaining.as_secs()
                    ),
                    None => "free".to_owned(),
                };
                let waiters: Vec<&str> =
                    info.waiters.iter().map(|waiter| waiter.owner.as_str()).collect();
                let waiters =
                    if waiters.is_empty() { "nobody".to_owned() } else { waiters.join(", ") };
                me.says(format_args!("sees {KEY}: {holder}; waiting: {waiters}"));
            }
            Err(error) => me.says(format_args!("failed to read {KEY}: {error}")),
        }
        tokio::time::sleep(me.every).await;
    }
}

/// Joins the cluster, waits for the start time, and then requests the lock until the process
/// is stopped.
async fn take_part(me: &Me, coordinator: &Coordinator) -> Result<()> {
    me.says("is joining the cluster");
    coordinator.connect().await?;

    let wait = until(me.start);
    me.says(format_args!("joined the cluster; starting in {} s, at {}", wait.as_secs(), me.start));
    tokio::time::sleep(wait).await;

    // Read the members only after the wait: a new server takes a moment to learn about all of them.
    let members: Vec<String> =
        coordinator.members().into_iter().map(|member| member.name).collect();
    me.says(format_args!("is starting; cluster members: {}", members.join(", ")));

    tokio::select! {
        ended = contend(me, coordinator) => ended,
        ended = watch(me, coordinator) => ended,
        error = coordinator.failed() => Err(error.into()),
    }
}

/// The time until the local clock shows `start`. Leases do not depend on this clock.
fn until(start: Time) -> Duration {
    let now = ZonedDateTime::now();
    let until_start_in = |days: i32| {
        let local = (now.date() + days.days()).to_datetime(start);
        let start = now.time_zone().to_ambiguous_timestamp(local).later().ok()?;
        Some(now.timestamp().duration_until(start))
    };

    // Shortly after midnight, `start` may refer to late yesterday.
    let next = (-1..=1).filter_map(until_start_in).find(|ahead| *ahead > -LATE_LIMIT);
    next.and_then(|ahead| ahead.try_into().ok()).unwrap_or_default()
}

/// Unlike `Time::from_str`, accepts an hour with one digit.
fn parse_time(text: &str) -> Result<Time, jiff::Error> {
    Time::strptime("%H:%M", text).or_else(|_| Time::strptime("%H:%M:%S%.f", text))
}

/// The settings of this process, and the name with which it prefixes its output.
struct Me {
    name: String,
    start: Time,
    ttl: Duration,
    renew_after: Duration,
    every: Duration,
}

impl Me {
    fn says(&self, what: impl std::fmt::Display) {
        println!("{} {what}", self.name);
    }
}

/// Runs an embedded server and competes with other instances for one lock.
#[derive(Debug, Parser)]
struct Args {
    /// This server's address, as HOST:PORT.
    bind: String,
    /// Comma-separated addresses of cluster members. For the first server, its own address.
    seeds: String,
    /// Local start time, as HH:MM or HH:MM:SS. A time more than a minute in the past
    /// means tomorrow.
    #[arg(value_parser = parse_time)]
    start: Time,
    /// The lock's TTL, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 120,
        value_parser = value_parser!(u64).range(2..=86_400)
    )]
    ttl: u64,
    /// How long the holder waits before its single renewal, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 45)]
    renew_after: u64,
    /// The interval between status lines, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 10,
        value_parser = value_parser!(u64).range(1..)
    )]
    every: u64,
    /// Keep the server's data here, so that it rejoins as the same member after a restart.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Bootstrap the cluster from this many new servers, each listing all of them as seeds, instead
    /// of joining the first server.
    #[arg(long, value_name = "NODES")]
    bootstrap_expect: Option<usize>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();

    let temporary = tempfile::tempdir().context("failed to create a temporary directory")?;
    let data = args.data_dir.clone().unwrap_or_else(|| temporary.path().to_owned());
    let mut node =
        Node::builder().name(&args.bind).data_dir(data).allow_volatile_data(true).ballast_bytes(0);
    if let Some(servers) = args.bootstrap_expect {
        node = node.bootstrap_expect(servers);
    }

    let seeds = args.seeds.split(',').map(str::trim).filter(|seed| !seed.is_empty());
    let coordinator = Coordinator::new(&args.bind, seeds, node);

    let seconds = Duration::from_secs;
    let me = Me {
        name: args.bind.clone(),
        start: args.start,
        ttl: seconds(args.ttl),
        renew_after: seconds(args.renew_after),
        every: seconds(args.every),
    };

    let ended = tokio::select! {
        ended = take_part(&me, &coordinator) => ended,
        pressed = tokio::signal::ctrl_c() => pressed.context("failed to listen for Ctrl+C"),
    };

    if let Err(error) = &ended
        && let Some(CoordinatorError::Node(raftlock_server::NodeError::Config(wrong))) =
            error.downcast_ref()
    {
        drop(temporary); // `exit` runs no destructors
        Args::command().error(ErrorKind::ValueValidation, wrong).exit();
    }

    me.says("is shutting down");
    // Both calls release the lock and stop the server gracefully. A server whose data is about to
    // be deleted leaves the cluster permanently, so that the others do not count it as a
    // failed member.
    match args.data_dir {
        Some(_) => coordinator.shutdown().await,
        None => coordinator.leave().await?,
    }
    ended
}
