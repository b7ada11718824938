//! Runs one chaos scenario, in these phases:
//!
//! 1. Start a cluster and its clients, and inject the faults.
//! 2. The *calm phase*: with all faults healed, every client must acquire every lock.
//! 3. Crash all servers, and check that held locks survive.
//! 4. Check the history of everything that the clients observed. `tests/sim/README.md` lists the
//!    checks (H1 and so on).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::LocalBoxFuture;

use super::clients::{Clients, LOCKS};
use super::hosts::Host;
use super::links::Links;
use super::servers::{PATIENCE, Servers, Tls, initial_members, within};
use raftlock_sim::tally::Tally;

/// The shortest lease that clients request. The longest is twice as long.
pub(crate) const TTL: Duration = Duration::from_millis(1_500);

/// The TTL of the locks that clients keep holding across a crash of all servers.
pub(crate) const KEPT_TTL: Duration = Duration::from_secs(60);

/// The timeout for everything after the faults: the calm phase, the crash of all servers, and the
/// final checks. A scenario that exceeds it is considered hung.
const OVERRUN_LIMIT: Duration = Duration::from_secs(240);

/// How long locks may remain after all clients have closed. This covers the longest lease of a
/// killed client.
const QUIET_LIMIT: Duration = Duration::from_secs(30);

/// The faults of a scenario, and how long they last.
pub(crate) struct Scenario {
    /// The name, such as `P1`.
    pub(crate) name: &'static str,
    /// The description.
    pub(crate) what: &'static str,
    /// The full duration, in seconds.
    pub(crate) secs: u64,
    /// Runs before the servers start.
    pub(crate) prepare: fn(&mut Testbed) -> anyhow::Result<()>,
    /// Injects the faults for the given duration.
    pub(crate) run: for<'a> fn(&'a mut Testbed, Duration) -> LocalBoxFuture<'a, anyhow::Result<()>>,
    /// The minimum count of each event in a full-length run, as evidence that the faults
    /// took effect.
    pub(crate) min_counts: &'static [(&'static str, u64)],
}

/// A cluster, its links and its clients.
pub(crate) struct Testbed {
    pub(crate) servers: Servers,
    pub(crate) links: Links,
    pub(crate) clients: Clients,
    pub(crate) rng: fastrand::Rng,
    pub(crate) dir: PathBuf,
    /// The hosts whose servers must be up at the end.
    pub(crate) members: Vec<Host>,
    tally: Tally,
}

impl Scenario {
    /// Runs the scenario for `scale` times its full duration.
    ///
    /// # Errors
    /// The error names the check that failed, and the directory with all logs.
    pub(crate) async fn play(
        &self,
        binary: &Path,
        links: &Links,
        seed: u64,
        scale: f64,
        has_tls: bool,
    ) -> anyhow::Result<Tally> {
        let dir = tempfile::Builder::new().prefix(&format!("chaos-{}-", self.name)).tempdir()?;
        links.reset();
        let length = Duration::from_secs(self.secs).mul_f64(scale);
        let tls = if has_tls { Some(Tls::new(binary, dir.path())?) } else { None };
        let client_tls = tls.as_ref().map(|tls| tls.client.clone());
        let mut testbed = Testbed {
            servers: Servers::new(binary, dir.path(), tls),
            links: links.clone(),
            clients: Clients::new(seed, TTL, binary, dir.path(), client_tls),
            rng: fastrand::Rng::with_seed(seed),
            dir: dir.path().to_owned(),
            members: initial_members().collect(),
            tally: Tally::default(),
        };
        let played =
            tokio::time::timeout(length + OVERRUN_LIMIT, self.play_on(&mut testbed, length)).await;
        let played =
            played.unwrap_or_else(|_| Err(anyhow!("the scenario overran by {OVERRUN_LIMIT:?}")));
        let checked = played.and_then(|()| self.check_min_counts(&testbed, scale));
        if let Err(error) = checked {
            let summary = testbed.servers.describe().await;
            std::fs::write(dir.path().join("history.jsonl"), testbed.clients.history())?;
            drop(testbed);
            let kept = dir.keep();
            return Err(error.context(format!(
                "{} with seed {seed}: see {}; {summary}",
                self.name,
                kept.display()
            )));
        }
        Ok(testbed.tally())
    }

    async fn play_on(&self, testbed: &mut Testbed, length: Duration) -> anyhow::Result<()> {
        (self.prepare)(testbed)?;
        testbed.servers.bootstrap().await?;
        testbed.clients.begin()?;
        (self.run)(testbed, length).await.context("while injecting faults")?;
        testbed.calm().await.context("in the calm phase")?;
        testbed.survive().await.context("after the crash of all servers")?;
        testbed.finish().await
    }

    /// Checks `min_counts`, because a run whose faults had no effect proves nothing.
    fn check_min_counts(&self, testbed: &Testbed, scale: f64) -> anyhow::Result<()> {
        let tally = testbed.tally();
        for (what, least) in self.min_counts {
            let least = ((*least as f64 * scale).floor() as u64).max(1);
            ensure!(
                tally.get(what) >= least,
                "invalid: {what}: {} of at least {least}; {tally}",
                tally.get(what)
            );
        }
        Ok(())
    }
}

impl Testbed {
    /// Counts one event.
    pub(crate) fn count(&mut self, what: &str) {
        self.tally.add(what, 1);
    }

    /// Counts several events.
    pub(crate) fn add(&mut self, what: &str, more: u64) {
        self.tally.add(what, more);
    }

    /// The counts of everything that happened so far.
    pub(crate) fn tally(&self) -> Tally {
        let mut all = self.tally.clone();
        all.merge(&self.clients.tally());
        all.merge(&self.links.tally());
        all
    }

    /// Waits for a random time, then checks that all clients are alive.
    pub(crate) async fn pause(&mut self, ms: std::ops::Range<u64>) -> anyhow::Result<()> {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
        self.clients.check_alive().await
    }

    /// A random item.
    pub(crate) fn any<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.rng.usize(0..of.len())]
    }

    /// Kills a server with `kill -9`.
    pub(crate) fn kill(&mut self, host: Host) -> anyhow::Result<()> {
        self.count("servers killed");
        self.servers.kill(host)
    }

    /// Makes every client acquire a lock of its own with this TTL, and keep it until the
    /// client closes.
    pub(crate) async fn keep_lock_per_client(
        &mut self,
        what: &str,
        ttl: Duration,
    ) -> anyhow::Result<()> {
        for host in self.clients.up() {
            self.clients.keep(host, &format!("kept-{what}-{}", host.name()), ttl).await?;
        }
        Ok(())
    }

    /// Kills all servers together and restarts them.
    pub(crate) async fn kill_all(&mut self) -> anyhow::Result<()> {
        let up = self.servers.up();
        up.iter().try_for_each(|host| self.kill(*host))?;
        up.iter().try_for_each(|host| self.servers.start(*host))?;
        self.servers.ready().await
    }

    /// Checks that every lock from `keep_lock_per_client` is still held, with the same
    /// fencing token.
    pub(crate) async fn check_kept(&mut self) -> anyhow::Result<()> {
        for (name, token) in self.clients.kept() {
            let holder = self.servers.holder(&name).await?;
            ensure!(
                holder == Some(token),
                "H10: {name} was kept under {token}, and the cluster says {holder:?}"
            );
            self.count("kept locks found");
        }
        Ok(())
    }

    async fn calm(&mut self) -> anyhow::Result<()> {
        self.links.heal();
        self.clients.check_alive().await?;
        let up = self.servers.up();
        ensure!(up == self.members, "the scenario left {up:?} up, not {:?}", self.members);
        self.servers.ready().await?;
        self.clients.calm().await
    }

    /// Checks that a lock held by each client survives a crash of all servers.
    async fn survive(&mut self) -> anyhow::Result<()> {
        self.keep_lock_per_client("over-death", KEPT_TTL).await?;
        self.kill_all().await?;
        self.check_kept().await?;
        // Retry, because the cluster may still list a lock that its client has already lost: leases
        // expire on the client first.
        match within(PATIENCE, async || self.check_durable().await.ok()).await {
            Some(()) => Ok(()),
            None => self.check_durable().await,
        }
    }

    async fn check_durable(&self) -> anyhow::Result<()> {
        let mut names: BTreeSet<String> = (0..LOCKS).map(|at| format!("lock-{at}")).collect();
        names.extend(self.clients.kept().into_keys());
        let mut holders = BTreeSet::new();
        for name in names {
            if let Some(token) = self.servers.holder(&name).await? {
                holders.insert((name, token));
            }
        }
        self.clients.check_durable(&holders)
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        self.clients.close().await?;
        let quiet = within(QUIET_LIMIT, async || self.servers.is_quiet().await.then_some(())).await;
        if quiet.is_none() {
            bail!(
                "H6, H9: servers differ or are not empty {QUIET_LIMIT:?} after all clients closed"
            );
        }
        self.servers.check_logs()?;
        self.clients.check()
    }
}
