//! Formats the lock table's outputs as text, for comparison with the expected output of the golden
//! scripts in `tests/scripts`.

use std::collections::BTreeMap;

use lock_table::*;

/// If a batch has more output lines than this, the script shows only how many there are of
/// each kind.
const LINES_MAX: usize = 12;

/// Formats one output, such as `a: granted token=1`. Omits default values: ticket 1, queue position
/// 1, and a full lease.
pub fn output(
    output: &Output,
    commands: &[String],
    sessions: &BTreeMap<SessionId, String>,
    ttl: &dyn Fn(SessionId) -> Option<u64>,
) -> String {
    let name = |session: &SessionId| {
        sessions.get(session).cloned().unwrap_or(format!("session {session}"))
    };
    let who = |session: &SessionId, ticket: &Ticket| match ticket.get() {
        1 => name(session),
        ticket => format!("{}/{ticket}", name(session)),
    };
    let grant = |session: &SessionId, ticket: &Ticket, token: &Token, remaining_ms: &u64| {
        let left = match ttl(*session) {
            Some(ttl) if ttl == *remaining_ms => String::new(),
            _ => format!(" left={}", seconds(*remaining_ms)),
        };
        format!("{}: granted token={token}{left}", who(session, ticket))
    };
    let versioned = |line: String, version: &LeaseVersion| match *version {
        LeaseVersion::NONE => line,
        version => format!("{line} version={version}"),
    };
    match output {
        Output::Outcome { command, outcome } => {
            let label = commands.get(*command).map_or("", |label| label.as_str());
            match outcome {
                Outcome::Configured => format!("{label}: configured"),
                Outcome::AlreadyConfigured => format!("{label}: already configured"),
                Outcome::Opened { session, number } => {
                    format!("{label}: opened session={session} number={number}")
                }
                Outcome::Closed { .. } => format!("{label}: closed"),
                Outcome::TokenFloorRaised { floor } => format!("{label}: tokens are above {floor}"),
                Outcome::Granted { session, ticket, token, remaining_ms, version } => {
                    versioned(grant(session, ticket, token, remaining_ms), version)
                }
                Outcome::Queued { session, ticket, place: 1 } => {
                    format!("{}: queued", who(session, ticket))
                }
                Outcome::Queued { session, ticket, place } => {
                    format!("{}: queued position={place}", who(session, ticket))
                }
                Outcome::Refused { session, ticket, contention: why } => {
                    format!("{}: denied, {}", who(session, ticket), contention(why))
                }
                Outcome::Finished { session, ticket, how } => {
                    format!("{}: finished, {}", who(session, ticket), finished(*how))
                }
                Outcome::NotHolder { session, ticket, holder } => {
                    let holder = match holder {
                        Some((owner, token)) => format!(", {owner} has token={token}"),
                        None => String::new(),
                    };
                    format!("{}: not holder{holder}", who(session, ticket))
                }
                Outcome::AlreadyHeld { token, remaining_ms, version } => versioned(
                    format!("{label}: already held token={token} left={}", seconds(*remaining_ms)),
                    version,
                ),
                Outcome::UnaryRefused { contention: why } => {
                    format!("{label}: denied, {}", contention(why))
                }
                Outcome::Annotated { token } => format!("{label}: annotated token={token}"),
                Outcome::Unlocked { token } => format!("{label}: unlocked token={token}"),
                Outcome::Renewed { token, remaining_ms, version } => versioned(
                    format!("{label}: renewed token={token} left={}", seconds(*remaining_ms)),
                    version,
                ),
                Outcome::UnaryNotHolder { holder: None } => format!("{label}: not holder"),
                Outcome::UnaryNotHolder { holder: Some(holder) } => {
                    format!("{label}: not holder, {}", contention(holder))
                }
                Outcome::Revoked(hold) => format!("{label}: {}", revoked(hold)),
                Outcome::Rejected(rejection) => format!("{label}: rejected, {rejection}"),
                Outcome::SessionUnknown { .. } => format!("{label}: session unknown"),
            }
        }
        Output::Event(event) => match event {
            Event::Renewed { session, number } => {
                format!("{}: renewed number={number}", name(session))
            }
            Event::RenewalUnknown { session } => format!("{}: session unknown", name(session)),
            Event::RenewalRejected { session, rejection } => {
                format!("{}: not renewed, {rejection}", name(session))
            }
            Event::Granted { session, ticket, token, remaining_ms, renewal, .. } => {
                let pending = if renewal.is_some() { " pending confirmation" } else { "" };
                grant(session, ticket, token, remaining_ms) + pending
            }
            Event::WaitEnded { session, ticket, place, contention: why } => {
                let why =
                    why.as_ref().map_or(String::new(), |why| format!(", {}", contention(why)));
                format!("{}: wait ended at position={place}{why}", who(session, ticket))
            }
            Event::Revoked(hold) => {
                format!("{}: {}", who(&hold.session, &hold.ticket), revoked(hold))
            }
            Event::TakenBack { session, ticket, how: ReleaseCause::Revoked } => {
                format!("{}: ended by revocation", who(session, ticket))
            }
            Event::TakenBack { session, ticket, .. } => {
                format!("{}: not confirmed in time", who(session, ticket))
            }
            Event::SessionEnded { session, cause: EndCause::Expired } => {
                format!("{}: expired", name(session))
            }
            Event::SessionEnded { session, cause: EndCause::Closed } => {
                format!("{}: session ended", name(session))
            }
            Event::SessionEnded { session, cause: EndCause::Revoked } => {
                format!("{}: ended by revocation", name(session))
            }
            Event::SessionEnded { cause: EndCause::Reopened, .. } => "done mark removed".to_owned(),
        },
    }
}

/// Replaces more than [`LINES_MAX`] lines with a count of each kind.
pub fn shortened(lines: Vec<String>) -> Vec<String> {
    if lines.len() <= LINES_MAX {
        return lines;
    }
    let mut counts = BTreeMap::new();
    for line in lines {
        let what = line.split_once(": ").map_or(line.as_str(), |(_, what)| what);
        let kind = what.split_once([' ', ',']).map_or(what, |(kind, _)| kind).to_owned();
        *counts.entry(kind).or_insert(0) += 1;
    }
    counts.into_iter().map(|(kind, count)| format!("{count} times: {kind}")).collect()
}

pub fn lock(view: &LockView) -> Vec<String> {
    let mut lines = vec![format!("{} holders, {} waiting", view.holder_count, view.queue_length)];
    for holder in &view.holders {
        lines.push(format!("- {}{}", held(holder), note(&holder.metadata)));
    }
    for waiter in &view.waiters {
        let waiting = seconds(waiter.waiting_ms);
        lines.push(format!(
            "- {} waits at position={} for {waiting}{}",
            waiter.owner,
            waiter.place,
            mode(waiter.mode)
        ));
    }
    lines
}

pub fn list(locks: &[LockLine]) -> Vec<String> {
    let line = |lock: &LockLine| {
        let holder = lock.holder.as_ref().map_or(format!("free{}", mode(lock.mode)), held);
        format!(
            "- {}: {holder}, {} holders, {} waiting",
            lock.name, lock.holder_count, lock.queue_length
        )
    };
    if locks.is_empty() { vec!["no locks".to_owned()] } else { locks.iter().map(line).collect() }
}

pub fn resumed(label: &str, view: Option<SessionView>) -> String {
    let Some(view) = view else {
        return format!("{label}: cannot resume");
    };
    let list = |items: Vec<String>| {
        if items.is_empty() { "none".to_owned() } else { items.join(" ") }
    };
    let held = view.held.iter().map(|(ticket, token)| format!("{ticket}:token={token}")).collect();
    let queued = view
        .queued
        .iter()
        .map(|(ticket, position)| format!("{ticket}:position={position}"))
        .collect();
    let finished = view.finished.iter().map(ToString::to_string).collect();
    let revoked = view
        .revoked
        .iter()
        .map(|hold| format!(" ({} revoked{})", hold.ticket, by(&hold.revocation)));
    let revoked: String = revoked.collect();
    format!(
        "{label}: resumed, held {}{revoked}, queued {}, finished {}, acked={} number={}",
        list(held),
        list(queued),
        list(finished),
        view.acked,
        view.number
    )
}

pub fn counts(table: &LockTable) -> String {
    let TableCounts { locks, held, sessions, waiters, done } = table.counts();
    format!(
        "{locks} locks, {held} held, {sessions} sessions, {waiters} waiting{}, now={}, token={}{}{}",
        if done > 0 { format!(", {done} done") } else { String::new() },
        seconds(table.now().get()),
        table.last_token(),
        if table.more_due() { ", more expirations pending" } else { "" },
        if sessions == 0 && table.needs_time() { ", request IDs retained" } else { "" }
    )
}

fn held(holder: &HolderView) -> String {
    let left = seconds(holder.remaining_ms);
    let is_done = if holder.is_done { " done" } else { "" };
    let revoked = holder
        .revocation
        .as_ref()
        .map_or(String::new(), |revoked| format!(" revoked{}", by(revoked)));
    format!(
        "{} token={} left={left}{}{is_done}{revoked}",
        holder.owner,
        holder.token,
        mode(holder.mode)
    )
}

fn revoked(hold: &RevokedHold) -> String {
    let RevokedHold { name, owner, token, ends_in_ms, revocation, .. } = hold;
    format!(
        "{owner} must release {name} token={token} in {}{}",
        seconds(*ends_in_ms),
        by(revocation)
    )
}

fn by(revocation: &RevocationCause) -> String {
    let reason = revocation.reason.as_ref().map_or(String::new(), |reason| format!(": {reason}"));
    format!(" by {}{reason}", revocation.by)
}

fn contention(why: &Contention) -> String {
    let by = match why.kind {
        ContentionKind::Held => format!("{} is held by {}", why.name, why.owner),
        ContentionKind::QueuedBehind => format!("{} has earlier waiter {}", why.name, why.owner),
        ContentionKind::Done => {
            format!("{} was marked done by {}{}", why.name, why.owner, note(&why.metadata))
        }
    };
    let token = why.token.map_or(String::new(), |token| format!(" token={token}"));
    let left = seconds(why.remaining_ms);
    let last_run = match why.last_run_ms {
        0 => String::new(),
        ms => format!(" last_run={}", seconds(ms)),
    };
    format!(
        "{by}{token} left={left}{last_run}, {} holders, {} waiting",
        why.holder_count, why.queue_length
    )
}

fn finished(how: ReleaseCause) -> &'static str {
    match how {
        ReleaseCause::Released => "released",
        ReleaseCause::Cancelled => "canceled",
        ReleaseCause::WaitEnded => "wait ended",
        ReleaseCause::Refused => "denied",
        ReleaseCause::Unconfirmed => "grant not confirmed",
        ReleaseCause::Revoked => "revoked",
        ReleaseCause::Forgotten => "forgotten",
    }
}

fn mode(mode: LockMode) -> String {
    match mode {
        LockMode::Exclusive => String::new(),
        LockMode::Shared => " shared".to_owned(),
        LockMode::Permits { permits, capacity } => format!(" permits={permits}/{capacity}"),
    }
}

fn note(metadata: &Metadata) -> String {
    metadata.iter().map(|(key, value)| format!(" {key}={value:?}")).collect()
}

fn seconds(ms: u64) -> String {
    match ms % 1000 {
        0 => format!("{}s", ms / 1000),
        _ => format!("{}s", ms as f64 / 1000.0),
    }
}
