//! Every row of the feature table in `docs/guides/clients.md` has a test that runs in all five languages.

const TESTS: [(&str, &str); 20] = [
    ("Lock, try-lock", "try_locks_shared_locks_semaphores_and_reads_work"),
    ("Read-write lock, semaphore", "try_locks_shared_locks_semaphores_and_reads_work"),
    ("Several locks", "a_waiter_for_several_locks_holds_none_of_them"),
    ("One-off job", "work_runs_once_unless_it_fails"),
    ("Periodic job", "a_periodic_job_runs_once_in_each_period"),
    ("Leader election", "a_leader_that_has_lost_its_lock_leads_again"),
    ("Read or watch a lock", "try_locks_shared_locks_semaphores_and_reads_work"),
    ("Watch a prefix", "a_prefix_watch_reports_a_release_that_it_missed"),
    ("List, revoke, check a fencing token", "locks_are_listed_checked_and_revoked"),
    ("Extend a lease, time remaining", "a_lease_is_extended_and_its_remaining_time_is_known"),
    ("Update metadata, mark done", "metadata_is_replaced_and_work_is_marked_done"),
    ("No automatic renewal", "a_lock_without_renewal_expires_and_is_never_reacquired"),
    ("Lock delay", "a_lock_delay_follows_a_loss_but_not_a_release"),
    ("Maximum hold time", "a_release_after_the_maximum_hold_time_frees_the_lock"),
    ("Client-wide defaults", "client_wide_defaults_apply"),
    ("TLS from memory or system roots", "certificates_come_from_memory_or_from_the_system"),
    ("Event hook", "the_hook_gets_wait_times_hold_times_and_skipped_jobs"),
    ("Logs", "a_loss_is_reported_once_and_logged_with_its_cause"),
    ("Stub", "the_stub_grants_denies_and_loses_without_a_server"),
    ("Test server", "the_fixture_starts_a_real_server"),
];

#[test]
fn the_suite_covers_every_row_of_the_feature_table() {
    let page = include_str!("../../../../../docs/guides/clients.md");
    let rows = page.lines().skip_while(|line| !line.starts_with("| Feature |")).skip(2);
    let features =
        rows.map_while(|row| row.strip_prefix("| ")?.trim_start_matches('[').split([']', '|']).next());
    assert_eq!(Vec::from_iter(features.map(str::trim)), TESTS.map(|(feature, _)| feature));

    let suite = [
        include_str!("uses.rs"),
        include_str!("jobs.rs"),
        include_str!("features.rs"),
        include_str!("events.rs"),
    ];
    for (feature, test) in TESTS {
        assert!(suite.iter().any(|file| file.contains(&format!("async fn {test}()"))), "{feature}: {test}");
    }
}
