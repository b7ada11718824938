//! The life of a cluster: nodes join, leave, crash, come back empty, and replace one another. This is one file because
//! its tests share the ways in which a member comes and goes.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lock_table::{RULES_NEWEST, RULES_OLDEST};
use raftlock::{Client, LockGuard};
use raftlock_harness::cluster::{PAUSE, TestCluster, calm, copy_folder, eventually, soon};
use raftlock_harness::wires::FreePorts;
use raftlock_proto::peer::{self, peer_client::PeerClient};
use raftlock_proto::v1::admin_client::AdminClient;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_proto::v1::{ChangeMembersRequest, ReplaceMember, StatusResponse};
use raftlock_server::clock::{Clock, SystemClock};
use raftlock_server::config::Config;
use raftlock_server::members::{Liveness, MemberView};
use raftlock_server::node::{Environment, Node, NodeError};
use raftlock_sim::history::History;

/// Nodes that start and stop during a test. Each finds the others through the first one.
struct Life {
    configs: Vec<Config>,
    nodes: Vec<Option<Node>>,
    dir: tempfile::TempDir,
    /// The newest rules of the lock table that a node supports, for nodes that start from now on.
    rules: u32,
    clock: AheadClock,
    /// Keeps the ports reserved while a node is down.
    _ports: FreePorts,
}

/// The machine's clock, which a test can advance.
#[derive(Clone, Debug)]
struct AheadClock(Arc<dyn Clock>, Arc<Mutex<Duration>>);

impl AheadClock {
    fn advance(&self, time: Duration) {
        *self.1.lock().expect("nobody panics with it") += time;
    }
}

impl Clock for AheadClock {
    fn monotonic(&self) -> Duration {
        self.0.monotonic() + *self.1.lock().expect("nobody panics with it")
    }

    fn unix_seconds(&self) -> u64 {
        self.0.unix_seconds()
    }
}

const HOUR: Duration = Duration::from_secs(3_600);

impl Life {
    /// Starts the first node as a cluster of its own: its only seed is itself.
    async fn begin(voters: u32, count_max: usize) -> Life {
        let dir = tempfile::tempdir().expect("a temporary folder");
        let ports = FreePorts::take(2 * count_max);
        let configs = (0..count_max).map(|at| {
            let mut config = Config::new(format!("n{}", at + 1), dir.path().join(format!("n{}", at + 1)));
            (config.peer_listen, config.listen) =
                (ports.addresses[at].clone(), ports.addresses[count_max + at].clone());
            config.seeds = vec![ports.addresses[0].clone()];
            (config.voters, config.allow_volatile_data, config.ballast_bytes) = (voters, true, 0);
            calm(&mut config);
            config
        });
        let configs = configs.collect();
        let clock = AheadClock(SystemClock::shared(), Arc::default());
        let nodes = (0..count_max).map(|_| None).collect();
        let mut life = Life { configs, nodes, dir, rules: RULES_OLDEST, clock, _ports: ports };
        life.start(0).await;
        life.nodes[0].as_ref().expect("just started").ready().await;
        life
    }

    async fn start(&mut self, at: usize) {
        let node = Node::start(
            self.configs[at].clone(),
            Environment { rules: self.rules, clock: Arc::new(self.clock.clone()), ..Environment::default() },
        )
        .await;
        self.nodes[at] = Some(node.expect("the node starts"));
    }

    fn wipe(&self, at: usize) {
        std::fs::remove_dir_all(&self.configs[at].data_dir).expect("the folder is there");
    }

    fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().expect("the node is up")
    }

    fn take(&mut self, at: usize) -> Node {
        self.nodes[at].take().expect("the node is up")
    }

    /// Crashes a node, and waits until another one is the leader. If the node restarted before the others noticed the crash,
    /// they would wait for the election timeout, which is as long as a client's timeout.
    async fn kill(&mut self, at: usize) {
        self.take(at).abandon().await;
        self.leader().await;
    }

    /// Names of voters and of learners, as a node sees them.
    fn roles(&self, at: usize) -> (BTreeSet<String>, BTreeSet<String>) {
        let of = |role: &str| {
            let members = self.node(at).status().members.into_iter();
            members.filter(|member| member.role == role).map(|member| member.name).collect()
        };
        (of("voter"), of("learner"))
    }

    /// Waits until every node that is up sees these voters and learners.
    async fn settled(&self, voters: &[usize], learners: &[usize]) {
        let names =
            |of: &[usize]| -> BTreeSet<String> { of.iter().map(|at| format!("n{}", at + 1)).collect() };
        let wanted = (names(voters), names(learners));
        eventually(&format!("voters and learners {wanted:?}"), async || {
            let up = (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some());
            up.map(|at| self.roles(at)).all(|roles| roles == wanted).then_some(())
        })
        .await;
    }

    /// Waits until node `at` lists node `of` with these rules. The nodes learn that from the node itself.
    async fn knows(&self, at: usize, of: usize, rules: u32) {
        eventually("it is listed with what it knows", async || {
            let members = self.node(at).status().members;
            members.iter().any(|m| m.name == format!("n{}", of + 1) && m.rules == rules).then_some(())
        })
        .await;
    }

    /// Waits until these nodes count how long all members have known the newest rules, and so much of the day is left, or some minutes less.
    async fn counted(&self, nodes: &[usize], left: Duration) {
        let least = left.saturating_sub(Duration::from_secs(600)).as_millis() as u64;
        // The day itself is what a node says before it has begun to count.
        let most = (left.as_millis() as u64).saturating_sub(1);
        eventually(&format!("{left:?} left"), async || {
            let is_so = |status: StatusResponse| {
                status.rules_next == RULES_NEWEST && (least..=most).contains(&status.rules_next_in_ms)
            };
            nodes.iter().all(|at| is_so(self.node(*at).status())).then_some(())
        })
        .await;
    }

    async fn leader(&self) -> usize {
        eventually("a leader", async || {
            (0..self.nodes.len()).find(|at| {
                let status = self.nodes[*at].as_ref().map(Node::status);
                status.is_some_and(|status| status.ready && status.node.is_some_and(|n| n.role == "leader"))
            })
        })
        .await
    }

    fn endpoints(&self) -> String {
        let listens = self.configs.iter().map(|config| format!("http://{}", config.listen));
        listens.collect::<Vec<_>>().join(",")
    }

    async fn client(&self, owner: &str) -> Client {
        let client = Client::builder().endpoints(self.endpoints()).owner(owner).connect().await;
        client.expect("a server answers")
    }

    /// Requests a membership change from a node. Retries while there is no leader.
    async fn change(&self, at: usize, change: Change) -> Result<String, tonic::Status> {
        self.ask(at, ChangeMembersRequest { change: Some(change), force: false }).await
    }

    async fn ask(&self, at: usize, request: ChangeMembersRequest) -> Result<String, tonic::Status> {
        let address = format!("http://{}", self.configs[at].listen);
        eventually("the change is answered", async || {
            let mut admin = AdminClient::connect(address.clone()).await.ok()?;
            match admin.change_members(request.clone()).await {
                Ok(answer) => Some(Ok(answer.into_inner().message)),
                Err(status) if status.code() == tonic::Code::Unavailable => None,
                Err(status) => Some(Err(status)),
            }
        })
        .await
    }

    /// Asks a node to let in one that does not run.
    async fn join(
        &self,
        at: usize,
        cluster_name: &str,
        id: u64,
        name: &str,
        peer_address: &str,
    ) -> Result<peer::JoinReply, tonic::Status> {
        let node = peer::Node {
            name: name.to_owned(),
            peer_address: peer_address.to_owned(),
            client_address: "elsewhere:1".to_owned(),
            boot: 9,
            rules: RULES_OLDEST,
        };
        let member = Some(peer::Member { id, node: Some(node) });
        let request = peer::JoinRequest { cluster_name: cluster_name.to_owned(), member };
        let address = format!("http://{}", self.configs[at].peer_listen);
        let mut asked = PeerClient::connect(address).await.expect("the node listens");
        // A leader that was just elected answers without a cluster id and a leader at first.
        eventually("the cluster can take members in", async || {
            let answer = asked.join(request.clone()).await.map(tonic::Response::into_inner);
            let is_nobody = |reply: &peer::JoinReply| !reply.joined && reply.leader.is_none();
            if answer.as_ref().is_ok_and(is_nobody) { None } else { Some(answer) }
        })
        .await
    }

    async fn end(mut self) {
        for node in self.nodes.iter_mut().filter_map(Option::take) {
            node.shutdown().await;
        }
        self.dir.close().expect("the folder can be removed");
    }
}

/// Clients that constantly lock and release. None of their calls may fail.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicUsize>,
    history: History,
    clients: Vec<Client>,
    tasks: Vec<tokio::task::JoinHandle<Vec<LockGuard>>>,
}

const HOT_LOCKS: usize = 3;

impl Load {
    async fn start(life: &Life, clients: usize) -> Load {
        let (stop, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let mut load = Load { stop, done, history: History::new(), clients: Vec::new(), tasks: Vec::new() };
        for at in 0..clients {
            let (client, history) = (life.client(&format!("c{at}")).await, load.history.clone());
            let (stop, done) = (load.stop.clone(), load.done.clone());
            load.clients.push(client.clone());
            load.tasks.push(tokio::spawn(async move {
                let mut kept = Vec::new();
                for turn in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let keep = turn % 10 == 0;
                    let name = match keep {
                        true => format!("kept-{at}-{turn}"),
                        false => format!("hot-{}", (at + turn) % HOT_LOCKS),
                    };
                    let asked = history.now();
                    let guard = client.lock(&name).ttl(Duration::from_secs(20)).await;
                    let guard = guard.expect("no call fails");
                    let hold = history.granted(&format!("c{at}"), &name, guard.token().get(), asked);
                    if keep {
                        kept.push(guard);
                    } else {
                        history.releasing(hold);
                        guard.release().await.expect("no call fails");
                        history.released(hold);
                    }
                    done.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(PAUSE).await;
                }
                kept
            }));
        }
        load
    }

    /// Waits until more than 20 further calls are answered.
    async fn goes_on(&self) {
        let before = self.done.load(Ordering::Relaxed);
        eventually("the load goes on", async || {
            (self.done.load(Ordering::Relaxed) > before + 20).then_some(())
        })
        .await;
    }

    /// Stops the load, and compares what the clients saw with each other and with the replicated state.
    async fn end(self, life: &Life) {
        self.stop.store(true, Ordering::Relaxed);
        let mut kept = Vec::new();
        for task in self.tasks {
            kept.extend(task.await.expect("no call fails"));
        }
        println!("{}", self.history.check().expect("H1 to H3"));
        let reader = life.client("reader").await;
        let mut held = BTreeSet::new();
        for lock in reader.list("").await.expect("a list") {
            let info = reader.get(&lock.name).await.expect("a lock");
            held.extend(info.holders.iter().map(|holder| (lock.name.clone(), holder.token.get())));
        }
        let standing = self.history.check_durable(&held).expect("H10");
        assert_eq!(standing, kept.len(), "every lock that was kept is still there");
        drop(kept);
        for client in self.clients.into_iter().chain([reader]) {
            client.close().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_grows_and_shrinks_under_load() {
    let mut life = Life::begin(3, 5).await;
    let load = Load::start(&life, 3).await;
    life.start(1).await;
    life.settled(&[0], &[1]).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    load.goes_on().await;
    life.start(3).await;
    life.start(4).await;
    life.settled(&[0, 1, 2], &[3, 4]).await;
    life.change(4, Change::Voters(5)).await.expect("done");
    life.settled(&[0, 1, 2, 3, 4], &[]).await;
    load.goes_on().await;
    // Two nodes leave: the leader by itself, and a follower that is removed by a command.
    let leader = life.leader().await;
    let (follower, asked) = ((leader + 1) % 5, (leader + 2) % 5);
    life.take(leader).leave().await.expect("it is let go");
    load.goes_on().await;
    life.change(asked, Change::Remove(format!("n{}", follower + 1))).await.expect("done");
    let why = life.node(follower).failed().await;
    assert!(matches!(why, NodeError::Removed), "{why}");
    life.take(follower).shutdown().await;
    let left: Vec<usize> = (0..5).filter(|at| *at != leader && *at != follower).collect();
    life.settled(&left, &[]).await;
    load.goes_on().await;
    load.end(&life).await;

    // A node that has left does not rejoin by itself, and its error says what to do.
    let refused = Node::start(life.configs[follower].clone(), Environment::default()).await;
    let text = refused.err().expect("it refuses to start").to_string();
    assert!(text.contains("empty its data directory") && text.contains("--seeds"), "{text}");
    let refused = Node::start(life.configs[leader].clone(), Environment::default()).await;
    assert!(matches!(refused, Err(NodeError::Removed)));
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_disk_was_wiped_is_back_as_a_voter_by_itself() {
    let mut life = Life::begin(3, 3).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    // Its seed must be another node, as for any real node.
    life.configs[0].seeds = vec![life.configs[1].peer_listen.clone()];
    let load = Load::start(&life, 3).await;
    for at in [life.leader().await, life.leader().await.wrapping_add(1) % 3] {
        load.goes_on().await;
        let before = life.node(at).status().node.expect("it says who it is").id;
        life.kill(at).await;
        life.wipe(at);
        life.start(at).await;
        let after = life.node(at).status().node.expect("it says who it is").id;
        assert_ne!(before, after, "a new disk is a new node");
        let ids = |life: &Life| -> BTreeSet<u64> {
            let members = life.node(at).status().members.into_iter();
            members.filter(|member| member.role == "voter").map(|member| member.id).collect()
        };
        eventually("it votes again, and its old self does not", async || {
            let ids = ids(&life);
            (ids.len() == 3 && ids.contains(&after) && !ids.contains(&before)).then_some(())
        })
        .await;
        life.settled(&[0, 1, 2], &[]).await;
        load.goes_on().await;
    }
    load.end(&life).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_restored_from_an_old_copy_is_refused_and_back_once_it_is_emptied() {
    let mut life = Life::begin(3, 3).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    let load = Load::start(&life, 3).await;
    let (at, data, copy) = (2, life.configs[2].data_dir.clone(), life.dir.path().join("copy"));
    life.take(at).shutdown().await;
    copy_folder(&data, &copy);
    life.start(at).await;
    life.settled(&[0, 1, 2], &[]).await;
    load.goes_on().await;
    life.kill(at).await;
    life.wipe(at);
    copy_folder(&copy, &data);

    life.start(at).await;
    let why = life.node(at).failed().await;
    assert!(matches!(why, NodeError::StaleStorage(_)), "{why}");
    assert!(why.to_string().to_lowercase().contains("empty"), "{why}");
    life.take(at).shutdown().await;
    let again = Node::start(life.configs[at].clone(), Environment::default()).await;
    assert!(matches!(again, Err(NodeError::StaleStorage(_))), "one start more would not help");
    load.goes_on().await;

    life.wipe(at);
    life.start(at).await;
    let new = life.node(at).status().node.expect("it says who it is").id;
    eventually("it votes again", async || {
        let members = life.node(0).status().members;
        let voters: Vec<u64> = members.iter().filter(|m| m.role == "voter").map(|m| m.id).collect();
        (voters.len() == 3 && voters.contains(&new)).then_some(())
    })
    .await;
    load.goes_on().await;
    load.end(&life).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_member_shows_on_every_other_and_can_be_replaced() {
    let mut life = Life::begin(3, 4).await;
    for at in 1..4 {
        life.start(at).await;
    }
    eventually("three vote and one learns", async || (life.roles(0).0.len() == 3).then_some(())).await;
    eventually("four members", async || (life.node(0).status().members.len() == 4).then_some(())).await;
    let (_, learners) = life.roles(0);
    let learner: usize = learners.iter().next().expect("one learns")[1..].parse::<usize>().expect("n4") - 1;
    let leader = life.leader().await;
    let dead = (0..4).find(|at| *at != leader && *at != learner).expect("another voter");
    let name = format!("n{}", dead + 1);
    life.take(dead).abandon().await;
    for at in (0..4).filter(|at| *at != dead) {
        let is_dead = |member: &MemberView| member.name == name && member.liveness == Liveness::Dead;
        eventually("it is seen dead", async || life.node(at).members().iter().any(is_dead).then_some(()))
            .await;
    }
    let (new, old) = (format!("n{}", learner + 1), name.clone());
    let swapped = Change::Replace(ReplaceMember { old: new.clone(), new: old.clone() });
    let refused = life.change(learner, swapped).await.expect_err("the spare would be gone");
    assert!(refused.message().contains(&format!("members replace {old} {new}")), "{refused}");
    life.change(learner, Change::Replace(ReplaceMember { old, new })).await.expect("done");
    let voters: Vec<usize> = (0..4).filter(|at| *at != dead).collect();
    life.settled(&voters, &[]).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_that_cannot_succeed_names_the_cause_and_changes_nothing() {
    let mut life = Life::begin(3, 4).await;
    for at in 1..3 {
        life.start(at).await;
    }
    life.settled(&[0, 1, 2], &[]).await;
    life.start(3).await;
    life.settled(&[0, 1, 2], &[3]).await;
    life.take(3).abandon().await;
    let leader = life.leader().await;
    let is_dead = |member: &MemberView| member.name == "n4" && member.liveness == Liveness::Dead;
    eventually("it is seen dead", async || life.node(leader).members().iter().any(is_dead).then_some(()))
        .await;
    let term = life.node(leader).status().term;
    let (leading, follower) = (format!("n{}", leader + 1), format!("n{}", (leader + 1) % 3 + 1));
    for (old, new, cause) in [
        (&*leading, "n4", "n4 is dead"),
        (&leading, &follower, "already a voter"),
        ("n4", &follower, "Did you mean"),
    ] {
        let replace = Change::Replace(ReplaceMember { old: old.to_owned(), new: new.to_owned() });
        let refused =
            soon("it is rejected", life.change(leader, replace)).await.expect_err("it cannot succeed");
        assert!(refused.message().contains(cause), "{refused}");
    }
    assert_eq!(life.node(leader).status().term, term, "the leadership has not moved");
    let said = life.change(leader, Change::Voters(5)).await.expect("it is only a target");
    assert!(said.contains("requires 5 live members, but the cluster has 3"), "{said}");
    life.settled(&[0, 1, 2], &[3]).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn swapped_names_keep_the_new_server_even_with_force() {
    let mut life = Life::begin(3, 2).await;
    life.start(1).await;
    life.settled(&[0], &[1]).await;
    let replace = |old: &str, new: &str| ChangeMembersRequest {
        change: Some(Change::Replace(ReplaceMember { old: old.to_owned(), new: new.to_owned() })),
        force: true,
    };
    let refused = life.ask(0, replace("n2", "n1")).await.expect_err("the names are swapped");
    assert!(refused.message().contains("members replace n1 n2"), "{refused}");
    let refused = life.change(0, Change::TransferLeader(String::new())).await.expect_err("n2 is a learner");
    assert!(refused.message().contains("n1 is the only voter"), "{refused}");
    life.ask(1, replace("n1", "n2")).await.expect("done");
    life.take(0).shutdown().await;
    life.settled(&[1], &[]).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_replaced_while_it_was_away_is_told_also_if_it_does_not_know_the_leader() {
    let mut life = Life::begin(3, 4).await;
    for at in 1..3 {
        life.start(at).await;
    }
    life.settled(&[0, 1, 2], &[]).await;
    life.take(2).abandon().await;
    life.start(3).await;
    life.settled(&[0, 1, 2], &[3]).await;
    let (old, new) = ("n3".to_owned(), "n4".to_owned());
    life.change(0, Change::Replace(ReplaceMember { old, new: new.clone() })).await.expect("done");
    life.settled(&[0, 1, 3], &[]).await;
    life.change(0, Change::TransferLeader(new)).await.expect("done");
    assert_eq!(life.leader().await, 3, "it leads whom the one that was away has never heard of");
    life.start(2).await;
    let ended = soon("it is told", life.node(2).failed()).await;
    assert!(matches!(ended, NodeError::Removed), "{ended}");
    life.take(2).abandon().await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leadership_moves_to_whom_the_operator_names() {
    let mut life = Life::begin(3, 4).await;
    for at in 1..4 {
        life.start(at).await;
    }
    eventually("three vote and one learns", async || (life.roles(0).0.len() == 3).then_some(())).await;
    let (voters, learners) = life.roles(0);
    let load = Load::start(&life, 2).await;
    let leader = format!("n{}", life.leader().await + 1);
    let to = voters.iter().find(|name| **name != leader).expect("another voter").clone();
    let said = life.change(0, Change::TransferLeader(to.clone())).await.expect("done");
    assert!(said.contains(&to), "{said}");
    assert_eq!(format!("n{}", life.leader().await + 1), to);
    load.goes_on().await;
    let said = life.change(1, Change::TransferLeader(String::new())).await.expect("done");
    assert!(!said.contains(&to), "{said}");
    load.goes_on().await;

    let refused = |status: Result<String, tonic::Status>| status.expect_err("refused").message().to_owned();
    let learner = learners.iter().next().expect("one learns").clone();
    let text = refused(life.change(0, Change::TransferLeader(learner)).await);
    assert!(text.contains("learner"), "{text}");
    let text = refused(life.change(0, Change::Remove("n9".to_owned())).await);
    assert!(text.contains("n9") && text.contains("n1, n2, n3"), "{text}");
    let text = refused(life.change(2, Change::Voters(4)).await);
    assert!(text.contains("must be odd"), "{text}");
    load.goes_on().await;
    load.end(&life).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_voters_that_are_left_of_three_stay_two_unless_the_operator_insists() {
    let mut life = Life::begin(3, 3).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    let leader = life.leader().await;
    let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
    let said = life.change(leader, Change::Remove(format!("n{}", first + 1))).await.expect("done");
    assert!(said.contains("a quorum requires all of them"), "{said}");
    life.take(first).shutdown().await;
    let remove =
        ChangeMembersRequest { change: Some(Change::Remove(format!("n{}", second + 1))), force: false };
    for change in [remove.change.clone(), Some(Change::Voters(1))] {
        let refused = life.ask(leader, ChangeMembersRequest { change, force: false }).await;
        let text = refused.expect_err("every lock would be on one disk").message().to_owned();
        assert!(text.contains("--force"), "{text}");
    }
    // A replacement is refused too.
    let replace = ReplaceMember { old: format!("n{}", second + 1), new: format!("n{}", leader + 1) };
    let refused = life.change(leader, Change::Replace(replace)).await.expect_err("both vote");
    assert!(refused.message().contains("is already a voter"), "{refused}");
    life.settled(&[leader, second], &[]).await;
    life.ask(leader, ChangeMembersRequest { force: true, ..remove }).await.expect("done");
    life.take(second).shutdown().await;
    life.settled(&[leader], &[]).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_living_voter_is_removed_while_the_rest_is_no_majority() {
    let mut life = Life::begin(3, 3).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    let leader = life.leader().await;
    let (alive, dead) = ((leader + 1) % 3, (leader + 2) % 3);
    life.take(dead).abandon().await;
    let remove = |at: usize| Change::Remove(format!("n{}", at + 1));
    let refused = eventually("the dead one is known to be dead", async || {
        let is_dead = |view: &MemberView| view.liveness == Liveness::Dead;
        life.node(leader).members().iter().any(is_dead).then_some(())?;
        Some(life.change(leader, remove(alive)).await.expect_err("it would stop the cluster"))
    })
    .await;
    assert!(refused.message().contains(&format!("n{}", dead + 1)), "{refused}");
    let term = life.node(leader).status().term;
    for change in [remove(leader), Change::TransferLeader(format!("n{}", dead + 1))] {
        let refused = life.change(leader, change).await.expect_err("it needs the dead voter");
        assert!(refused.message().contains(&format!("n{}", dead + 1)), "{refused}");
    }
    assert_eq!(life.node(leader).status().term, term, "the leadership has not moved");
    life.change(leader, remove(dead)).await.expect("a majority is alive");
    life.settled(&[leader, alive], &[]).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_voter_leaves_to_a_learner_and_the_last_member_just_stops() {
    let mut life = Life::begin(3, 2).await;
    life.start(1).await;
    life.settled(&[0], &[1]).await;
    let client = life.client("c").await;
    let guard = client.lock("k").ttl(Duration::from_secs(20)).await.expect("granted");
    life.take(0).leave().await.expect("it is let go");
    life.settled(&[1], &[]).await;
    assert!(guard.is_held());
    let next = client.lock("another").await.expect("the learner took over");
    assert!(next.token() > guard.token());
    life.take(1).leave().await.expect("nobody is left to ask");
    // No other member was left, so the node may start again with its data.
    life.start(1).await;
    life.node(1).ready().await;
    assert_eq!(client.get("k").await.expect("a lock").holders[0].token, guard.token());
    client.close().await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_stays_dead_gives_its_place_to_a_learner_if_the_operator_said_so() {
    let mut life = Life::begin(3, 4).await;
    life.take(0).shutdown().await;
    for at in 0..4 {
        life.configs[at].remove_dead_after = Some(Duration::from_secs(10));
        life.start(at).await;
    }
    eventually("three vote and one learns", async || (life.roles(0).0.len() == 3).then_some(())).await;
    let (voters, learners) = life.roles(0);
    let leader = format!("n{}", life.leader().await + 1);
    let number = |name: &str| name[1..].parse::<usize>().expect("a number") - 1;
    let dead = number(voters.iter().find(|name| **name != leader).expect("another voter"));
    life.take(dead).abandon().await;
    let left: Vec<usize> = (0..4).filter(|at| *at != dead).collect();
    life.settled(&left, &[]).await;
    assert_eq!(learners.len(), 1);
    // When the node restarts, it learns that it was removed.
    life.start(dead).await;
    let why = life.node(dead).failed().await;
    assert!(matches!(why, NodeError::Removed), "{why}");
    life.take(dead).shutdown().await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joiner_that_cannot_be_let_in_is_told_why() {
    let life = Life::begin(3, 2).await;
    let first = life.node(0).status().node.expect("it says who it is");
    let ask = async |cluster_name: &str, id: u64, name: &str, peer_address: &str| {
        life.join(0, cluster_name, id, name, peer_address).await
    };
    let refused = |answer: Result<peer::JoinReply, tonic::Status>, code, what: &str| {
        let status = answer.expect_err("it is refused");
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(what), "{status}");
    };
    use tonic::Code;
    refused(
        ask("another", 7, "n7", "elsewhere:2").await,
        Code::PermissionDenied,
        "this cluster is \"raftlock\"",
    );
    refused(ask("raftlock", 7, "n1", "elsewhere:2").await, Code::FailedPrecondition, "--node-name");
    refused(ask("raftlock", 7, "", "elsewhere:2").await, Code::InvalidArgument, "node-name");
    refused(ask("raftlock", 7, "n\n7", "elsewhere:2").await, Code::InvalidArgument, "node-name");
    // A request that gives a new address for an existing member is not believed: the cluster asks at that address first.
    ask("raftlock", first.id, "n1", "elsewhere:2").await.expect("a member is in already");
    let members = life.node(0).status().members;
    assert_eq!(members.len(), 1, "nobody was let in");
    assert_eq!(members[0].peer_address, first.peer_address);
    // The request is sent twice, as after a lost answer. The second one changes nothing.
    for _ in 0..2 {
        let joined = ask("raftlock", 7, "n7", "127.0.0.1:1").await.expect("it is let in");
        assert!(joined.joined);
        assert_eq!(life.roles(0).1, BTreeSet::from(["n7".to_owned()]));
    }
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_removed_before_it_knew_that_it_had_joined_is_not_let_in_again() {
    let mut life = Life::begin(3, 3).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    let join = async |life: &Life| {
        let leader = life.leader().await;
        let answer = life.join(leader, "raftlock", 7, "n7", "127.0.0.1:1").await.expect("an answer");
        assert!(answer.joined);
        life.roles(leader).1
    };
    assert_eq!(join(&life).await, BTreeSet::from(["n7".to_owned()]));
    life.change(0, Change::Remove("n7".to_owned())).await.expect("removed");
    // The answer was lost, so it asks again.
    assert_eq!(join(&life).await, BTreeSet::new());
    // It was down, and asks again much later: another node leads, which has restarted since.
    let next = (life.leader().await + 1) % 3;
    life.take(next).shutdown().await;
    life.start(next).await;
    life.settled(&[0, 1, 2], &[]).await;
    let leader = Change::TransferLeader(format!("n{}", next + 1));
    eventually("it leads", async || life.change(next, leader.clone()).await.ok()).await;
    assert_eq!(join(&life).await, BTreeSet::new());
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_removed_before_it_hears_from_the_leader_is_told() {
    let mut life = Life::begin(3, 3).await;
    // Nobody listens there, so no log entry reaches the node.
    life.configs[1].peer_advertise = Some(life.configs[2].peer_listen.clone());
    life.start(1).await;
    eventually("it is a member", async || life.roles(0).1.contains("n2").then_some(())).await;
    life.change(0, Change::Remove("n2".to_owned())).await.expect("removed");
    let ended = soon("it is told", life.node(1).failed()).await;
    assert!(matches!(ended, NodeError::Removed), "{ended}");
    assert_eq!(life.roles(0).1, BTreeSet::new(), "it did not come back");
    life.take(1).shutdown().await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn newer_rules_apply_a_day_after_the_last_member_knows_them() {
    let mut life = Life::begin(3, 4).await;
    life.start(1).await;
    life.start(2).await;
    life.settled(&[0, 1, 2], &[]).await;
    let load = Load::start(&life, 2).await;
    let all_use = |life: &Life, rules| life.nodes.iter().flatten().all(|node| node.status().rules == rules);
    life.rules = RULES_NEWEST;
    // The token floor has to wait for the newer rules too.
    const FLOOR: u64 = 1 << 60;
    life.configs.iter_mut().for_each(|config| config.token_floor = FLOOR);
    for at in 0..3 {
        load.goes_on().await;
        life.take(at).shutdown().await;
        life.start(at).await;
        life.knows((at + 1) % 3, at, RULES_NEWEST).await;
    }

    // Until the day is over, there is a way back, and servers of the older version may join.
    life.counted(&[0, 1, 2], 24 * HOUR).await;
    life.clock.advance(23 * HOUR);
    life.counted(&[0, 1, 2], HOUR).await;
    life.rules = RULES_OLDEST;
    life.start(3).await;
    life.settled(&[0, 1, 2], &[3]).await;
    life.clock.advance(2 * HOUR);
    life.knows(0, 3, RULES_OLDEST).await;
    load.goes_on().await;
    assert!(all_use(&life, RULES_OLDEST), "a member does not know the newer ones");

    // The day begins anew. Neither a restart nor another leader ends it.
    life.take(3).shutdown().await;
    life.rules = RULES_NEWEST;
    life.start(3).await;
    life.knows(0, 3, RULES_NEWEST).await;
    life.counted(&[0, 1, 2, 3], 24 * HOUR).await;
    life.clock.advance(23 * HOUR);
    life.counted(&[0, 1, 2, 3], HOUR).await;
    let leader = life.leader().await;
    life.take(leader).shutdown().await;
    life.start(leader).await;
    life.counted(&[0, 1, 2, 3], HOUR).await;

    // Who is away may come back with an older version.
    let away = (life.leader().await + 1) % 4;
    life.take(away).abandon().await;
    let here: Vec<usize> = (0..4).filter(|at| *at != away).collect();
    // Otherwise the day would be over while it still seems to be there.
    let is_missed = |status: StatusResponse| {
        status.members.iter().any(|m| m.name == format!("n{}", away + 1) && m.state != "alive")
    };
    eventually("it is missed", async || {
        here.iter().all(|at| is_missed(life.node(*at).status())).then_some(())
    })
    .await;
    life.clock.advance(2 * HOUR);
    load.goes_on().await;
    life.counted(&here, Duration::ZERO).await;
    load.goes_on().await;
    assert!(all_use(&life, RULES_OLDEST), "a member is away");
    assert!(life.node(here[0]).status().last_token < FLOOR);
    life.start(away).await;
    // Who leads has done so for more than some minutes.
    life.clock.advance(HOUR);
    eventually("the newer rules", async || all_use(&life, RULES_NEWEST).then_some(())).await;
    eventually("the token floor", async || (life.node(0).status().last_token >= FLOOR).then_some(())).await;
    load.goes_on().await;

    // From then on, an older server can neither read the log nor join.
    life.take(2).shutdown().await;
    life.rules = RULES_OLDEST;
    life.start(2).await;
    let why = life.node(2).failed().await.to_string();
    assert!(why.contains("upgrade this server"), "{why}");
    life.take(2).shutdown().await;
    let old = peer::Node {
        name: "old".into(),
        peer_address: "h:1".into(),
        rules: RULES_OLDEST,
        ..Default::default()
    };
    let leader = life.configs[life.leader().await].peer_listen.clone();
    let mut leader = PeerClient::connect(format!("http://{leader}")).await.expect("it is up");
    let join = peer::JoinRequest {
        cluster_name: life.configs[0].cluster_name.clone(),
        member: Some(peer::Member { id: 7, node: Some(old) }),
    };
    let refused = leader.join(join).await.expect_err("it knows too little");
    assert!(refused.message().contains("upgrade that server"), "{refused}");
    load.end(&life).await;
    life.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_begins_with_the_newest_rules() {
    let cluster = TestCluster::start(1).await;
    // With its first batch.
    eventually("it has limits", async || (!cluster.status(0).limits.is_empty()).then_some(())).await;
    assert_eq!(cluster.status(0).rules, RULES_NEWEST);
    cluster.end().await;
}
