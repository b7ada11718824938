//! Checks that the lease protocol is safe in every state of the model, and unsafe if any one `Rule`
//! is disabled.

use raftlock_model::{Lease, Rule};
use stateright::{Checker, HasDiscoveries, Model};

const MUTUAL_EXCLUSION: &str = "mutual exclusion";

#[test]
fn mutual_exclusion_holds_in_every_state() {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let checker =
        Lease::default().checker().threads(threads).finish_when(HasDiscoveries::AllFailures);
    let checker = checker.spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

fn fails_without(rule: Rule) {
    let until = HasDiscoveries::AnyOf([MUTUAL_EXCLUSION].into());
    // Depth-first search finds a violation long before it has visited all states.
    let checker = Lease { without: Some(rule) }.checker().finish_when(until).spawn_dfs().join();
    let path = checker.discovery(MUTUAL_EXCLUSION);
    let path =
        path.unwrap_or_else(|| panic!("no violation without {rule:?}: the model is too small"));
    println!("without {rule:?}: {:?}", path.into_actions());
}

#[test]
fn a_revocation_must_be_known_before_a_later_renewal_counts() {
    fails_without(Rule::RevocationFirst);
}

#[test]
fn a_revoked_lock_must_last_as_long_as_its_lease() {
    fails_without(Rule::RevokedKeepsLease);
}

#[test]
fn time_lost_in_a_leader_stall_must_not_be_made_up() {
    fails_without(Rule::Reanchor);
}

#[test]
fn a_leader_must_count_only_the_time_between_its_batches() {
    fails_without(Rule::TimeFromBatches);
}

#[test]
fn a_response_must_identify_the_renewal_that_it_confirms() {
    fails_without(Rule::RenewalNumber);
}

#[test]
fn a_client_must_measure_its_lease_from_before_it_sent_the_renewal() {
    fails_without(Rule::BeforeSend);
}

#[test]
fn a_batch_must_be_proposed_under_one_leader_only() {
    fails_without(Rule::OneLeaderPerBatch);
}
