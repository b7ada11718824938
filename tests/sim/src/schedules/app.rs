//! A simulated application for the SDK tests. It acquires a few locks, and disposes of each guard
//! in a randomly chosen way.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, Error, LockGuard};

use crate::history::{AcquireOutcome, History, HoldId};
use crate::tally::Tally;
use crate::world::lock;

/// The ranges that TTLs are drawn from. Most are short, but one exceeds 10 s to cover a special
/// case. A client that waited for a lock must confirm the grant within 10 s, to show that it is
/// still alive. Otherwise the leader frees the lock before its TTL is over.
const TTL_MS: [std::ops::Range<u64>; 4] =
    [1_000..4_000, 1_000..4_000, 1_000..4_000, 11_000..15_000];

/// The longest TTL that an application uses.
pub(super) const TTL_MAX: Duration = Duration::from_millis(TTL_MS[3].end);

/// If a guard is released with less time than this left, its lease may expire before the release
/// is sent.
const LAST_MOMENT: Duration = Duration::from_millis(20);

/// How long a lock stays *marked done* after `finish`. The mark says that the lock's job has run,
/// and makes acquires fail. The period is short, so that other clients can soon acquire the
/// lock again.
const KEEP: Duration = Duration::from_secs(1);

/// The counter of acquires that found the lock marked done.
pub(super) const FOUND_DONE: &str = "locks found marked done";

/// The counter of guards that were released with less than [`LAST_MOMENT`] left.
pub(super) const AT_THE_LAST_MOMENT: &str = "guards ended at the last moment";

/// The counter of guards whose lock was lost.
pub(super) const LOST: &str = "guards lost";

pub(super) struct App {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) locks: Vec<String>,
    pub(super) rng: fastrand::Rng,
    pub(super) history: History,
    pub(super) tally: Arc<Mutex<Tally>>,
}

/// The ways to dispose of a guard. Only `Release` and `Finish` wait for the leader's response.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Release,
    Finish,
    Drop,
    OffRuntime,
    Panic,
    Abort,
    RuntimeShutdown,
}

const ENDINGS: [Ending; 9] = [
    Ending::Finish,
    Ending::Release,
    Ending::Release,
    Ending::Release,
    Ending::Drop,
    Ending::OffRuntime,
    Ending::Panic,
    Ending::Abort,
    Ending::RuntimeShutdown,
];

impl App {
    fn count(&self, what: &str) {
        lock(&self.tally).add(what, 1);
    }

    async fn pause(&mut self, ms: std::ops::Range<u64>) {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
    }

    fn some_ttl(&mut self) -> Duration {
        let range = TTL_MS[self.rng.usize(0..TTL_MS.len())].clone();
        Duration::from_millis(self.rng.u64(range))
    }

    /// Acquires a few locks, one after another.
    pub(super) async fn live(mut self) {
        for _ in 0..self.rng.u8(1..5) {
            self.pause(0..300).await;
            self.one().await;
        }
    }

    async fn one(&mut self) {
        let name = self.locks[self.rng.usize(0..self.locks.len())].clone();
        let ttl = self.some_ttl();
        let (asked, acquire) =
            (self.history.now(), self.history.asks(&self.name, std::slice::from_ref(&name)));
        let builder = self.client.lock(&name).ttl(ttl).auto_renew(self.rng.u8(0..6) > 0);
        let response = match self.rng.u8(0..6) {
            0 => builder.try_acquire().await,
            1 | 2 => {
                // The timeout may drop the acquire while it is waiting, or just as the lock
                // is granted.
                let patience = Duration::from_millis(self.rng.u64(0..400));
                match tokio::time::timeout(patience, builder.into_future()).await {
                    Ok(response) => response.map(Some),
                    Err(_) => return self.count("acquires dropped"),
                }
            }
            _ => builder.wait(Duration::from_millis(self.rng.u64(1..5_000))).await.map(Some),
        };
        match response {
            Ok(Some(guard)) => {
                self.history.responded(acquire, AcquireOutcome::Granted(guard.token().get()));
                self.hold(&name, guard, asked).await;
            }
            Ok(None) => {
                self.history.responded(acquire, AcquireOutcome::Rejected);
                self.history.rejected(&self.name, &name, None, asked);
            }
            Err(Error::WaitTimeout(_)) => self.history.responded(acquire, AcquireOutcome::Rejected),
            Err(Error::Done(done)) => {
                self.history.responded(acquire, AcquireOutcome::Rejected);
                self.history.found_done(
                    &self.name,
                    &name,
                    done.token.map(|token| token.get()),
                    asked,
                );
                self.count(FOUND_DONE);
            }
            Err(_) => self.count("acquires that failed"),
        }
    }

    async fn hold(&mut self, name: &str, guard: LockGuard, asked: Duration) {
        let history = self.history.clone();
        let hold = history.granted(&self.name, name, guard.token().get(), asked);
        history.promised(hold, guard.remaining());
        self.count("grants");
        if self.rng.u8(0..4) == 0 {
            let ttl = self.some_ttl();
            let extension = history.extending(hold, ttl);
            if guard.extend(ttl).await.is_ok() {
                history.extended(extension);
                self.count("extensions");
            }
        }
        // Sometimes hold the lock until just before the lease expires.
        let rest = match self.rng.u8(0..4) {
            0 => guard.remaining().saturating_sub(LAST_MOMENT.mul_f64(self.rng.f64())),
            _ => Duration::from_millis(self.rng.u64(0..900)),
        };
        tokio::select! {
            biased;
            _ = guard.lost() => {
                history.lost(hold);
                return self.count(LOST);
            }
            () = tokio::time::sleep(rest) => {}
        }
        if !guard.is_held() {
            history.lost(hold);
            return self.count(LOST);
        }
        history.promised(hold, guard.remaining());
        let ending = ENDINGS[self.rng.usize(0..ENDINGS.len())];
        self.count(&format!("guards ended by {ending:?}"));
        if guard.remaining() < LAST_MOMENT {
            self.count(AT_THE_LAST_MOMENT);
        }
        self.end(guard, hold, ending).await;
    }

    async fn end(&self, guard: LockGuard, hold: HoldId, ending: Ending) {
        self.history.releasing(hold);
        match ending {
            Ending::Release => {
                if guard.release().await.is_ok() {
                    self.history.released(hold);
                }
            }
            Ending::Finish => {
                if guard.finish(KEEP).await.is_ok() {
                    self.history.finished(hold, KEEP);
                }
            }
            Ending::Drop => drop(guard),
            Ending::OffRuntime => elsewhere(move || drop(guard)),
            Ending::Panic => {
                let work = tokio::spawn(async move {
                    let _guard = guard;
                    resume_unwind(Box::new("work failed"))
                });
                let ended: Result<(), _> = work.await;
                assert!(ended.is_err_and(|error| error.is_panic()), "it panics");
            }
            Ending::Abort => {
                let work = tokio::spawn(async move {
                    let _guard = guard;
                    std::future::pending::<()>().await;
                });
                tokio::task::yield_now().await;
                work.abort();
                assert!(work.await.is_err_and(|error| error.is_cancelled()), "it is aborted");
            }
            Ending::RuntimeShutdown => elsewhere(move || {
                let runtime =
                    tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
                runtime.spawn(async move {
                    let _guard = guard;
                    std::future::pending::<()>().await;
                });
                runtime.block_on(tokio::task::yield_now());
                drop(runtime);
            }),
        }
    }
}

/// Runs `what` on a thread that has no runtime, and waits for the thread.
fn elsewhere(what: impl FnOnce() + Send + 'static) {
    std::thread::spawn(what).join().expect("it does not panic");
}
