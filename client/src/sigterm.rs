//! What SIGTERM does to a program that holds locks.

use std::sync::{Arc, OnceLock};

use tokio_util::sync::CancellationToken;

use crate::error::Error;

/// A signal within this time after the first one is a repeat of it: a tool that stops a group of processes often signals each of them twice.
#[cfg(unix)]
const REPEATED_SIGNAL_WINDOW: std::time::Duration = std::time::Duration::from_secs(1);

static STOP: OnceLock<Result<CancellationToken, Error>> = OnceLock::new();

tokio::task_local! {
    static UNDER_LOCK: ();
}

pub(crate) fn is_handled() -> bool {
    STOP.get().is_some()
}

/// Marks the work of a lock, whose end the process waits for after the signal.
pub(crate) fn under_lock<F: Future>(work: F) -> impl Future<Output = F::Output> {
    UNDER_LOCK.scope((), work)
}

/// What ends a wait that is polled by such work. It would otherwise wait for a lock that it never gets, and keep its own for ever.
pub(crate) fn stop_of_inner_wait() -> Option<CancellationToken> {
    let stop = STOP.get()?.as_ref().ok()?;
    UNDER_LOCK.try_with(|()| stop.clone()).ok()
}

/// Lets SIGTERM end this program in order. Without this, the signal ends it at once, and its locks stay held until their TTL is over. systemd
/// and Kubernetes send it when they stop or update a service.
///
/// After the signal:
///
/// - The returned token is cancelled. **Work that does not end by itself needs it**, such as that of a leader.
/// - No client of this process takes new locks, as if others had them all. Inside the work of `lead`, `once`, `with_lock` or `run`, the wait
///   for another lock ends with [`Error::Stopped`]. A wait elsewhere, also in a task that the work has spawned, needs the token as its
///   [`until`](crate::LockBuilder::until) if a held lock depends on it.
/// - Each lock is held until its work has ended or was dropped, and is then free at once.
/// - When the last lock is given back, the signal ends the program. So clean up inside the work. A second signal
///   does that at once, if it comes more than a second later.
///
/// ```standalone_crate
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let mut cluster = raftlock_testing::Cluster::start(1).await; let client = cluster.connect().await;
/// # use signal_hook::{consts::SIGTERM, low_level};
/// # async fn schedule() { low_level::raise(SIGTERM).unwrap(); std::future::pending().await }
/// let stop = raftlock::stop_on_sigterm()?;
/// # let _keeps_the_test_alive = client.lock("other").await?;
/// client.lock("scheduler").lead(async |_| stop.run_until_cancelled(schedule()).await).await?;
/// # assert!(client.get("scheduler").await?.is_free());
/// # // Without a return, after which the signal would end the test.
/// # cluster.kill(0).await; drop(cluster); low_level::exit(0)
/// # }
/// ```
///
/// Call it once, before the first lock. It is for programs that leave SIGTERM alone. A web server, which must also answer its last requests,
/// handles the signal itself, and gives its locks an [`until`](crate::LockBuilder::until): see `examples/service` in the repository.
///
/// On Windows, which has no such signal, the token is never cancelled.
///
/// # Errors
///
/// [`Error::System`] if the operating system refuses the signal handler or a thread.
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

    use crate::exit::{EndStage, PAUSE, have_all_done, wait_for_releases};

    /// Ends this process as the signal does without a handler.
    fn end() {
        if std::process::id() == 1 {
            // The kernel ends the first process of a container by no signal that it sends to itself.
            low_level::exit(128 + SIGTERM);
        }
        let _ = low_level::emulate_default_handler(SIGTERM);
    }

    // Until the thread runs, and in a forked process, which has no such thread, the signal has its usual effect.
    let (process, ends_at_once) = (std::process::id(), Arc::new(AtomicBool::new(true)));
    let at_once = ends_at_once.clone();
    let handler = move || {
        if at_once.load(Ordering::Relaxed) || std::process::id() != process {
            end();
        }
    };
    // SAFETY: the handler makes only calls that a signal handler may make.
    unsafe { low_level::register(SIGTERM, handler) }?;
    let mut signals = Signals::new([SIGTERM])?;
    let stop = CancellationToken::new();
    let stopped = stop.clone();
    std::thread::Builder::new().name("raftlock-sigterm".into()).spawn({
        let ends_at_once = ends_at_once.clone();
        move || {
            signals.forever().next();
            let mut waited = Duration::ZERO;
            // The clients first: nobody who sees the token may get another lock.
            let mut is_done = have_all_done(EndStage::Work);
            stopped.cancel();
            // As long as the work takes: whoever sent the signal knows how long that may be, and ends the program then.
            while !is_done {
                std::thread::sleep(PAUSE);
                waited += PAUSE;
                ends_at_once.store(waited > REPEATED_SIGNAL_WINDOW, Ordering::Relaxed);
                is_done = have_all_done(EndStage::Work);
            }
            wait_for_releases();
            end();
        }
    })?;
    ends_at_once.store(false, Ordering::Relaxed);
    Ok(stop)
}
