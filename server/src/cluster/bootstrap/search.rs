//! Looking for a cluster, and founding one if there is none. A round asks everybody once; `promise` writes down what follows.

use std::time::Duration;

use futures_util::future::join_all;
use raftlock_proto::peer::{HelloReply, Proposal};

use super::ask::{ANSWER_LIMIT, MemberSeen, Seen, hello};
use super::{Bootstrap, BootstrapPlan, Founded, maker, wire_member};
use crate::peers::identity::ClusterId;
use crate::peers::links::PeerLinks;
use crate::raft::{RaftHandle, random_u64};
use crate::store::StoreError;
use crate::system::clock::Clock;

/// How often the seeds are asked.
pub(super) const ASK_EVERY: Duration = Duration::from_millis(250);

/// How often a node that waits for a cluster says so.
const SAY_EVERY: Duration = Duration::from_secs(5);

/// Rounds after which a proposal is given up: ten seconds at least. So a node that dies for good before it promises does not
/// hold up the others.
const ROUNDS_MAX: u32 = 40;

impl Bootstrap {
    /// Finds or founds this node's cluster. Cancel safe: what was promised is on disk.
    pub async fn find(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        clock: &dyn Clock,
    ) -> Result<Founded, StoreError> {
        let mut say = tokio::time::interval(SAY_EVERY);
        say.reset();
        let (mut began, mut rounds) = (clock.monotonic(), 0);
        self.waits_for(plan.grant_after, None);
        loop {
            if let Some(cluster) = self.cluster() {
                return Ok(Founded { cluster, initialise: self.initialises(cluster) });
            }
            let mut seen = self.ask(plan, links).await;
            let lost = if plan.grant_after.is_zero() { None } else { seen.leave_out_lost_cluster() };
            if lost.is_some() {
                began = clock.monotonic();
            }
            self.waits_for(plan.grant_after.saturating_sub(clock.monotonic().saturating_sub(began)), lost);
            self.asked_around(!seen.members.is_empty());
            self.learn(&seen).await?;
            if self.cluster().is_none() {
                self.propose(plan, links, &seen, &mut rounds).await?;
            }
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = tokio::time::sleep(ASK_EVERY) => {}
                _ = say.tick() => self.say_what_is_missing(plan, &seen),
            }
        }
    }

    /// What this round says of the cluster that this node belongs to, and of the promise that binds it.
    async fn learn(&self, seen: &Seen) -> Result<(), StoreError> {
        // A running cluster: the one that this node promised to join, or any if it is free.
        let is_ours = |member: &&MemberSeen| {
            seen.promise.as_ref().is_none_or(|promise| promise.cluster_id == member.cluster.0[..])
        };
        if let Some(member) = seen.members.iter().find(is_ours) {
            return self.belong_to(member.cluster).await;
        }
        let Some(promise) = seen.promise.as_ref().filter(|promise| promise.proposer != self.me().0) else {
            return Ok(());
        };
        let lists_a_founder =
            |member: &&MemberSeen| promise.members.iter().any(|founder| member.ids.contains(&founder.id));
        let elsewhere = seen.members.iter().find(lists_a_founder);
        if let Some(member) = elsewhere {
            tracing::info!(
                member = member.name, cluster = %member.cluster,
                "bootstrap abandoned: a server in the proposed cluster already belongs to another cluster"
            );
        }
        if elsewhere.is_some() || seen.is_abandoned {
            self.let_go(promise).await?;
        }
        Ok(())
    }

    /// If it is this node's turn, asks for the promises; founds the cluster once it holds them all.
    async fn propose(
        &self,
        plan: &BootstrapPlan,
        links: &PeerLinks,
        seen: &Seen,
        rounds: &mut u32,
    ) -> Result<(), StoreError> {
        if self.standing_promise().is_none()
            && let Some(proposal) = self.proposal(plan, seen)
        {
            *rounds = 0;
            self.promise(proposal).await?;
        }
        let ours = self.standing_promise().filter(|promise| promise.proposer == self.me().0);
        let Some(proposal) = ours else { return Ok(()) };
        *rounds += 1;
        let round = match seen.members.first() {
            Some(member) => Round::Hopeless(format!("{} already belongs to a cluster", member.name)),
            None => self.ask_for_promises(&proposal, links).await,
        };
        let why = match round {
            Round::All => {
                let cluster = ClusterId::from_slice(&proposal.cluster_id).expect("this node made it");
                return self.belong_to(cluster).await;
            }
            Round::NotYet if *rounds < ROUNDS_MAX => return Ok(()),
            Round::NotYet => "the other servers did not agree in time".to_owned(),
            Round::Hopeless(why) => why,
        };
        self.abandon(&proposal).await?;
        tracing::info!(why, "abandoned this server's bootstrap proposal");
        // The others ask too, but do not find this node if its address has changed since it proposed.
        self.ask_for_promises(&Proposal { proposer: 0, ..proposal }, links).await;
        Ok(())
    }

    /// A new proposal, if none of the seeds belongs to a cluster or knows of one, enough pristine nodes are there, and this node
    /// is the smallest of them.
    fn proposal(&self, plan: &BootstrapPlan, seen: &Seen) -> Option<Proposal> {
        let expect = plan.expect?;
        let (me, node) = self.me();
        let mut pristine = seen.pristine.clone();
        pristine.insert((node.name.clone(), *me), node.clone());
        let smallest_is_me = pristine.keys().next().is_some_and(|(_, id)| id == me);
        let is_cluster_known = !seen.members.is_empty() || !seen.knowing.is_empty() || self.knows_cluster();
        if is_cluster_known || !smallest_is_me || pristine.len() < expect || !seen.is_majority(expect) {
            return None;
        }
        let members = pristine.into_iter().take(expect);
        Some(Proposal {
            cluster_name: self.cluster_name.clone(),
            cluster_id: [random_u64().to_be_bytes(), random_u64().to_be_bytes()].concat().into(),
            proposer: *me,
            members: members.map(|((_, id), node)| wire_member(&(id, node))).collect(),
        })
    }

    /// One round: all are asked anew, those that promised before among them.
    async fn ask_for_promises(&self, proposal: &Proposal, links: &PeerLinks) -> Round {
        let others = proposal.members.iter().filter(|member| member.id != self.me().0);
        let others: Vec<_> =
            others.map(|member| (member.id, member.node.clone().unwrap_or_default())).collect();
        let replies = others
            .iter()
            .map(|(_, node)| hello(links, &node.peer_address, Some(proposal.clone()), ANSWER_LIMIT));
        let replies = join_all(replies).await;
        let mut all = true;
        for ((id, node), reply) in others.iter().zip(replies) {
            let name = &node.name;
            match reply {
                Ok(reply) if reply.me.as_ref().is_none_or(|me| me.id != *id) => {
                    return Round::Hopeless(format!("{name} has lost its data directory"));
                }
                Ok(reply) if reply.promise.as_ref() == Some(proposal) => {}
                Ok(reply) if reply.knows_cluster || !reply.cluster_id.is_empty() => {
                    return Round::Hopeless(format!("{name} already belongs to a cluster or knows of one"));
                }
                Ok(HelloReply { promise: Some(given), .. }) if yields_to(&given, proposal) => {
                    return Round::Hopeless(format!("{name} accepted another server's proposal"));
                }
                _ => all = false,
            }
        }
        if all { Round::All } else { Round::NotYet }
    }

    /// Warns the operator while this founder has heard nothing from its new cluster. If the maker dies for good right after it
    /// founded the cluster, no other node may have the membership, and then none can lead. If another node had it, that node
    /// would lead, and this one would hear from it. So while no node hears anything, the cluster has acknowledged nothing.
    pub async fn report_unheard(&self, raft: &RaftHandle) {
        loop {
            tokio::time::sleep(SAY_EVERY).await;
            if !raft.positions().members.is_empty() {
                return;
            }
            let Some(promise) = self.promise_to_another() else { return };
            let maker = maker(&promise).name;
            tracing::warn!(
                maker,
                "{maker} bootstrapped this server's cluster, but this server has not heard from the \
                 cluster since. If {maker} is permanently gone and this persists with all other servers \
                 running, stop this server and empty its data directory"
            );
        }
    }

    fn say_what_is_missing(&self, plan: &BootstrapPlan, seen: &Seen) {
        if let Some(promise) = self.promise_to_another() {
            let maker = maker(&promise).name;
            if seen.maker_is_gone {
                tracing::warn!(
                    maker,
                    "this server agreed to join the cluster that {maker} was bootstrapping, but {maker} \
                     has lost its data directory: stop this server and empty its data directory"
                );
            } else {
                tracing::info!(
                    maker,
                    "waiting for {maker} to bootstrap the cluster that this server agreed to join. If \
                     {maker} is permanently gone, stop this server and empty its data directory"
                );
            }
        } else if let Some(member) = seen.members.first() {
            tracing::info!(
                member = member.name, cluster = %member.cluster,
                "found a running cluster; waiting to join it"
            );
        } else if !seen.knowing.is_empty() || self.knows_cluster() {
            tracing::info!(
                known_to = ?seen.knowing,
                "waiting for an existing cluster that is unreachable. If that cluster is permanently \
                 gone, restart the servers that know of it"
            );
        } else if plan.expect.is_some_and(|expect| !seen.is_majority(expect)) {
            tracing::warn!(
                "cannot bootstrap: --bootstrap-expect must be a majority of the seeds, counting this server"
            );
        } else {
            if let Some(why) = self.waits() {
                tracing::info!("not bootstrapping yet: {why}");
            }
            let (found, silent) = (seen.pristine.len() + 1, &seen.silent);
            match plan.expect {
                None => tracing::info!(
                    ?silent,
                    "waiting for a cluster to join; to bootstrap one, start the new servers with --bootstrap-expect"
                ),
                Some(expect) if found < expect => tracing::info!(
                    ?silent,
                    "waiting for {} more servers (found {found} of {expect}); check --seeds",
                    expect - found
                ),
                Some(expect) => tracing::info!(
                    bound = ?seen.bound,
                    "found {found} of {expect} servers; waiting for one of them to bootstrap the cluster"
                ),
            }
        }
    }
}

/// What one round of promises came to.
enum Round {
    All,
    NotYet,
    /// The proposal will never have them all.
    Hopeless(String),
}

/// Whether `ours` is the larger of two proposals.
fn yields_to(theirs: &Proposal, ours: &Proposal) -> bool {
    let key = |proposal: &Proposal| (maker(proposal).name, proposal.proposer);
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

    /// A node that only founds: its promises, its peer port, and no Raft.
    struct Founder {
        founding: Arc<Bootstrap>,
        _dir: tempfile::TempDir,
        port: JoinSet<()>,
    }

    impl Founder {
        async fn start(name: &str, id: u64, address: &str) -> Founder {
            let dir = tempfile::tempdir().expect("a temporary folder");
            let store = test_store(&dir);
            let listener = TcpNet.listen(address).await.expect("a port");
            let peer_address = listener.address();
            let member = Member { name: name.into(), peer_address, ..Member::default() };
            let founding = Bootstrap::open("c".into(), (id, member), id, store).expect("an empty store");
            let routes =
                tonic::service::Routes::new(PeerServer::new(PeerService::new(founding.clone(), None)));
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
            Founder { founding, _dir: dir, port }
        }

        fn address(&self) -> String {
            self.founding.me().1.peer_address.clone()
        }

        /// Its port is free after this.
        async fn end(mut self) {
            self.port.shutdown().await;
        }

        /// As if its own seeds were asked, and nothing runs.
        fn asked(self) -> Founder {
            self.founding.asked_around(false);
            self
        }

        fn proposal(&self, cluster: u8, with: &[&Founder]) -> Proposal {
            let others = with.iter().map(|other| wire_member(other.founding.me()));
            Proposal {
                cluster_name: "c".into(),
                cluster_id: vec![cluster; 16].into(),
                proposer: self.founding.me().0,
                members: others.chain([wire_member(self.founding.me())]).collect(),
            }
        }

        async fn promises(&self, proposal: &Proposal) {
            self.founding.promise(proposal.clone()).await.expect("the disk is well");
            assert_eq!(self.founding.standing_promise().as_ref(), Some(proposal));
        }

        /// Searches until `done`.
        async fn search(&self, seeds: &[&Founder], expect: usize, done: impl Fn(&Bootstrap) -> bool) {
            let seeds = seeds.iter().map(|seed| seed.address()).collect();
            let plan = BootstrapPlan { seeds, expect: Some(expect), ..Default::default() };
            let links = links();
            let search = async {
                // It goes on beside what it is watched for.
                let clock = SystemClock::shared();
                let found = self.founding.find(&plan, &links, &*clock);
                tokio::select! {
                    _ = found => {}
                    () = async {
                        while !done(&self.founding) {
                            tokio::time::sleep(Duration::from_millis(5)).await;
                        }
                    } => {}
                }
            };
            soon("the search ends", search).await;
            assert!(done(&self.founding), "it found {:?}", self.founding.cluster());
        }
    }

    fn links() -> PeerLinks {
        PeerLinks::new(Arc::new(TcpNet), Duration::from_secs(1))
    }

    fn cluster(byte: u8) -> ClusterId {
        ClusterId([byte; 16])
    }

    async fn three() -> [Founder; 3] {
        let start = async |name, id| Founder::start(name, id, "127.0.0.1:0").await.asked();
        [start("a", 1).await, start("b", 2).await, start("c", 3).await]
    }

    #[tokio::test]
    async fn in_place_of_a_lost_cluster_a_new_one_begins_when_its_last_server_is_gone_and_its_leases_are_over()
     {
        const LEASES: Duration = Duration::from_secs(1);
        let start = async |name, id| Founder::start(name, id, "127.0.0.1:0").await;
        let [one, other, lost] = [start("a", 1).await, start("b", 2).await, start("c", 3).await];
        lost.founding.belong_to(cluster(9)).await.expect("the disk is well");
        let plan = BootstrapPlan {
            seeds: [&one, &other, &lost].map(Founder::address).to_vec(),
            expect: Some(2),
            grant_after: LEASES,
        };
        let (links, clock) = (links(), SystemClock::shared());
        let founded = async {
            let found = [&one, &other].map(|node| node.founding.find(&plan, &links, &*clock));
            let found = soon("they found one", join_all(found)).await;
            found.into_iter().map(|founded| founded.expect("the disk is well").cluster).collect::<Vec<_>>()
        };
        let gone = async {
            tokio::time::sleep(2 * LEASES).await;
            assert_eq!([&one, &other].map(|node| node.founding.cluster()), [None; 2], "they do not join it");
            let gone = clock.monotonic();
            lost.end().await;
            gone
        };
        let (clusters, gone) = tokio::join!(founded, gone);
        assert!(clock.monotonic() - gone >= LEASES);
        assert!(clusters[0] == clusters[1] && clusters[0] != cluster(9), "{clusters:?}");
    }

    #[tokio::test]
    async fn a_maker_gives_up_when_one_that_it_asked_belongs_to_another_cluster() {
        let maker = Founder::start("a", 1, "127.0.0.1:0").await.asked();
        let member = Founder::start("b", 2, "127.0.0.1:0").await;
        let free = Founder::start("c", 3, "127.0.0.1:0").await.asked();
        let proposal = maker.proposal(1, &[&member, &free]);
        maker.promises(&proposal).await;
        free.promises(&proposal).await;
        member.founding.belong_to(cluster(9)).await.expect("the disk is well");
        // Both its answer to the promise and its hello tell.
        let round = maker.founding.ask_for_promises(&proposal, &links()).await;
        assert!(matches!(round, Round::Hopeless(_)));
        maker.search(&[&maker, &free], 3, |node| node.standing_promise().is_none()).await;
        free.search(&[], 3, |node| node.standing_promise().is_none()).await;
    }

    #[tokio::test]
    async fn a_maker_gives_up_when_one_that_it_asked_has_lost_its_disk() {
        let maker = Founder::start("a", 1, "127.0.0.1:0").await.asked();
        let before = Founder::start("b", 2, "127.0.0.1:0").await.asked();
        let proposal = maker.proposal(1, &[&before]);
        maker.promises(&proposal).await;
        before.promises(&proposal).await;
        let address = before.address();
        before.end().await;
        let wiped = Founder::start("b", 22, &address).await.asked();
        // At once, not when the proposal is given up for its age.
        let round = maker.founding.ask_for_promises(&proposal, &links()).await;
        assert!(matches!(round, Round::Hopeless(_)));
        maker.search(&[&maker, &wiped], 2, |node| node.cluster().is_some()).await;
        let hello = maker.founding.hello(None, Vec::new(), false).await.expect("the disk is well");
        assert_eq!(hello.abandoned, [proposal.cluster_id]);
        let cluster = maker.founding.cluster().expect("founded");
        let members = maker.founding.initialises(cluster).expect("it is the maker");
        assert_eq!(members.into_keys().collect::<Vec<_>>(), [1, 22]);
    }

    #[tokio::test]
    async fn a_promise_is_void_once_its_maker_and_nobody_else_has_abandoned_the_proposal() {
        let [maker, one, other] = three().await;
        let proposal = maker.proposal(1, &[&one, &other]);
        one.promises(&proposal).await;
        other.founding.abandon(&proposal).await.expect("the disk is well");
        let plan = BootstrapPlan { seeds: Vec::new(), expect: None, ..Default::default() };
        let seen = one.founding.ask(&plan, &links()).await;
        one.founding.learn(&seen).await.expect("the disk is well");
        assert_eq!(one.founding.standing_promise().as_ref(), Some(&proposal));
        maker.founding.abandon(&proposal).await.expect("the disk is well");
        one.search(&[], 3, |node| node.standing_promise().is_none()).await;
    }

    #[tokio::test]
    async fn a_promise_is_void_once_a_founder_belongs_to_another_cluster() {
        let [maker, one, other] = three().await;
        let proposal = maker.proposal(1, &[&one, &other]);
        one.promises(&proposal).await;
        other.founding.belong_to(cluster(9)).await.expect("the disk is well");
        maker.end().await; // for good, so nobody says that the proposal is abandoned
        one.search(&[], 3, |node| node.standing_promise().is_none()).await;
        one.search(&[&other], 3, |node| node.cluster() == Some(cluster(9))).await;
    }

    #[tokio::test]
    async fn a_node_that_is_listed_belongs_to_that_cluster() {
        let one = Founder::start("b", 2, "127.0.0.1:0").await.asked();
        let listed = BTreeSet::from([2, 5]);
        let member = MemberSeen { name: "a".into(), cluster: cluster(9), ids: listed, serves: true };
        let seen = Seen { members: vec![member], ..Seen::default() };
        one.founding.learn(&seen).await.expect("the disk is well");
        assert_eq!(one.founding.cluster(), Some(cluster(9)));
    }

    #[tokio::test]
    async fn a_promise_is_kept_when_its_founder_exists() {
        let maker = Founder::start("a", 1, "127.0.0.1:0").await.asked();
        let one = Founder::start("b", 2, "127.0.0.1:0").await.asked();
        let proposal = maker.proposal(1, &[&one]);
        maker.promises(&proposal).await;
        one.promises(&proposal).await;
        maker.founding.belong_to(cluster(1)).await.expect("the disk is well");
        // No Raft message came yet, and the maker is not even a seed.
        one.search(&[], 2, |node| node.cluster() == Some(cluster(1))).await;
    }

    /// TCP with one name for several addresses, as the DNS has it for a service of several nodes.
    #[derive(Debug)]
    struct OneName(Vec<String>);

    impl Net for OneName {
        fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, std::io::Result<Connection>> {
            TcpNet.dial(address)
        }

        fn resolve<'a>(&'a self, _: &'a str) -> BoxFuture<'a, std::io::Result<Vec<String>>> {
            Box::pin(std::future::ready(Ok(self.0.clone())))
        }

        fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, std::io::Result<Box<dyn Listen>>> {
            TcpNet.listen(address)
        }
    }

    #[tokio::test]
    async fn nodes_that_have_one_name_between_them_found_a_cluster() {
        let maker = Founder::start("a", 1, "127.0.0.1:0").await;
        let (one, other) = (
            Founder::start("b", 2, "127.0.0.1:0").await.asked(),
            Founder::start("c", 3, "127.0.0.1:0").await.asked(),
        );
        // It takes connections and answers nothing: a host that swallows what it is sent.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let silent = silent.local_addr().map(|at| at.to_string()).expect("it is bound");
        let addresses = vec![silent, maker.address(), one.address(), other.address()];
        let plan = BootstrapPlan { seeds: vec!["all:1".to_owned()], expect: Some(3), ..Default::default() };
        let links = PeerLinks::new(Arc::new(OneName(addresses)), Duration::from_secs(1));
        let found =
            soon("it finds the others", maker.founding.find(&plan, &links, &*SystemClock::shared())).await;
        let founded = found.expect("the disk is well");
        assert_eq!(founded.initialise.map(|members| members.into_keys().collect()), Some(vec![1, 2, 3]));
    }

    #[tokio::test]
    async fn nobody_proposes_with_less_than_a_majority_or_beside_a_cluster() {
        let me = Founder::start("a", 1, "127.0.0.1:0").await.asked();
        let plan = |seeds: usize, expect| BootstrapPlan {
            seeds: (0..seeds).map(|at| format!("n{at}:1")).collect(),
            expect: Some(expect),
            ..Default::default()
        };
        let pristine = |names: &[&str]| {
            let at = |(at, name): (usize, &&str)| (((*name).to_owned(), at as u64 + 2), Member::default());
            Seen {
                pristine: names.iter().enumerate().map(at).collect(),
                among_seeds: true,
                ..Seen::default()
            }
        };
        let proposes = |plan: BootstrapPlan, seen: Seen| {
            let seeds = plan.seeds.len();
            me.founding.proposal(&plan, &Seen { seeds, ..seen }).is_some()
        };
        assert!(proposes(plan(3, 2), pristine(&["b", "c"])));
        assert!(proposes(plan(5, 3), pristine(&["b", "c"])), "silent seeds are no obstacle");
        assert!(!proposes(plan(3, 3), pristine(&["b"])), "too few");
        assert!(!proposes(plan(3, 2), pristine(&["A"])), "another is smaller");
        // Beside the seeds, with one of them: others could do the same.
        let outside = Seen { among_seeds: false, ..pristine(&["b"]) };
        assert!(!proposes(plan(3, 2), outside));
        assert!(!proposes(plan(4, 2), pristine(&["b"])));
        assert!(!proposes(plan(3, 2), Seen { knowing: vec!["b".into()], ..pristine(&["b"]) }));
        me.founding.asked_around(true);
        assert!(!proposes(plan(3, 2), pristine(&["b"])), "a cluster was running");
    }
}
