//! A scripted test for stale reads. Before a leader responds to a read, a quorum must confirm that
//! it is still the leader. This test checks that acknowledgements from before the read do not count
//! as that confirmation.
//!
//! The followers' acknowledgements are held back until a new leader has been elected and has
//! granted a lock. They are then delivered while the old leader is serving a read of that lock,
//! sent by `reader.rs`. If the old leader reports the lock as free, the history checks at the end
//! of the run fail.

use std::time::Duration;

use super::faults::Faults;
use super::faults::late_responses::{DELIVERED_DURING_A_READ, LASTS};
use super::probe::Load;
use super::run::{QUIET_LIMIT, World};

/// How long the cluster serves before the fault, so that locks are held and the leader is
/// appending entries.
const WARM_UP: Duration = Duration::from_secs(1);

/// How long the leader's requests still reach its followers while their responses are held back. In
/// this time the leader reaches its limit of uncommitted entries and stops appending, so the held
/// responses acknowledge its whole log. That is the dangerous case: they look like responses to
/// newer requests that end at the same entry.
const ONE_WAY: Duration = Duration::from_millis(400);

/// The time from the election until the first follower's responses are delivered. The new leader
/// has granted the lock by then.
const FIRST_DELIVERY: Duration = Duration::from_millis(250);

/// The time between the deliveries from successive followers, during which the old leader advances
/// its commit index.
const DELIVERY_GAP: Duration = Duration::from_millis(30);

impl World {
    pub(super) fn run_deposed(&mut self, faults: &mut Faults) -> Result<(), String> {
        self.bootstrap(faults)?;
        self.probe.start(Load::CallsAndHold);
        // If the election is slow, the old leader stops serving before the read arrives. In that
        // case, inject the fault again.
        while faults.tally.get(DELIVERED_DURING_A_READ) == 0 {
            if self.now() > self.plan.chaos {
                return Err(format!("H11: the run is invalid: no {DELIVERED_DURING_A_READ}"));
            }
            self.run_for(WARM_UP, faults)?;
            faults.hold_responses(
                self,
                ONE_WAY,
                (0..).map(|turn| FIRST_DELIVERY + DELIVERY_GAP * turn),
            );
            self.run_for(LASTS, faults)?;
        }
        self.probe.stop();
        let hosts = self.plan.hosts();
        self.until("every lease ends", QUIET_LIMIT, faults, |world| world.is_idle(hosts))
    }
}
