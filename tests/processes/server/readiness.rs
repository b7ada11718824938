//! Kubernetes stops the next server as soon as `/readyz` passes, so a restarted server must count
//! toward the quorum by then.

use raftlock_harness::cluster::eventually;
use raftlock_harness::http::get;
use raftlock_harness::proxy::Proxy;

use crate::support::cli::{dead_endpoint, finish, raftlock};
use crate::support::{PATIENT, Processes};

pub async fn until_readyz_passes(cluster: &Processes, at: usize) {
    eventually("the HTTP port is open", async || cluster.log(at).find("http=")).await;
    let address = cluster.http(at);
    eventually("/readyz passes", async || (get(&address, "/readyz").await.0 == 200).then_some(()))
        .await;
}

/// The proxy stands in for a DNS name that still resolves to the server's old address.
#[tokio::test]
async fn a_restarted_server_is_unready_until_the_leader_reaches_it() {
    let mut cluster = Processes::start(3, PATIENT).await;
    let leader = cluster.leader().await;
    let moved = (leader + 1) % 3;
    let name = Proxy::to(&cluster.servers[moved].peer);
    cluster.servers[moved].args.push(format!("--peer-advertise={}", name.address));
    cluster.restart_with(moved, None).await;
    eventually("the leader knows the advertised address", async || {
        cluster
            .status(leader)
            .await?
            .members
            .into_iter()
            .find(|member| member.peer_address == name.address)
    })
    .await;

    name.redirect(&dead_endpoint());
    cluster.restart_with(moved, None).await;
    eventually("the server knows every member's lag", async || {
        cluster
            .status(moved)
            .await
            .filter(|status| status.members.iter().all(|member| member.lag.is_some()))
    })
    .await;
    let (code, reason) = get(&cluster.http(moved), "/readyz").await;
    assert!(code == 503 && reason.contains("the leader has not connected"), "{code} {reason}");

    name.redirect(&cluster.servers[moved].peer);
    until_readyz_passes(&cluster, moved).await;
}

#[tokio::test]
async fn a_server_with_a_new_disk_is_unready_until_it_votes() {
    let mut cluster = Processes::start(3, &[]).await;
    for at in 0..3 {
        cluster.kill(at);
        std::fs::remove_dir_all(&cluster.servers[at].data).expect("wiped");
        cluster.spawn(at);
        until_readyz_passes(&cluster, at).await;
        let status = eventually("the server responds", async || cluster.status(at).await).await;
        let id = status.node.expect("a status describes its server").id;
        assert!(
            status.members.iter().any(|member| member.id == id && member.role == "voter"),
            "{:?}",
            status.members
        );
    }
    // Scaling up waits for an additional server, which stays a learner.
    let learner = cluster.add(0);
    until_readyz_passes(&cluster, learner).await;
}

/// The seeds work, as they do if they are IP addresses and the servers advertise host names that do
/// not resolve.
#[tokio::test]
async fn servers_that_advertise_unreachable_addresses_name_the_flag() {
    let advertised = dead_endpoint();
    let mut cluster = Processes::of(3, &["--peer-advertise", &advertised]);
    (0..3).for_each(|at| cluster.spawn(at));
    for at in 0..3 {
        eventually("the log names the flag", async || cluster.log(at).find("--peer-advertise"))
            .await;
        finish(raftlock(["health", "--endpoints", &cluster.servers[at].listen]))
            .exits(69)
            .complains(&["--peer-advertise"]);
    }
    cluster
        .until_logged(&format!("cannot connect to {advertised}: check --peer-advertise on n"))
        .await;
}

/// Cloned machines have one host name, which each of them resolves to itself.
#[tokio::test]
async fn servers_that_advertise_the_same_address_do_not_report_lost_data() {
    let mut cluster = Processes::of(3, &[]);
    let shared = cluster.servers[0].peer.clone();
    for at in 0..3 {
        cluster.servers[at].args.push(format!("--peer-advertise={shared}"));
        cluster.spawn(at);
    }
    cluster.until_logged("abandoned this server's bootstrap proposal").await;
    let log = cluster.log(0);
    assert!(log.contains(&format!("{shared}: check --peer-advertise on n2")), "{log}");
    assert!(!log.contains("lost its data"), "{log}");
}
