//! Manages the client processes of a chaos run: starts them, reads their reports, and acts as the
//! fenced resource that they write to. The reports form the *history*, which is checked for
//! violations such as two holders of one lock.
//!
//! In the history, a hold ends at the client's last successful check of its guard. So a process
//! that is paused, killed or not scheduled does not count as a holder beyond that check, and the
//! history checks need no special case for it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Child;
use tokio::task::JoinHandle;

use super::hosts::{CLIENT_PORT, Host};
use super::messages::{ClientReport, HarnessCommand, Line, now};
use super::servers::{initial_members, signal_process, within};
use raftlock_sim::history::{AcquireId, AcquireOutcome, ExtensionId, History, HoldId};
use raftlock_sim::tally::Tally;
use raftlock_sim::world::lock;

/// The number of locks that the clients contend for.
pub(crate) const LOCKS: usize = 4;

/// The timeout for the calm phase after the faults, in which every client must acquire every lock.
const CALM_LIMIT: Duration = Duration::from_secs(60);

/// The fraction of a client's reported remaining lease that the cluster must honor. The other 1%
/// allows for clock drift.
const GUARANTEED_FRACTION: f64 = 0.99;

/// The harness measures each client's clock rate. Between two checks of a guard, it compares how
/// much the reported lease shrank with how much real time passed. A sample is discarded if the two
/// differ by this many nanoseconds or more.
///
/// Checks are 10 ms apart, so a drift of 0.5% amounts to only 50 µs. A much larger difference comes
/// from a renewal, or from a thread that was descheduled between reading the two clocks. Small
/// delays of that kind do no harm: they lengthen one sample and shorten the next by the
/// same amount.
const OUTLIER_NS: i64 = 2_000_000;

/// How long a client may take to release everything and exit.
const CLOSE_LIMIT: Duration = Duration::from_secs(30);

/// All clients of a run.
pub(crate) struct Clients {
    seed: u64,
    /// The shortest lease that clients request.
    pub(crate) ttl: Duration,
    /// The longest delay of a write.
    pub(crate) write_time: Duration,
    /// Whether clients revoke each other's locks.
    pub(crate) revokes: bool,
    /// Whether clients kill themselves right after a run-once job finishes.
    pub(crate) ends: bool,
    /// All faults have ended.
    is_calm: bool,
    /// The `raftlock` binary, for clients that run CLI commands.
    binary: PathBuf,
    dir: PathBuf,
    /// The certificate directory of all clients.
    tls: Option<PathBuf>,
    clients: Vec<Process>,
    /// How many processes have been started. Gives each one its own name and seed.
    started: usize,
    seen: Arc<Seen>,
    /// Environment variables that override the defaults, by host.
    environment: BTreeMap<Host, Vec<(String, String)>>,
}

/// A running client process.
struct Process {
    host: Host,
    name: String,
    child: Child,
    input: Arc<Mutex<ChildStdin>>,
    listener: JoinHandle<()>,
}

/// Everything that the clients have reported.
struct Seen {
    history: History,
    /// The current time of the history: the timestamp of the report that is being processed.
    clock: Arc<AtomicU64>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tally: Tally,
    /// The acquires, by client name and call number.
    calls: BTreeMap<(String, u64), AcquireId>,
    /// The holds, by client name and hold number.
    holds: BTreeMap<(String, u64), Held>,
    resources: BTreeMap<String, u64>,
    kept: BTreeMap<String, u64>,
    served: BTreeSet<String>,
    unserved: Vec<String>,
    closed: BTreeSet<String>,
    paces: BTreeMap<String, Pace>,
    losses: Vec<String>,
    failures: Vec<String>,
}

struct Held {
    ids: Vec<HoldId>,
    /// The lease extensions that are not confirmed yet.
    extensions: Vec<ExtensionId>,
    /// When the client last checked the guard and still held it.
    believed: u64,
    /// The remaining lease at that check, in nanoseconds, if it was reported.
    left: Option<u64>,
    open: bool,
}

/// Measures a client's clock rate: the lease time that has elapsed on its own clock and in real
/// time, in nanoseconds.
#[derive(Clone, Copy, Default)]
struct Pace {
    own: i64,
    real: i64,
}

impl Pace {
    /// Adds the interval between two checks of one guard, unless it is an outlier (see
    /// [`OUTLIER_NS`]).
    fn add(&mut self, real: u64, left_before: u64, left: u64) {
        let (real, own) = (real as i64, left_before as i64 - left as i64);
        if (real - own).abs() < OUTLIER_NS {
            self.real += real;
            self.own += own;
        }
    }
}

impl Clients {
    /// Creates an empty set of clients.
    pub(crate) fn new(
        seed: u64,
        ttl: Duration,
        binary: &Path,
        dir: &Path,
        tls: Option<PathBuf>,
    ) -> Clients {
        let clock = Arc::new(AtomicU64::new(0));
        let read = clock.clone();
        let history =
            History::with_clock(move || Duration::from_nanos(read.load(Ordering::Relaxed)));
        let seen = Arc::new(Seen { history, clock, state: Mutex::default() });
        Clients {
            seed,
            ttl,
            write_time: Duration::from_millis(150),
            revokes: true,
            ends: false,
            is_calm: false,
            binary: binary.to_owned(),
            dir: dir.to_owned(),
            tls,
            clients: Vec::new(),
            started: 0,
            seen,
            environment: BTreeMap::new(),
        }
    }

    /// Starts a client on every host.
    pub(crate) fn begin(&mut self) -> anyhow::Result<()> {
        Host::clients().try_for_each(|host| self.add(host))
    }

    /// Sets environment variables for all later starts on this host.
    pub(crate) fn set_environment(&mut self, host: Host, environment: &[(&str, String)]) {
        let owned = environment.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        self.environment.insert(host, owned.collect());
    }

    /// Starts one more process on a host.
    pub(crate) fn add(&mut self, host: Host) -> anyhow::Result<()> {
        let number = self.started;
        self.started += 1;
        let name = format!("{}.{number}", host.name());
        let endpoints: Vec<String> =
            initial_members().map(|server| format!("{}:{CLIENT_PORT}", server.shared())).collect();
        let program = std::env::current_exe().context("the path of this binary")?;
        let mut command = host.command(program.to_str().context("the path is not UTF-8")?);
        command.args(["client", "--name", &name, "--endpoints", &endpoints.join(",")]);
        command.args(self.tls.iter().flat_map(|dir| [Path::new("--tls"), dir]));
        command.args(["--seed", &(self.seed ^ ((number as u64 + 1) << 32)).to_string()]);
        command.args([
            "--locks",
            &LOCKS.to_string(),
            "--ttl-ms",
            &self.ttl.as_millis().to_string(),
        ]);
        command.args(["--write-ms", &self.write_time.as_millis().to_string()]);
        command.arg("--binary").arg(&self.binary);
        command.args(self.revokes.then_some("--revokes"));
        command.args(self.ends.then_some("--ends"));
        command.envs(
            self.environment.get(&host).into_iter().flatten().map(|(name, value)| (name, value)),
        );
        let errors = std::fs::File::create(self.dir.join(format!("{name}.log")))?;
        // The child's stdin becomes a blocking pipe, so that any thread can write to it. Messages
        // are short, so writes return quickly.
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors).kill_on_drop(true);
        let mut child = command.spawn().context("ip, of iproute2")?;
        let input = child.stdin.take().expect("it is piped").into_owned_fd()?;
        let input = Arc::new(Mutex::new(ChildStdin::from(input)));
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        let (seen, client, responses) = (self.seen.clone(), name.clone(), input.clone());
        let listener = tokio::spawn(async move {
            let mut lines = output.lines();
            while let Ok(Some(line)) = lines.next_line().await {
                let line = serde_json::from_str(&line).expect("a client sends valid JSON");
                seen.record(&client, line, &responses);
            }
        });
        let client = Process { host, name, child, input, listener };
        if self.is_calm {
            client.tell(&HarnessCommand::Calm)?;
        }
        self.clients.push(client);
        Ok(())
    }

    /// The hosts whose clients are up.
    pub(crate) fn up(&self) -> Vec<Host> {
        self.clients.iter().map(|client| client.host).collect()
    }

    /// The process id of the client on a host.
    pub(crate) fn pid(&self, host: Host) -> anyhow::Result<u32> {
        self.client(host)?.child.id().context("the client is not running")
    }

    /// Freezes a client for some time with SIGSTOP and SIGCONT.
    pub(crate) async fn freeze(&self, host: Host, time: Duration) -> anyhow::Result<()> {
        let pid = self.pid(host)?;
        signal_process(pid, Signal::STOP)?;
        self.seen.count("clients frozen");
        tokio::time::sleep(time).await;
        signal_process(pid, Signal::CONT)
    }

    /// Kills a client with `kill -9`, and starts a new one on the same host.
    pub(crate) async fn kill(&mut self, host: Host) -> anyhow::Result<()> {
        let at = self
            .clients
            .iter()
            .position(|client| client.host == host)
            .context("the host has no client")?;
        self.clients[at].child.kill().await?;
        self.seen.count("clients killed");
        self.replace(at).await
    }

    /// Replaces a client whose process has exited.
    async fn replace(&mut self, at: usize) -> anyhow::Result<()> {
        let client = self.clients.remove(at);
        client.listener.await?;
        self.seen.died(&client.name);
        self.add(client.host)
    }

    fn client(&self, host: Host) -> anyhow::Result<&Process> {
        self.clients.iter().find(|client| client.host == host).context("the host has no client")
    }

    /// Makes a client acquire one more lock and hold it until it closes. Waits until the client has
    /// the lock.
    pub(crate) async fn keep(&self, host: Host, name: &str, ttl: Duration) -> anyhow::Result<()> {
        let client = self.client(host)?;
        client.tell(&HarnessCommand::Keep {
            name: name.to_owned(),
            ttl_ms: ttl.as_millis() as u64,
        })?;
        let kept = within(CALM_LIMIT, async || {
            lock(&self.seen.state).kept.contains_key(name).then_some(())
        });
        kept.await.with_context(|| format!("{} did not get {name} to keep", client.name))
    }

    /// The names and fencing tokens of the locks acquired with [`keep`](Self::keep).
    pub(crate) fn kept(&self) -> BTreeMap<String, u64> {
        lock(&self.seen.state).kept.clone()
    }

    /// Makes every client take every lock once, after all faults have ended.
    pub(crate) async fn calm(&mut self) -> anyhow::Result<()> {
        self.is_calm = true;
        // Sending fails if a client has just exited. Its replacement gets the command when
        // it starts.
        self.clients.iter().for_each(|client| drop(client.tell(&HarnessCommand::Calm)));
        let all_served = within(CALM_LIMIT, async || {
            if let Err(error) = self.check_alive().await {
                return Some(Err(error));
            }
            let state = lock(&self.seen.state);
            if !state.unserved.is_empty() {
                return Some(Err(anyhow!("liveness: {}", state.unserved.join("; "))));
            }
            self.clients.iter().all(|client| state.served.contains(&client.name)).then_some(Ok(()))
        });
        all_served.await.unwrap_or_else(|| {
            let state = lock(&self.seen.state);
            let missing = self.clients.iter().filter(|client| !state.served.contains(&client.name));
            let names: Vec<&str> = missing.map(|client| client.name.as_str()).collect();
            Err(anyhow!("liveness: not finished {CALM_LIMIT:?} after the faults ended: {names:?}"))
        })
    }

    /// Makes every client release its locks, close, and exit.
    pub(crate) async fn close(&mut self) -> anyhow::Result<()> {
        self.clients.iter().try_for_each(|client| client.tell(&HarnessCommand::Close))?;
        for mut client in std::mem::take(&mut self.clients) {
            let ended = tokio::time::timeout(CLOSE_LIMIT, client.child.wait()).await;
            let status = ended.with_context(|| format!("{} did not exit", client.name))??;
            client.listener.await?;
            ensure!(status.success(), "{} exited with {status}", client.name);
            ensure!(
                lock(&self.seen.state).closed.contains(&client.name),
                "{} did not close",
                client.name
            );
        }
        Ok(())
    }

    /// Runs every check that uses only what clients saw.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.seen.history.check().map_err(|violation| anyhow!("{violation}"))?;
        Ok(())
    }

    /// The recorded history, in the input format of `tests/sim/run history`.
    pub(crate) fn history(&self) -> String {
        self.seen.history.lines()
    }

    /// Checks durability (H10 in `tests/sim/README.md`): the cluster's `holders` include every hold
    /// that is still active in the history, with the same fencing token, and no hold that
    /// has ended.
    pub(crate) fn check_durable(&self, holders: &BTreeSet<(String, u64)>) -> anyhow::Result<()> {
        self.seen.history.check_durable(holders).map_err(|violation| anyhow!("{violation}"))?;
        Ok(())
    }

    /// Replaces the clients that killed themselves after a run-once job. Any other exit is
    /// an error.
    pub(crate) async fn check_alive(&mut self) -> anyhow::Result<()> {
        for host in self.up() {
            let at = self
                .clients
                .iter()
                .position(|client| client.host == host)
                .context("the client is not running")?;
            let client = &mut self.clients[at];
            let Some(status) = client.child.try_wait()? else { continue };
            let is_killed = status.signal() == Some(Signal::KILL.as_raw());
            ensure!(self.ends && is_killed, "{} exited unexpectedly: {status}", client.name);
            self.seen.count("clients that exited right after their work");
            self.replace(at).await?;
        }
        Ok(())
    }

    /// Guards that were lost so far, as the clients reported them.
    pub(crate) fn losses(&self) -> Vec<String> {
        lock(&self.seen.state).losses.clone()
    }

    /// The calls that have failed so far, excluding wait timeouts.
    pub(crate) fn failures(&self) -> Vec<String> {
        lock(&self.seen.state).failures.clone()
    }

    /// How much faster than real time the leases of a host's client run out: 0.005 is half
    /// a percent.
    pub(crate) fn pace(&self, host: Host) -> anyhow::Result<f64> {
        let name = &self.client(host)?.name;
        let state = lock(&self.seen.state);
        let pace = state.paces.get(name).with_context(|| format!("{name} held nothing"))?;
        Ok(pace.own as f64 / pace.real as f64 - 1.0)
    }

    /// The event counts of the run.
    pub(crate) fn tally(&self) -> Tally {
        let mut tally = lock(&self.seen.state).tally.clone();
        tally.add("unknown operations", self.seen.history.unknown() as u64);
        tally
    }
}

impl Process {
    fn tell(&self, what: &HarnessCommand) -> anyhow::Result<()> {
        tell(&self.input, what).with_context(|| format!("{} is gone", self.name))
    }
}

fn tell(input: &Mutex<ChildStdin>, what: &HarnessCommand) -> anyhow::Result<()> {
    let mut line = serde_json::to_vec(what)?;
    line.push(b'\n');
    Ok(lock(input).write_all(&line)?)
}

impl Seen {
    fn count(&self, what: &str) {
        lock(&self.state).tally.add(what, 1);
    }

    fn record(&self, client: &str, line: Line, responses: &Mutex<ChildStdin>) {
        let mut state = lock(&self.state);
        self.clock.store(line.at, Ordering::Relaxed);
        let key = |hold| (client.to_owned(), hold);
        match line.what {
            ClientReport::Asks { call, names } => {
                state.calls.insert(key(call), self.history.asks(client, &names));
            }
            ClientReport::Rejected { call, names, asked } => {
                state.tally.add("acquires rejected", 1);
                self.history.responded(state.calls[&key(call)], AcquireOutcome::Rejected);
                let asked = Duration::from_nanos(asked);
                names.iter().for_each(|name| self.history.rejected(client, name, None, asked));
            }
            ClientReport::Granted { call, hold, names, token, asked } => {
                state.tally.add("grants", 1);
                self.history.responded(state.calls[&key(call)], AcquireOutcome::Granted(token));
                let asked = Duration::from_nanos(asked);
                let grant = |name: &String| self.history.granted(client, name, token, asked);
                let ids = names.iter().map(grant).collect();
                state.holds.insert(
                    key(hold),
                    Held { ids, extensions: Vec::new(), believed: line.at, left: None, open: true },
                );
                if names[0].starts_with("kept-") {
                    state.kept.insert(names[0].clone(), token);
                }
            }
            ClientReport::Held { hold, left } => {
                let held = state.hold(key(hold));
                let since = line.at.saturating_sub(std::mem::replace(&mut held.believed, line.at));
                let before = held.left.replace(left);
                // Allow for the drift of the client's clock.
                let sure = Duration::from_nanos(left).mul_f64(GUARANTEED_FRACTION);
                held.ids.iter().for_each(|id| self.history.promised(*id, sure));
                if let Some(before) = before {
                    state.paces.entry(client.to_owned()).or_default().add(since, before, left);
                }
            }
            ClientReport::Extending { hold, ttl } => {
                let held = state.hold(key(hold));
                let extending =
                    |id: &HoldId| self.history.extending(*id, Duration::from_nanos(ttl));
                held.extensions.extend(held.ids.iter().map(extending));
            }
            ClientReport::Extended { hold } => {
                let extensions = std::mem::take(&mut state.hold(key(hold)).extensions);
                extensions.into_iter().for_each(|extension| self.history.extended(extension));
            }
            ClientReport::Releasing { hold } => self.end(state.hold(key(hold)), History::releasing),
            ClientReport::Released { hold } => {
                state.tally.add("releases confirmed", 1);
                let held = state.hold(key(hold));
                held.ids.iter().for_each(|id| self.history.released(*id));
            }
            ClientReport::Finished { hold, keep } => {
                state.tally.add("work finished", 1);
                let held = state.hold(key(hold));
                held.ids
                    .iter()
                    .for_each(|id| self.history.finished(*id, Duration::from_nanos(keep)));
            }
            ClientReport::FoundDone { call, name, token, asked } => {
                state.tally.add("locks found marked done", 1);
                self.history.responded(state.calls[&key(call)], AcquireOutcome::Rejected);
                self.history.found_done(client, &name, token, Duration::from_nanos(asked));
            }
            ClientReport::Withdrawn { call } => {
                self.history.responded(state.calls[&key(call)], AcquireOutcome::Rejected);
            }
            ClientReport::Revoking { token, immediate } => self.history.revoking(token, immediate),
            ClientReport::Counted { what } => state.tally.add(&what, 1),
            ClientReport::Lost { hold, why } => {
                state.tally.add("guards lost", 1);
                state.losses.push(format!("{client} {hold}: {why}"));
                self.end(state.hold(key(hold)), History::lost);
            }
            ClientReport::Failed { what, kind } => {
                state.tally.add(&format!("calls that ended with {kind}"), 1);
                if kind != "WaitTimeout" {
                    state.failures.push(format!("{client}: {what}"));
                }
            }
            ClientReport::Read { name, token, asked } => {
                state.tally.add("reads", 1);
                self.history.read(client, &name, token, Duration::from_nanos(asked));
            }
            ClientReport::Write { number, name, token } => {
                let highest = state.resources.entry(name.clone()).or_default();
                let accepted = token >= *highest;
                *highest = token.max(*highest);
                state
                    .tally
                    .add(if accepted { "writes accepted" } else { "stale writes rejected" }, 1);
                self.history.wrote(&name, client, token, accepted);
                drop(state);
                // Sending fails if the client has been killed meanwhile.
                let _ = tell(responses, &HarnessCommand::Wrote { number, accepted });
            }
            ClientReport::Served => drop(state.served.insert(client.to_owned())),
            ClientReport::Unserved { name } => {
                state.unserved.push(format!("{client} did not get {name}"))
            }
            ClientReport::Closed => drop(state.closed.insert(client.to_owned())),
        }
    }

    /// Ends a hold at the time of the last successful check.
    fn end(&self, held: &mut Held, how: fn(&History, HoldId)) {
        if std::mem::take(&mut held.open) {
            self.clock.store(held.believed, Ordering::Relaxed);
            held.ids.iter().for_each(|id| how(&self.history, *id));
        }
    }

    /// Ends all holds of a killed process in the history. The cluster frees its locks when their
    /// leases expire.
    fn died(&self, client: &str) {
        let mut state = lock(&self.state);
        let theirs = state.holds.iter_mut().filter(|((owner, _), _)| owner == client);
        theirs.for_each(|(_, held)| self.end(held, History::releasing));
        self.clock.store(now(), Ordering::Relaxed);
    }
}

impl State {
    fn hold(&mut self, key: (String, u64)) -> &mut Held {
        self.holds.get_mut(&key).expect("a hold begins with its grant")
    }
}
