//! The probe: a simulated client that measures availability. It acquires, releases and reads its
//! own lock in a loop. Each start creates a new process, with all servers as its endpoints. Like
//! any client, the probe records its operations in the history, which is checked after the run.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock::{Client, LockGuard};
use tokio::sync::watch;
use tokio::time::sleep;

use super::clients::{Shared, sdk_client};
use super::freeze::Freezer;
use super::lock;
use crate::history::{AcquireOutcome, HoldId};

/// The probe's host name.
pub(crate) const PROBE: &str = "probe";

const TTL: Duration = Duration::from_secs(10);

/// The pause between iterations of the acquire loop and of the read loop.
const PAUSE: Duration = Duration::from_millis(100);

/// What the probe does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Load {
    /// The probe has no connection and no session.
    #[default]
    Idle,
    /// The probe acquires, releases and reads.
    Calls,
    /// The probe also holds a second lock for the whole time.
    CallsAndHold,
}

/// What the probe's current process has seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) is_running: bool,
    /// When the last grant arrived.
    pub(crate) granted: Option<Duration>,
    /// When the last read returned.
    pub(crate) read: Option<Duration>,
    /// Whether the probe holds the second lock of [`Load::CallsAndHold`].
    pub(crate) holds: bool,
    /// The first lock that the probe lost, and why.
    pub(crate) lost: Option<String>,
}

/// Controls the probe from outside the simulation. Clones control the same probe.
#[derive(Clone, Default)]
pub(crate) struct Probe {
    load: watch::Sender<Load>,
    seen: Arc<Mutex<Seen>>,
}

impl Probe {
    /// Starts a new process. The previous one must have exited.
    pub(crate) fn start(&self, load: Load) {
        *lock(&self.seen) = Seen { is_running: true, ..Seen::default() };
        self.load.send_replace(load);
    }

    /// Lets the process finish its calls, release its locks and exit.
    pub(crate) fn stop(&self) {
        self.load.send_replace(Load::Idle);
    }

    pub(crate) fn seen(&self) -> Seen {
        lock(&self.seen).clone()
    }

    /// The main task of the probe's host. Runs one process for each call to [`start`](Self::start).
    pub(crate) async fn run(self, shared: Shared) -> turmoil::Result {
        for incarnation in 1_u64.. {
            let load = *self.load.subscribe().wait_for(|load| *load != Load::Idle).await?;
            let name = format!("{PROBE}.{incarnation}");
            let seed = shared.plan.seed ^ 0x0009_60BE ^ (incarnation << 40);
            let client = sdk_client(&shared, PROBE, &name, 1.0, Freezer::default(), seed).lazy()?;
            let process =
                ProbeProcess { probe: self.clone(), shared: shared.clone(), name, client };
            let hold = async {
                if load == Load::CallsAndHold {
                    process.hold().await;
                }
            };
            tokio::join!(process.acquire_in_a_loop(), process.read_in_a_loop(), hold);
            process.client.close().await;
            lock(&self.seen).is_running = false;
        }
        Ok(())
    }
}

struct ProbeProcess {
    probe: Probe,
    shared: Shared,
    /// The name of the process, and of the lock that it acquires in a loop.
    name: String,
    client: Client,
}

impl ProbeProcess {
    fn is_wanted(&self) -> bool {
        *self.probe.load.borrow() != Load::Idle
    }

    fn say(&self, what: &str) {
        self.shared.trace.line(self.shared.history.now(), &format!("{} {what}", self.name));
    }

    async fn acquire_in_a_loop(&self) {
        while self.is_wanted() {
            if let Some((guard, hold)) = self.acquire(&self.name).await {
                lock(&self.probe.seen).granted = Some(self.shared.history.now());
                // Release in the background. Waiting would add the release's latency to the
                // measured time between grants.
                self.shared.history.releasing(hold);
                drop(guard);
            }
            sleep(PAUSE).await;
        }
    }

    async fn read_in_a_loop(&self) {
        let history = &self.shared.history;
        while self.is_wanted() {
            let asked = history.now();
            match self.client.get(&self.name).await {
                Ok(info) => {
                    let token = info.holders.first().map(|holder| holder.token.get());
                    history.read(&self.name, &self.name, token, asked);
                    self.shared.count("reads");
                    self.say("reads");
                    lock(&self.probe.seen).read = Some(history.now());
                }
                Err(error) => self.say(&format!("cannot read: {error}")),
            }
            sleep(PAUSE).await;
        }
    }

    async fn hold(&self) {
        let Some((guard, hold)) = self.acquire(&format!("{}-held", self.name)).await else {
            return;
        };
        lock(&self.probe.seen).holds = true;
        let mut load = self.probe.load.subscribe();
        let lost = tokio::select! {
            biased;
            why = guard.lost() => Some(why),
            _ = load.wait_for(|load| *load == Load::Idle) => None,
        };
        lock(&self.probe.seen).holds = false;
        let Some(why) = lost else { return self.release(guard, hold).await };
        self.shared.history.lost(hold);
        lock(&self.probe.seen).lost.get_or_insert(format!("{}: {why}", guard.name()));
    }

    async fn acquire(&self, name: &str) -> Option<(LockGuard, HoldId)> {
        let history = &self.shared.history;
        let (acquire, asked) = (history.asks(&self.name, &[name.to_owned()]), history.now());
        let acquired = self.client.lock(name).ttl(TTL).wait(TTL).await;
        let guard =
            acquired.inspect_err(|error| self.say(&format!("did not get {name}: {error}"))).ok()?;
        let token = guard.token().get();
        history.responded(acquire, AcquireOutcome::Granted(token));
        let hold = history.granted(&self.name, name, token, asked);
        history.promised(hold, guard.remaining());
        self.shared.count("grants");
        self.say(&format!("holds {name} under {token}"));
        Some((guard, hold))
    }

    async fn release(&self, guard: LockGuard, hold: HoldId) {
        self.shared.history.releasing(hold);
        if guard.release().await.is_ok() {
            self.shared.history.released(hold);
        }
    }
}
