//! The `streams` quota: counts the session streams, watches and waiting calls of each principal on
//! this server.
//!
//! Each of them occupies one slot. Slots are counted by principal name, so that reloading the ACL
//! file does not reset the count. The retries and long polls of one waiting request share a slot,
//! which stays reserved between polls.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::principal::Principal;
use super::{AccessDenied, Acl};
use crate::system::mutex::lock;

/// The maximum number of open calls that share a slot. One request can have several calls, because
/// a client may leave an attempt open while it retries. Any further call needs its own slot.
const SHARERS_MAX: u32 = 4;

/// How long a slot stays reserved for the next poll, which a client sends immediately.
const BETWEEN_POLLS: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct QuotaSlots(Mutex<HashMap<String, PrincipalSlots>>);

/// The slots that one principal occupies.
#[derive(Default)]
struct PrincipalSlots {
    unshared: u32,
    /// Keyed by the hash of the waiting request.
    shared: HashMap<u64, SharedSlot>,
    /// The expiry time and request hash of each reservation, in order of expiry.
    reservations: VecDeque<(Instant, u64)>,
}

#[derive(Default)]
struct SharedSlot {
    calls: u32,
    reserved_until: Option<Instant>,
}

impl PrincipalSlots {
    fn count(&mut self) -> u32 {
        while let Some((_, request)) =
            self.reservations.pop_front_if(|(end, _)| *end <= Instant::now())
        {
            self.free_if_unused(request);
        }
        self.unshared + self.shared.len() as u32
    }

    fn free_if_unused(&mut self, request: u64) {
        let is_unused = |slot: &SharedSlot| {
            slot.calls == 0 && slot.reserved_until.is_none_or(|end| end <= Instant::now())
        };
        if self.shared.get(&request).is_some_and(is_unused) {
            self.shared.remove(&request);
        }
    }
}

/// One slot of a principal's `streams` quota. Dropped when its stream, watch or call ends.
pub struct QuotaSlot {
    acl: Arc<Acl>,
    name: String,
    request: Option<u64>,
    /// Set if `force_slot` took this slot although the quota was full. Cleared once `check` finds
    /// the principal within its quota.
    is_unchecked: bool,
    is_reserved: bool,
}

impl QuotaSlot {
    /// Ends a long poll whose request is still waiting, and keeps the slot reserved for the
    /// next poll.
    pub fn reserve_for_next_poll(mut self) {
        self.is_reserved = true;
    }

    /// Fails while this slot exceeds the quota. After the first success, the slot is not
    /// checked again.
    pub(super) fn check(&mut self, principal: &Principal) -> Result<(), AccessDenied> {
        if self.is_unchecked {
            check_room(principal, self.acl.places_of(&self.name).saturating_sub(1))?;
            self.is_unchecked = false;
        }
        Ok(())
    }
}

impl Drop for QuotaSlot {
    fn drop(&mut self) {
        let mut slots = lock(&self.acl.slots.0);
        let Some(taken) = slots.get_mut(&self.name) else { return };

        match self.request.and_then(|request| Some((request, taken.shared.get_mut(&request)?))) {
            None => taken.unshared -= 1,
            Some((request, shared)) => {
                shared.calls -= 1;
                if self.is_reserved {
                    let end = Instant::now() + BETWEEN_POLLS;
                    shared.reserved_until = Some(end);
                    taken.reservations.push_back((end, request));
                }
                taken.free_if_unused(request);
            }
        }

        if taken.count() == 0 {
            slots.remove(&self.name);
        }
    }
}

impl Acl {
    /// The number of slots that the principal occupies.
    pub fn places_of(&self, principal: &str) -> u32 {
        lock(&self.slots.0).get_mut(principal).map_or(0, PrincipalSlots::count)
    }

    /// Takes a slot even if that exceeds the quota.
    pub(super) fn force_slot(self: &Arc<Self>, principal: &Principal) -> QuotaSlot {
        let name = principal.name().to_owned();
        let mut slots = lock(&self.slots.0);
        let taken = slots.entry(name.clone()).or_default();
        let is_unchecked = check_room(principal, taken.count()).is_err();
        taken.unshared += 1;
        QuotaSlot { acl: self.clone(), name, request: None, is_unchecked, is_reserved: false }
    }

    /// Shares the existing slot of `request`, or takes a new slot if the quota allows.
    pub(super) fn take_slot(
        self: &Arc<Self>,
        principal: &Principal,
        request: Option<u64>,
    ) -> Result<QuotaSlot, AccessDenied> {
        let name = principal.name().to_owned();
        let mut slots = lock(&self.slots.0);
        let taken = slots.entry(name.clone()).or_default();
        let count = taken.count();

        let request = request.filter(|request| {
            taken.shared.get(request).is_none_or(|shared| shared.calls < SHARERS_MAX)
        });
        if !request.is_some_and(|request| taken.shared.contains_key(&request)) {
            check_room(principal, count)?;
        }

        match request {
            None => taken.unshared += 1,
            Some(request) => {
                let shared = taken.shared.entry(request).or_default();
                *shared = SharedSlot { calls: shared.calls + 1, reserved_until: None };
            }
        }
        Ok(QuotaSlot { acl: self.clone(), name, request, is_unchecked: false, is_reserved: false })
    }
}

/// Checks that a principal that occupies `count` slots may take another.
fn check_room(principal: &Principal, count: u32) -> Result<(), AccessDenied> {
    match principal.table().streams {
        Some(max) if count >= max.get() => Err(AccessDenied::TooMany(format!(
            "{principal} has reached its limit of {max} streams, watches and waiting calls on this server"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_one_slot() -> (Arc<Acl>, Arc<Principal>) {
        let acl = Acl::of("[a]\nstreams = 1");
        let principal = acl.current().principal_of("a/").expect("it is in the file").clone();
        (acl, principal)
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_keeps_its_slot_between_polls_and_its_retries_are_bounded() {
        let (acl, a) = with_one_slot();
        let retries: Vec<_> = (0..50).filter_map(|_| acl.take_slot(&a, Some(1)).ok()).collect();
        assert_eq!(retries.len(), SHARERS_MAX as usize);
        retries.into_iter().for_each(QuotaSlot::reserve_for_next_poll);
        assert!(acl.take_slot(&a, Some(2)).is_err());
        drop(acl.take_slot(&a, Some(1)).expect("the last poll"));
        acl.take_slot(&a, Some(2)).expect("the wait is over").reserve_for_next_poll();
        tokio::time::advance(BETWEEN_POLLS).await;
        assert_eq!(acl.places_of("a"), 0, "the reservation has expired");
    }

    #[tokio::test]
    async fn a_stream_that_resumed_over_quota_cannot_open_a_session_until_it_fits() {
        let (acl, a) = with_one_slot();
        let (first, mut resumed) = (acl.take_slot(&a, None), acl.force_slot(&a));
        assert!(resumed.check(&a).is_err());
        drop(first);
        assert_eq!(resumed.check(&a), Ok(()));
    }
}
