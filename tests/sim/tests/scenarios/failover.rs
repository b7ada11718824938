//! Tests failover, availability on slow networks and disks, leader placement, and reads from a
//! deposed leader. Most tests run one seed of a scripted suite. The scripts and their time limits
//! are in `failover.rs`, `placement.rs` and `deposed.rs` under `tests/sim/src/world`.

use raftlock_sim::world::Mode;
use raftlock_sim::world::failover::{SETUPS, Setup};
use raftlock_sim::world::scenario::{assert_elapsed, now, run_seeds, scenario};

#[test]
fn a_killed_leader_is_replaced_within_a_second() {
    scenario(async |cluster| {
        let [leader, ..] = cluster.bootstrap::<3>().await;
        let killed = now();
        cluster.kill(leader).await;
        cluster.leader().await;
        assert_elapsed(killed, ..=1_000);
    });
}

/// The new leader has to dial the other follower, and must not wait for DNS to do so.
#[test]
fn slow_dns_does_not_delay_a_failover() {
    scenario(async |cluster| {
        let [leader, ..] = cluster.bootstrap::<3>().await;
        cluster.slow_down_dns();
        let killed = now();
        cluster.kill(leader).await;
        cluster.leader().await;
        assert_elapsed(killed, ..=4_000);
    });
}

/// Runs the `failover` suite with one setup. The full CI run covers all setups.
fn stays_available(setup: Setup) {
    let position = SETUPS.iter().position(|known| *known == setup).expect("a setup of the suite");
    run_seeds(Mode::Failover, &[1 + position as u64]);
}

#[test]
fn a_cluster_stays_available_at_a_round_trip_of_100_ms() {
    stays_available(Setup { voters: 3, round_trip_ms: 100, fsync_ms: 0 });
}

#[test]
#[ignore = "a second, expensive seed of its suite; `.ci/run simulation` runs it"]
fn a_cluster_stays_available_at_a_round_trip_of_200_ms() {
    stays_available(Setup { voters: 5, round_trip_ms: 200, fsync_ms: 0 });
}

#[test]
fn a_cluster_stays_available_with_fsyncs_of_100_ms() {
    stays_available(Setup { voters: 3, round_trip_ms: 2, fsync_ms: 100 });
}

#[test]
fn a_cluster_stays_available_on_a_fast_network_with_pauses_of_500_ms() {
    stays_available(Setup { voters: 3, round_trip_ms: 2, fsync_ms: 0 });
}

#[test]
fn leadership_leaves_a_last_resort_server_without_flapping_with_three_voters() {
    run_seeds(Mode::Placement, &[3]);
}

#[test]
#[ignore = "a second, expensive seed of its suite; `.ci/run simulation` runs it"]
fn leadership_leaves_a_last_resort_server_without_flapping_with_five_voters() {
    run_seeds(Mode::Placement, &[4]);
}

#[test]
fn late_acknowledgements_cause_no_stale_read_with_three_voters() {
    run_seeds(Mode::Deposed, &[1]);
}

#[test]
fn late_acknowledgements_cause_no_stale_read_with_five_voters() {
    run_seeds(Mode::Deposed, &[2]);
}
