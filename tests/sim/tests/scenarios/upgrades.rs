//! Tests when a cluster switches to a newer state machine version (`rules` in the status) during a
//! rolling upgrade.

use std::time::Duration;

use lock_table::RULES_NEWEST;
use raftlock_sim::world::scenario::{Cluster, Load, Server, scenario};

use crate::assert_rejected;
use crate::members::{grow_to_three, join, join_request, until_dead, until_members};

/// The version that the simulated cluster upgrades from.
const PREVIOUS: u32 = RULES_NEWEST - 1;

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn a_new_cluster_starts_with_the_newest_version() {
    scenario(async |cluster| {
        cluster.bootstrap::<1>().await;
        assert_eq!(cluster.status("n1").rules, RULES_NEWEST);
    });
}

#[test]
fn the_version_is_upgraded_a_day_after_the_last_member_supports_it() {
    scenario(async |cluster| {
        let all_use = |version| {
            cluster.running().iter().all(|server| cluster.status(server).rules == version)
        };
        cluster.configure_all(|settings| settings.versions = PREVIOUS..=PREVIOUS);
        grow_to_three(cluster).await;
        let load = Load::start(cluster);
        for server in ["n1", "n2", "n3"] {
            load.continues().await;
            upgrade(cluster, server).await;
        }

        // During the 24-hour countdown, a server with the older version may still join.
        until_left(cluster, 24 * HOUR).await;
        cluster.jump_clocks(23 * HOUR);
        until_left(cluster, HOUR).await;
        cluster.start("n4").await;
        until_members(cluster, &["n1", "n2", "n3"], &["n4"]).await;
        cluster.jump_clocks(2 * HOUR);
        load.continues().await;
        load.continues().await;
        assert!(all_use(PREVIOUS), "a member does not support the newer version");

        // Upgrading the last member restarts the countdown. Neither a plain restart nor a leader
        // change resets it.
        upgrade(cluster, "n4").await;
        until_left(cluster, 24 * HOUR).await;
        cluster.jump_clocks(23 * HOUR);
        until_left(cluster, HOUR).await;
        let old_leader = cluster.leader().await;
        cluster.restart(old_leader).await;
        until_left(cluster, HOUR).await;

        // The switch waits for a member that is down, because that member might restart with an
        // older version.
        cluster.kill(old_leader).await;
        until_dead(cluster, old_leader).await;
        cluster.jump_clocks(2 * HOUR);
        until_left(cluster, Duration::ZERO).await;
        load.continues().await;
        assert!(all_use(PREVIOUS), "a member is down");
        cluster.start(old_leader).await;
        cluster.until("the version is upgraded", || all_use(RULES_NEWEST)).await;
        load.continues().await;

        // From now on, an older server can neither read the log nor join.
        cluster.configure("n3", |settings| settings.versions = PREVIOUS..=PREVIOUS);
        cluster.stop("n3").await;
        let error = match cluster.try_start("n3").await {
            Ok(()) => cluster.exit_error("n3").await,
            Err(error) => error,
        };
        assert!(error.to_string().contains("upgrade this server"), "{error}");
        let mut request = join_request(7, "old");
        request
            .member
            .iter_mut()
            .flat_map(|member| &mut member.node)
            .for_each(|node| node.rules = PREVIOUS);
        assert_rejected(join(cluster, request).await, "upgrade that server");
        load.finish().await;
    });
}

/// Restarts a server with support for the newest state machine version, and waits until every
/// server lists that version for it.
async fn upgrade(cluster: &Cluster, server: Server) {
    cluster.configure(server, |settings| settings.versions = PREVIOUS..=RULES_NEWEST);
    cluster.restart(server).await;
    let knows = |observer| {
        cluster.member(observer, server).is_some_and(|member| member.rules == RULES_NEWEST)
    };
    cluster
        .until("the member's version is listed", || cluster.running().into_iter().all(knows))
        .await;
}

/// Waits until every running server reports that the upgrade is due in `left`, or up to a
/// minute sooner.
async fn until_left(cluster: &Cluster, left: Duration) {
    let left_ms = left.as_millis() as u64;
    // Exclude `left` itself: a server also reports the full 24 hours before its countdown
    // has started.
    let expected = left_ms.saturating_sub(60_000)..=left_ms.saturating_sub(1);
    let counts = |server| {
        let status = cluster.status(server);
        status.rules_next == RULES_NEWEST && expected.contains(&status.rules_next_in_ms)
    };
    cluster
        .until(&format!("{left:?} are left"), || cluster.running().into_iter().all(counts))
        .await;
}
