//! Chooses the endpoint to try next, from the results of earlier attempts.
//!
//! This module does no I/O and reads no clock. Its only randomness is the start index, which the
//! caller provides.
//!
//! - In a *round*, every endpoint is tried once before any is retried. Attempts may run
//!   concurrently. A round does not wait for an endpoint that is still being dialed, and the next
//!   round skips that endpoint.
//! - Each address of a DNS name is a separate endpoint. Names are resolved again in every round,
//!   and the known addresses are used until the lookup completes.
//! - The first response pins the client's cluster ID, and an endpoint with a different ID counts as
//!   failed. The client switches to the new ID only if a majority of the endpoints report it, none
//!   reports the old ID, and the client has no live lease.
//! - A server may send a *leader hint*: the leader's address. The client tries that address next,
//!   but does not remember it. An address that is not configured is tried only once the cluster ID
//!   is pinned, so that its cluster can be verified.
//! - Only hints from configured endpoints are followed. A round does not track other servers, so
//!   two of them that pointed to each other would be retried forever, without backoff.

use std::sync::Arc;

use crate::error::{EndpointFailure, Error, ServerFailure};
use crate::net::cluster::KnownCluster;
use crate::system::environment::{ConnectTarget, is_missed};

const REPLACED_HINT: &str =
    "if the cluster was replaced, update the endpoints and restart this client";

#[derive(Debug)]
pub(crate) struct EndpointRotation {
    known: Vec<EndpointRecord>,
    names: Vec<Name>,
    /// Whether the DNS names have yet to be resolved in this round.
    names_are_due: bool,
    /// The index at which the search for the next endpoint starts.
    next: usize,
    next_standby: usize,
    /// The leader hint from an endpoint that failed.
    hint: Option<ConnectTarget>,
    cluster: Arc<KnownCluster>,
}

#[derive(Debug)]
struct EndpointRecord {
    target: ConnectTarget,
    failure: Option<ServerFailure>,
    /// Whether `failure` comes from a connection attempt, and not from a stream that was open.
    has_failed_attempt: bool,
    /// Whether the endpoint has been tried in this round.
    tried: bool,
    /// Whether a connection attempt is in progress and not yet overdue.
    dialing: bool,
    warned: bool,
}

/// A configured DNS name.
#[derive(Debug)]
struct Name {
    name: String,
    /// Whether a lookup has completed, successfully or not.
    was_looked_up: bool,
    /// The error of the last lookup, if it returned no addresses.
    failure: Option<ServerFailure>,
}

/// Whether an endpoint that responded belongs to the client's cluster.
#[derive(Debug, PartialEq)]
pub(crate) enum Reached {
    Ours,
    /// The endpoints agree on a cluster other than `before`, and the client has switched to the
    /// new cluster.
    Changed {
        before: String,
    },
    /// The endpoint belongs to another cluster or is not a RaftLock server. `should_warn` is set
    /// only the first time.
    Foreign {
        reason: String,
        should_warn: bool,
    },
}

impl EndpointRotation {
    /// `addresses` are dialed directly, whereas `names` are resolved first. There must be at least
    /// one endpoint, and no duplicates. `start` is the index of the first endpoint to try.
    pub(crate) fn new(
        addresses: Vec<String>,
        mut names: Vec<String>,
        start: usize,
        cluster: Arc<KnownCluster>,
    ) -> EndpointRotation {
        if !names.is_empty() {
            let first = start % names.len();
            names.rotate_left(first);
        }

        let known =
            addresses.iter().map(|address| EndpointRecord::new(ConnectTarget::named(address)));
        let unknown = ServerFailure::new("DNS lookup has not completed");
        let named = |name| Name { name, was_looked_up: false, failure: Some(unknown.clone()) };
        EndpointRotation {
            known: known.collect(),
            names_are_due: !names.is_empty(),
            names: names.into_iter().map(named).collect(),
            next: start,
            next_standby: start,
            hint: None,
            cluster,
        }
    }

    /// The number of known endpoints, or 1 if none is known yet.
    pub(crate) fn len(&self) -> usize {
        self.known.len().max(1)
    }

    /// Whether no address is known yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Whether an endpoint other than `address` is known.
    pub(crate) fn has_other(&self, address: &str) -> bool {
        self.known.iter().any(|known| known.target.address != address)
    }

    /// Finds a known endpoint by name or address. Never returns `except`.
    pub(crate) fn known(&self, endpoint: &str, except: &ConnectTarget) -> Option<ConnectTarget> {
        self.find(endpoint)
            .map(|known| known.target.clone())
            .filter(|target| target.address != except.address)
    }

    fn find(&self, endpoint: &str) -> Option<&EndpointRecord> {
        self.known.iter().find(|known| known.target.is_called(endpoint))
    }

    fn at(&mut self, target: &ConnectTarget) -> Option<&mut EndpointRecord> {
        self.known.iter_mut().find(|known| known.target.address == target.address)
    }

    /// How many endpoints are untried in this round.
    pub(crate) fn untried(&self) -> usize {
        self.known.iter().filter(|known| !known.tried).count()
    }

    /// Whether an endpoint other than `avoid` is untried in this round.
    pub(crate) fn has_untried(&self, avoid: Option<&str>) -> bool {
        let is_open = |known: &EndpointRecord| {
            known.is_untried() && avoid != Some(known.target.address.as_str())
        };
        self.hint.is_some() || self.known.iter().any(is_open)
    }

    /// Whether an endpoint other than `avoid` can be dialed, in this round or the next.
    pub(crate) fn has_idle(&self, avoid: Option<&str>) -> bool {
        let is_idle =
            |known: &EndpointRecord| !known.dialing && avoid != Some(known.target.address.as_str());
        self.hint.is_some() || self.known.iter().any(is_idle)
    }

    /// [`choose`](Self::choose) skips an endpoint while it is being dialed.
    pub(crate) fn set_dialing(&mut self, target: &ConnectTarget, dialing: bool) {
        if let Some(known) = self.at(target) {
            known.dialing = dialing;
        }
    }

    /// The names to look up now.
    pub(crate) fn take_due_names(&mut self) -> Vec<String> {
        let are_due = std::mem::take(&mut self.names_are_due);
        if !are_due {
            return Vec::new();
        }
        self.names.iter().map(|name| name.name.clone()).collect()
    }

    /// Stores the result of a lookup, and removes addresses that the name no longer has. Returns
    /// whether any address is new.
    pub(crate) fn on_looked_up(
        &mut self,
        name: &str,
        found: Result<Vec<String>, ServerFailure>,
    ) -> bool {
        let Some(of_name) = self.names.iter_mut().find(|known| known.name == name) else {
            return false;
        };
        of_name.was_looked_up = true;
        let addresses = match found {
            Ok(addresses) => addresses,
            Err(failure) => {
                of_name.failure = Some(failure);
                return false;
            }
        };
        of_name.failure = None;
        self.cluster.set_addresses(name, &addresses);

        self.known
            .retain(|known| known.target.name != name || addresses.contains(&known.target.address));

        let before = self.known.len();
        for address in addresses {
            // Names that resolve to the same address count as one endpoint.
            if !self.known.iter().any(|known| known.target.address == address) {
                self.known
                    .push(EndpointRecord::new(ConnectTarget { name: name.to_owned(), address }));
            }
        }
        self.known.len() > before
    }

    /// Takes the addresses that the client's other rotation has resolved, so that the keeper and the
    /// reader do not both wait for a slow or failed DNS server.
    fn adopt_addresses(&mut self) {
        let names: Vec<String> = self.names.iter().map(|name| name.name.clone()).collect();
        for name in names {
            if let Some(addresses) = self.cluster.addresses_of(&name) {
                self.on_looked_up(&name, Ok(addresses));
            }
        }
    }

    /// Returns the next endpoint to connect to, and marks it as tried. `avoid` is the endpoint that
    /// the client is failing over from, and `prefer` is an endpoint with an open connection.
    /// Returns `None` if only `avoid` is available.
    pub(crate) fn choose(
        &mut self,
        avoid: Option<&str>,
        prefer: Option<&str>,
    ) -> Option<ConnectTarget> {
        let wanted = |target: &ConnectTarget| avoid != Some(target.address.as_str());
        if let Some(target) = self.hint.take().filter(wanted) {
            if let Some(known) = self.at(&target) {
                known.tried = true;
            }
            return Some(target);
        }

        if self.known.is_empty() {
            self.adopt_addresses();
        }
        if !self.has_untried(avoid) {
            self.begin_round();
        }

        let open = |known: &EndpointRecord| known.is_untried() && wanted(&known.target);
        let preferred =
            |known: &EndpointRecord| open(known) && prefer == Some(known.target.address.as_str());
        let preferred = self.known.iter().position(preferred);
        let in_turn = || (0..self.known.len()).map(|i| (self.next + i) % self.known.len());
        let index = preferred.or_else(|| in_turn().find(|&i| open(&self.known[i])))?;

        self.next = (index + 1) % self.known.len();
        self.known[index].tried = true;
        Some(self.known[index].target.clone())
    }

    /// Marks the endpoint as untried. Called when its attempt is aborted because another endpoint
    /// connected first.
    pub(crate) fn mark_untried(&mut self, target: &ConnectTarget) {
        if let Some(known) = self.at(target) {
            known.tried = false;
        }
    }

    /// Chooses the endpoint for the standby connection, which is kept ready for a failover. Rotates
    /// on every call, because the previous choice may be down.
    pub(crate) fn choose_standby(&mut self, in_use: &str) -> Option<ConnectTarget> {
        let mut in_turn = (0..self.known.len()).map(|i| (self.next_standby + i) % self.known.len());
        let index = in_turn.find(|&i| self.known[i].target.address != in_use)?;
        self.next_standby = (index + 1) % self.known.len();
        Some(self.known[index].target.clone())
    }

    /// Records a failed attempt. Returns whether all endpoints except `avoid` have been tried, so
    /// the client must back off.
    pub(crate) fn on_failed(
        &mut self,
        target: &ConnectTarget,
        failure: &ServerFailure,
        avoid: Option<&str>,
    ) -> bool {
        if let Some(known) = self.at(target) {
            known.tried = true;
            known.failure = Some(failure.clone());
            known.has_failed_attempt = true;
            if let Some(leader) = &failure.leader {
                self.note_leader(leader, avoid);
            }
        }
        !self.has_untried(avoid)
    }

    /// Makes the hinted leader the next endpoint to try, unless it was already tried in this round.
    /// Without that exception, two servers that point to each other would be retried forever.
    fn note_leader(&mut self, leader: &str, avoid: Option<&str>) {
        let leader = leader.trim_prefix("http://");
        if leader.is_empty() {
            return;
        }

        let target = match self.find(leader) {
            Some(known) if known.is_untried() => known.target.clone(),
            None if self.cluster.is_reached() => ConnectTarget::named(leader),
            _ => return,
        };
        if avoid != Some(target.address.as_str()) {
            self.hint = Some(target);
        }
    }

    /// Checks the cluster ID that an endpoint reported. `is_free` means that the client has no live
    /// session, and can therefore switch clusters without losing a lock.
    pub(crate) fn on_reached(
        &mut self,
        target: &ConnectTarget,
        cluster: Option<&str>,
        is_free: bool,
    ) -> Reached {
        let reason = match cluster.map(|cluster| (cluster, self.cluster.pin(cluster))) {
            Some((cluster, ours)) if cluster == ours => return Reached::Ours,
            Some((cluster, ours)) => {
                if is_free && self.others_agree(target, cluster) {
                    self.cluster.replace_id(cluster);
                    self.known.iter_mut().for_each(|known| known.warned = false);
                    return Reached::Changed { before: ours };
                }
                format!("belongs to cluster {cluster}, not to {ours}; skipped ({REPLACED_HINT})")
            }
            None => "not a RaftLock server (no cluster ID); skipped".to_owned(),
        };

        let known = self.at(target);
        let should_warn = known.is_some_and(|known| !std::mem::replace(&mut known.warned, true));
        Reached::Foreign { reason, should_warn }
    }

    /// Whether the other endpoints confirm the new cluster ID that `target` reported. Some may be
    /// down, but a majority must report the new ID, and none may report a different ID. One report
    /// is not enough: that server may have been wiped and have bootstrapped its own cluster, while
    /// the real cluster is only temporarily unreachable.
    fn others_agree(&self, target: &ConnectTarget, cluster: &str) -> bool {
        let mut naming = vec![target];
        let mut silent = Vec::new();
        for other in self.known.iter().filter(|known| known.target.address != target.address) {
            match &other.failure {
                None => return false, // the endpoint is untried or healthy
                Some(ServerFailure { cluster: Some(named), .. }) if named == cluster => {
                    naming.push(&other.target)
                }
                Some(ServerFailure { cluster: Some(_), .. }) => return false,
                Some(_) => silent.push(&other.target),
            }
        }

        silent.retain(|silent| {
            let same_name = naming.iter().filter(|named| named.name == silent.name);
            is_missed(&silent.address, same_name.map(|named| named.address.as_str()))
        });

        let unknown = self.names.iter().filter(|name| name.failure.is_some()).count();
        self.find(&target.address).is_some() && naming.len() > silent.len() + unknown
    }

    /// Clears the last failure of an endpoint that works.
    pub(crate) fn on_stream_working(&mut self, target: &ConnectTarget) {
        if let Some(known) = self.at(target) {
            known.failure = None;
            known.has_failed_attempt = false;
        }
    }

    /// Starts a round: every endpoint can be tried again.
    pub(crate) fn begin_round(&mut self) {
        self.known.iter_mut().for_each(|known| known.tried = false);
        self.names_are_due = !self.names.is_empty();
    }

    /// Records that the endpoint in use has failed, so that the other endpoints are tried first.
    pub(crate) fn on_stream_lost(&mut self, target: &ConnectTarget, failure: &ServerFailure) {
        if let Some(index) =
            self.known.iter().position(|known| known.target.address == target.address)
        {
            self.next = (index + 1) % self.known.len();
            self.known[index].failure = Some(failure.clone());
            self.known[index].has_failed_attempt = false;
        }
    }

    /// Returns the authentication error, if any endpoint failed to authenticate this client.
    pub(crate) fn auth_error(&self) -> Option<Error> {
        self.known.iter().find_map(|known| known.failure.as_ref()?.auth_error())
    }

    /// Whether an endpoint asked this client to retry later, for example because the server does
    /// not yet have the key to verify the client's JWT.
    pub(crate) fn is_asked_to_retry(&self) -> bool {
        self.known.iter().any(|known| {
            known.failure.as_ref().is_some_and(|failure| failure.retry_after.is_some())
        })
    }

    /// Whether every name has been looked up, and the last attempt at each address has failed.
    pub(crate) fn have_all_failed(&self) -> bool {
        self.names.iter().all(|name| name.was_looked_up)
            && self.known.iter().all(|known| known.has_failed_attempt)
    }

    /// Whether every endpoint has rejected this client.
    pub(crate) fn is_rejected_by_all(&self) -> bool {
        let rejects = |known: &EndpointRecord| {
            known.failure.as_ref().is_some_and(|failure| failure.is_rejection)
        };
        !self.known.is_empty()
            && self.known.iter().all(rejects)
            && self.names.iter().all(|name| name.failure.is_none())
    }

    /// Whether every endpoint has rejected this client, and no server has ever accepted it.
    pub(crate) fn is_never_accepted(&self) -> bool {
        !self.cluster.is_reached() && self.is_rejected_by_all()
    }

    /// Returns the reason why each endpoint has not responded.
    pub(crate) fn report(&self, in_use: Option<&str>) -> Vec<EndpointFailure> {
        let known = self.known.iter().map(|known| EndpointFailure {
            endpoint: known.target.name.clone(),
            address: Some(known.target.address.clone())
                .filter(|address| *address != known.target.name),
            reason: match &known.failure {
                _ if in_use == Some(known.target.address.as_str()) => {
                    "connected, but the cluster gave no answer".to_owned()
                }
                Some(failure) => failure.reason.clone(),
                None if !known.is_untried() => "no response yet".to_owned(),
                None => "not tried yet".to_owned(),
            },
            source: known.failure.as_ref().and_then(|failure| failure.source.clone()),
        });

        let unknown = self.names.iter().filter_map(|name| {
            let failure = name.failure.as_ref()?;
            let is_known = self.known.iter().any(|known| known.target.name == name.name);
            (!is_known).then(|| EndpointFailure {
                endpoint: name.name.clone(),
                address: None,
                reason: failure.reason.clone(),
                source: failure.source.clone(),
            })
        });

        known.chain(unknown).collect()
    }
}

impl EndpointRecord {
    fn new(target: ConnectTarget) -> EndpointRecord {
        EndpointRecord {
            target,
            failure: None,
            has_failed_attempt: false,
            tried: false,
            dialing: false,
            warned: false,
        }
    }

    fn is_untried(&self) -> bool {
        !self.tried && !self.dialing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoints(addresses: &[&str]) -> EndpointRotation {
        let addresses = addresses.iter().map(|&a| a.to_owned()).collect();
        EndpointRotation::new(addresses, Vec::new(), 0, Arc::default())
    }

    fn names(names: &[&str]) -> EndpointRotation {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        EndpointRotation::new(Vec::new(), names, 0, Arc::default())
    }

    fn next(endpoints: &mut EndpointRotation) -> String {
        endpoints.choose(None, None).unwrap().address
    }

    fn fail(endpoints: &mut EndpointRotation, address: &str, leader: Option<&str>) -> bool {
        let failure =
            ServerFailure { leader: leader.map(str::to_owned), ..ServerFailure::new("down") };
        endpoints.on_failed(&ConnectTarget::named(address), &failure, None)
    }

    #[test]
    fn every_endpoint_is_tried_before_any_is_retried() {
        let mut e = endpoints(&["a", "b", "c"]);
        assert_eq!(next(&mut e), "a");
        assert!(!fail(&mut e, "a", None));
        assert_eq!(next(&mut e), "b");
        assert!(!fail(&mut e, "b", None));
        assert_eq!(next(&mut e), "c");
        assert!(fail(&mut e, "c", None), "the round is over");
        assert_eq!(next(&mut e), "a");
    }

    #[test]
    fn after_the_current_endpoint_fails_the_others_are_tried_first() {
        let mut e = endpoints(&["a", "b", "c"]);
        let b = ConnectTarget::named("b");
        fail(&mut e, "a", None);
        e.begin_round();
        e.on_stream_lost(&b, &ServerFailure::new("gone"));
        let order: Vec<String> = ["c", "a", "b"]
            .map(|want| {
                let address = next(&mut e);
                fail(&mut e, want, None);
                address
            })
            .into();
        assert_eq!(order, ["c", "a", "b"]);
    }

    #[test]
    fn a_draining_endpoint_is_avoided_and_a_connected_endpoint_is_preferred() {
        let mut e = endpoints(&["a", "b", "c"]);
        assert_eq!(e.choose(Some("a"), Some("c")).unwrap().address, "c");
        assert_eq!(e.choose(Some("a"), Some("a")).unwrap().address, "b");
        assert_eq!(endpoints(&["a"]).choose(Some("a"), None), None);
    }

    #[test]
    fn a_round_completes_without_trying_the_avoided_endpoint() {
        let mut e = endpoints(&["a", "b", "c"]);
        e.on_reached(&ConnectTarget::named("a"), Some("C1"), false);
        let mut ask = || {
            let target = e.choose(Some("a"), None).unwrap();
            // Both endpoints report the avoided endpoint as the leader. That hint is ignored.
            let failure =
                ServerFailure { leader: Some("a".into()), ..ServerFailure::new("not the leader") };
            let is_over = e.on_failed(&target, &failure, Some("a"));
            (target.address, is_over)
        };
        for _ in 0..3 {
            assert_eq!([ask(), ask()], [("b".into(), false), ("c".into(), true)]);
        }
    }

    #[test]
    fn leader_hints_from_unconfigured_servers_are_ignored() {
        let mut e = endpoints(&["a"]);
        e.on_reached(&ConnectTarget::named("a"), Some("C1"), false);
        assert!(!fail(&mut e, "a", Some("x")));
        assert_eq!(next(&mut e), "x");
        assert!(fail(&mut e, "x", Some("y")), "the round is over");
    }

    #[test]
    fn a_leader_hint_is_followed_once_if_it_can_be_verified() {
        let mut e = endpoints(&["a", "b", "c"]);
        // A hint that points to a configured endpoint is followed immediately.
        assert!(!fail(&mut e, "a", Some("c")));
        assert_eq!(next(&mut e), "c");
        // A hint that points to an endpoint that was already tried is ignored.
        assert!(!fail(&mut e, "c", Some("a")));
        assert_eq!(next(&mut e), "b");
        // An unknown server is not tried while the cluster is unknown.
        let mut e = endpoints(&["a", "b"]);
        fail(&mut e, "a", Some("x"));
        assert_eq!(next(&mut e), "b");
        // Once the cluster is known, the unknown server's response can be verified, so the hint
        // is followed.
        assert_eq!(e.on_reached(&ConnectTarget::named("b"), Some("C1"), false), Reached::Ours);
        fail(&mut e, "b", Some("http://x"));
        assert_eq!(next(&mut e), "x");
        assert_eq!(next(&mut e), "a", "the hint is used only once");
    }

    #[test]
    fn the_first_response_pins_the_cluster_id_and_a_mismatch_warns_once() {
        let mut e = endpoints(&["a", "b"]);
        let (a, b) = (ConnectTarget::named("a"), ConnectTarget::named("b"));
        assert_eq!(e.on_reached(&a, Some("C1"), false), Reached::Ours);
        let reason = format!("belongs to cluster C2, not to C1; skipped ({REPLACED_HINT})");
        assert_eq!(
            e.on_reached(&b, Some("C2"), false),
            Reached::Foreign { reason: reason.clone(), should_warn: true }
        );
        assert_eq!(
            e.on_reached(&b, Some("C2"), false),
            Reached::Foreign { reason, should_warn: false }
        );
        assert!(matches!(e.on_reached(&a, None, false), Reached::Foreign { .. }));
        assert_eq!(e.on_reached(&a, Some("C1"), false), Reached::Ours);
    }

    #[test]
    fn the_client_switches_clusters_once_the_servers_agree_and_no_session_is_alive() {
        let mut e = endpoints(&["a", "b", "c"]);
        let [a, b, c] = ["a", "b", "c"].map(ConnectTarget::named);
        e.on_reached(&a, Some("C1"), true);
        let mut switches = |target: &ConnectTarget, cluster: &str, is_free| {
            let reached = e.on_reached(target, Some(cluster), is_free);
            if let Reached::Foreign { reason, .. } = &reached {
                e.on_failed(
                    target,
                    &ServerFailure { cluster: Some(cluster.into()), ..ServerFailure::new(reason) },
                    None,
                );
            }
            matches!(reached, Reached::Changed { before } if before == "C1")
        };
        assert!(!switches(&a, "C2", true) && !switches(&b, "C2", true));
        assert!(!switches(&c, "C3", true), "the servers disagree");
        assert!(!switches(&c, "C2", false), "a session is still alive");
        assert!(
            !switches(&ConnectTarget::named("x"), "C2", true),
            "the endpoint is not configured"
        );
        assert!(switches(&b, "C2", true));
        assert!(e.cluster.has_id("C2"));
    }

    #[test]
    fn switching_clusters_tolerates_a_minority_of_servers_being_down() {
        let named = |address: &str, cluster: &str| {
            (
                address.to_owned(),
                ServerFailure { cluster: Some(cluster.into()), ..ServerFailure::new("foreign") },
            )
        };
        let down = |address: &str| (address.to_owned(), ServerFailure::new("down"));
        let switches = |all: &[&str], others: &[(String, ServerFailure)]| {
            let mut e = endpoints(all);
            e.on_reached(&ConnectTarget::named("a"), Some("C1"), true);
            for (address, failure) in others {
                e.on_failed(&ConnectTarget::named(address), failure, None);
            }
            matches!(
                e.on_reached(&ConnectTarget::named("a"), Some("C2"), true),
                Reached::Changed { .. }
            )
        };
        assert!(switches(&["a"], &[]));
        assert!(!switches(&["a", "b"], &[down("b")]), "b may still be in the old cluster");
        assert!(switches(&["a", "b", "c"], &[named("b", "C2"), down("c")]));
        assert!(
            !switches(&["a", "b", "c"], &[down("b"), down("c")]),
            "b and c may still be in the old cluster"
        );
        assert!(!switches(&["a", "b", "c"], &[named("b", "C2"), named("c", "C1")]));
        assert!(!switches(&["a", "b"], &[]), "b has not been tried yet");

        let mut e = names(&["localhost:1"]);
        e.on_looked_up("localhost:1", Ok(vec!["[::1]:1".into(), "127.0.0.1:1".into()]));
        let [v6, v4] = ["[::1]:1", "127.0.0.1:1"]
            .map(|address| e.find(address).expect("known").target.clone());
        e.on_reached(&v4, Some("C1"), true);
        e.on_failed(&v6, &ServerFailure::new("refused"), None);
        assert!(
            matches!(e.on_reached(&v4, Some("C2"), true), Reached::Changed { .. }),
            "the server may listen on only one IP family"
        );
    }

    #[test]
    fn each_address_of_a_name_is_an_endpoint() {
        let mut e = names(&["n:1", "m:1"]);
        assert_eq!(e.choose(None, None), None);
        assert_eq!(e.report(None).len(), 2);
        assert_eq!(e.take_due_names(), ["n:1", "m:1"]);
        let found = |addresses: &[&str]| Ok(addresses.iter().map(|&a| a.to_owned()).collect());
        assert!(e.on_looked_up("n:1", found(&["a", "b"])));
        assert!(!e.on_looked_up("m:1", found(&["b"])), "two names of one server");
        assert_eq!([next(&mut e), next(&mut e)], ["a", "b"]);
        fail(&mut e, "a", None);
        assert!(e.take_due_names().is_empty());
        assert_eq!(next(&mut e), "a");
        assert_eq!(e.take_due_names().len(), 2, "names are resolved in every round");
        assert!(!e.on_looked_up("n:1", Err(ServerFailure::new("no such host"))));
        assert!(e.on_looked_up("n:1", found(&["b", "c"])));
        let report: Vec<String> = e.report(None).iter().map(ToString::to_string).collect();
        assert_eq!(report, ["n:1 (b): not tried yet", "n:1 (c): not tried yet"]);
    }

    #[test]
    fn the_report_gives_a_reason_for_every_endpoint() {
        let mut e = endpoints(&["a", "b", "c"]);
        fail(&mut e, "a", None);
        let report: Vec<String> = e.report(Some("c")).iter().map(ToString::to_string).collect();
        assert_eq!(
            report,
            ["a: down", "b: not tried yet", "c: connected, but the cluster gave no answer"]
        );
    }
}
