//! Signal handling on Unix: shutdown, job control, and the signals that `raftlock run` forwards to
//! the user's command.
//!
//! In a container, this process may be PID 1, to which the kernel delivers only the signals that
//! have a handler.

use std::future::poll_fn;
use std::io::{self, IsTerminal};
use std::task::Poll;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output::failure::Failure;

/// Signals that `run` forwards to its command. Without a handler, each would terminate `run`, and
/// the lock would stay held until its lease expires. All other signals cannot be caught, or report
/// a fault in this process.
const FORWARDED: [i32; 11] = [
    libc::SIGTERM,
    libc::SIGINT,
    libc::SIGHUP,
    libc::SIGQUIT,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGALRM,
    libc::SIGVTALRM,
    libc::SIGPROF,
    libc::SIGIO,
    libc::SIGXCPU,
];

/// Signals that always request termination. In contrast, SIGHUP often requests a reload, and
/// SIGQUIT a thread dump.
const TERMINATING: [i32; 2] = [libc::SIGTERM, libc::SIGINT];

/// Signals that ask a service to reload its configuration or reopen its logs.
pub const RELOADING: [i32; 3] = [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2];

/// How long tokio may take to report a signal that has already been delivered.
const REPORT_LIMIT: Duration = Duration::from_millis(10);

/// What to do after a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalRequest {
    /// SIGCHLD: the state of a child changed.
    CheckChild,
    /// Forward this signal to the command.
    Forward(i32),
    /// SIGTSTP with a terminal: stop until SIGCONT.
    Suspend,
    /// SIGTSTP without a terminal: let the command decide whether to stop. Some services, such as
    /// Sidekiq, only stop taking new work.
    OfferSuspend,
    /// SIGCONT without a terminal: withdraw that offer.
    Resume,
    /// SIGWINCH under `elect`: pass it on to the command, if one is running.
    Resize,
    /// SIGTTIN or SIGTTOU: a process in this group was stopped for using the terminal.
    ReturnTerminal,
}

/// The signals that this process handles. Signals that were ignored at its start, as with `nohup`,
/// stay ignored, here and in the command.
pub struct Signals {
    streams: Vec<(SignalRequest, Signal)>,
    /// The last signal in [`TERMINATING`] that was received.
    ending: Option<i32>,
    /// With a controlling terminal, SIGHUP means that the terminal was closed.
    has_terminal: bool,
}

impl Signals {
    /// Listens for the signals in [`FORWARDED`], and for SIGTSTP if there is no terminal.
    pub fn listen() -> Result<Signals, Failure> {
        let mut signals = Signals {
            streams: Vec::new(),
            ending: None,
            has_terminal: std::fs::File::open("/dev/tty").is_ok(),
        };
        for number in FORWARDED {
            signals.add(number, SignalRequest::Forward(number))?;
        }
        // From the start, so that a reload does not freeze a standby.
        if !signals.has_terminal {
            signals.add(libc::SIGTSTP, SignalRequest::OfferSuspend)?;
        }

        mask_reloads(libc::SIG_UNBLOCK);
        Ok(signals)
    }

    /// Also listens for SIGCHLD, and for SIGTSTP with a terminal or SIGCONT without one. They matter
    /// once the command is running.
    pub fn add_job_control_signals(&mut self) -> Result<(), Failure> {
        self.add(libc::SIGCHLD, SignalRequest::CheckChild)?;
        if self.has_terminal {
            self.add(libc::SIGTSTP, SignalRequest::Suspend)
        } else {
            self.add(libc::SIGCONT, SignalRequest::Resume)
        }
    }

    /// Also listens for the signal `number`.
    pub fn add(&mut self, number: i32, request: SignalRequest) -> Result<(), Failure> {
        let failed =
            |error: io::Error| Failure::Other(format!("cannot install signal handlers: {error}"));
        if !is_ignored(number).map_err(failed)? {
            let stream = signal(SignalKind::from_raw(number)).map_err(failed)?;
            self.streams.push((request, stream));
        }
        Ok(())
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) -> SignalRequest {
        poll_fn(|cx| {
            for (request, stream) in &mut self.streams {
                if let Poll::Ready(Some(())) = stream.poll_recv(cx) {
                    if let SignalRequest::Forward(signal) = *request
                        && TERMINATING.contains(&signal)
                    {
                        self.ending = Some(signal);
                    }
                    return Poll::Ready(*request);
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for the next signal in [`FORWARDED`]. Use this while no command is running, when such
    /// a signal should terminate this process instead of being forwarded. Cancel safe.
    pub async fn next_to_end(&mut self) -> i32 {
        loop {
            if let SignalRequest::Forward(signal) = self.next().await {
                return signal;
            }
        }
    }

    /// Like [`next_to_end`](Self::next_to_end), but skips reload signals: a command that has not
    /// started has nothing to reload. Cancel safe.
    pub async fn next_to_stop_service(&mut self) -> i32 {
        loop {
            let signal = self.next_to_end().await;
            if !RELOADING.contains(&signal) || (signal == libc::SIGHUP && self.has_terminal) {
                return signal;
            }
        }
    }

    /// The signals that have already been delivered.
    pub async fn pending(&mut self) -> Vec<SignalRequest> {
        let mut pending = Vec::new();
        let all = async {
            loop {
                pending.push(self.next().await);
            }
        };
        let _ = tokio::time::timeout(REPORT_LIMIT, all).await;
        pending
    }

    /// Counts a Ctrl-C that only the command got as a termination signal.
    pub fn note_ctrl_c(&mut self) {
        self.ending = Some(libc::SIGINT);
    }

    /// The last termination signal that has been reported so far.
    pub fn ending(&self) -> Option<i32> {
        self.ending
    }

    /// The last termination signal received. Waits briefly first: a service manager signals all
    /// processes of a service together, so this process may notice its command's exit before its
    /// own signal.
    pub async fn asked_to_end(&mut self) -> Option<i32> {
        self.pending().await;
        self.ending
    }

    /// Makes termination signals terminate this process again. Returns the last such signal that
    /// was already received.
    pub async fn end_by_default(&mut self) -> Option<i32> {
        for (request, _) in &self.streams {
            if let SignalRequest::Forward(signal) = *request
                && TERMINATING.contains(&signal)
            {
                end_on(signal);
            }
        }
        self.asked_to_end().await
    }
}

/// The signals that shut down a server: SIGTERM, SIGINT, and SIGHUP from a closed terminal. Without
/// a terminal, SIGHUP is ignored: tools send it after renewing certificates, which the server
/// reloads automatically.
pub struct Stops {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
    has_terminal: bool,
}

impl Stops {
    pub fn listen() -> Result<Stops, Failure> {
        let listen = |kind| {
            signal(kind)
                .map_err(|error| Failure::Other(format!("cannot install signal handlers: {error}")))
        };
        Ok(Stops {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hang_up: listen(SignalKind::hangup())?,
            has_terminal: std::io::stderr().is_terminal(),
        })
    }

    /// Waits for the next signal. Cancel safe.
    pub async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
            _ = self.hang_up.recv(), if self.has_terminal => {}
        }
    }
}

/// Blocks the signals in [`RELOADING`], so that they cannot terminate this process before
/// [`Signals::listen`] has installed their handlers. They stay blocked across an `exec`.
pub fn defer_reloads() {
    mask_reloads(libc::SIG_BLOCK);
}

/// Undoes [`defer_reloads`] in the signal mask of a command.
pub fn allow_reloads(mask: &mut libc::sigset_t) {
    for signal in RELOADING {
        // SAFETY: changes only the initialized set.
        unsafe { libc::sigdelset(mask, signal) };
    }
}

fn mask_reloads(how: i32) {
    // SAFETY: the set is initialized before it is read, and outlives the calls.
    unsafe {
        let mut reloads: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&raw mut reloads);
        for signal in RELOADING {
            libc::sigaddset(&raw mut reloads, signal);
        }
        libc::pthread_sigmask(how, &raw const reloads, std::ptr::null_mut());
    }
}

/// Whether this process is PID 1 in its namespace.
pub fn is_pid_1() -> bool {
    std::process::id() == 1
}

/// Makes the usual signals terminate this process even if it is PID 1. For subcommands that install
/// no signal handlers.
pub fn end_on_signals() {
    if is_pid_1() {
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT] {
            if !is_ignored(signal).unwrap_or(true) {
                end_on(signal);
            }
        }
    }
}

/// Terminates this process with `signal`. PID 1 exits with 128 + `signal` instead.
pub fn die_of(signal: i32) {
    end_on(signal);
    // SAFETY: `raise` takes no pointers.
    unsafe { libc::raise(signal) };
}

/// Makes `signal` terminate this process.
fn end_on(signal: i32) {
    extern "C" fn end(signal: i32) {
        // SAFETY: `_exit` is async-signal-safe.
        unsafe { libc::_exit(128 + signal) }
    }
    let action =
        if is_pid_1() { end as extern "C" fn(i32) as libc::sighandler_t } else { libc::SIG_DFL };
    // SAFETY: sets a handler that makes one system call, or the default action.
    unsafe { libc::signal(signal, action) };
}

pub fn is_ignored(number: i32) -> io::Result<bool> {
    // SIGCHLD must never stay ignored, because the kernel would discard the command's exit status.
    if number == libc::SIGCHLD {
        return Ok(false);
    }

    // SAFETY: all zeros is a valid `sigaction`, a struct of integers and an optional
    // function pointer.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    // SAFETY: with a null second argument, the call only reads the current action. `action`
    // outlives the call.
    match unsafe { libc::sigaction(number, std::ptr::null(), &raw mut action) } {
        0 => Ok(action.sa_sigaction == libc::SIG_IGN),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Suspends this process, including the thread that renews its lease. Returns after SIGCONT.
pub fn stop_this_process() {
    // SAFETY: `raise` takes no pointers. The signal is delivered before the call returns, and stops
    // all threads.
    unsafe { libc::raise(libc::SIGSTOP) };
}

/// Stops this process's whole job with `signal`. Returns after SIGCONT. Returns immediately if no
/// shell could resume the job, because the kernel does not stop an orphaned process group.
pub fn suspend_job(signal: i32) {
    // SAFETY: as in `is_ignored`.
    let mut default: libc::sigaction = unsafe { std::mem::zeroed() };
    default.sa_sigaction = libc::SIG_DFL;
    // SAFETY: as in `is_ignored`.
    let mut before: libc::sigaction = unsafe { std::mem::zeroed() };

    // SAFETY: both structs outlive the calls. The signal has its default action between the two
    // calls of `sigaction`, and the old handler afterwards.
    unsafe {
        libc::sigaction(signal, &raw const default, &raw mut before);
        libc::kill(0, signal);
        // Keep the default action until the signal has taken effect, which takes a moment if
        // another thread receives it.
        std::thread::sleep(Duration::from_millis(10));
        libc::sigaction(signal, &raw const before, std::ptr::null_mut());
    }
}
