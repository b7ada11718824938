//! A fixed script for stale reads: the leader's acknowledgements are held back until the other servers have elected a new leader and
//! granted a lock. They arrive while the old leader is asked who holds that lock. The history checks judge its response.

use std::time::Duration;

use super::faults::Faults;
use super::faults::late_responses::{DELIVERED_DURING_A_READ, LASTS};
use super::probe::Load;
use super::run::{QUIET_LIMIT, World};

/// How long the cluster serves before the fault, so that the leader has leases and appends entries.
const WARM_UP: Duration = Duration::from_secs(1);

/// Long enough for the leader to fill its pipeline, so that it appends nothing that the followers do not receive.
const ONE_WAY: Duration = Duration::from_millis(400);

/// The time from the election to the first server's responses. The new leader has granted the lock by then.
const FIRST_DELIVERY: Duration = Duration::from_millis(250);

/// The time until the next server's responses. The old leader advances its commit index meanwhile.
const DELIVERY_GAP: Duration = Duration::from_millis(30);

impl World {
    pub(super) fn run_deposed(&mut self, faults: &mut Faults) -> Result<(), String> {
        self.bootstrap(faults)?;
        self.probe.start(Load::CallsAndHold);
        // After a slow election, the old leader has stopped serving before it is asked. The fault is then injected again.
        while faults.tally.get(DELIVERED_DURING_A_READ) == 0 {
            if self.now() > self.plan.chaos {
                return Err(format!("H11: the run is invalid: no {DELIVERED_DURING_A_READ}"));
            }
            self.run_for(WARM_UP, faults)?;
            faults.hold_responses(self, ONE_WAY, (0..).map(|turn| FIRST_DELIVERY + DELIVERY_GAP * turn));
            self.run_for(LASTS, faults)?;
        }
        self.probe.stop();
        let hosts = self.plan.hosts();
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(hosts))
    }
}
