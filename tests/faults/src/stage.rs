//! Runs one chaos scenario. It starts a cluster and its clients, and injects the faults. In the calm phase that follows, every
//! client must acquire every lock. Finally it crashes all servers, and checks durability and the recorded history.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::future::LocalBoxFuture;

use super::crowd::{Crowd, LOCKS};
use super::hosts::Host;
use super::links::Links;
use super::nodes::{Nodes, PATIENCE, Tls, founders, within};
use raftlock_sim::tally::Tally;

/// The shortest lease that clients request. The longest is twice as long.
pub(crate) const TTL: Duration = Duration::from_millis(1_500);

/// The TTL of the locks that clients keep holding across a crash of all servers.
pub(crate) const KEPT_TTL: Duration = Duration::from_secs(60);

/// The timeout for everything after the faults: the calm phase, the crash of all servers, and the final checks. A scenario that
/// exceeds it is considered hung.
const BEYOND: Duration = Duration::from_secs(240);

/// How long locks may remain after all clients have closed. This covers the longest lease of a killed client.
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
    pub(crate) prepare: fn(&mut Stage) -> anyhow::Result<()>,
    /// Injects the faults for the given duration.
    pub(crate) run: for<'a> fn(&'a mut Stage, Duration) -> LocalBoxFuture<'a, anyhow::Result<()>>,
    /// The minimum count of each event in a full-length run, as evidence that the faults took effect.
    pub(crate) bites: &'static [(&'static str, u64)],
}

/// A cluster, its links and its clients.
pub(crate) struct Stage {
    pub(crate) nodes: Nodes,
    pub(crate) links: Links,
    pub(crate) crowd: Crowd,
    pub(crate) rng: fastrand::Rng,
    pub(crate) folder: PathBuf,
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
        let folder = tempfile::Builder::new().prefix(&format!("chaos-{}-", self.name)).tempdir()?;
        links.renew();
        let length = Duration::from_secs(self.secs).mul_f64(scale);
        let tls = if has_tls { Some(Tls::new(binary, folder.path())?) } else { None };
        let client_tls = tls.as_ref().map(|tls| tls.client.clone());
        let mut stage = Stage {
            nodes: Nodes::new(binary, folder.path(), tls),
            links: links.clone(),
            crowd: Crowd::new(seed, TTL, binary, folder.path(), client_tls),
            rng: fastrand::Rng::with_seed(seed),
            folder: folder.path().to_owned(),
            members: founders().collect(),
            tally: Tally::default(),
        };
        let played = tokio::time::timeout(length + BEYOND, self.play_on(&mut stage, length)).await;
        let played = played.unwrap_or_else(|_| Err(anyhow!("not through {BEYOND:?} after its length")));
        let bitten = played.and_then(|()| self.check_bites(&stage, scale));
        if let Err(error) = bitten {
            let scene = stage.nodes.scene().await;
            std::fs::write(folder.path().join("history.jsonl"), stage.crowd.history())?;
            drop(stage);
            let kept = folder.keep();
            return Err(error.context(format!(
                "{} with seed {seed}: see {}; {scene}",
                self.name,
                kept.display()
            )));
        }
        Ok(stage.tally())
    }

    async fn play_on(&self, stage: &mut Stage, length: Duration) -> anyhow::Result<()> {
        (self.prepare)(stage)?;
        stage.nodes.found().await?;
        stage.crowd.begin()?;
        (self.run)(stage, length).await.context("in its faults")?;
        stage.calm().await.context("in the calm")?;
        stage.survive().await.context("after the death of all nodes")?;
        stage.finish().await
    }

    /// Checks `min_counts`, because a run whose faults had no effect proves nothing.
    fn check_bites(&self, stage: &Stage, scale: f64) -> anyhow::Result<()> {
        let tally = stage.tally();
        for (what, least) in self.bites {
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

impl Stage {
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
        all.merge(&self.crowd.tally());
        all.merge(&self.links.tally());
        all
    }

    /// Waits for a random time, then checks that all clients are alive.
    pub(crate) async fn pause(&mut self, ms: std::ops::Range<u64>) -> anyhow::Result<()> {
        tokio::time::sleep(Duration::from_millis(self.rng.u64(ms))).await;
        self.crowd.check_alive().await
    }

    /// A random item.
    pub(crate) fn any<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.rng.usize(0..of.len())]
    }

    /// Kills a server with `kill -9`.
    pub(crate) fn kill(&mut self, host: Host) -> anyhow::Result<()> {
        self.count("nodes killed");
        self.nodes.kill(host)
    }

    /// Makes every client acquire a lock of its own with this TTL, and keep it until the client closes.
    pub(crate) async fn everybody_keeps(&mut self, what: &str, ttl: Duration) -> anyhow::Result<()> {
        for host in self.crowd.up() {
            self.crowd.keep(host, &format!("kept-{what}-{}", host.name()), ttl).await?;
        }
        Ok(())
    }

    /// Kills all servers together and restarts them.
    pub(crate) async fn kill_all(&mut self) -> anyhow::Result<()> {
        let up = self.nodes.up();
        up.iter().try_for_each(|host| self.kill(*host))?;
        up.iter().try_for_each(|host| self.nodes.start(*host))?;
        self.nodes.ready().await
    }

    /// Checks that every kept lock is still held, with the same fencing token.
    pub(crate) async fn check_kept(&mut self) -> anyhow::Result<()> {
        for (name, token) in self.crowd.kept() {
            let holder = self.nodes.holder(&name).await?;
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
        self.crowd.check_alive().await?;
        let up = self.nodes.up();
        ensure!(up == self.members, "the scenario left {up:?} up, not {:?}", self.members);
        self.nodes.ready().await?;
        self.crowd.calm().await
    }

    /// Checks that a lock held by each client survives a crash of all servers.
    async fn survive(&mut self) -> anyhow::Result<()> {
        self.everybody_keeps("over-death", KEPT_TTL).await?;
        self.kill_all().await?;
        self.check_kept().await?;
        // The check is retried, because a lease expires slightly later in the cluster than on its client.
        match within(PATIENCE, async || self.check_durable().await.ok()).await {
            Some(()) => Ok(()),
            None => self.check_durable().await,
        }
    }

    async fn check_durable(&self) -> anyhow::Result<()> {
        let mut names: BTreeSet<String> = (0..LOCKS).map(|at| format!("lock-{at}")).collect();
        names.extend(self.crowd.kept().into_keys());
        let mut holders = BTreeSet::new();
        for name in names {
            if let Some(token) = self.nodes.holder(&name).await? {
                holders.insert((name, token));
            }
        }
        self.crowd.check_durable(&holders)
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        self.crowd.close().await?;
        let quiet = within(QUIET_LIMIT, async || self.nodes.is_quiet().await.then_some(())).await;
        if quiet.is_none() {
            bail!("H6, H9: something is left or differs {QUIET_LIMIT:?} after all have closed");
        }
        self.nodes.check_logs()?;
        self.crowd.check()
    }
}
