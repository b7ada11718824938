//! `raftlock run NAME -- CMD…`: holds a lock while a command runs, and releases it only when all of the command's processes have
//! exited. `once` and `elect` share this code, and differ only in what happens afterwards: see [`AtEnd`].
//!
//! A second process, the watchdog, starts the command and terminates it with all its descendants (`watchdog.rs`, `tree.rs`). This
//! process holds the lock and decides when to terminate: if the lease cannot be renewed, the command gets SIGTERM, and then
//! SIGKILL before the lease expires (`plan.rs`). If this process is killed, stopped or stuck, the watchdog sends the SIGKILL by
//! itself.

mod capacity;
pub mod elect;
mod lock;
mod mode;
pub mod once;
mod plan;
mod reexec;
mod retention;
mod terminal;
mod tree;
mod watchdog;
#[cfg(test)]
mod year_simulation;

use std::ffi::OsString;
use std::io;
use std::process::{Command, ExitCode};
use std::time::Duration;

use raftlock::{DEFAULT_TTL, LockGuard, Mode, Revocation};
use tokio::time::Instant;

use self::lock::CommandLock;
use self::mode::PermitsArgs;
use self::plan::{Next, Plan};
use self::retention::Keep;
use self::terminal::Terminal;
use self::tree::Tree;
pub use self::watchdog::kill_with_parent;
use self::watchdog::{Message, Remaining, Reports, Watchdog};
use crate::args::env::{NAME, OWNER, TOKEN};
use crate::args::lease::LeaseArgs;
use crate::args::target::Target;
use crate::args::values;
use crate::os::signals::{self, SignalRequest, Signals};
use crate::output::failure::Failure;
use crate::output::logging::{self, LogFormat};
use crate::output::print;

/// How often the lease is checked. Sleeping until the deadline is not enough: timers stop while this machine is suspended, but
/// the lease keeps running out on the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Killed processes exit within milliseconds. A process that survives this long belongs to another user, or is stuck in the
/// kernel.
const KILLED_LIMIT: Duration = Duration::from_secs(2);

/// The exit code of a command that SIGKILL terminated.
const KILLED: i32 = 128 + libc::SIGKILL;

/// How often the command's processes are checked while they are being terminated.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After the command exits, its leftover processes have this long to exit before they get SIGTERM. For example, in `cmd | tee
/// log`, `tee` still has to write its last line.
const FINISH_LIMIT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "Examples:
  # Wait for the lock, then run a migration
  raftlock run migrate:db -- ./migrate.sh
  # Give up with exit code 75 if the lock is not free within 10 seconds
  raftlock run deploy:web --wait 10s -- ./deploy.sh production
  # Run on at most three hosts at a time
  raftlock run reindex --permits 1/3 -- ./reindex.sh";

/// Run a command while holding a lock.
///
/// Acquires the lock, runs CMD, and releases the lock when CMD exits. The lease is renewed automatically. If renewal fails or the lock
/// is revoked, `run` terminates CMD before the lease expires.
///
/// CMD receives the fencing token in RAFTLOCK_FENCING_TOKEN, the lock name in RAFTLOCK_NAME and the owner in RAFTLOCK_ID. Signals are
/// forwarded to CMD's process group. While waiting for the lock, `run` ignores SIGUSR1, SIGUSR2 and, unless it has a terminal, SIGHUP.
///
/// Processes that CMD leaves behind have one second to exit. `run` then terminates them, including daemons, and releases the lock, so
/// start daemons outside `run`. On Linux, `run` tracks all descendants of CMD; on other systems, only CMD's process group. `run`
/// cannot terminate another user's processes, and holds the lock until they exit: use `sudo raftlock run …` instead of `raftlock run …
/// -- sudo …`. Work that CMD starts elsewhere, such as through ssh, docker run or kubectl exec, can outlive the lock.
///
/// Exits with CMD's exit code, or with 75 if the lock was not acquired within --wait, 76 if the lock was lost, 126 if CMD could not be
/// started, 127 if CMD was not found, and 128+N if signal N terminated CMD.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    command: CommandArgs,
    /// Acquire the lock in shared (read) mode, which admits other shared holders.
    #[arg(long, conflicts_with = "permits")]
    shared: bool,
    #[command(flatten)]
    permits: PermitsArgs,
    /// Maximum time to wait for the lock. Within this time, `run` also retries while a quota is full. Default: wait indefinitely.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    wait: Option<Duration>,
}

pub fn execute(args: Args, target: Target) -> Result<ExitCode, Failure> {
    let mode = if args.shared { Mode::Shared } else { args.permits.mode() };
    hold_while(args.command, mode, args.wait, AtEnd::Release, target)
}

/// What happens after the command and all its descendants have exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtEnd {
    /// `run`: the lock is released.
    Release,
    /// `elect`: the lock is released. If it was lost instead, this process waits for it again.
    Rejoin,
    /// `once`: if the exit code is 0, the lock is marked done, so that other hosts skip the job. `Keep` says for how long.
    Finish(Keep),
}

/// The lock, and the command that runs while it is held.
#[derive(Debug, clap::Args)]
pub struct CommandArgs {
    #[command(flatten)]
    lease: LeaseArgs,
    /// Metadata to attach to the lock, such as addr=10.0.0.7:8080. Visible to other clients. At most 4 KiB in total. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::key_value)]
    metadata: Vec<(String, String)>,
    /// If the lock is lost or revoked, or a signal terminates CMD (exit code 129 to 192), keep the lock unavailable for at least this long,
    /// from 0s to 60s. This lets CMD's in-flight requests drain when the protected service does not check fencing tokens. Does not
    /// apply when CMD exits on its own, or when `elect` is told to stop.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = values::duration)]
    lock_delay: Duration,
    /// Grace period between SIGTERM and SIGKILL when terminating CMD or processes that CMD left behind. Shortened if the lease is
    /// about to expire. A SIGTERM sent to raftlock itself is forwarded to CMD, and is not followed by SIGKILL.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::duration)]
    kill_after: Duration,
    /// Command to run, and its arguments. Executed directly, without a shell.
    #[arg(value_name = "CMD", required = true, trailing_var_arg = true)]
    command: Vec<OsString>,
}

/// Waits for the lock, runs the command, and returns its exit code.
pub fn hold_while(
    args: CommandArgs,
    mode: Mode,
    wait: Option<Duration>,
    at_end: AtEnd,
    target: Target,
) -> Result<ExitCode, Failure> {
    signals::defer_reloads();
    logging::start(logging::HOLDER_FILTER, LogFormat::Text)?;
    let (program, arguments) = args.command.split_first().expect("CMD is a required argument");
    let mut command = Command::new(program);
    let owner = target.owner();
    command.args(arguments).env(NAME, &args.lease.resource).env(OWNER, &owner);
    tree::check_proc()?;
    // Forking is safe only with a single thread, so fork before the runtime and the SDK start theirs.
    let watchdog = Watchdog::fork(command).map_err(watchdog_failed)?;
    let watchdog_id = watchdog.id;
    mode::warn_of_ignored_variables(mode);
    let ttl = args.lease.ttl.unwrap_or(DEFAULT_TTL);
    let runtime = crate::os::runtime::runtime()?;
    let outcome = runtime.block_on(async {
        let mut signals = Signals::listen()?;
        let lock = CommandLock::new(&args, mode, ttl, wait, at_end, &target)?;
        // If the lock must be left to expire, the client is not closed below, because closing it would release the lock.
        let (outcome, stays_held) = run(&args, ttl, &lock, watchdog, &mut signals).await;
        let ended = match outcome {
            Err(loss @ (Failure::Lost(_) | Failure::NoLeader(_))) if at_end == AtEnd::Rejoin => {
                print::aside(format_args!("raftlock: {loss}; waiting for the lock again"));
                lock.outlast_outage(&mut signals).await.map(|signal| Ok(exit_code(128 + signal)))
            }
            outcome => Some(outcome),
        };
        if !stays_held {
            lock.close().await;
        }
        match ended {
            Some(outcome) => outcome,
            None => reexec::begin(&mut signals, watchdog_id).await,
        }
    });
    runtime.shutdown_background();
    outcome
}

/// Returns the outcome, and whether the lock was left to expire.
async fn run(
    args: &CommandArgs,
    ttl: Duration,
    lock: &CommandLock,
    watchdog: Watchdog,
    signals: &mut Signals,
) -> (Result<ExitCode, Failure>, bool) {
    // A signal drops the acquire, which withdraws the request.
    let acquired = tokio::select! {
        acquired = lock.acquire() => acquired,
        signal = signals.next_to_stop_service() => return (Ok(exit_code(128 + signal)), false),
    };
    let Ok(Some(guard)) = acquired else { return (acquired.map(|_| ExitCode::SUCCESS), false) };
    let outcome = hold(args, ttl, &guard, signals, watchdog).await;
    let asked_to_end = if lock.depends_on_signals() { signals.asked_to_end().await } else { None };
    if lock.stays_held(&outcome, asked_to_end) {
        // Dropping the guard would release the lock.
        std::mem::forget(guard);
        return (outcome, true);
    }
    let released = lock.release_or_mark_done(guard, outcome, asked_to_end);
    tokio::select! {
        // Poll `released` first, so that it sends its request even if a signal is pending. Otherwise a job that succeeded might
        // not be marked done.
        biased;
        outcome = released => (outcome, false),
        signal = signals.next_to_stop_service() => (Ok(exit_code(128 + signal)), false),
    }
}

async fn hold(
    args: &CommandArgs,
    ttl: Duration,
    guard: &LockGuard,
    signals: &mut Signals,
    mut watchdog: Watchdog,
) -> Result<ExitCode, Failure> {
    // Listen for SIGCHLD before the watchdog can exit, or its exit would be missed.
    signals.add_job_control_signals()?;
    let lost_before =
        || Failure::Lost(format!("the lock {} was lost before the command could start", guard.name()));
    let plan = Plan::new(ttl, args.kill_after);
    watchdog.kill_at(guard.remaining(), plan.watchdog_at());
    // This process may have been suspended (by SIGSTOP, for example) since the grant, so check the lease again.
    if !matches!(plan.next(guard.remaining()), Next::Run { .. }) {
        return Err(lost_before());
    }
    let reports = watchdog.reports().map_err(watchdog_failed)?;
    // The watchdog may have been killed during a long wait. No command is running then, so the lock can be released.
    if !matches!(watchdog.left(), Remaining::StillRunning) {
        return Err(watchdog_failed(io::Error::other("exited before it could start the command")));
    }
    watchdog.start(guard.token().get());
    let started = tokio::select! {
        started = reports.next() => started,
        _ = guard.lost() => None,
    };
    let group = match started {
        Some(Message::Started(group)) => group,
        Some(Message::NotStarted(error)) => {
            return Err(not_started(args, &io::Error::from_raw_os_error(error)));
        }
        // The watchdog was killed before it could report, and may already have started the command.
        None if !watchdog.has_killed() => return Err(watchdog_killed(guard.name())),
        _ => return Err(lost_before()),
    };
    let tree = Tree { watchdog: watchdog.id, group };
    let (terminal, kill_after) = (Terminal::of_stdin(), args.kill_after);
    let supervisor =
        Supervisor { guard, plan, tree, signals, terminal, watchdog, reports, kill_after, revoked: None };
    supervisor.run().await
}

/// The failure to report if the watchdog was killed, so that the command may still be running.
fn watchdog_killed(name: &str) -> Failure {
    Failure::NotReleased(format!(
        "the watchdog process was killed and the command may still be running, so the lock {name} is not released; it will be free \
         when its lease expires"
    ))
}

fn watchdog_failed(error: io::Error) -> Failure {
    Failure::Other(format!("watchdog process: {error}"))
}

fn not_started(args: &CommandArgs, error: &io::Error) -> Failure {
    let program = args.command[0].to_string_lossy();
    let mut text = format!("cannot start {program}: {error}");
    if args.command.len() == 1 && program.contains(' ') {
        text += "; the command runs without a shell: remove the quotes, or use sh -c '…'";
    }
    match error.kind() {
        io::ErrorKind::NotFound => Failure::CommandNotFound(text),
        _ => Failure::CommandNotStarted(text),
    }
}

/// Supervises a running command. Its invariants:
///
/// - All of the command's processes are killed before the lease expires.
/// - The lock is not released before all of them have exited.
struct Supervisor<'a> {
    guard: &'a LockGuard,
    plan: Plan,
    tree: Tree,
    signals: &'a mut Signals,
    terminal: Option<Terminal>,
    watchdog: Watchdog,
    reports: Reports,
    kill_after: Duration,
    /// Set if the lock was revoked.
    revoked: Option<Revocation>,
}

impl Supervisor<'_> {
    async fn run(mut self) -> Result<ExitCode, Failure> {
        let ended = self.wait_for_exit().await;
        // Determine whether the command exited within its lease, before doing anything slow.
        let held = self.guard.is_held();
        let patience = match ended {
            Some(_) => FINISH_LIMIT,
            None => {
                self.report_termination();
                Duration::ZERO
            }
        };
        let left = self.terminate_all(patience).await;
        if let Some(terminal) = self.terminal {
            terminal.take_back_from(self.tree.group);
        }
        let name = self.guard.name();
        match (ended, left) {
            (Some(code), Remaining::AllExited) if held => Ok(exit_code(code)),
            (_, Remaining::Unknown) => {
                // The watchdog was killed, so the command's descendants can no longer be tracked. Kill at least its process
                // group. Only Linux kills the command along with the watchdog, so elsewhere the command itself may still be
                // running.
                let _ = self.tree.signal_group(libc::SIGKILL);
                Err(watchdog_killed(name))
            }
            _ => Err(Failure::Lost(match &self.revoked {
                Some(why) => format!("the lock {name} was revoked by {why}"),
                None => format!("the lock {name} was lost while the command was running"),
            })),
        }
    }

    /// Waits until the command exits, and returns its exit code. Returns `None` if the command must be terminated now.
    async fn wait_for_exit(&mut self) -> Option<i32> {
        loop {
            let Next::Run { at_most } = self.plan.next(self.guard.remaining()) else { return None };
            self.watchdog.kill_at(self.guard.remaining(), self.plan.watchdog_at());
            tokio::select! {
                report = self.reports.next() => match report {
                    // This process was suspended and could not renew, so the watchdog killed the command before the lease
                    // expired.
                    Some(Message::Ended(KILLED)) | None if self.watchdog.has_killed() => return None,
                    Some(Message::Ended(code)) => return Some(code),
                    // The watchdog was killed, and the kernel killed the command.
                    None => return Some(KILLED),
                    Some(Message::Stopped) => self.suspended_by_terminal(),
                    Some(_) => {}
                },
                request = self.signals.next() => match request {
                    SignalRequest::Forward(signal) => self.forward(signal),
                    SignalRequest::Suspend => self.suspend(signals::stop_this_process),
                    SignalRequest::CheckChild => {}
                },
                _ = self.guard.lost() => {}
                why = self.guard.revoked() => {
                    self.revoked = Some(why);
                    return None;
                }
                () = tokio::time::sleep(at_most.min(POLL_INTERVAL)) => {}
            }
        }
    }

    /// Terminates all of the command's processes: sends SIGTERM after `patience`, and SIGKILL after `kill_after` or when the
    /// lease is about to expire. Keeps forwarding signals until no process is left.
    ///
    /// A process that survives SIGKILL may continue its work. So the lock stays held and renewed, and this function returns
    /// `StillRunning` only when the lock is lost.
    async fn terminate_all(&mut self, patience: Duration) -> Remaining {
        let (began, mut terminated, mut killed, mut has_warned) = (Instant::now(), None, None, false);
        loop {
            let left = self.watchdog.left();
            if left != Remaining::StillRunning {
                return left;
            }
            self.watchdog.kill_at(self.guard.remaining(), self.plan.watchdog_at());
            let is_time = self.plan.next(self.guard.remaining()) == Next::Kill;
            // Skip SIGTERM if SIGKILL is already due. The watchdog sends SIGCONT along with SIGTERM, so that a suspended command
            // can handle the signal. A command that was resumed now could run past the end of its lease.
            if terminated.is_none() && !is_time && began.elapsed() >= patience {
                if !patience.is_zero() {
                    self.report_leftovers();
                }
                self.watchdog.terminate();
                terminated = Some(Instant::now());
            }
            let is_time = is_time || terminated.is_some_and(|at| at.elapsed() >= self.kill_after);
            if killed.is_none() && is_time {
                self.watchdog.kill();
                killed = Some(Instant::now());
            }
            if killed.is_some_and(|at| at.elapsed() >= KILLED_LIMIT) {
                let held = self.guard.is_held();
                if !held || !has_warned {
                    self.report_unkillable(held);
                }
                if !held {
                    return left;
                }
                has_warned = true;
            }
            tokio::select! {
                request = self.signals.next() => if let SignalRequest::Forward(signal) = request {
                    self.forward(signal);
                },
                () = tokio::time::sleep(if has_warned { POLL_INTERVAL } else { EXIT_POLL_INTERVAL }) => {}
            }
        }
    }

    /// Sends a signal to the command's process group, as a shell does.
    fn forward(&self, signal: i32) {
        let sent = self.tree.signal_group(signal);
        if sent.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            print::aside(format_args!(
                "raftlock: signal {signal} did not reach the command, which runs as another user; the lock {} stays held \
                 until the command exits",
                self.guard.name()
            ));
        }
    }

    /// Handles the watchdog's report that the command was suspended. Ctrl-Z reaches only the command, which is in the foreground.
    /// This process must then suspend itself and the rest of its shell job, so that the shell shows its prompt again.
    ///
    /// `suspend` also causes such a report, which is read only after the command has resumed. So a report is ignored if the
    /// command is running.
    fn suspended_by_terminal(&mut self) {
        if self.terminal.is_some() && self.tree.is_command_stopped() {
            self.suspend(signals::suspend_job);
        }
    }

    /// Suspends the command's process group and then this process, so that the command never runs while the lease is unmonitored.
    /// `stop` suspends this process, and returns after SIGCONT. If the lease has nearly expired by then, the command is not
    /// resumed here, and `Supervisor::run` terminates it.
    fn suspend(&mut self, stop: fn()) {
        let _ = self.tree.signal_group(libc::SIGSTOP);
        if let Some(terminal) = self.terminal {
            terminal.take_back_from(self.tree.group);
        }
        stop();
        if !self.may_keep_running() {
            return;
        }
        // If the shell resumed this job in the foreground (`fg`), give the terminal back to the command.
        if let Some(terminal) = self.terminal.filter(|terminal| terminal.is_ours()) {
            terminal.give_to(self.tree.group);
        }
        let _ = self.tree.signal_group(libc::SIGCONT);
    }

    fn may_keep_running(&self) -> bool {
        matches!(self.plan.next(self.guard.remaining()), Next::Run { .. })
    }

    fn report_termination(&self) {
        let (name, left) = (self.guard.name(), print::brief(self.guard.remaining()));
        let what = match &self.revoked {
            Some(why) => format!("was revoked by {why}"),
            None => "could not be renewed".to_owned(),
        };
        print::aside(format_args!(
            "raftlock: the lock {name} {what}; terminating the command ({left} left on the lease)"
        ));
    }

    fn report_leftovers(&self) {
        print::aside(format_args!(
            "raftlock: the command left {} running; terminating leftover processes before releasing the lock",
            tree::names(&self.tree.living())
        ));
    }

    fn report_unkillable(&self, held: bool) {
        let (left, name) = (tree::names(&self.tree.living()), self.guard.name());
        let then = match held {
            true => format!("The lock {name} stays held until all processes exit"),
            false => format!("The lock {name} is lost, but the command may still be running"),
        };
        print::aside(format_args!(
            "raftlock: cannot kill {left}: owned by another user, or stuck in the kernel. {then}"
        ));
    }
}

fn exit_code(code: i32) -> ExitCode {
    // Every code fits in eight bits, including 128 + 64 for the highest signal.
    ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX))
}
