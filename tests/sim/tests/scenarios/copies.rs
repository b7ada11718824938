//! Tests the check with which a starting server finds that its disk is a copy. The check must stop
//! every copy that can reach its original, and no other server.

use std::time::Duration;

use raftlock_server::node::NodeError;
use raftlock_sim::world::scenario::{Cluster, Load, Server, assert_elapsed, now, scenario};
use tokio::time::sleep;

/// A server records its boot after the first rounds of pings.
const RECORDING_TIME: Duration = Duration::from_secs(1);

const SPARES: [Server; 3] = ["n4", "n5", "n6"];

#[test]
fn copies_of_running_servers_refuse_to_start_at_new_addresses() {
    scenario(async |cluster| {
        let originals: [Server; 3] = cluster.bootstrap().await;
        for count in 1..=3 {
            start_copies(cluster, &originals[..count]).await;
        }
    });
}

#[test]
fn copies_of_running_servers_refuse_to_start_with_the_addresses_of_the_originals() {
    scenario(async |cluster| {
        let originals: [Server; 3] = cluster.bootstrap().await;
        for (original, copy) in originals.into_iter().zip(SPARES) {
            let address = peer_address(cluster, original);
            cluster.configure(copy, |settings| settings.config.peer_advertise = Some(address));
        }
        for count in 1..=3 {
            start_copies(cluster, &originals[..count]).await;
        }
    });
}

#[test]
fn a_copy_finds_its_original_across_a_slow_link() {
    scenario(async |cluster| {
        let [_, original, _] = cluster.bootstrap().await;
        cluster.set_round_trip(Duration::from_millis(200)).await;
        cluster.restore_disk("n4", cluster.copy_disk(original));
        assert_refuses(cluster, "n4", "the original server was running").await;
    });
}

#[test]
fn a_copy_finds_an_original_that_has_moved() {
    scenario(async |cluster| {
        let [_, moving, _] = cluster.bootstrap().await;
        cluster.stop(moving).await;
        cluster.restore_disk("n4", cluster.copy_disk(moving));
        cluster.start("n4").await;
        cluster.until_ready().await;
        sleep(RECORDING_TIME).await;

        cluster.restore_disk("n5", cluster.copy_disk("n4"));
        assert_refuses(cluster, "n5", "the original server was running at n4").await;
    });
}

/// The copy's boot count is now the higher one, so the copy cannot tell which disk is the original.
#[test]
fn a_copy_that_has_started_offline_refuses_to_start_once_it_is_online() {
    scenario(async |cluster| {
        let [_, original, _] = cluster.bootstrap().await;
        let load = Load::start(cluster);
        load.continues().await;
        cluster.restore_disk("n4", cluster.copy_disk(original));
        cluster.isolate("n4");
        cluster.start("n4").await;
        load.continues().await;
        cluster.stop("n4").await;

        cluster.heal();
        assert_refuses(cluster, "n4", "Keep both directories").await;
        cluster.restart(original).await;
        cluster.until_ready().await;
        load.finish().await;
    });
}

/// After one start, a copy from the previous boot has the same boot count as the real directory.
#[test]
fn a_running_older_copy_does_not_mark_the_real_directory_as_stale() {
    scenario(async |cluster| {
        let [leader, real, other] = cluster.bootstrap().await;
        cluster.stop(real).await;
        let older = cluster.copy_disk(real);
        cluster.start(real).await;
        sleep(RECORDING_TIME).await;
        for server in [real, other, leader] {
            cluster.stop(server).await;
        }
        cluster.restore_disk("n4", cluster.copy_disk(real));
        cluster.restore_disk(real, older);
        cluster.start(real).await;

        assert_refuses(cluster, "n4", "Keep both directories").await;
        cluster.stop(real).await;
        cluster.start("n4").await;
        cluster.start(other).await;
        cluster.until_ready().await;
    });
}

#[test]
fn servers_restart_with_their_addresses_rotated() {
    scenario(async |cluster| {
        let servers: [Server; 3] = cluster.bootstrap().await;
        let load = Load::start(cluster);
        load.continues().await;
        for server in servers {
            cluster.kill(server).await;
        }
        let mut disks = servers.map(|server| cluster.copy_disk(server));
        disks.rotate_left(1);

        for (server, disk) in servers.into_iter().zip(disks) {
            cluster.restore_disk(server, disk);
            let began = now();
            cluster.start(server).await;
            assert_elapsed(began, ..100);
        }
        cluster.until_ready().await;
        load.continues().await;
        load.finish().await;
    });
}

#[test]
fn an_immediate_restart_is_not_delayed() {
    scenario(async |cluster| {
        let [_, follower, _] = cluster.bootstrap().await;
        cluster.kill(follower).await;

        let began = now();
        cluster.start(follower).await;
        assert_elapsed(began, ..50);
        cluster.until_ready().await;
    });
}

#[test]
fn a_silent_previous_address_delays_a_start_by_a_second() {
    scenario(async |cluster| {
        let [_, moving, _] = cluster.bootstrap().await;
        cluster.restore_disk("n4", cluster.copy_disk(moving));
        cluster.isolate(moving);
        cluster.block_connections(moving);

        let began = now();
        cluster.start("n4").await;
        assert_elapsed(began, 1_000..1_050);
        cluster.until("the moved server is ready", || cluster.status("n4").ready).await;
    });
}

#[test]
fn slow_dns_delays_a_start_by_a_second() {
    scenario(async |cluster| {
        let [_, follower, _] = cluster.bootstrap().await;
        cluster.stop(follower).await;
        cluster.slow_down_dns();

        let began = now();
        cluster.start(follower).await;
        assert_elapsed(began, 1_000..1_050);
        cluster.until_ready().await;
    });
}

#[test]
fn a_sole_member_skips_the_check() {
    scenario(async |cluster| {
        let [sole] = cluster.bootstrap().await;
        sleep(RECORDING_TIME).await;
        cluster.stop(sole).await;
        cluster.slow_down_dns();

        let began = now();
        cluster.start(sole).await;
        assert_elapsed(began, ..50);
    });
}

/// Boots a copy of each of these running servers, and checks that only the copies stop.
async fn start_copies(cluster: &Cluster, originals: &[Server]) {
    let load = Load::start(cluster);
    load.continues().await;
    let term = cluster.status(originals[0]).term;
    let pairs = || originals.iter().copied().zip(SPARES);

    for (original, copy) in pairs() {
        cluster.restore_disk(copy, cluster.copy_disk(original));
        assert_refuses(cluster, copy, "the original server was running").await;
    }
    load.continues().await;
    assert_eq!(cluster.status(originals[0]).term, term);

    for (original, copy) in pairs() {
        cluster.stop(original).await;
        assert_refuses(cluster, copy, "leave it stopped").await;
        cluster.start(original).await;
        cluster.until_ready().await;
        load.continues().await;
    }
    load.finish().await;
}

async fn assert_refuses(cluster: &Cluster, copy: Server, text: &str) {
    let started = cluster.try_start(copy).await;
    let Err(NodeError::StaleStorage(why)) = &started else {
        panic!("{copy} is a copy: {started:?}")
    };
    assert!(why.contains(text), "{why}");
}

fn peer_address(cluster: &Cluster, server: Server) -> String {
    cluster.status(server).node.expect("a status describes its server").peer_address
}
