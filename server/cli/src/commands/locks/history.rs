//! `raftlock history`: past and current holders of locks.
//!
//! A *hold* is one grant of a lock, from its acquisition to its end. A server's history can be
//! incomplete, because the server was down or skipped short holds under load. So this command
//! queries all servers and merges their results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::{Duration, UNIX_EPOCH};

use raftlock_proto::v1::past_hold::End;
use raftlock_proto::v1::raft_lock_client::RaftLockClient;
use raftlock_proto::v1::{
    HistoryRequest, HistoryResponse, ListLocksRequest, LockHolder, LockSummary, PastHold, TimeSpan,
};
use serde_json::{Value, json};

use super::{get, list};
use crate::args::target::Target;
use crate::args::timestamp;
use crate::output::failure::Failure;
use crate::output::{json, print};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Show the recent holders of a lock
  raftlock history job-123
  # Show who held it during the minute 02:13 UTC
  raftlock history job-123 --at 02:13
  # Show who held it between 02:00 and 02:30 UTC
  raftlock history job-123 --since 02:00 --until 02:30
  # Show the last 24 hours for all locks with a prefix
  raftlock history --prefix jobs/ --since 24h";

/// Show past and current holders of locks.
///
/// Each row is one grant: who held the lock, over what period, and how the grant ended.
///
/// Servers started with --history, such as `raftlock serve --history 256MiB`, record all grants.
/// Other servers remember only the last 1,000 grants that were lost or revoked.
///
/// List all servers in --endpoints: each server reports only what it has seen itself. Without a
/// leader, prints only past grants and exits with 69.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name. Without NAME or --prefix, shows all locks, which requires permission to read all
    /// of them.
    #[arg(value_name = "NAME")]
    resource: Option<String>,
    /// Show only locks whose names start with PREFIX.
    #[arg(
        long,
        value_name = "PREFIX",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "resource"
    )]
    prefix: String,
    /// Show only holders whose names start with HOLDER, such as billing/.
    #[arg(long, value_name = "HOLDER", default_value = "", hide_default_value = true)]
    holder: String,
    /// Show only grants that were held at or after TIME.
    ///
    /// TIME is a duration before now (24h), a time of day (02:13), a date (2026-01-31), or a date
    /// and time (2026-01-31T02:13:00+01:00). Times without an offset are in UTC.
    #[arg(long, value_name = "TIME", value_parser = timestamp::parse)]
    since: Option<i64>,
    /// Show only grants that were held at or before TIME. Accepts the same formats as --since.
    ///
    /// TIME is as precise as you write it: 2026-01-31 includes that whole day, and 02:30 that minute.
    #[arg(long, value_name = "TIME", value_parser = timestamp::parse_end)]
    until: Option<i64>,
    /// Show only grants that were held at TIME. Accepts the same formats as --since.
    ///
    /// TIME is as precise as you write it: 02:13 is a minute, 02:13:00 a second, and 02:13:00.000
    /// a millisecond.
    #[arg(
        long,
        value_name = "TIME",
        value_parser = timestamp::parse_span,
        conflicts_with_all = ["since", "until"]
    )]
    at: Option<RangeInclusive<i64>>,
    /// Show the N most recent grants, up to 1000.
    #[arg(
        long,
        value_name = "N",
        default_value = "100",
        value_parser = clap::value_parser!(u32).range(1..=1000)
    )]
    limit: u32,
    /// Print a JSON object.
    #[arg(long)]
    json: bool,
}

impl Args {
    /// The start of the requested period, in Unix milliseconds.
    fn since_ms(&self) -> Option<i64> {
        self.at.as_ref().map(|at| *at.start()).or(self.since)
    }

    /// The end of the requested period, in Unix milliseconds.
    fn until_ms(&self) -> Option<i64> {
        self.at.as_ref().map(|at| *at.end()).or(self.until)
    }

    /// The requested period in words, which shows the user how the times were read.
    fn period(&self) -> Option<String> {
        match (self.since_ms().map(format_utc), self.until_ms().map(format_utc)) {
            (Some(since), Some(until)) => Some(format!("from {since} to {until}")),
            (Some(since), None) => Some(format!("since {since}")),
            (None, Some(until)) => Some(format!("until {until}")),
            (None, None) => None,
        }
    }
}

/// The holds to print, and every reason why others may be missing.
struct Report {
    /// The past holds, oldest first, and then the current holds.
    holds: Vec<PastHold>,
    limit_reached: bool,
    /// The current holds could not be read, because there is no leader.
    current_unknown: bool,
    coverage: Coverage,
    failed_servers: FailedServers,
}

/// How complete the combined history of the servers is.
struct Coverage {
    /// When the oldest history starts, in Unix milliseconds.
    start_ms: i64,
    /// The periods for which no server has history.
    gaps: Vec<TimeSpan>,
    /// Only lost and revoked holds are recorded.
    only_lost: bool,
    /// The number of holds that were not recorded because of high load.
    left_out: u64,
    /// The search timed out.
    timed_out: bool,
    /// The history file could not be read.
    unreadable: bool,
}

/// The endpoints of the servers that did not respond, or could not read their history files.
#[derive(Default)]
struct FailedServers {
    unreachable: Vec<String>,
    /// These responded, but could not read their history files.
    damaged: Vec<String>,
}

/// Merges the past holds from all servers, adds the current holds, and prints them.
pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    if let (Some(since), Some(until)) = (args.since, args.until)
        && since > until
    {
        return Err(Failure::Usage(format!(
            "--until ({}) is before --since ({}); a time of day means its most recent occurrence, in UTC",
            format_utc(until),
            format_utc(since)
        )));
    }

    // Read the current holds first, so that a hold which ends in between is not missed. That needs a
    // leader. Without one, still print the past holds, which matter most during an outage.
    let limit = args.limit as usize;
    let (current, no_leader) = match current_holds(&args, limit, target).await {
        Ok(current) => (current, None),
        Err(failure @ Failure::NoLeader(_)) => (Vec::new(), Some(failure)),
        Err(failure) => return Err(failure),
    };

    let request = build_request(&args);
    let results = ask_each(&request, target).await;
    let failed_servers = FailedServers::of(&results);
    let responses = calls::successful_responses(results)?;

    let mut holds = merged(&responses, limit);
    add_current_holds(&mut holds, current, &args);
    // Long names and reasons can fill a response before the limit is reached.
    let is_truncated = responses.iter().any(|response| response.more);
    let coverage = Coverage::of(responses, &request);

    let report = Report {
        limit_reached: is_truncated || holds.len() >= limit,
        current_unknown: no_leader.is_some(),
        holds,
        coverage,
        failed_servers,
    };
    if args.json {
        print::json(&report.to_json())?;
    } else {
        report.print_as_text(&args, &request)?;
    }

    match no_leader {
        // Exit with an error, so that a script does not mistake the partial result for a
        // complete one.
        Some(failure) => Err(failure),
        None => Ok(()),
    }
}

fn build_request(args: &Args) -> HistoryRequest {
    HistoryRequest {
        resource_id: args.resource.clone().unwrap_or_default(),
        prefix: args.prefix.clone(),
        holder: args.holder.clone(),
        since_ms: args.since_ms().unwrap_or_default(),
        // Send at least 1, because 0 means no upper bound.
        until_ms: args.until_ms().map_or(0, |until| until.max(1)),
        most: args.limit,
        only_lost: false,
    }
}

/// Appends the `current` holds to the past `holds`, and drops the oldest if they exceed --limit.
fn add_current_holds(holds: &mut Vec<PastHold>, mut current: Vec<PastHold>, args: &Args) {
    let ended: BTreeSet<u64> = holds.iter().map(|hold| hold.fencing_token).collect();
    current.retain(|hold| !ended.contains(&hold.fencing_token));

    // Past and current holds share --limit. If the user named a lock, its current holds take
    // priority. Otherwise current holds get only the room that the past holds leave.
    let limit = args.limit as usize;
    if args.resource.is_none() {
        current.truncate(limit - holds.len());
    }

    let excess = (holds.len() + current.len()).saturating_sub(limit);
    holds.drain(..excess);
    holds.extend(current);
}

impl FailedServers {
    fn of(results: &[(String, Result<HistoryResponse, Failure>)]) -> FailedServers {
        let mut failed = FailedServers::default();
        for (endpoint, result) in results {
            match result {
                Err(_) => failed.unreachable.push(endpoint.clone()),
                Ok(response) if response.unreadable => failed.damaged.push(endpoint.clone()),
                Ok(_) => {}
            }
        }
        failed
    }
}

impl Coverage {
    fn of(responses: Vec<HistoryResponse>, request: &HistoryRequest) -> Coverage {
        let best = most_complete(responses);
        Coverage {
            start_ms: best
                .iter()
                .map(|response| response.reaches_back_ms)
                .min()
                .unwrap_or_default(),
            gaps: gaps_in_history(&best, request.since_ms, request.until_ms),
            only_lost: best.iter().all(|response| response.only_lost),
            left_out: best.iter().map(|response| response.left_out).min().unwrap_or_default(),
            timed_out: best.iter().all(|response| response.timed_out),
            unreadable: best.iter().all(|response| response.unreadable),
        }
    }
}

impl Report {
    fn to_json(&self) -> Value {
        let Report { holds, coverage, .. } = self;
        let holds: Vec<Value> = holds.iter().map(|hold| json::as_json("PastHold", hold)).collect();
        let gaps: Vec<Value> =
            coverage.gaps.iter().map(|span| json::as_json("TimeSpan", span)).collect();

        json!({
            "holds": holds,
            "reaches_back_ms": coverage.start_ms,
            "only_lost": coverage.only_lost,
            "left_out": coverage.left_out,
            "unseen": gaps,
            "current_unknown": self.current_unknown,
            "timed_out": coverage.timed_out,
            "unreadable": coverage.unreadable,
            "limit_reached": self.limit_reached,
        })
    }

    /// Prints the holds, or why there are none, and then the notes that qualify the result.
    fn print_as_text(&self, args: &Args, request: &HistoryRequest) -> Result<(), Failure> {
        if self.holds.is_empty() {
            print::line(self.why_empty(request))?;
        } else {
            self.print_table(args)?;
        }

        print::line("")?;
        if let Some(period) = args.period() {
            print::line(format_args!("Searched {period} (UTC)."))?;
        }
        self.print_notes_on_holds(args)?;
        self.print_notes_on_search()?;
        self.print_notes_on_coverage()
    }

    /// Distinguishes a lock that nobody held from one whose history is unknown.
    fn why_empty(&self, request: &HistoryRequest) -> &'static str {
        let coverage = &self.coverage;
        if request.until_ms != 0 && request.until_ms < coverage.start_ms {
            "Unknown: these servers' history does not go back that far"
        } else if coverage.unreadable || coverage.timed_out {
            "Unknown: the history could not be searched completely"
        } else if request.until_ms != 0 && !coverage.gaps.is_empty() {
            // A hold is recorded only when it ends. One that was active at the requested time is
            // missing if it ended in a later gap.
            "Unknown: these servers' history has a gap at that time or later"
        } else if self.current_unknown {
            "No matching past grants in these servers' history"
        } else {
            "No matching grants in these servers' history"
        }
    }

    /// Omits the NAME column if the user named a lock.
    fn print_table(&self, args: &Args) -> Result<(), Failure> {
        let rows = self.holds.iter().map(row);
        if args.resource.is_some() {
            let rows = rows.map(|[_name, rest @ ..]| rest);
            print::table(["FROM (UTC)", "TO", "HELD", "HOLDER", "WAITED", "ENDED"], rows)
        } else {
            print::table(["NAME", "FROM (UTC)", "TO", "HELD", "HOLDER", "WAITED", "ENDED"], rows)
        }
    }

    /// Says which holds the table omits, and explains its estimated times.
    fn print_notes_on_holds(&self, args: &Args) -> Result<(), Failure> {
        if self.limit_reached {
            print::line(format_args!(
                "Showing only {} grants, so others may be missing. Raise --limit, or narrow the search with NAME, --holder, --since or --until.",
                self.holds.len()
            ))?;
        }
        if self.holds.is_empty() && args.at.is_some() {
            print::line("To search a longer period, use --since and --until.")?;
        }
        if self.current_unknown {
            print::line(
                "Current grants are not shown, and recent ones may be missing, because there is no leader.",
            )?;
        }
        if self.holds.iter().any(|hold| hold.start_estimated || hold.end_estimated) {
            print::line("~ marks an estimate: the real time may be earlier.")?;
        }
        Ok(())
    }

    /// Says why the servers could not search a complete history.
    fn print_notes_on_search(&self) -> Result<(), Failure> {
        if self.coverage.timed_out {
            print::line(
                "The search timed out, so grants may be missing. Narrow it with NAME, --prefix, --since or --at.",
            )?;
        }
        if !self.failed_servers.damaged.is_empty() {
            let servers = self.failed_servers.damaged.join(", ");
            print::line(format_args!(
                "Failed to read the history file on {servers}. See the server log."
            ))?;
        }

        if self.coverage.unreadable {
            print::line("Only recently lost and revoked grants are shown.")?;
        } else if self.coverage.only_lost {
            print::line(
                "Only lost and revoked grants are recorded. To record all grants, use `raftlock serve --history 256MiB`.",
            )?;
        }
        Ok(())
    }

    /// Says when the history starts, what is missing from it, and which servers did not respond.
    fn print_notes_on_coverage(&self) -> Result<(), Failure> {
        let Coverage { start_ms, left_out, .. } = self.coverage;
        print::line(format_args!("History starts at {}.", format_utc(start_ms)))?;
        if left_out > 0 {
            print::line(format_args!(
                "{left_out} grants were not recorded because of high load, most of them shorter than a second."
            ))?;
        }

        if !self.coverage.timed_out {
            for span in &self.coverage.gaps {
                print::line(format_args!(
                    "None of these servers has history from {} to {}.",
                    format_utc(span.from_ms),
                    format_utc(span.to_ms)
                ))?;
            }
        }

        let unreachable_servers = &self.failed_servers.unreachable;
        if !unreachable_servers.is_empty() {
            print::line(format_args!("No response from {}.", unreachable_servers.join(", ")))?;
        }
        Ok(())
    }
}

/// Requests the history from each server.
pub async fn ask_each(
    request: &HistoryRequest,
    target: &Target,
) -> Vec<(String, Result<HistoryResponse, Failure>)> {
    calls::each(target, async |channel| RaftLockClient::new(channel).history(request.clone()).await)
        .await
}

/// Describes the last hold of a lock, if a server that records all holds has one.
pub async fn describe_last_hold(name: &str, target: &Target) -> Option<String> {
    let request = HistoryRequest { resource_id: name.to_owned(), most: 1, ..Default::default() };
    let mut responses = calls::successful_responses(ask_each(&request, target).await).ok()?;
    responses.retain(|response| !response.only_lost);
    last_hold_in_words(responses)
}

/// Adds a second line if the history has a gap after that hold, which may hide a later one.
fn last_hold_in_words(responses: Vec<HistoryResponse>) -> Option<String> {
    let last = merged(&responses, 1).pop()?;
    let [_, from, to, held_for, owner, _, ending] = row(&last);
    let mut text =
        format!("Last held by {owner} for {held_for}, from {from} to {to} UTC ({ending})");

    if let Some(gap) = gaps_in_history(&most_complete(responses), span(&last).to_ms, 0).last() {
        text += &format!(
            "\nA later holder may be missing: none of these servers has history from {} to {} UTC",
            format_utc(gap.from_ms),
            format_utc(gap.to_ms)
        );
    }
    Some(text)
}

pub fn span(hold: &PastHold) -> TimeSpan {
    hold.held.unwrap_or_default()
}

/// Merges the responses, and returns the newest holds up to the limit `most`, oldest first.
pub fn merged(responses: &[HistoryResponse], most: usize) -> Vec<PastHold> {
    // If several servers report a hold, prefer the earliest end time. A server that lacks the exact
    // time reports when it learned of the end, which can only be later.
    let inaccuracy = |hold: &PastHold| (span(hold).to_ms, hold.end_estimated, hold.start_estimated);
    let mut best_reports: BTreeMap<(u64, &str, i32), &PastHold> = BTreeMap::new();
    for hold in responses.iter().flat_map(|response| &response.holds) {
        // The key includes how the hold ended, because one fencing token can have two records. A
        // holder can end its hold by marking the lock's job as done, and an operator can later
        // revoke that mark.
        let best =
            best_reports.entry((hold.fencing_token, &hold.resource_id, hold.end)).or_insert(hold);
        if inaccuracy(hold) < inaccuracy(best) {
            *best = hold;
        }
    }

    let mut holds: Vec<PastHold> = best_reports.into_values().cloned().collect();
    holds.sort_by_key(|hold| (span(hold).to_ms, hold.fencing_token));
    holds.split_off(holds.len().saturating_sub(most))
}

/// Keeps only the most complete responses, for reporting which periods the history covers. A server
/// cannot fill another server's gaps if its search timed out, or if it records only expired and
/// revoked holds (the default without `--history`).
pub fn most_complete(mut responses: Vec<HistoryResponse>) -> Vec<HistoryResponse> {
    let incompleteness =
        |response: &HistoryResponse| (response.only_lost, !response.unreadable, response.timed_out);
    let least = responses.iter().map(incompleteness).min();
    responses.retain(|response| Some(incompleteness(response)) == least);
    responses
}

/// The gaps since `since_ms`: the periods for which no server has history. Includes the first gap
/// after `until_ms`, because a hold is recorded only when it ends, and a hold that began before
/// `until_ms` may have ended in that gap.
pub fn gaps_in_history(
    responses: &[HistoryResponse],
    since_ms: i64,
    until_ms: i64,
) -> Vec<TimeSpan> {
    let gaps_of = |response: &HistoryResponse| -> Vec<TimeSpan> {
        let before_history = TimeSpan { from_ms: i64::MIN, to_ms: response.reaches_back_ms };
        std::iter::once(before_history).chain(response.gaps.iter().copied()).collect()
    };

    let history_start_ms =
        responses.iter().map(|response| response.reaches_back_ms).min().unwrap_or_default();
    let requested = TimeSpan { from_ms: since_ms.max(history_start_ms), to_ms: i64::MAX };

    // Intersect the requested period with each server's gaps.
    let mut common_gaps = vec![requested];
    for response in responses {
        let server_gaps = gaps_of(response);
        let overlaps = common_gaps.iter().flat_map(|common| {
            server_gaps.iter().map(|gap| TimeSpan {
                from_ms: common.from_ms.max(gap.from_ms),
                to_ms: common.to_ms.min(gap.to_ms),
            })
        });
        common_gaps = overlaps.filter(|span| span.from_ms < span.to_ms).collect();
    }

    common_gaps.sort_by_key(|span| span.from_ms);
    if let Some(last) = common_gaps.iter().position(|span| until_ms != 0 && span.to_ms > until_ms) {
        common_gaps.truncate(last + 1);
    }
    common_gaps
}

/// The current holders of the matching locks, up to the limit `most`.
async fn current_holds(
    args: &Args,
    most: usize,
    target: &Target,
) -> Result<Vec<PastHold>, Failure> {
    let now_ms = print::unix_ms();
    let to_hold = |name: &str, holder: LockHolder| PastHold {
        resource_id: name.to_owned(),
        owner: holder.owner,
        fencing_token: holder.fencing_token,
        held: Some(TimeSpan { from_ms: now_ms - holder.held_ms, to_ms: 0 }),
        ..Default::default()
    };
    let is_match = |holder: &LockHolder| {
        !holder.done
            && holder.owner.starts_with(&args.holder)
            && args.until_ms().is_none_or(|until| now_ms - holder.held_ms <= until)
    };

    if let Some(name) = &args.resource {
        let holders = get::holders(name, target).await?.into_iter().filter(is_match);
        return Ok(holders.take(most).map(|holder| to_hold(name, holder)).collect());
    }

    let mut request = ListLocksRequest {
        prefix: args.prefix.clone(),
        holder: args.holder.clone(),
        page_size: 1_000,
        ..Default::default()
    };
    let mut found = Vec::new();
    while found.len() < most {
        let page = list::page(&request, target).await?;
        for lock in page.locks.into_iter().filter(|lock| lock.holder_count > 0 && !lock.done) {
            let LockSummary { owner, fencing_token, held_ms, .. } = lock;
            let holders = match lock.holder_count > 1 && found.len() < most {
                true => get::holders(&lock.resource_id, target).await?,
                false => vec![LockHolder { owner, fencing_token, held_ms, ..Default::default() }],
            };
            found.extend(
                holders
                    .into_iter()
                    .filter(is_match)
                    .map(|holder| to_hold(&lock.resource_id, holder)),
            );
        }

        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }

    found.truncate(most);
    Ok(found)
}

fn row(hold: &PastHold) -> [String; 7] {
    let TimeSpan { from_ms, to_ms } = span(hold);
    let has_ended = to_ms > 0;
    let end_ms = if has_ended { to_ms } else { print::unix_ms() };
    let held_for = print::brief_ms(end_ms - from_ms);
    let time = |unix_ms, is_estimated| {
        format!("{}{}", if is_estimated { "~" } else { "" }, format_utc(unix_ms))
    };

    [
        print::name(&hold.resource_id),
        time(from_ms, hold.start_estimated),
        if has_ended { time(to_ms, hold.end_estimated) } else { "now".to_owned() },
        held_for,
        hold.owner.clone(),
        if has_ended { print::brief_ms(hold.waited_ms) } else { "-".to_owned() },
        if has_ended { ending(hold) } else { "still held".to_owned() },
    ]
}

/// How a hold ended, in words.
pub fn ending(hold: &PastHold) -> String {
    let what = if hold.done_mark { "done mark revoked" } else { "revoked" };
    match hold.end() {
        End::Released | End::Unspecified => "released".to_owned(),
        End::Done => "done".to_owned(),
        End::Expired => "lost: its lease was not renewed".to_owned(),
        End::Unheard => "lost: its owner did not confirm the grant".to_owned(),
        End::Revoked if hold.revoked_reason.is_empty() => format!("{what} by {}", hold.revoked_by),
        End::Revoked => format!("{what} by {}: {}", hold.revoked_by, hold.revoked_reason),
    }
}

/// Formats a time in UTC, omitting the date if it is today.
fn format_utc(unix_ms: i64) -> String {
    /// The end of the year 9999, after which humantime cannot format a time.
    const LATEST_MS: i64 = 253_402_300_799_999;

    let since_epoch = Duration::from_millis(unix_ms.clamp(0, LATEST_MS).cast_unsigned());
    let text =
        humantime::format_rfc3339_seconds(UNIX_EPOCH + since_epoch).to_string().replace('T', " ");
    let text = text.trim_end_matches('Z');

    let now = UNIX_EPOCH + Duration::from_millis(print::unix_ms().unsigned_abs());
    let today = humantime::format_rfc3339_seconds(now).to_string();
    text.trim_prefix(&format!("{} ", &today[..10])).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_reported_only_if_all_servers_have_it() {
        let server = |reaches_back_ms, gaps: &[(i64, i64)]| HistoryResponse {
            reaches_back_ms,
            gaps: gaps.iter().map(|&(from_ms, to_ms)| TimeSpan { from_ms, to_ms }).collect(),
            ..Default::default()
        };
        let spans = |responses: &[HistoryResponse], since| -> Vec<(i64, i64)> {
            gaps_in_history(responses, since, 0)
                .iter()
                .map(|span| (span.from_ms, span.to_ms))
                .collect()
        };
        assert_eq!(spans(&[server(10, &[(20, 30)])], 0), [(20, 30)]);
        assert_eq!(spans(&[server(10, &[(20, 30)])], 25), [(25, 30)]);
        assert_eq!(spans(&[server(10, &[(20, 30)]), server(25, &[])], 0), [(20, 25)]);
        assert_eq!(spans(&[server(10, &[(20, 30)]), server(10, &[(29, 40)])], 0), [(29, 30)]);
        assert_eq!(spans(&[server(10, &[(20, 30)]), server(10, &[])], 0), []);

        let at = |at| gaps_in_history(&[server(10, &[(20, 30), (40, 50)])], at, at);
        assert_eq!(at(25), [TimeSpan { from_ms: 25, to_ms: 30 }]);
        assert_eq!(at(35), [TimeSpan { from_ms: 40, to_ms: 50 }]);

        let forgetful = HistoryResponse { only_lost: true, ..server(10, &[]) };
        let hurried = HistoryResponse { timed_out: true, ..server(10, &[]) };
        assert_eq!(
            spans(&most_complete(vec![forgetful, hurried, server(10, &[(20, 30)])]), 0),
            [(20, 30)]
        );
    }

    #[test]
    fn the_last_hold_is_qualified_only_by_a_later_gap() {
        let is_qualified = |from_ms, to_ms| {
            let held = Some(TimeSpan { from_ms: 40, to_ms: 50 });
            let response = HistoryResponse {
                holds: vec![PastHold { held, ..Default::default() }],
                gaps: vec![TimeSpan { from_ms, to_ms }],
                ..Default::default()
            };
            last_hold_in_words(vec![response]).unwrap().contains("A later holder may be missing")
        };
        assert!(is_qualified(60, 70));
        assert!(!is_qualified(20, 30));
    }

    #[test]
    fn merging_prefers_the_most_accurate_times_over_the_first_response() {
        let server = |to_ms, start_estimated| HistoryResponse {
            holds: vec![PastHold {
                held: Some(TimeSpan { from_ms: 1, to_ms }),
                start_estimated,
                ..Default::default()
            }],
            ..Default::default()
        };
        assert_eq!(
            merged(&[server(9, false), server(5, true), server(5, false)], 10),
            server(5, false).holds
        );
    }
}
