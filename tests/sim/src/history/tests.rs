//! Unit tests for the checks on client histories, which the parent module defines (H1 and so on).
//! Each check must fail on a minimal history that violates it, and pass on a similar valid one.

use std::sync::atomic::{AtomicU64, Ordering};

use super::*;

/// A history whose clock advances by one millisecond at each reading.
fn history() -> History {
    let clock = AtomicU64::new(0);
    History::with_clock(move || Duration::from_millis(clock.fetch_add(1, Ordering::Relaxed)))
}

fn grant(history: &History, client: &str, token: u64) -> HoldId {
    let asked = history.now();
    history.granted(client, "k", token, asked)
}

fn fired(history: &History) -> Option<&'static str> {
    history.check().err().map(|violation| violation.check)
}

#[test]
fn consecutive_holders_pass() {
    let history = history();
    let first = grant(&history, "a", 1);
    history.wrote("db", "a", 1, true);
    history.releasing(first);
    grant(&history, "b", 2);
    history.wrote("db", "b", 2, true);
    history.wrote("db", "a", 1, false);
    let summary = Summary { grants: 2, ended: 1, writes: 2, stale_writes_rejected: 1, unknown: 1 };
    assert_eq!(history.check(), Ok(summary));
}

#[test]
fn two_concurrent_holders_are_detected() {
    let history = history();
    grant(&history, "a", 1);
    grant(&history, "b", 2);
    assert_eq!(fired(&history), Some("H1"));
}

#[test]
fn an_overlap_between_nonconsecutive_holds_is_detected() {
    let history = history();
    let long = grant(&history, "a", 1);
    history.paused("a");
    let short = grant(&history, "b", 2);
    history.releasing(short);
    history.resumed("a");
    grant(&history, "c", 3);
    history.releasing(long);
    assert_eq!(fired(&history), Some("H1"), "a was running again when c was granted");
}

#[test]
fn a_frozen_client_is_exempt_from_mutual_exclusion() {
    let history = history();
    grant(&history, "a", 1);
    history.paused("a");
    grant(&history, "b", 2);
    assert_eq!(fired(&history), None);
}

#[test]
fn a_grant_before_the_previous_lease_expires_is_detected() {
    let early = history();
    let hold = grant(&early, "a", 1);
    early.promised(hold, Duration::from_secs(1));
    early.died("a", early.now());
    grant(&early, "b", 2);
    assert_eq!(fired(&early), Some("H7"));
}

#[test]
fn holds_may_overlap_after_an_immediate_revocation() {
    let passes_on = |is_revoked_before: bool, immediate: bool| {
        let history = history();
        let hold = grant(&history, "a", 1);
        history.promised(hold, Duration::from_secs(1));
        if is_revoked_before {
            history.revoking(1, immediate);
        }
        grant(&history, "b", 2);
        history.revoking(1, immediate);
        history.lost(hold);
        fired(&history)
    };
    assert_eq!(passes_on(true, true), None);
    assert_eq!(
        passes_on(true, false),
        Some("H1"),
        "after a normal revocation, the hold lasts until its lease expires"
    );
    assert_eq!(passes_on(false, true), Some("H1"), "it was revoked too late");
}

#[test]
fn a_grant_of_a_lock_that_is_marked_done_is_detected() {
    let again_after = |keep: Duration, is_cleared: bool| {
        let history = history();
        let hold = grant(&history, "a", 1);
        history.releasing(hold);
        history.finished(hold, keep);
        if is_cleared {
            history.revoking(1, false);
        }
        grant(&history, "b", 2);
        fired(&history)
    };
    assert_eq!(again_after(Duration::from_secs(1), false), Some("H12"));
    assert_eq!(again_after(Duration::from_secs(1), true), None, "the done mark was cleared");
    assert_eq!(
        again_after(Duration::from_millis(1), false),
        None,
        "the retention period has passed"
    );
}

#[test]
fn zero_remaining_time_does_not_extend_the_recorded_lease() {
    let history = history();
    let hold = grant(&history, "a", 1);
    history.paused("a");
    history.read("c", "k", None, history.now());
    history.resumed("a");
    history.promised(hold, Duration::ZERO);
    history.lost(hold);
    assert_eq!(fired(&history), None);
}

#[test]
fn a_grant_during_a_confirmed_extension_is_detected() {
    let passes_on_after = |is_confirmed: bool| {
        let history = history();
        let hold = grant(&history, "a", 1);
        let extension = history.extending(hold, Duration::from_secs(1));
        if is_confirmed {
            history.extended(extension);
        }
        history.died("a", history.now());
        grant(&history, "b", 2);
        (history.unknown(), fired(&history))
    };
    assert_eq!(passes_on_after(true), (0, Some("H7")));
    assert_eq!(passes_on_after(false), (1, None), "the extension was not confirmed");
}

#[test]
fn a_holder_without_a_matching_acquire_is_detected() {
    let history = history();
    let acquire = history.asks("a", &["k".to_owned()]);
    history.responded(acquire, AcquireOutcome::Granted(1));
    let hold = grant(&history, "a", 1);
    history.releasing(hold);
    let read = |history: &History| history.read("c", "k", Some(2), history.now());
    read(&history);
    assert_eq!(fired(&history), Some("H5"));
    history.asks("b", &["k".to_owned()]);
    assert_eq!(fired(&history), Some("H5"), "the acquire was sent after the read");
    let unknown = self::history();
    unknown.asks("b", &["k".to_owned()]);
    read(&unknown);
    assert_eq!(fired(&unknown), None, "the pending acquire may have been granted");
}

#[test]
fn a_saved_history_reloads_with_the_same_records_and_check_result() {
    let history = history();
    grant(&history, "a", 1);
    history.wrote("db", "a", 1, true);
    history.paused("a");
    history.rejected("b", "k", Some(1), history.now());
    history.read("c", "k", Some(1), history.now());
    history.asks("d", &["k".to_owned()]);
    let again = History::from_lines(&history.lines()).expect("a saved history parses");
    assert_eq!(again.lines(), history.lines());
    assert_eq!(again.check(), history.check());
    let bad = History::from_lines("{}\n").map(drop).expect_err("an invalid record is rejected");
    assert!(format!("{bad:#}").starts_with("line 1"), "{bad:#}");
}

#[test]
fn an_accepted_stale_write_is_detected() {
    let history = history();
    let first = grant(&history, "a", 1);
    history.releasing(first);
    grant(&history, "b", 2);
    history.wrote("db", "b", 2, true);
    history.wrote("db", "a", 1, true);
    assert_eq!(fired(&history), Some("H2"));
}

#[test]
fn a_write_with_another_clients_fencing_token_is_detected() {
    let history = history();
    grant(&history, "a", 1);
    history.wrote("db", "b", 1, true);
    assert_eq!(fired(&history), Some("H2"));
}

#[test]
fn decreasing_or_duplicate_fencing_tokens_are_detected() {
    let history = history();
    let first = grant(&history, "a", 5);
    history.releasing(first);
    grant(&history, "b", 4);
    assert_eq!(fired(&history), Some("H3"));

    let history = self::history();
    let first = grant(&history, "a", 5);
    history.releasing(first);
    grant(&history, "b", 5);
    assert_eq!(fired(&history), Some("H3"));
}

#[test]
fn a_stale_read_is_detected() {
    let history = history();
    let first = grant(&history, "a", 1);
    let asked = history.now();
    history.read("c", "k", Some(1), asked);
    history.releasing(first);
    history.released(first);
    assert_eq!(fired(&history), None);
    let asked = history.now();
    history.read("c", "k", Some(1), asked);
    assert_eq!(fired(&history), Some("H4"));

    let lost = self::history();
    lost.lost(grant(&lost, "a", 1));
    lost.read("c", "k", Some(1), lost.now());
    assert_eq!(fired(&lost), None, "the cluster sees the end of a lease later than its client");
}

#[test]
fn a_read_that_returns_a_former_holder_or_misses_the_current_one_is_detected() {
    let over = history();
    let first = grant(&over, "a", 1);
    over.releasing(first);
    over.released(first);
    grant(&over, "b", 2);
    over.read("c", "k", Some(1), over.now());
    assert_eq!(fired(&over), Some("H4"));

    let missed = history();
    grant(&missed, "a", 1);
    missed.read("c", "k", None, missed.now());
    assert_eq!(fired(&missed), Some("H4"));
}

#[test]
fn a_grant_or_release_missing_from_the_final_state_is_detected() {
    let history = history();
    let released = grant(&history, "a", 1);
    history.released(released);
    grant(&history, "b", 2);
    let held = |token| BTreeSet::from([("k".to_owned(), token)]);
    assert_eq!(history.check_durable(&held(2)), Ok(1));
    assert_eq!(history.check_durable(&held(3)).map_err(|v| v.check), Err("H10"));
    let both: BTreeSet<_> = held(1).union(&held(2)).cloned().collect();
    assert_eq!(
        history.check_durable(&both).map_err(|v| v.check),
        Err("H10"),
        "a released lock is back"
    );
}
