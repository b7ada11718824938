//! Graceful shutdown on SIGTERM for applications that hold locks.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

use crate::enclosing;
use crate::error::Error;

/// A second signal within this time is ignored as a duplicate, because tools that stop a process
/// group often signal each process twice.
#[cfg(unix)]
const DUPLICATE_SIGNAL_WINDOW: std::time::Duration = std::time::Duration::from_secs(1);

static STOP: OnceLock<Result<CancellationToken, Error>> = OnceLock::new();

pub(crate) fn is_handled() -> bool {
    STOP.get().is_some()
}

/// Returns the SIGTERM cancellation token if the caller is running under a lock. No locks are
/// acquired after the signal, so a nested acquire must be canceled, or it would wait forever while
/// holding the outer lock.
pub(crate) fn stop_of_inner_wait() -> Option<CancellationToken> {
    let stop = STOP.get()?.as_ref().ok()?;
    enclosing::is_in_block().then(|| stop.clone())
}

/// Enables graceful shutdown on SIGTERM, which systemd and Kubernetes send to stop or update a
/// service. Without this, SIGTERM terminates the process immediately, and its locks stay held until
/// their leases expire.
///
/// When the signal arrives:
///
/// - The returned cancellation token fires. **Work that runs indefinitely, such as a leader's, must
///   observe it.**
/// - Clients in this process stop acquiring locks. Inside the work passed to `lead`, `once`,
///   `every`, `with_lock` or `run`, an acquire or `try_acquire` fails with [`Error::Stopped`].
/// - Anywhere else, it does not return, except with `Stopped` at its wait timeout. An earlier error
///   could end `main`, and with it the work that is still finishing. If the calling task holds a
///   guard, polls other work, or is awaited by such work, pass the cancellation token to
///   [`until`](crate::LockBuilder::until). The client warns if an acquire is still waiting after
///   5 s.
/// - Each lock stays held until its work completes or is dropped, and is then released immediately.
///   During an outage, `once` and `every` keep trying to set their done mark until the
///   lease expires.
/// - Once the last lock is released, the signal terminates the process, so do your cleanup inside
///   the work. A second SIGTERM, more than a second after the first, terminates the process
///   immediately.
///
/// ```standalone_crate
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut cluster = raftlock_testing::Cluster::start(1).await;
/// # let client = cluster.connect().await;
/// # use signal_hook::{consts::SIGTERM, low_level};
/// # async fn schedule() { low_level::raise(SIGTERM).unwrap(); std::future::pending().await }
/// let stop = raftlock::stop_on_sigterm()?;
/// # let _keeps_the_test_alive = client.lock("other").await?;
/// client.lock("scheduler").lead(async |_| stop.run_until_cancelled(schedule()).await).await?;
/// # assert!(client.get("scheduler").await?.is_free());
/// # // Exit directly, because returning would release the last lock and let the signal terminate
/// # // the test.
/// # cluster.kill(0).await; drop(cluster); low_level::exit(0)
/// # }
/// ```
///
/// Call this once, before acquiring any lock, and only if your application does not handle SIGTERM
/// itself. A web server that must drain its requests should handle the signal and cancel its waits
/// with [`until`](crate::LockBuilder::until); see `examples/service` in the repository.
///
/// Windows has no SIGTERM, so the cancellation token never fires there.
///
/// # Errors
///
/// [`Error::System`] if the signal handler cannot be installed or its thread cannot be started.
pub fn stop_on_sigterm() -> Result<CancellationToken, Error> {
    STOP.get_or_init(|| listen().map_err(|error| Error::System(Arc::new(error)))).clone()
}

#[cfg(not(unix))]
fn listen() -> std::io::Result<CancellationToken> {
    Ok(CancellationToken::new())
}

#[cfg(unix)]
fn listen() -> std::io::Result<CancellationToken> {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use signal_hook::consts::SIGTERM;
    use signal_hook::iterator::Signals;
    use signal_hook::low_level;

    use crate::system::exit::{EndStage, PAUSE, have_all_done, wait_for_releases};

    /// Terminates the process as an unhandled SIGTERM would.
    fn end() {
        if std::process::id() == 1 {
            // PID 1 in a container cannot terminate itself with a signal, because the kernel
            // ignores the signal.
            low_level::exit(128 + SIGTERM);
        }
        let _ = low_level::emulate_default_handler(SIGTERM);
    }

    // The signal keeps its default effect until the signal thread has started, and in a forked
    // child, which lacks that thread.
    let process = std::process::id();
    let exits_immediately = Arc::new(AtomicBool::new(true));
    let is_immediate = exits_immediately.clone();
    let handler = move || {
        if is_immediate.load(Ordering::Relaxed) || std::process::id() != process {
            end();
        }
    };
    // SAFETY: the handler calls only async-signal-safe functions.
    unsafe { low_level::register(SIGTERM, handler) }?;

    let mut signals = Signals::new([SIGTERM])?;
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    std::thread::Builder::new().name("raftlock-sigterm".into()).spawn({
        let exits_immediately = exits_immediately.clone();
        move || {
            signals.forever().next();

            let mut waited = Duration::ZERO;
            // Notify the clients first, so that no task can acquire a lock after seeing the
            // cancellation token fire.
            let mut is_done = have_all_done(EndStage::Work);
            stopped.cancel();

            // There is no timeout, because the supervisor that sent the signal kills the process
            // after its own grace period.
            while !is_done {
                std::thread::sleep(PAUSE);
                waited += PAUSE;
                exits_immediately.store(waited > DUPLICATE_SIGNAL_WINDOW, Ordering::Relaxed);
                is_done = have_all_done(EndStage::Work);
            }

            wait_for_releases();
            end();
        }
    })?;

    exits_immediately.store(false, Ordering::Relaxed);
    Ok(stop)
}
