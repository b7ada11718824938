//! Executes the commands of the conformance suite with the Rust SDK.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, bail};
use raftlock::{
    CancellationToken, Client, Error, GuardState, LockBuilder, LockGuard, LockInfo, LostReason,
};
use raftlock_testing::Stub;
use tokio::sync::{mpsc, oneshot};

use crate::options::{Request, millis, request};
use crate::setup::IS_LOG_BLOCKED;

/// The name of each skipped job, and the time since its last run started.
pub type Skips = mpsc::UnboundedReceiver<(String, Duration)>;

pub struct Driver {
    pub client: Client,
    stub: Option<Stub>,
    skips: tokio::sync::Mutex<Skips>,
    held: Mutex<HashMap<String, LockGuard>>,
    /// The IDs whose `release` command drops the guard.
    dropped: Mutex<HashSet<String>>,
    /// The work that waits for a `finish` or `fail` command, by ID. Only `finish` sends `true`.
    waiting: Mutex<HashMap<String, oneshot::Sender<bool>>>,
    cancellations: Mutex<HashMap<String, CancellationToken>>,
}

#[derive(Debug)]
enum JobError {
    Failed,
    Lock(Error),
}

impl From<Error> for JobError {
    fn from(error: Error) -> JobError {
        JobError::Lock(error)
    }
}

impl Driver {
    pub fn new(client: Client, stub: Option<Stub>, skips: Skips) -> Driver {
        let (held, dropped, waiting, cancellations) = Default::default();
        Driver { client, stub, skips: skips.into(), held, dropped, waiting, cancellations }
    }

    pub fn release_all(&self) {
        locked(&self.held).clear();
    }

    /// Executes a command, and returns its final output line, if it has one.
    pub async fn run(
        self: Arc<Self>,
        id: &str,
        command: &[&str],
    ) -> anyhow::Result<Option<String>> {
        let client = &self.client;
        Ok(Some(match *command {
            ["lock", names, ref options @ ..] => {
                if options.contains(&"background=1") {
                    locked(&self.dropped).insert(id.to_owned());
                }
                return self.lock(id, request(client, names, options)?.lock).await;
            }
            [kind @ ("block" | "once" | "every" | "lead"), name, ref options @ ..] => {
                let job = self.job(id, kind, name, request(client, name, options)?);
                self.cancellation(id)
                    .run_until_cancelled_owned(job)
                    .await
                    .unwrap_or(Ok("cancelled".into()))?
            }
            ["cancel"] => {
                self.cancellation(id).cancel();
                return Ok(None);
            }
            ["client", "close"] => {
                client.close().await;
                "closed".into()
            }
            ["client", "exit"] => std::process::exit(0),
            ["client", "block-log"] => {
                IS_LOG_BLOCKED.store(true, Ordering::Relaxed);
                "blocked".into()
            }
            [order @ ("finish" | "fail")] => {
                let _ =
                    locked(&self.waiting).remove(id).map(|waiting| waiting.send(order == "finish"));
                return Ok(None);
            }
            ["get", name] => state(&client.get(name).await?),
            [kind @ ("watch" | "watchall"), name] => {
                let mut watch =
                    if kind == "watch" { client.watch(name) } else { client.watch_all(name) };
                loop {
                    match watch.next().await? {
                        lock if kind == "watch" => println!("{id} {}", state(&lock)),
                        lock => println!("{id} change {} {}", lock.name, tokens(&lock)),
                    }
                }
            }
            ["list", prefix] => {
                let locks = client.list(prefix).await?.into_iter();
                let token =
                    |token: Option<raftlock::FencingToken>| token.map_or(0, |token| token.get());
                format!(
                    "locks {}",
                    joined(locks.map(|lock| format!("{}={}", lock.name, token(lock.token))))
                )
            }
            ["revoke", name, token, reason] => {
                format!(
                    "revocation {}",
                    !client.revoke(name, token.parse::<u64>()?.into(), reason).await?.is_zero()
                )
            }
            ["holds", name, token] => {
                format!("holds {}", client.holds(name, token.parse::<u64>()?.into()).await?)
            }
            ["starve", ms] => {
                println!("{id} starving renews");
                // The runtime has a single worker thread, so this blocks all tasks.
                std::thread::sleep(millis(ms)?);
                "recovered".into()
            }
            ["stub", order, name] => {
                let stub = self.stub.as_ref().context("DRIVER_STUB is not set")?;
                match order {
                    "deny" => stub.deny(name),
                    "grant" => stub.grant(name),
                    _ => stub.lose(name),
                }
                "stubbed".into()
            }
            _ => self.run_on_guard(id, command).await?,
        }))
    }

    async fn run_on_guard(&self, id: &str, command: &[&str]) -> anyhow::Result<String> {
        let take = || locked(&self.held).remove(id).ok_or(Error::Lost(LostReason::Released));
        Ok(match *command {
            ["check"] => {
                if self.ask(id, LockGuard::is_held).unwrap_or(false) { "valid" } else { "invalid" }
                    .into()
            }
            ["remaining"] => {
                format!(
                    "remaining {}",
                    self.ask(id, LockGuard::remaining).unwrap_or_default().as_millis()
                )
            }
            ["extend", ms] => {
                let ttl = millis(ms)?;
                self.ask(id, |guard| guard.extend(ttl))?.await?;
                "extended".into()
            }
            ["annotate", entry] => {
                let entry = entry.split_once(':').context("metadata is KEY:VALUE")?;
                self.ask(id, |guard| guard.annotate([entry]))?.await?;
                "annotated".into()
            }
            ["mark", ms] => {
                take()?.finish(millis(ms)?).await?;
                "marked".into()
            }
            ["release"] => {
                let is_dropped = locked(&self.dropped).remove(id);
                if let Ok(guard) = take()
                    && !is_dropped
                {
                    let _ = guard.release().await;
                }
                "released".into()
            }
            _ => bail!("unknown command {command:?}"),
        })
    }

    fn ask<T>(&self, id: &str, ask: impl FnOnce(&LockGuard) -> T) -> Result<T, Error> {
        locked(&self.held).get(id).map(ask).ok_or(Error::Lost(LostReason::Released))
    }

    fn cancellation(&self, id: &str) -> CancellationToken {
        locked(&self.cancellations).entry(id.to_owned()).or_default().clone()
    }

    async fn lock(&self, id: &str, lock: LockBuilder) -> anyhow::Result<Option<String>> {
        let Some(guard) =
            self.cancellation(id).run_until_cancelled_owned(lock.acquire()).await.transpose()?
        else {
            return Ok(Some("cancelled".into()));
        };
        let (token, revoked, mut lost) = (guard.token(), guard.revoked(), Box::pin(guard.lost()));
        locked(&self.held).insert(id.to_owned(), guard);
        println!("{id} held {token}");
        let reason = tokio::select! {
            biased;
            revocation = revoked => {
                println!("{id} revoked {} {}", revocation.by, revocation.reason);
                lost.await
            }
            reason = &mut lost => reason,
        };
        let is_loss = !matches!(reason, LostReason::Released | LostReason::ClientClosed);
        Ok(is_loss.then(|| format!("lost {}", reason.code())))
    }

    async fn job(
        self: &Arc<Self>,
        id: &str,
        kind: &str,
        name: &str,
        request: Request,
    ) -> anyhow::Result<String> {
        let (driver, id) = (self.clone(), id.to_owned());
        let (is_stubborn, leads) = (request.is_stubborn, kind == "lead");
        let work = async move |guard: &LockGuard| {
            let _term = leads.then(|| Term { id: &id, guard });
            driver.work(&id, guard, is_stubborn).await
        };
        let outcome = match kind {
            "block" => request
                .lock
                .with_lock(work)
                .await
                .unwrap_or_else(|error| Err(error.into()))
                .map(|()| true),
            "lead" => request
                .lock
                .lead(work)
                .await
                .unwrap_or_else(|error| Err(error.into()))
                .map(|()| true),
            "once" => request.lock.once(request.keep, work).await,
            _ => request.lock.every(request.schedule, work).await,
        };
        Ok(match outcome {
            Ok(true) => "ran".into(),
            Ok(false) if kind == "once" => "done".into(),
            Ok(false) => format!("done {}", self.last_run(name).await?.as_millis()),
            Err(JobError::Failed) => "failed".into(),
            Err(JobError::Lock(Error::Lost(LostReason::ClientClosed) | Error::Closed)) => {
                "cancelled".into()
            }
            Err(JobError::Lock(Error::Lost(_) | Error::MayRunAgain(_))) => "unsure".into(),
            Err(JobError::Lock(error)) => return Err(error.into()),
        })
    }

    async fn last_run(&self, name: &str) -> anyhow::Result<Duration> {
        let mut skips = self.skips.lock().await;
        loop {
            let (skipped, last_run) = skips.recv().await.context("the client is closed")?;
            if skipped == name {
                return Ok(last_run);
            }
        }
    }

    async fn work(&self, id: &str, guard: &LockGuard, is_stubborn: bool) -> Result<(), JobError> {
        let (waiting, order) = oneshot::channel();
        locked(&self.waiting).insert(id.to_owned(), waiting);
        println!("{id} working {}", guard.token());
        let order = if is_stubborn {
            tokio::task::block_in_place(|| order.blocking_recv())
        } else {
            order.await
        };
        if order == Ok(true) { Ok(()) } else { Err(JobError::Failed) }
    }
}

/// Lives as long as the work of a `lead` command, and prints `lost` if the lock is lost. The work
/// cannot print that itself, because the SDK cancels it by dropping its future.
struct Term<'a> {
    id: &'a str,
    guard: &'a LockGuard,
}

impl Drop for Term<'_> {
    fn drop(&mut self) {
        if let GuardState::Lost(reason) = self.guard.state()
            && reason != LostReason::ClientClosed
        {
            println!("{} lost {}", self.id, reason.code());
        }
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("nothing panics while it holds the mutex")
}

fn state(lock: &LockInfo) -> String {
    format!("state {} {}", lock.queue_length, tokens(lock))
}

fn tokens(lock: &LockInfo) -> String {
    joined(lock.holders.iter().map(|holder| holder.token.to_string()))
}

fn joined(items: impl Iterator<Item = String>) -> String {
    items.reduce(|all, item| all + "," + &item).unwrap_or_else(|| "-".to_owned())
}
