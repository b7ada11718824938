//! The fixed scripts of the simulation: availability on slow networks and slow disks, leader placement, and reads at a deposed
//! leader. `failover.rs`, `placement.rs` and `deposed.rs` in `tests/sim/src/world` have the scripts and their limits.
//!
//! Each run has a process of its own. Runs in one process would share tokio's task ids, and would not be deterministic.

use std::process::Command;

use raftlock_sim::world::failover::{SETUPS, Setup};

/// Runs the script with three servers, and with five.
fn stays_available(round_trip_ms: u64, fsync_ms: u64) {
    for voters in [3, 5] {
        let setup = Setup { voters, round_trip_ms, fsync_ms };
        let seed = 1 + SETUPS.iter().position(|known| *known == setup).expect("a setup of the suite");
        let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
        let output = sim.args(["failover", "--seeds", "1", "--from", &seed.to_string()]).output();
        let output = output.expect("the simulator starts");
        assert!(output.status.success(), "{setup:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[test]
fn at_a_round_trip_of_20_ms() {
    stays_available(20, 0);
}

#[test]
fn at_a_round_trip_of_45_ms() {
    stays_available(45, 0);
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

/// Runs the script of `tests/sim/src/world/SUITE.rs`.
fn passes(suite: &str, seed: &str) {
    let mut sim = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = sim.args([suite, "--seeds", "1", "--from", seed]).output().expect("the simulator starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn leadership_leaves_a_last_resort_server_of_three_without_flapping() {
    passes("placement", "3");
}

#[test]
fn leadership_leaves_a_last_resort_server_of_five_without_flapping() {
    passes("placement", "4");
}

#[test]
fn late_acknowledgements_do_not_confirm_a_deposed_leader_of_three() {
    passes("deposed", "1");
}

#[test]
fn late_acknowledgements_do_not_confirm_a_deposed_leader_of_five() {
    passes("deposed", "2");
}
