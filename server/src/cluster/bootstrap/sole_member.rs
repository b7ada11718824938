//! Split brain protection for a *sole member*: a server that is the only member of its cluster. If
//! another cluster is serving at one of its seeds, both would grant the same lock. That happens
//! when servers ran standalone before they were given seeds, or when machines were cloned from the
//! image of a server that had already run.
//!
//! A sole member probes its seeds before it serves, in rounds of `Hello` calls. If another cluster
//! is serving there, it *yields*: it does not serve, and tells the operator what to do. If several
//! sole members start together, the one with the longest log serves. A sole member keeps probing
//! while it serves.
//!
//! A server that yields records the other cluster on disk, and keeps yielding even if that cluster
//! stops responding. The cluster may only be restarting, with its locks still held. It counts
//! as *gone* only when its server responds with an empty data directory, or when the operator
//! removes its address from the seeds.
//!
//! Even then, the other cluster's clients may hold leases and fencing tokens that this server does
//! not know. So the server first waits for `--grant-after`, which lets those leases expire. Then
//! it *takes over*: `takeover.rs` raises its fencing tokens above the other cluster's and erases
//! the record, and the server starts serving.
//!
//! A cluster with several members never probes. Otherwise it would stop if another cluster reused
//! the address of one of its seeds.
//!
//! # Why two sole members never both serve
//!
//! A server announces in its `Hello` responses that it is probing, before it begins the round in
//! which it decides to serve. It serves only if that round finds no other server probing or
//! serving. Of two such rounds, the one that began later finds the other server probing or serving.
//! Two servers can therefore both serve only if they cannot reach each other.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use raftlock_proto::peer::HelloReply;
use tokio::time::Instant;

use super::Bootstrap;
use super::discovery::hello_all;
use super::promise::Disclosure;
use super::search::ASK_EVERY;
use crate::peers::identity::ClusterId;
use crate::peers::links::PeerLinks;
use crate::raft::RaftHandle;
use crate::store::StoreError;

/// How long a seed may be unresponsive or leaderless before it is ignored. Including the last
/// round, this delays startup by at most five seconds, so locks with a TTL of ten seconds survive
/// a restart.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// The timeout for one probe. Each seed is probed several times.
const RESPONSE_LIMIT: Duration = Duration::from_secs(1);

/// How often a server that has yielded logs a warning.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// How often a serving sole member probes its seeds. It logs a warning each time that it finds
/// another cluster.
const PROBE_EVERY: Duration = Duration::from_secs(15);

/// The last log index, with the server's nonce (a random number chosen at startup) as a tiebreaker.
/// Of several probing servers, the one with the highest rank serves.
type Rank = (u64, Reverse<u64>);

/// The store key for the cluster to which this server has yielded. The value has two lines, the
/// seed and the name of the member there, or is empty if the server has not yielded.
const YIELDS_TO: &str = "gives_way_to";

/// The result of probing one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ProbeResult {
    /// Another cluster is serving there. Contains the name of the member that responded.
    Serves(String),
    /// Another server is probing its seeds before it serves.
    Probing(Rank),
    /// The seed is unresponsive or has no leader, so another cluster may be about to serve there.
    Unclear,
    /// The server with this name has an empty data directory.
    Empty(String),
    /// No competitor: the seed is this server, a server that has also yielded, or a cluster with a
    /// different name.
    Nobody,
}

/// How a sole member begins to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Start {
    Ordinary,
    /// The server had yielded to another cluster. That cluster is gone, and `--grant-after` has
    /// passed since.
    Takeover,
}

/// The state of a sole member that is waiting to serve.
#[derive(Clone, Debug)]
struct SoleMember {
    rank: Rank,
    /// Since when this server has been the only one probing. `None` while it yields.
    probing_since: Option<Instant>,
    /// The seed at which another cluster was last seen serving, and the name of the member there.
    /// Only a takeover erases it.
    other: Option<(String, String)>,
    /// When this server found the other cluster gone, and therefore unable to grant or renew locks.
    gone_since: Option<Instant>,
    /// The longest lease that the other cluster may have confirmed. Zero if `--grant-after` is
    /// not set.
    grant_after: Duration,
}

impl SoleMember {
    fn new(
        rank: Rank,
        other: Option<(String, String)>,
        grant_after: Duration,
        now: Instant,
    ) -> SoleMember {
        SoleMember {
            rank,
            probing_since: other.is_none().then_some(now),
            other,
            gone_since: None,
            grant_after,
        }
    }

    /// Records the results of a round, and returns whether this server may serve. `round` is when
    /// the round began and ended.
    fn take(
        &mut self,
        round: Range<Instant>,
        found: impl IntoIterator<Item = (String, ProbeResult)>,
    ) -> bool {
        let mut yields = false;
        let mut is_unclear = false;
        let mut others_probe = false;
        let mut serves = None;
        let mut is_gone = false;
        for (seed, found) in found {
            match found {
                ProbeResult::Serves(name) => serves = Some((seed, name)),
                ProbeResult::Empty(name) => is_gone |= self.other == Some((seed, name)),
                ProbeResult::Probing(theirs) => {
                    yields |= theirs > self.rank;
                    // Wait even if the other server has a lower rank. It will find this server in
                    // its next round, and yield.
                    others_probe = true;
                }
                ProbeResult::Unclear => is_unclear = true,
                ProbeResult::Nobody => {}
            }
        }

        if serves.is_some() {
            self.other = serves;
            self.gone_since = None;
        } else if is_gone {
            self.gone_since.get_or_insert(round.end);
        }

        // Keep yielding until the other cluster's leases have expired. Then probe for one more full
        // round before serving, so that servers that are about to take over at the same time find
        // each other.
        let has_leases = self.other.is_some() && self.wait_left(round.end) != Some(Duration::ZERO);
        let probed_since = self.probing_since;
        self.probing_since = if yields || has_leases {
            None
        } else if others_probe {
            Some(round.end)
        } else {
            probed_since.or(Some(round.end))
        };

        // A slow DNS lookup of one seed can prolong the round. The other seeds were probed only at
        // its start, so the extra time must not count toward `SILENCE_MAX`.
        let heard_until = round.end.min(round.start + RESPONSE_LIMIT);
        let may_still_respond = probed_since.is_none_or(|since| heard_until - since < SILENCE_MAX);
        probed_since.is_some()
            && self.probing_since.is_some()
            && !others_probe
            && !(is_unclear && may_still_respond)
    }

    /// How long the leases of the other cluster may still last. `None` if there is no known bound.
    fn wait_left(&self, now: Instant) -> Option<Duration> {
        if self.grant_after.is_zero() {
            return None;
        }
        let since = self.gone_since?;
        Some(self.grant_after.saturating_sub(now - since))
    }

    /// Why this server has not taken over, if the other cluster is gone.
    fn pending_takeover(&self, now: Instant) -> Option<String> {
        let other = match &self.other {
            Some(other) if self.gone_since.is_some() => described(other),
            _ => return None,
        };
        Some(match self.wait_left(now) {
            Some(left) => format!(
                "this server will take over from the cluster at {other} in {}s, after that cluster's \
                 leases have expired (--grant-after)",
                left.as_secs() + 1
            ),
            None => format!(
                "the cluster at {other} is gone, but its clients may still hold locks. To take over with this server's data, restart \
                 this server with --grant-after set to the longest TTL plus lock delay in use"
            ),
        })
    }
}

impl Bootstrap {
    /// Waits until this server may serve as a sole member. Cancel safe.
    pub(super) async fn wait_until_may_serve(
        &self,
        seeds: &[String],
        grant_after: Duration,
        links: &PeerLinks,
    ) -> Result<Start, StoreError> {
        let noted = self.split_brain();
        self.note_other_cluster(noted.as_ref().map(described));

        // Resolve first, so that a slow initial DNS lookup does not count as an unresponsive seed.
        links.resolve_all(seeds).await;
        let rank = (self.last_log, Reverse(self.nonce));
        let mut sole_member = SoleMember::new(rank, noted, grant_after, Instant::now());

        // By removing the seed, the operator declares that the other cluster was gone before
        // this start.
        if sole_member.other.as_ref().is_some_and(|(seed, _)| !seeds.contains(seed)) {
            sole_member.gone_since = Some(Instant::now());
        }

        // When the last warning was logged, and whether the other cluster was gone then.
        let mut warned: Option<(Instant, bool)> = None;
        loop {
            let takeover = sole_member.pending_takeover(Instant::now());
            self.note_other_cluster(sole_member.other.as_ref().map(described));
            self.note_takeover(takeover.clone());
            self.set_disclosure(
                sole_member.probing_since.map_or(Disclosure::Yielded, |_| Disclosure::Probing),
            );

            let is_gone = takeover.is_some();
            if let Some(other) = &sole_member.other
                && warned
                    .is_none_or(|(at, was_gone)| at.elapsed() >= LOG_EVERY || was_gone != is_gone)
            {
                warned = Some((Instant::now(), is_gone));
                let advice = takeover.unwrap_or_else(|| split_brain_advice(other));
                tracing::warn!("{advice}");
            }

            let before = sole_member.other.clone();
            let began = Instant::now();
            let found = self.probe(seeds, links).await;
            let may_serve = sole_member.take(began..Instant::now(), found);
            if let Some((seed, name)) = &sole_member.other
                && sole_member.other != before
            {
                self.store.put_value(YIELDS_TO, format!("{seed}\n{name}").into()).await?;
            }

            if may_serve {
                return Ok(sole_member.other.map_or(Start::Ordinary, |_| Start::Takeover));
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
    }

    /// The seed and the member to which this server has yielded, as recorded on its disk.
    fn split_brain(&self) -> Option<(String, String)> {
        let noted = self.store.value(YIELDS_TO)?;
        let noted = String::from_utf8_lossy(&noted);
        noted.split_once('\n').map(|(seed, name)| (seed.to_owned(), name.to_owned()))
    }

    /// Erases the record of the split brain, so that later starts are ordinary.
    pub(super) async fn forget_split_brain(&self) -> Result<(), StoreError> {
        self.store.put_value(YIELDS_TO, Bytes::new()).await?;
        self.note_other_cluster(None);
        self.note_takeover(None);
        Ok(())
    }

    /// Probes the seeds periodically while this server is serving as a sole member. Never returns.
    pub async fn look_for_other_clusters(
        &self,
        seeds: &[String],
        links: &PeerLinks,
        raft: &RaftHandle,
    ) {
        loop {
            tokio::time::sleep(PROBE_EVERY).await;
            let mut other = None;
            let members = raft.membership().members.len();
            if members == 1 {
                let found = self.probe(seeds, links).await;
                other = found.into_iter().find_map(|(seed, found)| match found {
                    ProbeResult::Serves(name) => Some(described(&(seed, name))),
                    _ => None,
                });
            } else if members > 1 && self.split_brain().is_some() {
                // A cluster with several members needs no record of a split brain, but old data
                // can have one. The result can be ignored, because a disk error stops the server
                // anyway.
                let _ = self.forget_split_brain().await;
            }

            if let Some(other) = &other {
                tracing::warn!(
                    "split brain: another cluster is serving at {other}, and both clusters grant the \
                     same locks. Stop the servers of both, and choose one cluster to keep. Wait for the \
                     longest TTL plus lock delay in use, then start that cluster with a --token-floor above \
                     the discarded cluster's fencing tokens (`raftlock list --stopped`). Once `raftlock \
                     health` shows that it is serving, empty the data directories of the discarded cluster, \
                     and start those servers"
                );
            }
            self.note_other_cluster(other);
        }
    }

    /// Probes every address of the seeds once.
    async fn probe(&self, seeds: &[String], links: &PeerLinks) -> Vec<(String, ProbeResult)> {
        let rounds = seeds.iter().map(|seed| async move {
            let responses = hello_all(links, seed, RESPONSE_LIMIT).await.into_iter();
            let found = responses.map(|(_, response)| {
                response.map_or(ProbeResult::Unclear, |hello| self.read(hello))
            });
            found.map(|found| (seed.clone(), found)).collect::<Vec<_>>()
        });
        join_all(rounds).await.concat()
    }

    fn read(&self, hello: HelloReply) -> ProbeResult {
        if hello.cluster_name != self.cluster_name || hello.nonce == self.nonce {
            return ProbeResult::Nobody;
        }
        if let Some(last_log) = hello.asks {
            return ProbeResult::Probing((last_log, Reverse(hello.nonce)));
        }

        let me = hello.me.unwrap_or_default();
        let name = me.node.unwrap_or_default().name;
        let Some(cluster) = ClusterId::from_slice(&hello.cluster_id) else {
            return if hello.knows_cluster {
                ProbeResult::Nobody
            } else {
                ProbeResult::Empty(name)
            };
        };

        // A seed that is too old to be a peer sends no nonce, and does not report whether it
        // serves. Serving beside it could give a lock two holders. So assume that it serves if it
        // belongs to another cluster, or is a clone with this server's id. Otherwise it is no
        // competitor: it was removed from this server's cluster, or is waiting to join it.
        let says_nothing = hello.nonce == 0;
        let is_other = Some(cluster) != self.cluster() || me.id == self.me().0;
        let serves = hello.serves || (says_nothing && is_other && !hello.members.is_empty());
        if !serves {
            return ProbeResult::Unclear;
        }

        match hello.members.iter().filter(|member| member.id != me.id).count() {
            0 => ProbeResult::Serves(name),
            // A cluster counts as gone when a server with the recorded name responds with an empty
            // data directory. One wiped member must not make a larger cluster count as gone, so
            // record a name that never matches.
            others => ProbeResult::Serves(format!("{name} and {others} more")),
        }
    }
}

fn described((seed, name): &(String, String)) -> String {
    format!("{seed} ({name})")
}

fn split_brain_advice(other @ (seed, _): &(String, String)) -> String {
    format!(
        "split brain: another cluster is serving at {}, so this single-server cluster has stopped \
         serving. If `raftlock health` shows that the other cluster is still serving, join it: stop this \
         server, empty its data directory, and start it again. If that cluster is permanently gone, keep \
         the directory, and restart this server without {seed} in --seeds, and with \
         --grant-after set to the longest TTL plus lock delay in use",
        described(other)
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raftlock_proto::peer;

    use super::*;
    use crate::raft::Member;
    use crate::store::test_store;

    const MS: Duration = Duration::from_millis(1);
    const GRANT_AFTER: Duration = Duration::from_secs(1);

    impl SoleMember {
        /// A round that takes no time.
        fn round(
            &mut self,
            now: Instant,
            found: impl IntoIterator<Item = (String, ProbeResult)>,
        ) -> bool {
            self.take(now..now, found)
        }
    }

    fn at(seed: &str, found: ProbeResult) -> Option<(String, ProbeResult)> {
        Some((seed.to_owned(), found))
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_seed_delays_serving_for_a_few_seconds() {
        let (start, better, worse) = (Instant::now(), (9, Reverse(1)), (5, Reverse(1)));
        let mut server = SoleMember::new((7, Reverse(1)), None, Duration::ZERO, start);
        assert!(!server.round(start, at("a:1", ProbeResult::Unclear)));
        assert!(!server.round(start + SILENCE_MAX - MS, at("a:1", ProbeResult::Unclear)));
        assert!(server.clone().round(start + SILENCE_MAX, at("a:1", ProbeResult::Unclear)));
        // A late probe from the other server restarts the `SILENCE_MAX` timeout.
        let later = start + 2 * SILENCE_MAX;
        assert!(!server.round(later, at("a:1", ProbeResult::Probing(worse))));
        assert!(!server.round(later + SILENCE_MAX - MS, at("a:1", ProbeResult::Unclear)));
        assert!(server.clone().round(later + SILENCE_MAX, at("a:1", ProbeResult::Unclear)));
        // This server yields to one with a higher rank, which then stops competing. The reason may
        // be a third cluster that this server has not seen yet, so it must probe for another
        // full round.
        assert!(!server.round(later, at("a:1", ProbeResult::Probing(better))));
        assert_eq!(server.probing_since, None);
        assert!(!server.round(later, at("a:1", ProbeResult::Nobody)));
        assert!(server.round(later, at("a:1", ProbeResult::Nobody)));
    }

    #[tokio::test(start_paused = true)]
    async fn one_slow_round_does_not_exhaust_the_timeout_for_unresponsive_seeds() {
        let start = Instant::now();
        let mut server = SoleMember::new((7, Reverse(1)), None, Duration::ZERO, start);
        assert!(!server.take(start..start + 3 * SILENCE_MAX, at("a:1", ProbeResult::Unclear)));
    }

    /// A server that has yielded to n1 at the seed `a:1`, and has restarted since.
    fn yielded(grant_after: Duration, now: Instant) -> SoleMember {
        let mut server = SoleMember::new((7, Reverse(1)), None, grant_after, now);
        assert!(!server.round(now, at("a:1", ProbeResult::Serves("n1".to_owned()))));
        assert_eq!(server.other, Some(("a:1".to_owned(), "n1".to_owned())));
        SoleMember::new(server.rank, server.other, grant_after, now)
    }

    fn emptied() -> Option<(String, ProbeResult)> {
        at("a:1", ProbeResult::Empty("n1".to_owned()))
    }

    #[tokio::test(start_paused = true)]
    async fn no_takeover_starts_until_the_other_cluster_is_known_to_be_gone() {
        let mut now = Instant::now();
        let mut server = yielded(GRANT_AFTER, now);
        for found in [
            ProbeResult::Unclear,
            ProbeResult::Probing((1, Reverse(1))),
            ProbeResult::Nobody,
            ProbeResult::Empty("n3".to_owned()),
        ] {
            now += 1_000 * GRANT_AFTER;
            assert!(!server.round(now, at("a:1", found)));
            assert_eq!((server.probing_since, server.pending_takeover(now)), (None, None));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_grant_after_there_is_no_takeover() {
        let now = Instant::now();
        let mut server = yielded(Duration::ZERO, now);
        for days in 0..3 {
            assert!(!server.round(now + days * Duration::from_secs(86_400), emptied()));
        }
        assert!(server.pending_takeover(now).is_some_and(|why| why.contains("with --grant-after")));
    }

    #[tokio::test(start_paused = true)]
    async fn grant_after_counts_from_when_the_other_cluster_was_last_found_gone() {
        let start = Instant::now();
        let mut server = yielded(GRANT_AFTER, start);
        assert!(!server.round(start, emptied()));
        // n1 gets its data back and serves again. The wait starts over, although the same seed also
        // resolves to an empty server named n1.
        let later = start + 10 * GRANT_AFTER;
        let serves = at("a:1", ProbeResult::Serves("n1".to_owned()));
        assert!(!server.round(later, serves.into_iter().chain(emptied())));
        let gone = later + 10 * GRANT_AFTER;
        assert!(!server.take(later..gone, emptied()));
        assert!(!server.round(gone + GRANT_AFTER - MS, emptied()));
        assert_eq!(server.probing_since, None);
        assert!(!server.round(gone + GRANT_AFTER, emptied()), "it probes for a round first");
        assert!(server.round(gone + GRANT_AFTER, emptied()));
    }

    #[tokio::test]
    async fn a_seed_is_another_cluster_if_it_serves_and_is_not_this_server() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let store = test_store(&dir);
        let (ours, theirs) = (ClusterId([1; 16]), ClusterId([2; 16]));
        store.put_value("cluster_id", ours.to_bytes()).await.expect("no disk error");
        let server =
            Bootstrap::open("c".into(), (7, Member::default()), 70, store).expect("a valid store");
        let member = |id: u64| peer::Member {
            id,
            node: Some(Member { name: "n1".into(), ..Member::default() }),
        };
        let hello = |id, nonce, cluster: Option<ClusterId>| HelloReply {
            cluster_name: "c".into(),
            me: Some(member(id)),
            nonce,
            cluster_id: cluster.map(ClusterId::to_bytes).unwrap_or_default(),
            ..HelloReply::default()
        };
        let serves = || ProbeResult::Serves("n1".to_owned());
        let read = |hello| server.read(hello);
        assert_eq!(
            read(HelloReply { serves: true, ..hello(7, 70, Some(ours)) }),
            ProbeResult::Nobody,
            "itself"
        );
        assert_eq!(
            read(HelloReply { serves: true, ..hello(7, 71, Some(ours)) }),
            serves(),
            "a copy"
        );
        assert_eq!(read(HelloReply { serves: true, ..hello(8, 80, Some(theirs)) }), serves());
        let members = [8, 9, 10].map(member).into();
        let several = HelloReply { serves: true, members, ..hello(8, 80, Some(theirs)) };
        assert_eq!(
            read(several),
            ProbeResult::Serves("n1 and 2 more".to_owned()),
            "the cluster survives the loss of one member's data"
        );
        assert_eq!(read(hello(8, 80, Some(theirs))), ProbeResult::Unclear, "it has no leader");
        assert_eq!(read(hello(8, 80, None)), ProbeResult::Empty("n1".to_owned()));
        assert_eq!(
            read(HelloReply { knows_cluster: true, ..hello(8, 80, None) }),
            ProbeResult::Nobody,
            "it has yielded"
        );
        assert_eq!(
            read(HelloReply { asks: Some(5), ..hello(8, 80, None) }),
            ProbeResult::Probing((5, Reverse(80)))
        );
        let another =
            HelloReply { cluster_name: "d".into(), serves: true, ..hello(8, 80, Some(theirs)) };
        assert_eq!(read(another), ProbeResult::Nobody);
        // A server that is too old sends no `nonce`, `serves` or `asks`, and lists members only
        // if its cluster is running.
        let older =
            |id, cluster| HelloReply { members: vec![member(id)], ..hello(id, 0, Some(cluster)) };
        assert_eq!(read(older(8, theirs)), serves());
        assert_eq!(read(older(7, ours)), serves(), "a copy");
        assert_eq!(
            read(older(8, ours)),
            ProbeResult::Unclear,
            "it was removed, and does not know it yet"
        );
        assert_eq!(read(hello(8, 0, Some(theirs))), ProbeResult::Unclear, "it is starting");
    }

    /// The state that a simulated server reports to the others.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    enum Reported {
        #[default]
        Nothing,
        /// The server has an empty data directory.
        Empty,
        Yielded,
        Probing,
        Serves,
    }

    #[derive(Clone, Debug, Default)]
    struct Host {
        reported: Reported,
        server: Option<SoleMember>,
        /// The probe results of the current round.
        round: BTreeMap<usize, ProbeResult>,
        noted: Option<(String, String)>,
        log: u64,
    }

    /// Simulates servers whose rounds overlap arbitrarily: they start late, restart, lose their
    /// data, and probe at random moments.
    #[tokio::test(start_paused = true)]
    async fn at_most_one_server_serves_and_one_eventually_does_in_any_interleaving() {
        const HOSTS: usize = 4;
        for seed in 0..2_000_u64 {
            let mut random = seed * 2 + 1;
            let mut below = |most: usize| {
                random = random
                    .wrapping_mul(6_364_136_223_846_793_005)
                    .wrapping_add(1_442_695_040_888_963_407);
                (random >> 33) as usize % most
            };
            let mut hosts: Vec<Host> =
                (0..HOSTS).map(|_| Host { log: below(3) as u64, ..Host::default() }).collect();
            let pace = MS * [20, 200, 1_000][below(3)];
            let (mut now, mut me) = (Instant::now(), 0);
            for step in 0..2_000 {
                let is_calm = step > 1_000;
                now += pace;
                // Switch hosts only occasionally, so that one runs ahead while the others stall.
                if below(6) == 0 {
                    me = below(HOSTS);
                }
                if !is_calm && below(40) == 0 {
                    let Host { log, noted, .. } = std::mem::take(&mut hosts[me]);
                    hosts[me] = Host { log, noted, ..Host::default() };
                    // Host 0 never loses its data, so that some server can serve in the end.
                    if me > 0 && below(4) == 0 {
                        hosts[me].reported = Reported::Empty;
                    }
                    continue;
                }
                if matches!(hosts[me].reported, Reported::Serves | Reported::Empty) {
                    continue;
                }
                // Probe one host per step, so that each result reflects a different moment.
                let missing = |at: &usize| *at != me && !hosts[me].round.contains_key(at);
                let missing: Vec<usize> = (0..HOSTS).filter(missing).collect();
                if hosts[me].server.is_some() && !missing.is_empty() {
                    let other = missing[below(missing.len())];
                    let found = match hosts[other].reported {
                        Reported::Nothing => ProbeResult::Unclear,
                        Reported::Empty => ProbeResult::Empty(String::new()),
                        Reported::Yielded => ProbeResult::Nobody,
                        Reported::Probing => {
                            ProbeResult::Probing((hosts[other].log, Reverse(other as u64)))
                        }
                        Reported::Serves => ProbeResult::Serves(String::new()),
                    };
                    hosts[me].round.insert(other, found);
                    continue;
                }
                let host = &mut hosts[me];
                let Some(server) = &mut host.server else {
                    // A starting server reports that it is probing while it loads its data, even if
                    // it had yielded before.
                    host.reported = Reported::Probing;
                    host.server = Some(SoleMember::new(
                        (host.log, Reverse(me as u64)),
                        host.noted.clone(),
                        GRANT_AFTER,
                        now,
                    ));
                    continue;
                };
                let found = std::mem::take(&mut host.round).into_iter();
                let may_serve = server.round(now, found.map(|(at, found)| (at.to_string(), found)));
                host.noted = server.other.clone().filter(|_| !may_serve);
                host.reported = match (may_serve, server.probing_since) {
                    (true, _) => Reported::Serves,
                    (false, Some(_)) => Reported::Probing,
                    (false, None) => Reported::Yielded,
                };
                let serving = hosts.iter().filter(|host| host.reported == Reported::Serves).count();
                assert!(serving <= 1, "seed {seed}: {hosts:#?}");
            }
            assert!(
                hosts.iter().any(|host| host.reported == Reported::Serves),
                "seed {seed}: {hosts:#?}"
            );
        }
    }
}
