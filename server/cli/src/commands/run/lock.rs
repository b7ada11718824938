//! The lock that a command holds: how `run`, `once` and `elect` acquire and release it.

use std::io::IsTerminal as _;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use raftlock::{Client, DEFAULT_CONNECT_TIMEOUT, Done, Error, LockBuilder, LockGuard, Mode};
use raftlock_server::clock::{Clock, SystemClock};
use tokio::time::Instant;

use super::keep::Keep;
use super::{AtEnd, CommandArgs, NAME, POLL_INTERVAL, TOKEN, capacity, exit_code};
use crate::args::target::Target;
use crate::commands::hold::{close, release};
use crate::os::signals::Signals;
use crate::output::failure::Failure;
use crate::output::print;

/// After waiting this long, it is said who holds the lock.
const SILENCE: Duration = Duration::from_secs(1);

/// How long `once` waits for servers if none answers at its start: enough for a restart of the whole cluster. A cron job that begins just
/// then must run nevertheless.
const SERVERS_LIMIT: Duration = Duration::from_secs(60);

/// One lock, and a client for it alone.
pub struct CommandLock {
    name: String,
    client: Client,
    request: LockBuilder,
    ttl: Duration,
    wait: Option<Duration>,
    has_delay: bool,
    at_end: AtEnd,
    clock: Arc<dyn Clock>,
    started: Duration,
}

impl CommandLock {
    /// Sends nothing yet.
    pub fn new(
        args: &CommandArgs,
        mode: Mode,
        ttl: Duration,
        wait: Option<Duration>,
        at_end: AtEnd,
        target: &Target,
    ) -> Result<CommandLock, Failure> {
        let client = target.client().owner(target.owner()).default_ttl(ttl).lazy()?;
        let name = args.lease.resource.clone();
        let request = client.lock(&name).lock_delay(args.lock_delay);
        let mut request = match mode {
            Mode::Shared => request.shared(),
            Mode::Permits { permits, capacity } => request.permits(permits, capacity),
            _ => request,
        };
        for (key, value) in &args.metadata {
            request = request.metadata(key, value);
        }
        if let AtEnd::Finish(Keep::Every { schedule, backdated }) = at_end {
            request = request.scheduled(schedule, backdated);
        }
        let has_delay = !args.lock_delay.is_zero();
        let clock = SystemClock::shared();
        let started = clock.monotonic();
        Ok(CommandLock { name, client, request, ttl, wait, has_delay, at_end, clock, started })
    }

    /// Waits for the lock. `None`: its work was done by another host.
    pub async fn acquire(&self) -> Result<Option<LockGuard>, Failure> {
        tokio::select! {
            acquired = self.acquire_and_renew() => match acquired {
                Err(Error::Done(done)) if self.is_work() => {
                    self.report_skip(&done);
                    Ok(None)
                }
                acquired => Ok(Some(acquired?)),
            },
            failure = self.held_by_our_own() => Err(failure),
            () = self.say_who_has_it() => unreachable!("it says it once, and rests"),
        }
    }

    /// Usually prints nothing: cron mails a job's output, and all hosts but one skip every run.
    fn report_skip(&self, done: &Done) {
        let (name, owner, next) = (&done.name, &done.owner, print::in_utc(done.remaining));
        match (self.at_end, done.last_run) {
            (AtEnd::Finish(keep), Some(ago)) if keep.is_unexpected_skip(ago) => print::aside(format_args!(
                "raftlock: skipped {name}: its last run, by {owner}, started {} before this one, and it is marked done until {next}; \
                 if runs start late, lower --min-gap",
                print::brief(ago)
            )),
            _ if std::io::stderr().is_terminal() => {
                print::aside(format_args!(
                    "raftlock: {name} was marked done by {owner}; it can run again after {next}"
                ));
            }
            _ => {}
        }
    }

    /// Waits until the lock is granted and more than half of its lease is left, as after each renewal: a command needs that time to end. After
    /// a wait, the lock is first granted for some seconds only. If a busy machine loses it by then, it is waited for again.
    async fn acquire_and_renew(&self) -> Result<LockGuard, Error> {
        let started = Instant::now();
        loop {
            let guard = self.request_patiently(started).await?;
            loop {
                if guard.remaining() > self.ttl / 2 {
                    return Ok(guard);
                }
                match guard.extend(self.ttl).await {
                    Ok(()) => return Ok(guard),
                    Err(Error::Lost(_)) => break,
                    // No server answers. The lease tells how long this can go on.
                    Err(Error::Unavailable(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
    }

    async fn request_patiently(&self, started: Instant) -> Result<LockGuard, Error> {
        match self.request_with_capacity(started).await {
            Err(error @ Error::Unavailable(_)) if self.is_work() && self.wait.is_none() => {
                let (failure, limit) = (Failure::from(error), print::brief(SERVERS_LIMIT));
                print::aside(format_args!("raftlock: {failure}\nraftlock: retrying for up to {limit}"));
                let _ = tokio::time::timeout(SERVERS_LIMIT, self.reach_a_server()).await;
                self.request_with_capacity(started).await
            }
            acquired => acquired,
        }
    }

    /// Requests the lock for the rest of the wait that began at `started`, and retries while the cluster has no capacity.
    async fn request_with_capacity(&self, started: Instant) -> Result<LockGuard, Error> {
        let wait_left = || self.wait.map(|wait| wait.saturating_sub(started.elapsed()));
        let limit = wait_left().unwrap_or(match self.at_end {
            // Scripts rely on `run` failing immediately at a quota, as released.
            AtEnd::Release => Duration::ZERO,
            AtEnd::Finish(_) => SERVERS_LIMIT,
            AtEnd::StandAgain => Duration::MAX,
        });
        let request = || match wait_left() {
            Some(wait) => self.request.clone().wait(wait),
            None => self.request.clone(),
        };
        capacity::retry(request, limit).await
    }

    /// Whether the lock stays closed after a success.
    pub fn is_work(&self) -> bool {
        matches!(self.at_end, AtEnd::Finish(_))
    }

    /// Returns when a server with a leader answers.
    async fn reach_a_server(&self) {
        while let Err(Error::Unavailable(_)) = self.client.get(&self.name).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns if this process was started by a `raftlock run` that still holds the same lock; otherwise never. Asks the server,
    /// because the environment variables may be out of date.
    async fn held_by_our_own(&self) -> Failure {
        let said = |variable| std::env::var(variable).ok();
        let token = said(TOKEN).and_then(|token| token.parse::<u64>().ok());
        let name = &self.name;
        if let Some(token) = token.filter(|_| said(NAME).as_ref() == Some(name))
            && let Ok(lock) = self.client.get(name).await
            && lock.holders.iter().any(|holder| holder.token.get() == token)
        {
            return Failure::Usage(format!(
                "{name} is already held by the parent `raftlock run`; locks are not reentrant, so waiting could deadlock"
            ));
        }
        std::future::pending().await
    }

    /// Once, if the wait is long. Never returns.
    async fn say_who_has_it(&self) {
        tokio::time::sleep(SILENCE).await;
        // Most hosts wait for a job that runs elsewhere, and cron sends what they print by mail.
        let is_wanted = !self.is_work() || std::io::stderr().is_terminal();
        if is_wanted
            && let Ok(lock) = self.client.get(&self.name).await
            && let Some(holder) = lock.holders.first()
        {
            let (owner, held, waiting) = (&holder.owner, print::brief(holder.held), lock.queue_length);
            print::aside(format_args!(
                "raftlock: waiting for {}: held by {owner} for {held} so far; {waiting} in the queue",
                self.name
            ));
        }
        std::future::pending().await
    }

    /// Whether the lock stays held after this outcome. It ends with its lease then. Processes of the command may still run, or the lock
    /// delay protects requests of a command that was ended.
    pub fn stays_held(&self, outcome: &Result<ExitCode, Failure>) -> bool {
        match outcome {
            Err(Failure::NotReleased(_)) => true,
            Err(Failure::Lost(_)) => self.has_delay,
            _ => false,
        }
    }

    /// The command has ended in this way. Releases the lock, or closes it if its work is done. `asked_to_end`: the last signal that asked
    /// this process to end.
    pub async fn give_back(
        &self,
        guard: LockGuard,
        outcome: Result<ExitCode, Failure>,
        asked_to_end: Option<i32>,
    ) -> Result<ExitCode, Failure> {
        if let (AtEnd::Finish(keep), Ok(ExitCode::SUCCESS)) = (self.at_end, &outcome) {
            match asked_to_end {
                None => return self.finish(guard, keep).await.map(|()| ExitCode::SUCCESS),
                // A command that handles SIGTERM well exits with 0, though its work may not be done.
                Some(signal) => {
                    release(guard).await;
                    return Ok(exit_code(128 + signal));
                }
            }
        }
        release(guard).await;
        outcome
    }

    async fn finish(&self, guard: LockGuard, keep: Keep) -> Result<(), Failure> {
        let since_start = self.clock.monotonic() - self.started;
        let closed = keep.left(since_start);
        let mut finishing = pin!(guard.finish_within_lease(closed));
        let finished = tokio::select! {
            finished = &mut finishing => finished,
            () = tokio::time::sleep(DEFAULT_CONNECT_TIMEOUT) => {
                print::aside(format_args!(
                    "raftlock: cannot mark {} done yet; retrying until the lease expires",
                    self.name
                ));
                finishing.await
            }
        };
        finished.map_err(|error| self.not_finished(error))?;
        if keep.overruns(since_start) {
            let (name, took) = (&self.name, print::brief(since_start));
            print::aside(format_args!(
                "raftlock: {name} took {took}, which leaves little or nothing of its period; the next run may be delayed or skipped"
            ));
        } else if std::io::stderr().is_terminal() {
            print::aside(format_args!(
                "raftlock: marked {} done; it can run again after {}",
                self.name,
                print::in_utc(closed)
            ));
        }
        Ok(())
    }

    /// The command has ended well, but the cluster does not know it.
    fn not_finished(&self, error: Error) -> Failure {
        let text = format!(
            "the command succeeded, but {} may not have been marked done, so another host may run it again",
            self.name
        );
        let why = if let Error::MayRunAgain(why) = error { *why } else { error };
        match Failure::from(why) {
            Failure::NoLeader(why) => Failure::NoLeader(format!("{text}: {why}")),
            Failure::Lost(why) => Failure::Lost(format!("{text}: {why}")),
            other => Failure::Other(format!("{text}: {other}")),
        }
    }

    /// After a loss: returns when the lock can be waited for again. `Some`: the signal that ended the wait, or that came before.
    ///
    /// An outage may have lasted longer than the lease. Then the cluster still takes this process for the holder, and the client tells it
    /// otherwise when a server answers.
    pub async fn outlast_outage(&self, signals: &mut Signals) -> Option<i32> {
        if let Some(signal) = signals.asked_to_end().await {
            return Some(signal);
        }
        tokio::select! {
            () = self.reach_a_server() => None,
            signal = signals.next_to_stop_service() => Some(signal),
        }
    }

    /// Frees what the client still holds.
    pub async fn close(&self) {
        close(&self.client).await;
    }
}
