//! `raftlock hold NAME…`: holds locks for the parent process, until stdin is closed or
//! receives input.
//!
//! This is for applications in a language without an SDK. They only need to start a child process
//! with two pipes, and read JSON lines.

use std::future::Future;
use std::io::{ErrorKind, IsTerminal, Read};
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use raftlock::{Client, GuardState, LockGuard};
use serde_json::json;
use tokio::sync::oneshot;

use crate::args::lease::HoldArgs;
use crate::args::target::Target;
use crate::args::values;
use crate::os::signals::{self, Signals};
use crate::output::failure::Failure;
use crate::output::print;

/// How long closing the client may take after the lock was released or lost. Short, because the
/// servers may be unreachable.
const CLOSE_LIMIT: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  # Hold a lock until you press Enter
  raftlock hold job-123
  # Acquire two locks atomically, waiting up to a minute
  raftlock hold account-1 account-2 --wait 1m --ttl 10s";

/// Hold locks for another program until stdin closes.
///
/// Use this command from languages that have no RaftLock client. Start `raftlock hold` as a child
/// process, keep its stdin open, and read JSON lines from its stdout. It renews the locks
/// automatically.
///
/// Once the locks are acquired, it prints a line such as
/// `{"names":["job"],"token":"1884848070328321"}` with the fencing token. To release the locks,
/// close its stdin or write a line to it. If your program dies, the operating system closes the
/// pipe, which also releases them.
///
/// If the locks are lost, it prints `{"lost":"…"}` and exits with 76. Treat the locks as lost too
/// if it exits without printing that line. If they are revoked, it prints
/// `{"remaining_ms":…,"revoked":"…"}`: finish your work within that time, then close stdin.
///
/// Processes that your program forks without calling exec inherit the pipe, which then stays open
/// until the last of them exits.
///
/// Terminals and systemd send signals to all of a program's processes, and your program may keep
/// working after a signal. `hold` therefore ignores SIGINT, SIGTERM and SIGHUP, unless its stdin is
/// a terminal or it runs as PID 1 in a container.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock names. Multiple locks are acquired atomically: all or none.
    #[arg(value_name = "NAME", required = true)]
    resources: Vec<String>,
    /// Lease duration, from 1s to 24h.
    ///
    /// This is how long the locks stay held if this machine fails. Use at least 5s, or the locks
    /// may be lost during a leader failover.
    #[arg(
        long,
        value_name = "TIME",
        default_value = "30s",
        value_parser = values::ttl,
        allow_negative_numbers = true
    )]
    ttl: Duration,
    /// How long to wait for the locks. Default: until they are acquired or stdin closes.
    #[arg(long, value_name = "TIME", value_parser = values::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    hold: HoldArgs,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    #[cfg(unix)]
    reject_null_stdin()?;
    let asked_to_end = asked_to_end()?.boxed_local().shared();
    let client = target.client().owner(target.owner()).default_ttl(args.ttl).lazy()?;

    let mut acquiring = client.lock_all(&args.resources);
    acquiring = match args.hold.permits {
        Some((permits, capacity)) => acquiring.permits(permits, capacity),
        None if args.hold.shared => acquiring.shared(),
        None => acquiring,
    };
    for (key, value) in args.hold.metadata {
        acquiring = acquiring.metadata(key, value);
    }
    if let Some(wait) = args.wait {
        acquiring = acquiring.wait(wait);
    }

    let acquired = tokio::select! {
        acquired = acquiring.clone() => acquired,
        // Stdin closed or received input before the grant, as with `echo |`. Try once more
        // without waiting, so that the command still succeeds if the locks are free.
        () = asked_to_end.clone() => acquiring.wait(Duration::ZERO).await,
    };

    let outcome = match acquired {
        Ok(guard) => hold(guard, asked_to_end).await,
        Err(error) => Err(error.into()),
    };
    close(&client).await;
    outcome
}

/// Prints the grant, and any later revocation or loss. Releases the locks when `asked_to_end`
/// completes. A closed stdout needs no handling: if the parent has exited, stdin is closed too.
async fn hold(
    guard: LockGuard,
    asked_to_end: impl Future<Output = ()> + Clone,
) -> Result<(), Failure> {
    // The fencing token is a string, because JavaScript may round a number of this size.
    print::line(json!({ "token": guard.token().to_string(), "names": guard.names() }))?;

    let mut revoked = pin!(guard.revoked());
    let mut is_revoked = false;
    loop {
        tokio::select! {
            () = asked_to_end.clone() => break,
            _ = guard.lost() => break,
            why = &mut revoked, if !is_revoked => {
                let left = u64::try_from(guard.remaining().as_millis()).unwrap_or(u64::MAX);
                print::line(json!({ "revoked": why.to_string(), "remaining_ms": left }))?;
                is_revoked = true;
            }
        }
    }

    // Check again: if this process was paused, the lease may have expired before stdin closed.
    if let GuardState::Lost(reason) = guard.state() {
        print::line(json!({ "lost": reason.to_string() }))?;
        return Err(Failure::Lost(format!("lost lock {}: {reason}", guard.name())));
    }

    release(guard).await;
    Ok(())
}

/// Releases a lock, if it is still held. Only prints a warning if no server responds.
pub async fn release(guard: LockGuard) {
    let name = guard.name().to_owned();
    if guard.is_held()
        && let Err(error) = guard.release().await
    {
        print::aside(format_args!(
            "raftlock: could not release {name}, so it may stay held until its lease expires: {error}"
        ));
    }
}

/// Closes a client, waiting at most [`CLOSE_LIMIT`].
pub async fn close(client: &Client) {
    let _ = tokio::time::timeout(CLOSE_LIMIT, client.close()).await;
}

/// Returns a future that completes when stdin is closed or receives input.
///
/// Signals are normally ignored. The parent application often gets the same signal, and still needs
/// the locks while it shuts down.
fn asked_to_end() -> Result<impl Future<Output = ()>, Failure> {
    let mut signals = Signals::listen()?;
    // On a terminal, or as PID 1 of a container, there is no parent application, so a signal does
    // release the locks.
    let ends_on_signals = std::io::stdin().is_terminal() || signals::is_pid_1();

    let (sender, ended) = oneshot::channel();
    std::thread::spawn(move || {
        read_something();
        let _ = sender.send(());
    });

    Ok(async move {
        let mut ended = pin!(ended);
        loop {
            tokio::select! {
                _ = &mut ended => return,
                _ = signals.next() => if ends_on_signals { return },
            }
        }
    })
}

/// With /dev/null as its stdin, `hold` would print a fencing token and release the locks at once. A
/// script's background jobs get that stdin, and by default so does a child process in Go.
#[cfg(unix)]
fn reject_null_stdin() -> Result<(), Failure> {
    use std::os::unix::fs::MetadataExt as _;
    let device = |path| std::fs::metadata(path).map(|file| file.rdev()).ok();
    if device("/dev/stdin").is_some_and(|stdin| Some(stdin) == device("/dev/null")) {
        return Err(Failure::Usage(
            "stdin is /dev/null, but `hold` keeps its locks only while stdin is open; give it a pipe, or in a script, use `raftlock run NAME -- CMD`".to_owned(),
        ));
    }
    Ok(())
}

/// Blocks until stdin is closed or receives input.
fn read_something() {
    let mut stdin = std::io::stdin().lock();
    loop {
        match stdin.read(&mut [0; 1024]) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // The parent process may share the pipe, and may have made it non-blocking.
            #[cfg(unix)]
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                use rustix::event::{PollFd, PollFlags, poll};
                let mut readable = [PollFd::new(&stdin, PollFlags::IN)];
                let _ = poll(&mut readable, None);
            }
            _ => return,
        }
    }
}
