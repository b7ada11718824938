//! `raftlock watch NAME`: prints a lock's state each time it changes.

use std::pin::pin;
use std::time::Duration;

use raftlock::LockInfo;
use serde_json::{Value, json};

use crate::args::target::Target;
use crate::output::durations::brief_spelled;
use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "\
Examples:
  # Follow a leader election
  raftlock watch scheduler
  # Watch all locks with a prefix, as JSON lines
  raftlock watch --prefix jobs/ --json";

/// Print a lock's state every time it changes.
///
/// Prints the current state, then one line per change, until you press Ctrl-C. Use it to follow a
/// leader election, for example.
///
/// Short-lived states may be skipped. A new fencing token tells you that the lock was acquired
/// again in between.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Lock name.
    #[arg(value_name = "NAME", required_unless_present = "prefix")]
    resource: Option<String>,
    /// Watch all locks whose names start with PREFIX. An empty prefix matches every lock.
    #[arg(long, value_name = "PREFIX", conflicts_with = "resource")]
    prefix: Option<String>,
    /// Print each state as a line of JSON.
    #[arg(long)]
    json: bool,
}

pub async fn execute(args: Args, target: &Target) -> Result<(), Failure> {
    let client = target.client().connect().await?;
    let mut watch = match args.resource {
        Some(name) => client.watch(name),
        None => client.watch_all(args.prefix.unwrap_or_default()),
    };

    let mut reader_leaves = pin!(print::reader_leaves());
    loop {
        let lock = tokio::select! {
            lock = watch.next() => lock?,
            () = &mut reader_leaves => return Ok(()),
        };

        let now = print::in_utc(Duration::ZERO);
        let reader = match args.json {
            true => print::one_of_many(as_json(&lock, &now))?,
            false => print::one_of_many(format_args!(
                "{now} {}  {}",
                print::name(&lock.name),
                in_words(&lock)
            ))?,
        };
        if reader == print::Reader::HasLeft {
            return Ok(());
        }
    }
}

/// Describes a lock's state in one line. The format must not change, because scripts parse it.
fn in_words(lock: &LockInfo) -> String {
    let mut words = match (lock.holders.last(), lock.holder_count) {
        (None, _) => "free".to_owned(),
        (Some(done), _) if done.done => {
            format!("done by {}, closed for {} more", done.owner, brief_spelled(done.remaining))
        }
        (Some(holder), 1) => format!("held by {}, token {}", holder.owner, holder.token),
        (Some(newest), count) => {
            format!("{count} holders, the newest is {}, token {}", newest.owner, newest.token)
        }
    };

    if let Some(newest) = lock.holders.last() {
        for (key, value) in &newest.metadata {
            words += &format!(", {key}={value}");
        }
        if let Some(revocation) = &newest.revocation {
            words += &format!(", revoked by {revocation}");
        }
    }
    if lock.queue_length > 0 {
        words += &format!(", {} waiting", lock.queue_length);
    }
    words
}

fn as_json(lock: &LockInfo, now: &str) -> Value {
    let holders = lock.holders.iter().map(|holder| {
        json!({
            "owner": holder.owner,
            "fencing_token": holder.token.get(),
            "metadata": holder.metadata,
            "done": holder.done,
            "revoked_by": holder.revocation.as_ref().map_or("", |revocation| &revocation.by),
        })
    });

    json!({
        "time": now,
        "name": lock.name,
        "free": lock.is_free(),
        "holder_count": lock.holder_count,
        "queue_length": lock.queue_length,
        "holders": holders.collect::<Vec<_>>(),
    })
}
