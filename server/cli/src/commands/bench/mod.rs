//! `raftlock bench`: puts a cluster under load, and measures its throughput, latency and
//! resource usage.
//!
//! ```text
//! fsync         measures the disk: no replicated write can be faster
//! local         starts a cluster on this machine
//! load          closed-loop and open-loop load generators
//! raw_sessions  opens thousands of sessions, without the SDK
//! scale         workloads with many sessions, locks or waiters
//! pairs         workloads that acquire and release locks
//! failover      kills the leader under load, or transfers its leadership
//! cost          CPU time, log bytes, batches and elections of a run
//! results       prints the results
//! ```

mod cost;
mod failover;
mod fsync;
mod load;
mod local;
mod pairs;
mod raw_sessions;
mod results;
mod scale;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use indicatif::{ProgressBar, ProgressStyle};
use raftlock_server::clock::{Clock, SystemClock};
use raftlock_server::host::{raise_descriptors_max, usage_of};

use self::cost::{Cost, CostReading};
use self::load::Measured;
use self::local::SpawnedCluster;
use self::results::Measurement;
use crate::args::target::Target;
use crate::os::signals::Signals;
use crate::output::failure::Failure;
use crate::output::logging::{self, LogFormat};
use crate::output::print;

/// How long the disk is measured before each run: enough for thousands of fsyncs on a fast disk,
/// and dozens on a slow disk.
const FLOOR_TIME: Duration = Duration::from_millis(500);

/// The maximum number of concurrent clients. With more, this process would be the bottleneck.
const CLIENTS_MAX: u32 = 100_000;

/// Time between two updates of the progress bar.
const PROGRESS: Duration = Duration::from_millis(200);

const EXAMPLES: &str = "Examples:
  # Measure acquire and release on a temporary local cluster
  raftlock bench pairs
  # Measure latency at a fixed request rate on an existing cluster
  raftlock bench pairs --rate 1000 --secs 30 --endpoints n1:50051,n2:50051,n3:50051
  # Measure failover time over ten leader crashes
  raftlock bench failover --kills 10";

/// Measure throughput, latency and resource usage.
///
/// Benchmarks the cluster given by --endpoints, --host or --port. Without these flags, starts a
/// temporary three-server cluster on this machine. With --tls, the temporary servers share the
/// clients' certificate directory: create it with
/// `raftlock cert certs --cluster-name bench --node bench`, and pass `--tls certs/bench`.
///
/// Prints one row per run, with throughput, latency percentiles, median fsync latency with one and
/// with three writers (flush, flush3), write-ahead log bytes per operation, operations per batch,
/// CPU seconds and the number of elections.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Workload to run.
    #[arg(value_enum)]
    workload: Workload,
    /// Number of concurrent clients or, depending on the workload, of sessions, connections, locks
    /// or waiters. Each value is a separate run. The default depends on the workload: 1,64,256
    /// for `pairs`.
    #[arg(
        long,
        value_name = "N,N",
        value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    clients: Vec<u32>,
    /// Duration of each run, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value = "10",
        value_parser = clap::value_parser!(u64).range(1..=86_400)
    )]
    secs: u64,
    /// Duration of the `steady` workload, in minutes.
    #[arg(
        long,
        value_name = "MINUTES",
        default_value = "10",
        value_parser = clap::value_parser!(u64).range(1..=1_440)
    )]
    mins: u64,
    /// Start this many temporary servers on this machine, at most 7. Their data is stored in the
    /// current directory and deleted afterwards. Throughput workloads first warm them up, for at
    /// most 10s. 0 uses an existing cluster. Default: 0 with --endpoints, --host or --port,
    /// otherwise 3.
    #[arg(long, value_name = "SERVERS", value_parser = clap::value_parser!(u32).range(0..=7))]
    local: Option<u32>,
    /// Configuration file for the temporary servers, in the format of `serve --config`. Use it to
    /// measure the effect of a setting.
    #[arg(long, value_name = "FILE")]
    settings: Option<PathBuf>,
    /// API that the clients use. Only `pairs` and `steady` support `unary`.
    #[arg(long, value_enum, default_value = "session")]
    api: Api,
    /// Start this many operations per second without waiting for responses (open loop). Latency is
    /// measured from each operation's scheduled start. Only for `pairs`.
    #[arg(
        long,
        value_name = "PER_SECOND",
        value_parser = clap::value_parser!(u32).range(1..=10_000_000)
    )]
    rate: Option<u32>,
    /// Number of times that `failover` kills the leader, or that `transfer` transfers leadership.
    #[arg(
        long,
        value_name = "N",
        default_value = "5",
        value_parser = clap::value_parser!(u32).range(1..=10_000)
    )]
    kills: u32,
    /// Print one JSON object per run.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Workload {
    /// Disk baseline: write and fsync 4 KiB, with one writer and with three.
    Floor,
    /// Uncontended: each client acquires and releases its own lock.
    Pairs,
    /// Contended: all clients compete for one lock. Latency is from a release to the next grant.
    Hot,
    /// All clients acquire and release one lock in shared mode.
    Shared,
    /// 93% renewals, 6% reads, and 1% release and reacquire.
    Mixed,
    /// Kill the leader under load. Latency is the longest gap between grants.
    Failover,
    /// Transfer leadership under load. Latency is the longest gap between grants.
    Transfer,
    /// Run `pairs` for --mins minutes, to detect spurious elections.
    Steady,
    /// Renew sessions with a 10s TTL, first alone and then alongside 64 other clients.
    Renew,
    /// Let many sessions, each holding a lock, expire simultaneously. Latency is measured on 64
    /// other clients.
    Expire,
    /// Memory per session, and the latency of 64 other clients.
    Sessions,
    /// Memory per connection, and the latency of 64 other clients.
    Connections,
    /// Memory per held lock, and the latency of 64 other clients.
    Held,
    /// Memory per waiter, and the latency of 64 other clients.
    Waiters,
    /// Kill all servers while locks are held. Latency is from their restart to the first grant.
    Restart,
    /// Latency of 64 clients while the servers snapshot many held locks and a lagging server
    /// installs a snapshot.
    Snapshot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Api {
    /// Session streams, as used by the Rust client.
    Session,
    /// One unary RPC per operation.
    Unary,
}

impl Workload {
    fn measures_throughput(self) -> bool {
        matches!(self, Self::Pairs | Self::Hot | Self::Shared | Self::Mixed | Self::Steady)
    }

    fn clients_by_default(self) -> &'static [u32] {
        match self {
            Workload::Floor => &[1, 3],
            Workload::Pairs | Workload::Hot | Workload::Shared | Workload::Mixed => &[1, 64, 256],
            Workload::Failover | Workload::Transfer => &[64],
            Workload::Steady => &[256],
            Workload::Renew | Workload::Expire | Workload::Sessions => &[10_000],
            Workload::Waiters => &[10_000],
            Workload::Connections => &[1_000],
            Workload::Held | Workload::Restart | Workload::Snapshot => &[100_000],
        }
    }
}

/// The spelling of `value` on the command line.
fn name(value: impl ValueEnum) -> String {
    value.to_possible_value().expect("no value is hidden").get_name().to_owned()
}

/// Runs the workload once for each number of clients, and prints the results.
pub fn execute(args: Args, target: Result<Target, Failure>) -> Result<(), Failure> {
    logging::start("error", LogFormat::Text)?;

    // `target` is an error if the connection flags are invalid. That error is reported later, once
    // the workload needs to connect.
    let are_named = target.as_ref().map_or(true, |target| target.is_named);
    let servers = args.local.unwrap_or(if are_named { 0 } else { 3 });
    check(&args, servers)?;

    if cfg!(debug_assertions) {
        print::aside(
            "warning: this debug build is several times slower than a release build; benchmark the binary from `cargo install`",
        );
    }
    // The `connections` workload needs more than the usual soft limit. If this fails, that workload
    // reports the error.
    let _ = raise_descriptors_max();

    let rows = crate::os::runtime::block_on(async {
        let mut signals = Signals::listen()?;
        tokio::select! {
            rows = measure(&args, servers, target) => rows,
            _ = signals.next_to_end() => Err(Failure::Other("interrupted".into())),
        }
    })?;
    if args.json { results::print_json(&rows) } else { results::print_table(&rows) }
}

fn check(args: &Args, servers: u32) -> Result<(), Failure> {
    use Workload::{
        Failover, Floor, Hot, Mixed, Pairs, Restart, Shared, Snapshot, Steady, Transfer,
    };
    let is = |workloads: &[Workload]| workloads.contains(&args.workload);
    let has_concurrent_clients = is(&[Pairs, Hot, Shared, Mixed, Steady, Failover, Transfer]);
    let has_too_many_clients = args.clients.iter().any(|&clients| clients > CLIENTS_MAX);

    let wrong = [
        (args.rate.is_some() && !is(&[Pairs]), "--rate applies only to the pairs workload"),
        (
            args.settings.is_some() && servers == 0,
            "--settings applies only to servers started by bench: use --local 1 or more",
        ),
        (
            args.api == Api::Unary && !is(&[Pairs, Steady]),
            "--api unary applies only to the pairs and steady workloads",
        ),
        (
            is(&[Failover]) && servers < 3,
            "the failover workload kills servers: use --local 3 or more",
        ),
        (
            is(&[Restart]) && servers == 0,
            "the restart workload kills servers: use --local 1 or more",
        ),
        (
            is(&[Snapshot]) && servers < 3,
            "the snapshot workload kills a server: use --local 3 or more",
        ),
        (
            has_concurrent_clients && has_too_many_clients,
            "--clients: must be at most 100000 for this workload",
        ),
        (
            is(&[Transfer]) && servers == 1,
            "the transfer workload needs more than one server: use --local 3 or more",
        ),
        (
            is(&[Floor]) && servers == 0,
            "the floor workload measures the local disk: omit --endpoints, --host, --port and --local 0",
        ),
    ];

    match wrong.into_iter().find(|(is_so, _)| *is_so) {
        Some((_, why)) => Err(Failure::Usage(why.to_owned())),
        None => Ok(()),
    }
}

async fn measure(
    args: &Args,
    servers: u32,
    target: Result<Target, Failure>,
) -> Result<Vec<Measurement>, Failure> {
    let counts = match (args.clients.is_empty(), args.rate) {
        // With --rate, the number of clients is not used, so one run is enough.
        (true, Some(_)) => &[1],
        (true, None) => args.workload.clients_by_default(),
        (false, _) => &args.clients[..],
    };
    if args.workload == Workload::Floor {
        return floor_rows(args, counts);
    }

    let target = target?;
    let mut bench = match servers {
        0 => Bench::of(target, None),
        servers => {
            let mut settings = Vec::new();
            if let Some(file) = &args.settings {
                settings.push(format!("--config={}", file.display()));
            }
            // Lower the snapshot threshold, so that a snapshot is nearly always in progress.
            if args.workload == Workload::Snapshot {
                settings.push("--snapshot-log-bytes=4MiB".to_owned());
            }

            let local = SpawnedCluster::start(servers as usize, &settings, &target).await?;
            Bench::of(local.target.clone(), Some(local))
        }
    };

    if bench.local.is_some() && args.workload.measures_throughput() {
        let _bar = Progress::endless("warming up");
        pairs::warm_up(&bench).await?;
    }

    let mut rows = Vec::new();
    for &clients in counts {
        rows.push(bench.run(args, clients as usize).await?);
    }

    if let Some(local) = bench.local {
        local.stop().await?;
    }
    Ok(rows)
}

fn floor_rows(args: &Args, counts: &[u32]) -> Result<Vec<Measurement>, Failure> {
    let directory = crate::os::scratch::ScratchDir::within(Path::new("."), "floor")?;
    let time = Duration::from_secs(args.secs);
    let measured = counts.iter().map(|&writers| {
        let _bar = Progress::begin(&format!("floor --clients {writers}"), time);
        let times = measure_fsyncs(directory.path(), writers as usize, time)?;
        let ops = times.len();
        let measured = Measured::new(times, ops, time);
        Ok(row(args, writers as usize, 0, measured, Cost::default(), [None, None]))
    });
    measured.collect()
}

fn measure_fsyncs(
    directory: &Path,
    writers: usize,
    time: Duration,
) -> Result<hdrhistogram::Histogram<u64>, Failure> {
    let failed =
        |error| Failure::Other(format!("cannot write to {}: {error}", directory.display()));
    fsync::measure_fsyncs(directory, writers, time).map_err(failed)
}

/// The cluster under load.
struct Bench {
    target: Target,
    addresses: Vec<String>,
    local: Option<SpawnedCluster>,
    clock: Arc<dyn Clock>,
}

impl Bench {
    fn of(target: Target, local: Option<SpawnedCluster>) -> Bench {
        Bench { addresses: target.endpoints.clone(), target, local, clock: SystemClock::shared() }
    }

    async fn run(&mut self, args: &Args, clients: usize) -> Result<Measurement, Failure> {
        let fsync_us = match &self.local {
            Some(local) => {
                let median = |writers| {
                    let times = measure_fsyncs(local.directory(), writers, FLOOR_TIME)?;
                    Ok::<_, Failure>(Some(times.value_at_quantile(0.5)))
                };
                [median(1)?, median(fsync::WRITERS)?]
            }
            None => [None, None],
        };

        let time = match args.workload {
            Workload::Steady => Duration::from_mins(args.mins),
            _ => Duration::from_secs(args.secs),
        };
        let title = format!("{} --clients {clients}", name(args.workload));

        let before = self.read().await;
        let measured = match args.workload {
            Workload::Failover | Workload::Transfer => {
                let _bar = Progress::endless(&title);
                failover::run(self, args, clients).await?
            }
            workload if workload.measures_throughput() => {
                let _bar = Progress::begin(&title, time);
                pairs::run(self, args, clients, time).await?
            }
            _ => {
                let _bar = Progress::endless(&title);
                scale::run(self, args, clients, time).await?
            }
        };

        let cost = self.read().await.since(&before);
        Ok(row(args, clients, self.addresses.len(), measured, cost, fsync_us))
    }

    /// The highest resident memory of any server, if it is known.
    fn rss(&self) -> Option<u64> {
        let pids = self.local.as_ref()?.pids();
        pids.into_iter().filter_map(|pid| Some(usage_of(pid)?.memory_bytes)).max()
    }

    async fn read(&self) -> CostReading {
        let pids = self.local.as_ref().map(SpawnedCluster::pids).unwrap_or_default();
        CostReading::take(&self.target, &pids).await
    }
}

fn row(
    args: &Args,
    clients: usize,
    servers: usize,
    Measured { times, ops, took, more }: Measured,
    cost: Cost,
    [flush_us, flush3_us]: [Option<u64>; 2],
) -> Measurement {
    let secs = took.as_secs_f64();
    let row = Measurement {
        workload: name(args.workload),
        clients,
        nodes: servers,
        api: name(args.api),
        secs,
        ops,
        per_s: ops as f64 / secs,
        flush_us,
        flush3_us,
        cost,
        more,
        ..Measurement::default()
    };
    row.timed(&times)
}

/// A progress bar on stderr, which indicatif shows only on a terminal. It advances automatically
/// and is cleared on drop.
struct Progress(ProgressBar);

impl Progress {
    fn begin(title: &str, time: Duration) -> Progress {
        let bar = Progress::new(
            title,
            "{msg} [{bar:40}] {elapsed}",
            ProgressBar::new(time.as_millis() as u64),
        );
        let moved = bar.0.clone();
        // Update the bar from a separate thread, so that it does not wake the event loop that is
        // being measured.
        std::thread::spawn(move || {
            while !moved.is_finished() {
                moved.set_position(moved.elapsed().as_millis() as u64);
                std::thread::sleep(PROGRESS);
            }
        });
        bar
    }

    fn endless(title: &str) -> Progress {
        let bar = Progress::new(title, "{spinner} {msg} {elapsed}", ProgressBar::new_spinner());
        bar.0.enable_steady_tick(PROGRESS);
        bar
    }

    fn new(title: &str, template: &str, bar: ProgressBar) -> Progress {
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        Progress(bar.with_style(style).with_message(title.to_owned()))
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
