//! A worker of `raftlock demo --page`: acquires a lock with the SDK, writes to a simulated account
//! that checks fencing tokens, and releases the lock.

use std::sync::{Arc, Weak};
use std::time::Duration;

use raftlock::environment::{ClientEnvironment, Connection};
use raftlock::{Client, ErrorKind, LockGuard};
use raftlock_server::net::Net;
use raftlock_testing::wires::{Switchboard, WiredNet};
use tokio::time::sleep;

use super::scene::{AccountWrite, Activity, Button, DemoScene, LEASE, short};
use crate::output::failure::Failure;

const LOCK: &str = "charge:account-42";

/// Time between two writes: long enough for the user to follow them.
const WRITE_PAUSE: Duration = Duration::from_millis(1_500);

/// How long a worker keeps the lock: three writes.
const TURN: Duration = Duration::from_millis(4_400);

/// Time for the user to read one line of the narration.
const READING_PAUSE: Duration = Duration::from_secs(2);

pub struct DemoWorker<'a> {
    name: &'static str,
    client: Client,
    endpoints: &'a [String],
    /// The worker's connections to the servers, which can be cut to simulate a partition.
    wires: Arc<Switchboard>,
    scene: &'a DemoScene,
}

impl<'a> DemoWorker<'a> {
    pub fn new(
        name: &'static str,
        endpoints: &'a [String],
        scene: &'a DemoScene,
    ) -> Result<DemoWorker<'a>, Failure> {
        let wires = Arc::new(Switchboard::default());
        let net = Arc::new(WiredNet { me: name.to_owned(), switchboard: wires.clone() });
        let mut environment = ClientEnvironment::production();
        environment.dial = Arc::new(move |target| {
            let net = net.clone();
            Box::pin(async move { Ok(Box::new(net.dial(&target.address).await?) as Connection) })
        });

        let client = Client::builder().endpoints(endpoints.to_vec()).environment(environment);
        let client = client.owner(name).default_ttl(LEASE).lazy()?;
        Ok(DemoWorker { name, client, endpoints, wires, scene })
    }

    /// Acquires the lock and works in a loop, until the future is dropped.
    pub async fn work(&self) -> Result<(), Failure> {
        loop {
            self.scene.show(self.name, Activity::Waits, Weak::new());
            match self.client.lock(LOCK).await {
                Ok(guard) => self.take_turn(&Arc::new(guard)).await,
                // The worker is still reconnecting after a partition, or this machine
                // was suspended.
                Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Lost) => {
                    sleep(WRITE_PAUSE).await
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn take_turn(&self, guard: &Arc<LockGuard>) {
        self.show(Activity::Works, guard);
        tokio::select! {
            () = sleep(TURN) => return,
            _ = guard.revoked() => return,
            _ = guard.run(self.write_until_rejected(guard)) => return,
            () = self.scene.pressed(Button::Freeze) => self.freeze(guard).await,
            () = self.scene.pressed(Button::Cut) => self.lose_network(guard).await,
        }

        self.wires.heal();
        self.scene.end_story();
        sleep(2 * READING_PAUSE).await;
    }

    /// Simulates a process that pauses between checking its lease and writing.
    async fn freeze(&self, guard: &Arc<LockGuard>) {
        let name = self.name;
        let token = short(guard.token().get());
        // A paused process sends no renewals. The SDK's renewal thread cannot be paused, so cut its
        // connections instead.
        self.wires.isolate(name, self.endpoints);
        self.show(Activity::Frozen, guard);
        self.scene.narrate(format!("{name} held the lock with fencing token {token}. It checked its lease, then paused just before a write. With no renewals, the lease expired."));

        self.narrate_next_holder(guard).await;
        sleep(READING_PAUSE).await;

        self.scene.narrate(format!(
            "{name} resumed, unaware that it had lost the lock, and wrote with {token}."
        ));
        match self.write(guard) {
            Ok(()) => self.scene.narrate(
                "The account accepted the write, because no other worker had written in the meantime."
                    .to_owned(),
            ),
            Err(higher) => self.narrate_rejection(higher, guard),
        }
    }

    /// Simulates a partition from the servers. The worker keeps writing until the SDK cancels
    /// the work.
    async fn lose_network(&self, guard: &Arc<LockGuard>) {
        let name = self.name;
        self.wires.isolate(name, self.endpoints);
        self.show(Activity::CutOff, guard);
        self.scene.narrate(format!(
            "{name} was partitioned from the lock servers and could not renew its lease. It could still reach the account, and kept writing while the lease was valid."
        ));

        match guard.run(self.write_until_rejected(guard)).await {
            // Another worker wrote while this lease was still valid, so the user must have revoked
            // the lock with immediate effect.
            Ok(higher) => self.narrate_rejection(higher, guard),
            Err(_) => {
                self.show(Activity::Stopped, guard);
                self.scene.narrate(format!(
                    "{name} detected on its own clock that the lease had expired, and stopped writing."
                ));
                self.narrate_next_holder(guard).await;
            }
        }
    }

    /// Writes until the account rejects a write. Returns the higher fencing token that the account
    /// has seen.
    async fn write_until_rejected(&self, guard: &LockGuard) -> u64 {
        loop {
            if let Err(higher) = self.write(guard) {
                return higher;
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    fn write(&self, guard: &LockGuard) -> Result<(), u64> {
        self.scene.write(AccountWrite { worker: self.name, token: guard.token().get() })
    }

    async fn narrate_next_holder(&self, guard: &LockGuard) {
        let next_write = self.scene.write_after(guard.token().get()).await;
        if let Some(AccountWrite { worker, token }) = next_write {
            let token = short(token);
            self.scene.narrate(format!(
                "The cluster granted the lock to {worker}, which wrote with the higher fencing token {token}."
            ));
        }
    }

    fn narrate_rejection(&self, higher: u64, guard: &Arc<LockGuard>) {
        self.show(Activity::Refused, guard);
        let higher = short(higher);
        // demo.js highlights the line that starts with "Rejected".
        self.scene.narrate(format!(
            "Rejected: the account had already seen the higher fencing token {higher}."
        ));
    }

    fn show(&self, activity: Activity, guard: &Arc<LockGuard>) {
        self.scene.show(self.name, activity, Arc::downgrade(guard));
    }
}
