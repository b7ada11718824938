//! Failover, and seeds of the suites with a fixed script: availability on slow networks and slow disks, leader placement, and reads at a
//! deposed leader. `failover.rs`, `placement.rs` and `deposed.rs` in `tests/sim/src/world` have the scripts and their limits.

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

/// Runs the script with three servers, and with five. The full run has every setup.
fn stays_available(round_trip_ms: u64, fsync_ms: u64) {
    let seeds = [3, 5].map(|voters| {
        let setup = Setup { voters, round_trip_ms, fsync_ms };
        1 + SETUPS.iter().position(|known| *known == setup).expect("a setup of the suite") as u64
    });
    run_seeds(Mode::Failover, &seeds);
}

#[test]
fn at_a_round_trip_of_100_ms() {
    stays_available(100, 0);
}

#[test]
fn at_a_round_trip_of_200_ms() {
    stays_available(200, 0);
}

#[test]
fn with_fsyncs_of_100_ms() {
    stays_available(2, 100);
}

#[test]
fn on_a_fast_network_with_pauses_of_500_ms() {
    stays_available(2, 0);
}

#[test]
fn leadership_leaves_a_last_resort_server_of_three_without_flapping() {
    run_seeds(Mode::Placement, &[3]);
}

#[test]
fn leadership_leaves_a_last_resort_server_of_five_without_flapping() {
    run_seeds(Mode::Placement, &[4]);
}

#[test]
fn late_acknowledgements_do_not_confirm_a_deposed_leader_of_three() {
    run_seeds(Mode::Deposed, &[1]);
}

#[test]
fn late_acknowledgements_do_not_confirm_a_deposed_leader_of_five() {
    run_seeds(Mode::Deposed, &[2]);
}
