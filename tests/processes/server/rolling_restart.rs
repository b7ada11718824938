//! The rolling restart of `docs/operations/upgrades.md`, as a script runs it: it waits only for
//! `health --before-restart`.

use raftlock_harness::cluster::eventually;
use raftlock_harness::proxy::Proxy;

use crate::server::lifecycle::next_may_restart;
use crate::support::cli::{Done, finish, raftlock};
use crate::support::{PATIENT, Processes};

fn check(cluster: &Processes) -> Done {
    finish(raftlock(["health", "--before-restart", "--endpoints", &cluster.endpoints()]))
}

/// Completes a correct rollout, and then begins one with a setting that makes a server unreachable
/// for its peers.
async fn roll_out_twice(mut cluster: Processes) {
    let run = |cluster: &Processes, line: &str| {
        finish(raftlock(line.split(' ').chain(["--endpoints", &cluster.endpoints()]))).exits(0)
    };
    let token = run(&cluster, "lock held --ttl 1h --json").json()["fencing_token"].clone();
    next_may_restart(&cluster, None).await;
    for at in 0..3 {
        assert_eq!(cluster.terminate(at).await, Some(0));
        cluster.spawn(at);
        next_may_restart(&cluster, None).await;
    }

    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let server = &mut cluster.servers[follower];
    let flag = server.args.iter().position(|arg| arg == "--peer-listen").expect("it has the flag");
    server.args[flag + 1] = "127.0.0.1:0".to_owned();
    server.args.push(format!("--peer-advertise={}", server.peer));
    let name = server.name.clone();
    assert_eq!(cluster.terminate(follower).await, Some(0));
    cluster.spawn(follower);
    eventually("the leader reports the server as dead", async || {
        check(&cluster).exits(69);
        let members = cluster.status(leader).await?.members;
        members.into_iter().find(|member| member.name == name && member.state == "dead")
    })
    .await;
    check(&cluster).exits(69).complains(&[&format!("voter {name} ")]);
    assert_eq!(run(&cluster, "get held --json").json()["holders"][0]["fencing_token"], token);
}

#[tokio::test]
async fn a_rollout_completes_unless_a_restarted_server_is_unreachable() {
    roll_out_twice(Processes::start(3, &[]).await).await;
}

#[tokio::test]
async fn the_check_waits_only_once_for_an_endpoint_that_may_be_down() {
    let cluster = Processes::start(3, PATIENT).await;
    let silent = Proxy::to(&cluster.servers[0].listen);
    silent.cut();
    next_may_restart(&cluster, None).await;
    let endpoints = format!("{},{}", silent.address, cluster.endpoints());
    let report =
        finish(raftlock(["health", "--before-restart", "--json", "--endpoints", &endpoints]))
            .exits(0)
            .json();
    assert_eq!(silent.connections(), 1);
    assert!(
        report[0]["error"].as_str().is_some_and(|error| error.contains("sent nothing")),
        "{report}"
    );
}

/// The servers are released ones, and the check is the current one.
#[tokio::test]
#[ignore = "needs a released binary: .ci/run upgrade"]
async fn servers_of_two_versions_complete_a_rollout_unless_a_restarted_server_is_unreachable() {
    roll_out_twice(Processes::start_released(3, &[]).await).await;
}
