//! Derives the liveness of each member from the time of its last response. Pure: the time is
//! an argument.
//!
//! Silence is measured on an internal clock, which each call of [`Contacts::look`] advances by at
//! most [`STEP_MAX`]. Time in which this server was frozen therefore barely counts, and the server
//! does not report the others as dead when it resumes.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlock_proto::peer::DiskState;

use super::Liveness;
use crate::system::recent::RecentDurations;

/// Interval between two pings to a member.
pub const PING_EVERY: Duration = Duration::from_millis(250);

/// A member that has not responded for this long is suspect: three ping intervals.
pub const SUSPECT_AFTER: Duration = Duration::from_millis(750);

/// A member that has not responded for this long is dead: six ping intervals. It is reported within
/// two seconds.
pub const DEAD_AFTER: Duration = Duration::from_millis(1_500);

/// The maximum by which one call of [`Contacts::look`] advances the time.
const STEP_MAX: Duration = Duration::from_millis(500);

/// Tracks when each member last responded to this server, the observer.
#[derive(Debug, Default)]
pub struct Contacts {
    /// The observer's uptime, excluding stalls.
    now: Duration,
    looked: Option<Duration>,
    members: BTreeMap<u64, Contact>,
}

#[derive(Clone, Debug, Default)]
struct Contact {
    /// When the member last responded or, before its first response, when tracking began.
    at: Duration,
    /// The last log index in the member's latest response.
    last_log: Option<u64>,
    disk: DiskState,
    round_trips: RecentDurations,
    is_address_taken: bool,
}

/// The observed state of one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contacted {
    pub liveness: Liveness,
    /// The time since the member's last response.
    pub silent_for: Duration,
    /// The last log index in the member's latest response, or `None` if it has never responded.
    pub last_log: Option<u64>,
    /// The state of the member's disk in its latest response.
    pub disk: DiskState,
    /// The median round-trip time of recent pings. `None` until there are enough samples, and while
    /// the member is dead.
    pub round_trip: Option<Duration>,
    /// Whether a server with another ID responded to the latest ping at the member's address.
    pub is_address_taken: bool,
}

/// Why a ping got no valid response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PingFailure {
    /// A server of this cluster rejected the ping, because it has another ID.
    WrongServer,
    /// Any other failure, such as a timeout.
    Other,
}

impl Contacts {
    /// Advances the observer's time, and sets which members are tracked.
    pub fn look(&mut self, monotonic: Duration, members: impl IntoIterator<Item = u64>) {
        let before = self.looked.replace(monotonic).unwrap_or(monotonic);
        self.now += monotonic.saturating_sub(before).min(STEP_MAX);

        let mut known = std::mem::take(&mut self.members);
        let fresh = || Contact { at: self.now, ..Contact::default() };
        self.members =
            members.into_iter().map(|id| (id, known.remove(&id).unwrap_or_else(fresh))).collect();
    }

    /// Records that a member has just responded.
    pub fn responded(&mut self, id: u64, last_log: u64, disk: DiskState, round_trip: Duration) {
        if let Some(contact) = self.members.get_mut(&id) {
            contact.at = self.now;
            contact.last_log = Some(last_log);
            contact.disk = disk;
            contact.round_trips.record(round_trip);
            contact.is_address_taken = false;
        }
    }

    /// Records a failed ping to a member's listed address.
    pub fn ping_failed(&mut self, id: u64, failure: PingFailure) {
        if let Some(contact) = self.members.get_mut(&id) {
            contact.is_address_taken = failure == PingFailure::WrongServer;
        }
    }

    /// The state of member `id`, if it is tracked.
    pub fn of(&self, id: u64) -> Option<Contacted> {
        let contact = self.members.get(&id)?;
        let silent_for = self.now - contact.at;
        Some(Contacted {
            liveness: match silent_for {
                silent if silent >= DEAD_AFTER => Liveness::Dead,
                silent if silent >= SUSPECT_AFTER => Liveness::Suspect,
                _ => Liveness::Alive,
            },
            silent_for,
            last_log: contact.last_log,
            disk: contact.disk,
            round_trip: if silent_for < DEAD_AFTER { contact.round_trips.median() } else { None },
            is_address_taken: contact.is_address_taken,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: u64 = 2;

    fn watched(contacts: &mut Contacts, from_ms: u64, to_ms: u64) -> Liveness {
        for ms in (from_ms..=to_ms).step_by(PING_EVERY.as_millis() as usize) {
            contacts.look(Duration::from_millis(ms), [PEER]);
        }
        contacts.of(PEER).expect("it is tracked").liveness
    }

    #[test]
    fn a_silent_member_is_suspect_then_dead_and_alive_again_after_a_response() {
        let mut contacts = Contacts::default();
        assert_eq!(watched(&mut contacts, 0, 0), Liveness::Alive);
        contacts.responded(PEER, 7, DiskState::Ok, Duration::ZERO);
        assert_eq!(watched(&mut contacts, 250, 500), Liveness::Alive);
        assert_eq!(watched(&mut contacts, 750, 1_250), Liveness::Suspect);
        assert_eq!(watched(&mut contacts, 1_500, 1_500), Liveness::Dead);
        contacts.responded(PEER, 9, DiskState::Ok, Duration::ZERO);
        let back = contacts.of(PEER).expect("it is tracked");
        assert_eq!((back.liveness, back.last_log), (Liveness::Alive, Some(9)));
    }

    #[test]
    fn a_frozen_observer_does_not_report_members_as_dead() {
        let mut contacts = Contacts::default();
        watched(&mut contacts, 0, 0);
        contacts.responded(PEER, 7, DiskState::Ok, Duration::ZERO);
        contacts.look(Duration::from_secs(3_600), [PEER]);
        assert_eq!(contacts.of(PEER).expect("it is tracked").liveness, Liveness::Alive);
    }

    #[test]
    fn a_member_that_never_responds_is_dead_and_a_removed_one_is_forgotten() {
        let mut contacts = Contacts::default();
        assert_eq!(watched(&mut contacts, 0, 2_000), Liveness::Dead);
        assert_eq!(contacts.of(PEER).expect("it is tracked").last_log, None);
        contacts.look(Duration::from_millis(2_250), []);
        assert_eq!(contacts.of(PEER), None);
    }
}
