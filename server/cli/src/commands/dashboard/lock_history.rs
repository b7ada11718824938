//! Lock history for the dashboard: the past grants of one lock, and all grants that were lost
//! (expired or revoked) in the last hour.

use raftlock_proto::v1::past_hold::End;
use raftlock_proto::v1::{HistoryRequest, HistoryResponse, PastHold};
use serde_json::{Value, json};

use crate::args::target::Target;
use crate::commands::locks::history;
use crate::output::failure::Failure;
use crate::output::print;
use crate::rpc::calls;

/// How many past grants of one lock the dashboard has room for. `raftlock history` shows more.
const OF_LOCK_MAX: usize = 12;

/// How many lost grants the dashboard shows. The user can filter by prefix to find the others.
const LOST_MAX: usize = 100;

/// The maximum number of grants that a server returns in one response.
const SEARCHED_MAX: u32 = 1_000;

const HOUR_MS: i64 = 3_600_000;

/// The most recent past grants of a lock.
pub async fn of_lock(name: String, target: &Target) -> Result<Value, Failure> {
    if name.is_empty() {
        // The servers would interpret an empty name as all locks.
        return Err(Failure::Usage("the lock name must not be empty".to_owned()));
    }

    let request =
        HistoryRequest { resource_id: name, most: OF_LOCK_MAX as u32, ..Default::default() };
    let responses = calls::successful_responses(history::ask_each(&request, target).await)?;

    let holds = history::merged(&responses, OF_LOCK_MAX);
    let responses = history::most_complete(responses);
    let unreadable = responses.iter().all(|response| response.unreadable);
    Ok(json!({
        "message": unreadable
            .then_some("The servers failed to read their history files. See their logs."),
        "holds": holds.iter().rev().map(row).collect::<Value>(),
        "only_lost": responses.iter().all(|response| response.only_lost),
        "has_gaps": responses.iter().all(|response| response.left_out > 0)
            || !history::gaps_in_history(&responses, 0, 0).is_empty(),
    }))
}

/// The grants that expired or were revoked in the last hour.
pub async fn lost(prefix: String, target: &Target) -> Result<Value, Failure> {
    let since_ms = print::unix_ms() - HOUR_MS;
    let request = HistoryRequest {
        prefix,
        since_ms,
        most: SEARCHED_MAX,
        only_lost: true,
        ..Default::default()
    };
    let responses = calls::successful_responses(history::ask_each(&request, target).await)?;
    Ok(lost_among(&responses, since_ms))
}

/// Merges the lost grants in the responses. If no server's response is complete back to `since_ms`,
/// sets `only_since_ms` to the time from which the list is complete. An empty list is then not
/// mistaken for an hour without losses.
fn lost_among(responses: &[HistoryResponse], since_ms: i64) -> Value {
    let mut holds = history::merged(responses, usize::MAX);
    holds.retain(is_lost);

    let searched_since = |response: &HistoryResponse| match response.holds.last() {
        Some(oldest) if response.more => history::span(oldest).to_ms,
        _ => response.gaps.iter().map(|gap| gap.to_ms).fold(response.reaches_back_ms, i64::max),
    };
    json!({
        "holds": holds.iter().rev().take(LOST_MAX).map(row).collect::<Value>(),
        "count": holds.len(),
        "more": responses.iter().any(|response| response.more),
        "only_since_ms": responses.iter().map(searched_since).min()
            .filter(|since| *since > since_ms),
    })
}

fn is_lost(hold: &PastHold) -> bool {
    !hold.done_mark && matches!(hold.end(), End::Expired | End::Unheard | End::Revoked)
}

fn row(hold: &PastHold) -> Value {
    let span = history::span(hold);
    json!({
        "name": hold.resource_id,
        "owner": hold.owner,
        "token": hold.fencing_token,
        "to_ms": span.to_ms,
        "held_ms": span.to_ms - span.from_ms,
        "ending": history::ending(hold),
        "is_lost": is_lost(hold),
    })
}

#[cfg(test)]
mod tests {
    use raftlock_proto::v1::TimeSpan;

    use super::*;

    fn server(ends: &[(i64, End)]) -> HistoryResponse {
        let hold = |&(to_ms, end): &(i64, End)| PastHold {
            fencing_token: to_ms.unsigned_abs(),
            held: Some(TimeSpan { from_ms: 0, to_ms }),
            end: end.into(),
            ..Default::default()
        };
        HistoryResponse { holds: ends.iter().map(hold).collect(), ..Default::default() }
    }

    #[test]
    fn lost_holds_are_deduplicated_and_listed_newest_first() {
        let one = server(&[(40, End::Released), (20, End::Expired)]);
        let lost = lost_among(&[one, server(&[(30, End::Revoked), (20, End::Expired)])], 10);
        assert_eq!(lost["count"], 2);
        assert_eq!([&lost["holds"][0]["token"], &lost["holds"][1]["token"]], [30, 20]);
        assert!(lost["only_since_ms"].is_null());
    }

    #[test]
    fn partial_coverage_of_the_hour_is_reported() {
        let busy =
            HistoryResponse { more: true, ..server(&[(50, End::Released), (40, End::Done)]) };
        let young = HistoryResponse { reaches_back_ms: 30, ..server(&[]) };
        let both = [busy, young];
        assert_eq!(lost_among(&both[..1], 10)["only_since_ms"], 40);
        assert_eq!(lost_among(&both, 10)["only_since_ms"], 30);
        let late =
            HistoryResponse { gaps: vec![TimeSpan { from_ms: 15, to_ms: 20 }], ..server(&[]) };
        assert_eq!(lost_among(&[late], 10)["only_since_ms"], 20);
    }
}
