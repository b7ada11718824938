//! Which servers vote, and which may join or bootstrap a cluster.

use raftlock_harness::cluster::eventually;

use crate::support::Processes;
use crate::support::cli::{Done, dead_endpoint, finish, raftlock};

fn run(cluster: &Processes, line: &str) -> Done {
    finish(raftlock(line.split(' ').chain(["--endpoints", &cluster.endpoints()])))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_servers_tolerate_two_failures() {
    let mut cluster = Processes::start(3, &[]).await;
    cluster.add(0);
    cluster.add(0);
    let leader = cluster.leader().await;
    cluster.until_voter(leader, "n5", 5).await;
    // A change of the limits waits until the new membership is committed.
    run(&cluster, "limits waiters_per_lock_max 50").exits(0);

    cluster.kill(leader);
    cluster.kill(cluster.leader().await);
    cluster.leader().await;
    run(&cluster, "lock job").exits(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_insecure_single_server_admits_others_only_once_it_has_seeds() {
    let mut cluster = Processes::alone();
    cluster.servers[0].args.extend(["--insecure", "--node-name=n1"].map(String::from));
    cluster.spawn_all().await;

    let neighbor = cluster.add(0);
    for at in [0, neighbor] {
        let is_logged = async || cluster.log(at).contains("restart n1 with --seeds").then_some(());
        eventually("the remedy is logged", is_logged).await;
    }
    assert_eq!(cluster.status(0).await.unwrap().members.len(), 1);

    let seeds = format!("--seeds={},{}", cluster.servers[0].peer, cluster.servers[neighbor].peer);
    cluster.servers[0].args.push(seeds);
    cluster.restart_with(0, None).await;
    assert_eq!(cluster.status(0).await.unwrap().members.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_that_the_leader_cannot_reach_never_vote() {
    let mut cluster = Processes::start(1, &[]).await;
    for _ in 0..2 {
        cluster.add_with(0, &["--peer-advertise", &dead_endpoint()]);
    }

    // The leader would promote them before it marks them dead.
    let members = eventually("both are dead", async || {
        let members = cluster.status(0).await?.members;
        (members.iter().filter(|member| member.state == "dead").count() == 2).then_some(members)
    });
    let members = members.await;
    assert_eq!(members.iter().filter(|member| member.role == "voter").count(), 1, "{members:?}");

    let on_leader = |line: &str| {
        finish(raftlock(line.split(' ').chain(["--endpoints", &cluster.servers[0].listen])))
    };
    on_leader("members remove n1 --force").exits(1).complains(&["no other live member"]);
    on_leader("lock job").exits(0);
}

#[test]
fn compose_publishes_its_ports_only_on_loopback() {
    let compose = include_str!("../../../docker-compose.yml");
    let ports =
        Vec::from_iter(compose.lines().filter_map(|line| line.trim().strip_prefix("ports: ")));
    assert_eq!(ports, [1, 2, 3].map(|node| format!(r#"["127.0.0.1:500{node}:50051"]"#)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_server_on_a_new_disk_does_not_bootstrap_a_second_cluster() {
    // The server listens for only a second.
    raftlock_harness::cpu::reserve_core();
    let mut cluster = Processes::alone();
    cluster.servers[0].args.push("--node-name=n1".to_owned());
    cluster.spawn_all().await;
    let others = [cluster.add(0), cluster.add(0)];
    cluster.until_voter(0, "n3", 3).await;
    run(&cluster, "lock job --id ann --ttl 1h").exits(0);

    cluster.kill(0);
    cluster.leader().await;
    std::fs::remove_dir_all(&cluster.servers[0].data).unwrap();
    let refuses = async |cluster: &mut Processes| {
        cluster.spawn(0);
        let has_decided = async || {
            let log = cluster.log(0);
            (log.contains("set --seeds") || log.contains("bootstrapped")).then_some(log)
        };
        let log = eventually("the server has decided", has_decided).await;
        assert!(!log.contains("bootstrapped"), "{log}");
        assert!(!cluster.status(0).await.unwrap().ready);
        cluster.kill(0);
    };
    refuses(&mut cluster).await;

    // It remembers the call.
    others.into_iter().for_each(|at| cluster.signal(at, libc::SIGSTOP));
    refuses(&mut cluster).await;
    others.into_iter().for_each(|at| cluster.signal(at, libc::SIGCONT));

    let seeds = format!("--seeds={}", cluster.servers[others[0]].peer);
    cluster.servers[0].args.push(seeds);
    cluster.spawn(0);
    cluster.ready().await;
    run(&cluster, "lock job --id bob").exits(75);
}
