//! Searches for an existing cluster, and bootstraps a new one if there is none. To bootstrap, one
//! server *proposes* a cluster, and each proposed member *promises* to join it. The parent module
//! describes the protocol.
//!
//! Each round of the search contacts every seed once (`discovery.rs`), and `promise.rs` persists
//! the resulting decisions.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::peer::{HelloReply, Proposal};
use tokio::time::Instant;

use super::discovery::{MemberSeen, RESPONSE_LIMIT, Seen, hello};
use super::{Bootstrap, BootstrapOutcome, BootstrapPlan, proposer_of, wire_member};
use crate::peers::identity::ClusterId;
use crate::peers::links::PeerLinks;
use crate::raft::{RaftHandle, random_u64};
use crate::store::StoreError;
use crate::system::clock::Clock;

/// How often the seeds are asked.
pub(super) const ASK_EVERY: Duration = Duration::from_millis(250);

/// How often a server that is waiting for a cluster logs the reason.
pub(super) const LOG_EVERY: Duration = Duration::from_secs(5);

/// How long a proposer requests promises before it abandons its proposal. A server that fails
/// permanently before it promises therefore cannot block the others.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

impl Bootstrap {
    /// Finds or bootstraps this server's cluster. Cancel safe, because promises are on disk.
    pub async fn find(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        clock: &dyn Clock,
    ) -> Result<BootstrapOutcome, StoreError> {
        if plan.listens_first && self.cluster().is_none() {
            self.listen_for_former_peers(plan).await?;
        }

        let mut log_timer = tokio::time::interval(LOG_EVERY);
        log_timer.reset();
        let mut began = clock.monotonic();
        let mut attempt = ProposalAttempt::default();
        self.set_remaining_wait(plan.grant_after, None);

        loop {
            if let Some(cluster) = self.cluster() {
                return Ok(BootstrapOutcome {
                    cluster,
                    initial_members: self.initial_members(cluster),
                });
            }

            let mut seen = self.ask(plan, links).await;
            // In disaster recovery, a server of the lost cluster may still be running. Do not join
            // it, and restart `--grant-after`.
            let lost =
                if plan.grant_after.is_zero() { None } else { seen.leave_out_lost_cluster() };
            if lost.is_some() {
                began = clock.monotonic();
            }
            let waited = clock.monotonic().saturating_sub(began);
            self.set_remaining_wait(plan.grant_after.saturating_sub(waited), lost);

            self.on_seeds_contacted(!seen.members.is_empty());
            self.learn(&seen).await?;
            if self.cluster().is_none() {
                self.propose(plan, links, &seen, &mut attempt).await?;
            }

            let reason = self.wait_reason(plan, &seen, attempt.failure.as_deref());
            self.note_wait_reason(reason.to_string());
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = tokio::time::sleep(ASK_EVERY) => {}
                _ = log_timer.tick() => self.log_wait_reason(&reason),
            }
        }
    }

    /// Acts on the result of a round: joins a running cluster, or drops a promise that has
    /// become void.
    async fn learn(&self, seen: &Seen) -> Result<(), StoreError> {
        // Join the running cluster that this server promised to join or, without a promise, any
        // running cluster.
        let is_ours = |member: &&MemberSeen| {
            seen.promise.as_ref().is_none_or(|promise| promise.cluster_id == member.cluster.0[..])
        };
        if let Some(member) = seen.members.iter().find(is_ours) {
            return self.belong_to(member.cluster).await;
        }

        let Some(promise) = seen.promise.as_ref().filter(|promise| promise.proposer != self.me().0)
        else {
            return Ok(());
        };

        let lists_a_proposed_member = |member: &&MemberSeen| {
            promise.members.iter().any(|proposed| member.ids.contains(&proposed.id))
        };
        let elsewhere = seen.members.iter().find(lists_a_proposed_member);
        if let Some(member) = elsewhere {
            tracing::info!(
                member = member.name, cluster = %member.cluster,
                "bootstrap abandoned: a server in the proposed cluster already belongs to another cluster"
            );
        }
        if elsewhere.is_some() || seen.is_abandoned {
            self.drop_promise(promise).await?;
        }
        Ok(())
    }

    /// If this server is the proposer, requests the promises, and creates the cluster once it has
    /// all of them.
    async fn propose(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        seen: &Seen,
        attempt: &mut ProposalAttempt,
    ) -> Result<(), StoreError> {
        if self.active_promise().is_none()
            && let Some(proposal) = self.proposal(plan, seen)
        {
            attempt.deadline = None;
            self.promise(proposal).await?;
        }

        let ours = self.active_promise().filter(|promise| promise.proposer == self.me().0);
        let Some(proposal) = ours else {
            attempt.failure = None;
            return Ok(());
        };

        // The timeout starts here, so that it excludes the fsync above and, after a restart, the
        // first DNS lookups.
        let deadline = *attempt.deadline.get_or_insert_with(|| Instant::now() + PROPOSAL_TIMEOUT);
        let round = match seen.members.first() {
            Some(member) => {
                Round::Hopeless(format!("{} already belongs to a cluster", member.name))
            }
            None => self.ask_for_promises(&proposal, links).await,
        };

        let why = match round {
            Round::All => {
                let cluster =
                    ClusterId::from_slice(&proposal.cluster_id).expect("this server created it");
                return self.belong_to(cluster).await;
            }
            Round::NotYet(why) if Instant::now() < deadline => {
                attempt.failure = Some(why);
                return Ok(());
            }
            Round::NotYet(why) | Round::Hopeless(why) => why,
        };

        self.abandon(&proposal).await?;
        tracing::info!(why, "abandoned this server's bootstrap proposal");
        attempt.failure = Some(why);

        // Notify the others: `proposer: 0` marks the proposal as abandoned. They also poll this
        // server, but that fails if its address has changed since it proposed.
        self.ask_for_promises(&Proposal { proposer: 0, ..proposal }, links).await;
        Ok(())
    }

    /// Creates a proposal if no seed belongs to a cluster or knows of one, enough new servers are
    /// free to join (`pristine`), and this server has the smallest (name, ID) among them.
    fn proposal(&self, plan: &BootstrapPlan, seen: &Seen) -> Option<Proposal> {
        let expect = plan.expect?;
        let (me, server) = self.me();
        let mut pristine = seen.pristine.clone();
        pristine.insert((server.name.clone(), *me), server.clone());

        let smallest_is_me = pristine.keys().next().is_some_and(|(_, id)| id == me);
        let is_cluster_known =
            !seen.members.is_empty() || !seen.knowing.is_empty() || self.knows_cluster();
        if is_cluster_known
            || !smallest_is_me
            || pristine.len() < expect
            || !seen.is_majority(expect)
        {
            return None;
        }

        let members = pristine.into_iter().take(expect);
        Some(Proposal {
            cluster_name: self.cluster_name.clone(),
            cluster_id: [random_u64().to_be_bytes(), random_u64().to_be_bytes()].concat().into(),
            proposer: *me,
            members: members.map(|((_, id), server)| wire_member(&(id, server))).collect(),
        })
    }

    /// Requests a promise from every proposed member, including those that promised in an
    /// earlier round.
    async fn ask_for_promises(&self, proposal: &Proposal, links: &PeerLinks) -> Round {
        let others = proposal.members.iter().filter(|member| member.id != self.me().0);
        let others: Vec<_> =
            others.map(|member| (member.id, member.node.clone().unwrap_or_default())).collect();
        let replies = others.iter().map(|(_, server)| {
            hello(links, &server.peer_address, Some(proposal.clone()), RESPONSE_LIMIT)
        });
        let replies = join_all(replies).await;

        let mut round = Round::All;
        for ((id, server), reply) in others.iter().zip(replies) {
            let name = &server.name;
            let address = &server.peer_address;
            match reply {
                Ok(reply) if reply.me.as_ref().is_none_or(|me| me.id != *id) => {
                    return Round::Hopeless(format!(
                        "a different server responds at {address}: check --peer-advertise on {name}, unless it was wiped"
                    ));
                }
                Ok(reply) if reply.promise.as_ref() == Some(proposal) => {}
                Ok(reply) if reply.knows_cluster || !reply.cluster_id.is_empty() => {
                    return Round::Hopeless(format!(
                        "{name} already belongs to a cluster or knows of one"
                    ));
                }
                Ok(HelloReply { promise: Some(given), .. }) if yields_to(&given, proposal) => {
                    return Round::Hopeless(format!("{name} accepted another server's proposal"));
                }
                Ok(_) => round = Round::NotYet(format!("{name} did not agree in time")),
                Err(error) => {
                    round = Round::NotYet(format!("{error}: check --peer-advertise on {name}"))
                }
            }
        }
        round
    }

    /// Warns the operator while this initial member has received nothing from its new cluster. The
    /// proposer may have failed permanently before it replicated the first log entry, which holds
    /// the membership. Without that entry, no server can lead.
    ///
    /// The warning advises emptying the data directory. That is safe if all other servers are
    /// running: any of them that had the entry would become leader and contact this server. If none
    /// does, the cluster has never committed a write.
    pub async fn report_unheard(&self, raft: &RaftHandle) {
        loop {
            tokio::time::sleep(LOG_EVERY).await;
            if !raft.positions().members.is_empty() {
                return;
            }
            let Some(promise) = self.promise_to_another() else { return };
            let proposer = proposer_of(&promise).name;
            tracing::warn!(
                maker = proposer,
                "{proposer} bootstrapped this server's cluster, but this server has not heard from the \
                 cluster since. If {proposer} is permanently gone and this persists with all other servers \
                 running, stop this server and empty its data directory"
            );
        }
    }
}

/// The state of this server's own proposal, between rounds.
#[derive(Default)]
struct ProposalAttempt {
    deadline: Option<Instant>,
    /// Why the latest round did not collect all promises.
    failure: Option<String>,
}

/// The result of one round of promise requests.
enum Round {
    All,
    NotYet(String),
    /// The proposal can never get all of its promises, for the given reason.
    Hopeless(String),
}

/// Whether `theirs` takes precedence over `ours`, because its proposer has the smaller (name, ID).
fn yields_to(theirs: &Proposal, ours: &Proposal) -> bool {
    let key = |proposal: &Proposal| (proposer_of(proposal).name, proposal.proposer);
    key(ours) > key(theirs)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use raftlock_harness::cluster::soon;
    use raftlock_proto::peer::peer_server::PeerServer;
    use tokio::task::JoinSet;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::peer::PeerService;
    use crate::api::ports::peer_port;
    use crate::api::ports::serve;
    use crate::net::{BoxFuture, Connection, Listen, Net, TcpNet};
    use crate::raft::Member;
    use crate::store::test_store;
    use crate::system::clock::SystemClock;

    /// A server that runs only the bootstrap protocol: it has a store and a peer port, but no Raft.
    struct TestServer {
        bootstrap: Arc<Bootstrap>,
        _dir: tempfile::TempDir,
        port: JoinSet<()>,
    }

    impl TestServer {
        async fn start(name: &str, id: u64, address: &str) -> TestServer {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let store = test_store(&dir);
            let listener = TcpNet.listen(address).await.expect("a port");
            let peer_address = listener.address();
            let member = Member { name: name.into(), peer_address, ..Member::default() };
            let bootstrap =
                Bootstrap::open("c".into(), (id, member), id, store).expect("an empty store");
            let routes = tonic::service::Routes::new(PeerServer::new(PeerService::new(
                bootstrap.clone(),
                None,
            )));
            let mut port = JoinSet::new();
            let listener = (listener, crate::api::ports::connection_limits::Gate::peers());
            let threads = crate::api::ports::port_threads::PortThreads::new(&[]);
            port.spawn(peer_port::serve(
                serve::builder(16),
                routes,
                listener,
                threads,
                CancellationToken::new(),
            ));
            TestServer { bootstrap, _dir: dir, port }
        }

        fn address(&self) -> String {
            self.bootstrap.me().1.peer_address.clone()
        }

        /// Stops the server and frees its port.
        async fn end(mut self) {
            self.port.shutdown().await;
        }

        /// Marks the server as having contacted its seeds without finding a cluster.
        fn asked(self) -> TestServer {
            self.bootstrap.on_seeds_contacted(false);
            self
        }

        fn proposal(&self, cluster: u8, with: &[&TestServer]) -> Proposal {
            let others = with.iter().map(|other| wire_member(other.bootstrap.me()));
            Proposal {
                cluster_name: "c".into(),
                cluster_id: vec![cluster; 16].into(),
                proposer: self.bootstrap.me().0,
                members: others.chain([wire_member(self.bootstrap.me())]).collect(),
            }
        }

        async fn promises(&self, proposal: &Proposal) {
            self.bootstrap.promise(proposal.clone()).await.expect("no disk error");
            assert_eq!(self.bootstrap.active_promise().as_ref(), Some(proposal));
        }

        /// Runs the search until `done` returns true.
        async fn search(
            &self,
            seeds: &[&TestServer],
            expect: usize,
            done: impl Fn(&Bootstrap) -> bool,
        ) {
            let seeds = seeds.iter().map(|seed| seed.address()).collect();
            let plan = BootstrapPlan { seeds, expect: Some(expect), ..Default::default() };
            let links = links();
            let search = async {
                // Poll `done` concurrently, because the search itself may never finish.
                let clock = SystemClock::shared();
                let found = self.bootstrap.find(&plan, &links, &*clock);
                tokio::select! {
                    _ = found => {}
                    () = async {
                        while !done(&self.bootstrap) {
                            tokio::time::sleep(Duration::from_millis(5)).await;
                        }
                    } => {}
                }
            };
            soon("the search ends", search).await;
            assert!(done(&self.bootstrap), "it found {:?}", self.bootstrap.cluster());
        }
    }

    fn links() -> PeerLinks {
        PeerLinks::new(Arc::new(TcpNet), Duration::from_secs(1))
    }

    fn cluster(byte: u8) -> ClusterId {
        ClusterId([byte; 16])
    }

    async fn three() -> [TestServer; 3] {
        let start = async |name, id| TestServer::start(name, id, "127.0.0.1:0").await.asked();
        [start("a", 1).await, start("b", 2).await, start("c", 3).await]
    }

    #[tokio::test]
    async fn disaster_recovery_waits_until_the_last_old_server_stops_and_its_leases_expire() {
        const LEASES: Duration = Duration::from_secs(1);
        let start = async |name, id| TestServer::start(name, id, "127.0.0.1:0").await;
        let [one, other, lost] = [start("a", 1).await, start("b", 2).await, start("c", 3).await];
        lost.bootstrap.belong_to(cluster(9)).await.expect("no disk error");
        let plan = BootstrapPlan {
            seeds: [&one, &other, &lost].map(TestServer::address).to_vec(),
            expect: Some(2),
            grant_after: LEASES,
            ..Default::default()
        };
        let (links, clock) = (links(), SystemClock::shared());
        let bootstrapped = async {
            let found = [&one, &other].map(|server| server.bootstrap.find(&plan, &links, &*clock));
            let found = soon("they bootstrap a cluster", join_all(found)).await;
            found
                .into_iter()
                .map(|outcome| outcome.expect("no disk error").cluster)
                .collect::<Vec<_>>()
        };
        let gone = async {
            tokio::time::sleep(2 * LEASES).await;
            assert_eq!(
                [&one, &other].map(|server| server.bootstrap.cluster()),
                [None; 2],
                "they do not join it"
            );
            let gone = clock.monotonic();
            lost.end().await;
            gone
        };
        let (clusters, gone) = tokio::join!(bootstrapped, gone);
        assert!(clock.monotonic() - gone >= LEASES);
        assert!(clusters[0] == clusters[1] && clusters[0] != cluster(9), "{clusters:?}");
    }

    #[tokio::test]
    async fn a_proposer_gives_up_when_a_proposed_member_belongs_to_another_cluster() {
        let proposer = TestServer::start("a", 1, "127.0.0.1:0").await.asked();
        let member = TestServer::start("b", 2, "127.0.0.1:0").await;
        let free = TestServer::start("c", 3, "127.0.0.1:0").await.asked();
        let proposal = proposer.proposal(1, &[&member, &free]);
        proposer.promises(&proposal).await;
        free.promises(&proposal).await;
        member.bootstrap.belong_to(cluster(9)).await.expect("no disk error");
        // The conflict shows both in a single round of promise requests and in the full search.
        let round = proposer.bootstrap.ask_for_promises(&proposal, &links()).await;
        assert!(matches!(round, Round::Hopeless(_)));
        proposer.search(&[&proposer, &free], 3, |server| server.active_promise().is_none()).await;
        free.search(&[], 3, |server| server.active_promise().is_none()).await;
    }

    #[tokio::test]
    async fn a_proposer_gives_up_when_a_proposed_member_has_lost_its_disk() {
        let proposer = TestServer::start("a", 1, "127.0.0.1:0").await.asked();
        let before = TestServer::start("b", 2, "127.0.0.1:0").await.asked();
        let proposal = proposer.proposal(1, &[&before]);
        proposer.promises(&proposal).await;
        before.promises(&proposal).await;
        let address = before.address();
        before.end().await;
        let wiped = TestServer::start("b", 22, &address).await.asked();
        // The first round detects this, without waiting for the proposal to time out.
        let round = proposer.bootstrap.ask_for_promises(&proposal, &links()).await;
        assert!(matches!(round, Round::Hopeless(_)));
        proposer.search(&[&proposer, &wiped], 2, |server| server.cluster().is_some()).await;
        let hello = proposer.bootstrap.hello(None, Vec::new(), false).await.expect("no disk error");
        assert_eq!(hello.abandoned, [proposal.cluster_id]);
        let cluster = proposer.bootstrap.cluster().expect("bootstrapped");
        let members = proposer.bootstrap.initial_members(cluster).expect("it is the proposer");
        assert_eq!(members.into_keys().collect::<Vec<_>>(), [1, 22]);
    }

    #[tokio::test]
    async fn a_proposer_replaces_a_proposed_member_that_never_responds() {
        let [proposer, frozen, spare] = three().await;
        let mut proposal = proposer.proposal(1, &[&frozen]);
        // The port accepts connections and never responds, so every round waits for its calls to
        // time out.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let member = proposal.members[0].node.as_mut().expect("the frozen server");
        member.peer_address = silent.local_addr().expect("bound").to_string();
        proposer.promises(&proposal).await;
        proposer.search(&[&proposer, &spare], 2, |server| server.cluster().is_some()).await;
        let cluster = proposer.bootstrap.cluster().expect("bootstrapped");
        let members = proposer.bootstrap.initial_members(cluster).expect("it is the proposer");
        assert_eq!(members.into_keys().collect::<Vec<_>>(), [1, 3]);
    }

    #[tokio::test]
    async fn only_the_proposer_can_void_a_promise_by_abandoning_the_proposal() {
        let [proposer, one, other] = three().await;
        let proposal = proposer.proposal(1, &[&one, &other]);
        one.promises(&proposal).await;
        other.bootstrap.abandon(&proposal).await.expect("no disk error");
        let plan = BootstrapPlan { seeds: Vec::new(), expect: None, ..Default::default() };
        let seen = one.bootstrap.ask(&plan, &links()).await;
        one.bootstrap.learn(&seen).await.expect("no disk error");
        assert_eq!(one.bootstrap.active_promise().as_ref(), Some(&proposal));
        proposer.bootstrap.abandon(&proposal).await.expect("no disk error");
        one.search(&[], 3, |server| server.active_promise().is_none()).await;
    }

    #[tokio::test]
    async fn a_promise_is_void_once_a_proposed_member_belongs_to_another_cluster() {
        let [proposer, one, other] = three().await;
        let proposal = proposer.proposal(1, &[&one, &other]);
        one.promises(&proposal).await;
        other.bootstrap.belong_to(cluster(9)).await.expect("no disk error");
        proposer.end().await; // It never restarts, so it cannot report the proposal as abandoned.
        one.search(&[], 3, |server| server.active_promise().is_none()).await;
        one.search(&[&other], 3, |server| server.cluster() == Some(cluster(9))).await;
    }

    #[tokio::test]
    async fn a_server_joins_the_cluster_whose_membership_lists_it() {
        let one = TestServer::start("b", 2, "127.0.0.1:0").await.asked();
        let listed = BTreeSet::from([2, 5]);
        let member =
            MemberSeen { name: "a".into(), cluster: cluster(9), ids: listed, serves: true };
        let seen = Seen { members: vec![member], ..Seen::default() };
        one.bootstrap.learn(&seen).await.expect("no disk error");
        assert_eq!(one.bootstrap.cluster(), Some(cluster(9)));
    }

    #[tokio::test]
    async fn a_server_joins_the_promised_cluster_once_the_proposer_has_created_it() {
        let proposer = TestServer::start("a", 1, "127.0.0.1:0").await.asked();
        let one = TestServer::start("b", 2, "127.0.0.1:0").await.asked();
        let proposal = proposer.proposal(1, &[&one]);
        proposer.promises(&proposal).await;
        one.promises(&proposal).await;
        proposer.bootstrap.belong_to(cluster(1)).await.expect("no disk error");
        // No Raft message has arrived yet, and the proposer is not even a seed.
        one.search(&[], 2, |server| server.cluster() == Some(cluster(1))).await;
    }

    /// A TCP network in which every name resolves to these addresses, like the DNS name of a
    /// service with several servers.
    #[derive(Debug)]
    struct OneName(Vec<String>);

    impl Net for OneName {
        fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, std::io::Result<Connection>> {
            TcpNet.dial(address)
        }

        fn resolve<'a>(&'a self, _: &'a str) -> BoxFuture<'a, std::io::Result<Vec<String>>> {
            Box::pin(std::future::ready(Ok(self.0.clone())))
        }

        fn listen<'a>(
            &'a self,
            address: &'a str,
        ) -> BoxFuture<'a, std::io::Result<Box<dyn Listen>>> {
            TcpNet.listen(address)
        }
    }

    #[tokio::test]
    async fn servers_behind_one_dns_name_bootstrap_a_cluster() {
        let proposer = TestServer::start("a", 1, "127.0.0.1:0").await;
        let (one, other) = (
            TestServer::start("b", 2, "127.0.0.1:0").await.asked(),
            TestServer::start("c", 3, "127.0.0.1:0").await.asked(),
        );
        // A black hole, which accepts connections and never responds.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let silent = silent.local_addr().map(|at| at.to_string()).expect("it is bound");
        let addresses = vec![silent, proposer.address(), one.address(), other.address()];
        let plan = BootstrapPlan {
            seeds: vec!["all:1".to_owned()],
            expect: Some(3),
            ..Default::default()
        };
        let links = PeerLinks::new(Arc::new(OneName(addresses)), Duration::from_secs(1));
        let found = soon(
            "it finds the others",
            proposer.bootstrap.find(&plan, &links, &*SystemClock::shared()),
        )
        .await;
        let outcome = found.expect("no disk error");
        assert_eq!(
            outcome.initial_members.map(|members| members.into_keys().collect()),
            Some(vec![1, 2, 3])
        );
    }

    #[tokio::test]
    async fn a_server_does_not_propose_without_a_majority_or_if_a_cluster_is_known() {
        let me = TestServer::start("a", 1, "127.0.0.1:0").await.asked();
        let plan = |seeds: usize, expect| BootstrapPlan {
            seeds: (0..seeds).map(|at| format!("n{at}:1")).collect(),
            expect: Some(expect),
            ..Default::default()
        };
        let pristine = |names: &[&str]| {
            let at = |(at, name): (usize, &&str)| {
                (((*name).to_owned(), at as u64 + 2), Member::default())
            };
            Seen {
                pristine: names.iter().enumerate().map(at).collect(),
                among_seeds: true,
                ..Seen::default()
            }
        };
        let proposes = |plan: BootstrapPlan, seen: Seen| {
            let seeds = plan.seeds.len();
            me.bootstrap.proposal(&plan, &Seen { seeds, ..seen }).is_some()
        };
        assert!(proposes(plan(3, 2), pristine(&["b", "c"])));
        assert!(proposes(plan(5, 3), pristine(&["b", "c"])), "silent seeds are no obstacle");
        assert!(!proposes(plan(3, 3), pristine(&["b"])), "too few");
        assert!(!proposes(plan(3, 2), pristine(&["A"])), "another is smaller");
        // This server is not a seed, so it and one seed are not a majority: the other two seeds
        // could bootstrap as well.
        let outside = Seen { among_seeds: false, ..pristine(&["b"]) };
        assert!(!proposes(plan(3, 2), outside));
        assert!(!proposes(plan(4, 2), pristine(&["b"])));
        assert!(!proposes(plan(3, 2), Seen { knowing: vec!["b".into()], ..pristine(&["b"]) }));
        me.bootstrap.on_seeds_contacted(true);
        assert!(!proposes(plan(3, 2), pristine(&["b"])), "a cluster was running");
    }
}
