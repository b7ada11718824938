//! Membership tests: servers join, leave, crash, restart with an empty disk, and replace
//! each other.

use std::time::Duration;

use lock_table::RULES_NEWEST;
use raftlock_proto::peer::{self, JoinReply, JoinRequest};
use raftlock_proto::v1::ReplaceMember;
use raftlock_proto::v1::change_members_request::Change;
use raftlock_server::node::NodeError;
use raftlock_sim::world::scenario::{Cluster, Load, Server, assert_elapsed, now, scenario};
use tonic::{Code, Status};

use crate::assert_rejected;
use crate::transfers::transfer_to;

#[test]
fn a_cluster_grows_and_shrinks_under_load() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        let load = Load::start(cluster);
        cluster.start("n2").await;
        until_members(cluster, &["n1"], &["n2"]).await;
        load.continues().await;
        load.continues().await;
        assert_eq!(with_role(cluster, "n1", "voter"), ["n1"], "the number of voters stays odd");
        cluster.start("n3").await;
        until_members(cluster, &["n1", "n2", "n3"], &[]).await;
        load.continues().await;
        cluster.start("n4").await;
        cluster.start("n5").await;
        until_members(cluster, &["n1", "n2", "n3"], &["n4", "n5"]).await;
        cluster.change("n5", Change::Voters(5)).await.expect("the target is set");
        until_members(cluster, &["n1", "n2", "n3", "n4", "n5"], &[]).await;
        load.continues().await;

        assert_eq!(cluster.leader().await, "n1");
        cluster.leave("n1").await;
        load.continues().await;
        let leader = cluster.leader().await;
        let followers: Vec<Server> =
            cluster.running().into_iter().filter(|server| *server != leader).collect();
        cluster.change(followers[1], remove(followers[0])).await.expect("the follower is removed");
        assert_removed(cluster, followers[0]).await;
        until_members(cluster, &cluster.running(), &[]).await;
        load.continues().await;
        load.finish().await;

        // Neither removed server rejoins when it is restarted, and the error says what to do.
        for server in ["n1", followers[0]] {
            let error = cluster.try_start(server).await.expect_err("it refuses to start");
            assert!(matches!(error, NodeError::Removed), "{error}");
            let text = error.to_string();
            assert!(
                text.contains("empty this server's data directory") && text.contains("--seeds"),
                "{text}"
            );
        }
    });
}

#[test]
fn a_wiped_server_replaces_its_old_member_as_a_voter() {
    scenario(async |cluster| {
        grow_to_three(cluster).await;
        cluster.configure("n1", |settings| settings.config.seeds = vec!["n2:50052".to_owned()]);
        let load = Load::start(cluster);
        for (server, leads) in [("n1", true), ("n2", false)] {
            load.continues().await;
            assert_eq!(cluster.leader().await == server, leads);
            let old_id = cluster.id(server);
            cluster.kill(server).await;
            cluster.wipe(server);
            cluster.start(server).await;
            assert_ne!(cluster.id(server), old_id, "a new disk makes a new member");
            until_replaced(cluster, server).await;
            cluster.change(server, transfer_to(server)).await.expect("the new member can lead");
        }
        load.continues().await;
        load.finish().await;
    });
}

/// The new member catches up before the old one counts as dead, and promoting it would reach the
/// target of five voters.
#[test]
fn a_wiped_server_is_not_promoted_beside_its_old_member() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.voters = 5);
        let [leader, wiped, one, other, removed] = cluster.bootstrap().await;
        cluster.leave(removed).await;
        until_members(cluster, &[leader, wiped, one, other], &[]).await;
        cluster.kill(wiped).await;
        cluster.wipe(wiped);
        cluster.start(wiped).await;
        let has_joined =
            || cluster.status(leader).members.iter().any(|member| member.id == cluster.id(wiped));
        cluster.until("the new member is listed", has_joined).await;
        until_members(cluster, &[leader, wiped, one, other], &[]).await;
    });
}

#[test]
fn the_membership_survives_a_restart_after_its_log_entry_is_purged() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| settings.config.snapshot_log_bytes = 1);
        let servers: [Server; 3] = cluster.bootstrap().await;
        let load = Load::start(cluster);
        let bootstrapped = cluster.status(servers[0]).last_log_index;
        let is_purged = |server: &Server| cluster.status(server).purged_index > bootstrapped;
        cluster.until("the logs are purged", || servers.iter().all(is_purged)).await;
        for server in servers {
            cluster.kill(server).await;
        }
        for server in servers {
            cluster.start(server).await;
        }
        until_members(cluster, &servers, &[]).await;
        load.continues().await;
        load.finish().await;
    });
}

#[test]
fn a_server_on_a_restored_disk_exits_and_rejoins_once_it_is_wiped() {
    scenario(async |cluster| {
        grow_to_three(cluster).await;
        let load = Load::start(cluster);
        cluster.stop("n3").await;
        let backup = cluster.copy_disk("n3");
        cluster.start("n3").await;
        load.continues().await;
        cluster.kill("n3").await;
        cluster.restore_disk("n3", backup);

        cluster.start("n3").await;
        let error = cluster.exit_error("n3").await;
        assert!(matches!(error, NodeError::StaleStorage(_)), "{error}");
        assert!(error.to_string().to_lowercase().contains("empty"), "{error}");
        let again = cluster.try_start("n3").await;
        assert!(
            matches!(again, Err(NodeError::StaleStorage(_))),
            "a restart does not help: {again:?}"
        );
        load.continues().await;

        cluster.wipe("n3");
        cluster.start("n3").await;
        until_replaced(cluster, "n3").await;
        load.continues().await;
        load.finish().await;
    });
}

#[test]
fn every_server_reports_a_dead_member_within_two_seconds_and_a_learner_can_replace_it() {
    scenario(async |cluster| {
        let [leader, follower, dead] = with_learner(cluster).await;
        let killed = now();
        cluster.kill(dead).await;
        until_dead(cluster, dead).await;
        assert_elapsed(killed, ..=2_000);

        let swapped = cluster.change("n4", replace("n4", dead)).await;
        assert_rejected(swapped, &format!("members replace {dead} n4"));
        cluster.change("n4", replace(dead, "n4")).await.expect("the member is replaced");
        until_members(cluster, &[leader, follower, "n4"], &[]).await;
    });
}

#[test]
fn a_replacement_that_cannot_succeed_names_the_cause_and_changes_nothing() {
    scenario(async |cluster| {
        let voters @ [leader, follower, _] = with_learner(cluster).await;
        cluster.kill("n4").await;
        until_dead(cluster, "n4").await;
        let term = cluster.status(leader).term;
        assert_rejected(cluster.change(leader, replace(leader, "n4")).await, "n4 is dead");
        assert_rejected(cluster.change(leader, replace(leader, follower)).await, "already a voter");
        assert_rejected(cluster.change(leader, replace("n4", follower)).await, "Did you mean");
        assert_eq!(cluster.status(leader).term, term, "the leadership has not moved");
        let message = cluster.change(leader, Change::Voters(5)).await.expect("it is only a target");
        assert!(message.contains("requires 5 live members, but the cluster has 3"), "{message}");
        until_members(cluster, &voters, &["n4"]).await;
    });
}

#[test]
fn a_replacement_with_swapped_arguments_is_rejected_even_with_force() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        cluster.start("n2").await;
        until_members(cluster, &["n1"], &["n2"]).await;
        assert_rejected(cluster.force("n1", replace("n2", "n1")).await, "members replace n1 n2");
        assert_rejected(cluster.change("n1", transfer_to("")).await, "n1 is the only voter");
        cluster.force("n2", replace("n1", "n2")).await.expect("the only voter is replaced");
        assert_removed(cluster, "n1").await;
        until_members(cluster, &["n2"], &[]).await;
    });
}

#[test]
fn a_member_replaced_while_down_learns_of_its_removal_even_if_the_leader_joined_later() {
    scenario(async |cluster| {
        let [leader, follower, down] = cluster.bootstrap().await;
        cluster.kill(down).await;
        cluster.start("n4").await;
        until_members(cluster, &[leader, follower, down], &["n4"]).await;
        cluster.change(leader, replace(down, "n4")).await.expect("the member is replaced");
        until_members(cluster, &[leader, follower, "n4"], &[]).await;
        cluster.change(leader, transfer_to("n4")).await.expect("the leadership is transferred");
        assert_eq!(cluster.leader().await, "n4");
        cluster.start(down).await;
        assert_removed(cluster, down).await;
    });
}

#[test]
fn invalid_changes_are_rejected_with_the_cause() {
    scenario(async |cluster| {
        let [leader, follower, _] = with_learner(cluster).await;
        assert_rejected(cluster.change(leader, transfer_to("n4")).await, "n4 is a learner");
        assert_rejected(
            cluster.change(leader, remove("n9")).await,
            "n9; the members are n1, n2, n3",
        );
        assert_rejected(cluster.change(follower, Change::Voters(4)).await, "must be odd");
    });
}

#[test]
fn going_from_two_voters_to_one_requires_force() {
    scenario(async |cluster| {
        let [leader, first, second] = cluster.bootstrap().await;
        let message = cluster.change(leader, remove(first)).await.expect("the voter is removed");
        assert!(message.contains("a quorum requires all of them"), "{message}");
        assert_removed(cluster, first).await;
        assert_rejected(cluster.change(leader, remove(second)).await, "--force");
        assert_rejected(cluster.change(leader, Change::Voters(1)).await, "--force");
        assert_rejected(
            cluster.change(leader, replace(second, leader)).await,
            "is already a voter",
        );
        until_members(cluster, &[leader, second], &[]).await;
        cluster.force(leader, remove(second)).await.expect("the voter is removed");
        assert_removed(cluster, second).await;
        until_members(cluster, &[leader], &[]).await;
    });
}

#[test]
fn a_live_voter_is_not_removed_if_that_would_lose_the_quorum() {
    scenario(async |cluster| {
        let [leader, alive, dead] = cluster.bootstrap().await;
        cluster.kill(dead).await;
        until_dead(cluster, dead).await;
        let term = cluster.status(leader).term;
        for change in [remove(alive), remove(leader), transfer_to(dead)] {
            assert_rejected(cluster.change(leader, change).await, dead);
        }
        assert_eq!(cluster.status(leader).term, term, "the leadership has not moved");
        cluster.change(leader, remove(dead)).await.expect("a majority is alive");
        until_members(cluster, &[leader, alive], &[]).await;
    });
}

#[test]
fn a_voter_that_has_just_stopped_does_not_count_toward_the_quorum_of_a_change() {
    scenario(async |cluster| {
        let [leader, alive, stopped] = cluster.bootstrap().await;
        cluster.stop(stopped).await;
        assert_rejected(cluster.change(leader, remove(alive)).await, stopped);
        drop(cluster.client("a").lock("k").await.expect("the cluster has kept its quorum"));
    });
}

#[test]
fn a_learner_that_has_just_stopped_does_not_replace_a_voter() {
    scenario(async |cluster| {
        let [leader, follower, _] = with_learner(cluster).await;
        tokio::time::sleep(Duration::from_secs(2)).await; // until the learner counts as caught up
        cluster.stop("n4").await;
        assert_rejected(cluster.change(leader, replace(follower, "n4")).await, "n4 is dead");
    });
}

#[test]
fn leadership_is_not_transferred_to_a_voter_that_has_just_stopped() {
    scenario(async |cluster| {
        let [leader, _, stopped] = cluster.bootstrap().await;
        let term = cluster.status(leader).term;
        cluster.stop(stopped).await;
        cluster.change(leader, transfer_to(stopped)).await.expect_err("the target is down");
        drop(cluster.client("a").lock("k").await.expect("granted"));
        assert_eq!(cluster.status(leader).term, term);
    });
}

#[test]
fn a_learner_takes_over_when_the_only_voter_leaves_and_the_last_member_keeps_its_data() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        cluster.start("n2").await;
        until_members(cluster, &["n1"], &["n2"]).await;
        let client = cluster.client("c");
        let guard = client.lock("k").ttl(Duration::from_secs(20)).await.expect("granted");
        cluster.leave("n1").await;
        until_members(cluster, &["n2"], &[]).await;
        assert!(guard.is_held());
        let next = client.lock("another").await.expect("the learner took over");
        assert!(next.token() > guard.token());

        cluster.leave("n2").await;
        cluster.start("n2").await;
        cluster.until_ready().await;
        assert_eq!(
            client.get("k").await.expect("the lock is read").holders[0].token,
            guard.token()
        );
    });
}

#[test]
fn a_learner_replaces_a_dead_voter_after_the_configured_delay() {
    scenario(async |cluster| {
        cluster.configure_all(|settings| {
            settings.config.remove_dead_after = Some(Duration::from_secs(10))
        });
        let [leader, follower, dead] = with_learner(cluster).await;
        let killed = now();
        cluster.kill(dead).await;
        until_members(cluster, &[leader, follower, "n4"], &[]).await;
        // The 10 s period starts at the dead server's last response to a ping, which was shortly
        // before the kill.
        assert_elapsed(killed, 9_500..=11_000);
        cluster.start(dead).await;
        assert_removed(cluster, dead).await;
    });
}

#[test]
fn a_sole_member_delays_its_start_only_for_a_seed_that_does_not_respond() {
    scenario(async |cluster| {
        let [server] = cluster.bootstrap().await;
        let (foreign, offline) = ("n2", "n3");
        cluster.configure(foreign, |settings| {
            settings.config.cluster_name = "another".to_owned();
            // The log checks assume a single cluster, so this one must not bootstrap.
            settings.config.bootstrap_expect = Some(3);
        });
        cluster.start(foreign).await;
        for (seed, expected_ms) in
            [(server, 0..1_500), (foreign, 0..1_500), (offline, 4_000..5_500)]
        {
            cluster.stop(server).await;
            let seeds = [server, seed].map(|seed| format!("{seed}:50052"));
            cluster.configure(server, |settings| settings.config.seeds = seeds.to_vec());
            let started = now();
            cluster.start(server).await;
            cluster.until("the server is ready", || cluster.status(server).ready).await;
            assert_elapsed(started, expected_ms);
            assert_eq!(cluster.status(server).other_cluster, "");
        }
    });
}

#[test]
fn a_rejected_join_names_the_cause() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        let foreign = JoinRequest { cluster_name: "another".to_owned(), ..join_request(7, "n7") };
        for (request, code, text) in [
            (foreign, Code::PermissionDenied, "this cluster is \"raftlock\""),
            (join_request(7, "n1"), Code::FailedPrecondition, "--node-name"),
            (join_request(7, ""), Code::InvalidArgument, "node-name"),
            (join_request(7, "n\n7"), Code::InvalidArgument, "node-name"),
        ] {
            assert_eq!(assert_rejected(join(cluster, request).await, text).code(), code);
        }
        // This request claims a new address for n1. The address must not take effect, because n1
        // does not respond there.
        let members = || {
            Vec::from_iter(
                cluster.status("n1").members.into_iter().map(|member| member.peer_address),
            )
        };
        let before = members();
        join(cluster, join_request(cluster.id("n1"), "n1")).await.expect("it is already a member");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(members(), before);
        // A retry, as after a lost response, changes nothing.
        for _ in 0..2 {
            assert!(join(cluster, join_request(7, "n7")).await.expect("it is admitted").joined);
            assert_eq!(with_role(cluster, "n1", "learner"), ["n7"]);
        }
    });
}

#[test]
fn a_retried_join_does_not_undo_a_removal() {
    scenario(async |cluster| {
        let [leader, next, _] = cluster.bootstrap().await;
        let learners_after_join = async || {
            assert!(join(cluster, join_request(7, "n7")).await.expect("a response").joined);
            with_role(cluster, cluster.leader().await, "learner")
        };
        assert_eq!(learners_after_join().await, ["n7"]);
        cluster.change(leader, remove("n7")).await.expect("the learner is removed");
        assert_eq!(learners_after_join().await, [""; 0]);
        // The removal is remembered across a restart and a leader change.
        cluster.restart(next).await;
        cluster.change(next, transfer_to(next)).await.expect("the leadership is transferred");
        assert_eq!(learners_after_join().await, [""; 0]);
    });
}

#[test]
fn a_server_removed_before_receiving_any_log_entry_learns_of_its_removal() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        // n2 advertises the address of n3, which is not running, so no log entry reaches n2.
        cluster.configure("n2", |settings| {
            settings.config.peer_advertise = Some("n3:50052".to_owned())
        });
        cluster.start("n2").await;
        cluster.until("n2 is a member", || cluster.member("n1", "n2").is_some()).await;
        cluster.change("n1", remove("n2")).await.expect("the learner is removed");
        assert_removed(cluster, "n2").await;
        assert_eq!(cluster.member("n1", "n2"), None, "it did not rejoin");
    });
}

/// Bootstraps `n1` alone, and lets `n2` and `n3` join it.
pub async fn grow_to_three(cluster: &Cluster) {
    cluster.bootstrap::<1>().await;
    cluster.start("n2").await;
    cluster.start("n3").await;
    until_members(cluster, &["n1", "n2", "n3"], &[]).await;
}

/// Starts three voters and the learner `n4`. Returns the voters, the leader first.
async fn with_learner(cluster: &Cluster) -> [Server; 3] {
    let voters = cluster.bootstrap().await;
    cluster.start("n4").await;
    until_members(cluster, &voters, &["n4"]).await;
    voters
}

/// The sorted names of the members that `server` lists with this role.
fn with_role(cluster: &Cluster, server: Server, role: &str) -> Vec<String> {
    let members = cluster.status(server).members.into_iter().filter(|member| member.role == role);
    let mut names: Vec<String> = members.map(|member| member.name).collect();
    names.sort();
    names
}

/// Waits until every running server lists exactly these members.
pub async fn until_members(cluster: &Cluster, voters: &[Server], learners: &[Server]) {
    let mut voters = voters.to_vec();
    voters.sort_unstable();
    let agrees = |server| {
        with_role(cluster, server, "voter") == voters
            && with_role(cluster, server, "learner") == learners
    };
    cluster
        .until(&format!("voters {voters:?}, learners {learners:?}"), || {
            cluster.running().into_iter().all(agrees)
        })
        .await;
}

/// Waits until a wiped server has replaced its old member in a cluster of three.
async fn until_replaced(cluster: &Cluster, server: Server) {
    let is_new = |observer| {
        cluster.member(observer, server).is_some_and(|member| member.id == cluster.id(server))
    };
    cluster.until("the new member is listed", || cluster.running().into_iter().all(is_new)).await;
    until_members(cluster, &["n1", "n2", "n3"], &[]).await;
}

/// Waits until every running server reports `server` as dead.
pub async fn until_dead(cluster: &Cluster, server: Server) {
    let is_dead =
        |observer| cluster.member(observer, server).is_some_and(|member| member.state == "dead");
    cluster
        .until(&format!("{server} is reported dead"), || cluster.running().into_iter().all(is_dead))
        .await;
}

async fn assert_removed(cluster: &Cluster, server: Server) {
    let error = cluster.exit_error(server).await;
    assert!(matches!(error, NodeError::Removed), "{error}");
}

fn remove(name: &str) -> Change {
    Change::Remove(name.to_owned())
}

fn replace(old: &str, new: &str) -> Change {
    Change::Replace(ReplaceMember { old: old.to_owned(), new: new.to_owned() })
}

/// Builds a join request on behalf of a server that is not running.
pub fn join_request(id: u64, name: &str) -> JoinRequest {
    let (peer_address, client_address) = ("n6:50052".to_owned(), "n6:50051".to_owned());
    let node = peer::Node {
        name: name.to_owned(),
        peer_address,
        client_address,
        boot: 9,
        rules: RULES_NEWEST,
    };
    JoinRequest {
        cluster_name: "raftlock".to_owned(),
        member: Some(peer::Member { id, node: Some(node) }),
    }
}

/// Sends a join request to the leader.
pub async fn join(cluster: &Cluster, request: JoinRequest) -> Result<JoinReply, Status> {
    let mut leader = cluster.peer_client(cluster.leader().await);
    leader.join(request).await.map(tonic::Response::into_inner)
}
