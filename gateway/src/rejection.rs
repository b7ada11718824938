//! The errors that a Redis client can get. The first word of each is its code.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// How much of a client's own text an error quotes.
const QUOTED_CHARS_MAX: usize = 200;

/// The maximum number of rejections logged per [`LOG_PERIOD`]: enough to show each problem of an
/// application that has just migrated from Redis.
const LOG_LINES_MAX: u32 = 10;
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// Why a command failed.
///
/// The code `ERR` is only for unknown commands and for what Redis rejects too, because applications
/// can miss it. The PHP client phpredis returns `false` for `ERR` instead of throwing, and Laravel
/// takes that to mean "someone else holds the lock".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    /// Redis would reject the command with the same message.
    #[error("ERR {0}")]
    Malformed(String),
    #[error(
        "ERR unknown command '{0}': this is RaftLock, which stores only locks; send other commands to Redis"
    )]
    UnknownCommand(String),
    /// Redis would execute the command, but it is not a lock operation.
    #[error("NOTALOCK {0}")]
    NotALock(String),
    /// The command exceeds a limit or a quota, or was delayed for too long to be executed safely.
    #[error("REFUSED {0}")]
    Refused(String),
    /// The cluster rejects a `Lock` call because an `Unlock` has canceled its claim.
    #[error("REFUSED {0}")]
    Canceled(String),
    /// Redis Cluster has the same code, so some clients retry by themselves.
    #[error("TRYAGAIN the gateway or the cluster is overloaded; retry after a pause")]
    Overloaded,
    #[error("NOAUTH {0}")]
    NoAuth(String),
    #[error("NOPERM {0}")]
    NoPerm(String),
    #[error("NOLEADER {0}")]
    NoLeader(String),
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    NoScript,
    #[error("NOPROTO unsupported protocol version")]
    NoProto,
}

impl Rejection {
    pub fn syntax() -> Rejection {
        Rejection::Malformed("syntax error".to_owned())
    }

    pub fn hung_up() -> Rejection {
        Rejection::Refused(
            "the client closed the connection, so its acquire was canceled".to_owned(),
        )
    }

    pub fn unknown_subcommand(subcommand: &str) -> Rejection {
        Rejection::Malformed(format!(
            "unknown subcommand or wrong number of arguments for '{subcommand}'"
        ))
    }

    pub fn arity(command: &str) -> Rejection {
        Rejection::Malformed(format!("wrong number of arguments for '{command}' command"))
    }
}

/// The start of a client's text, on one line.
pub fn quoted(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text[..text.len().min(4 * QUOTED_CHARS_MAX)]);
    text.chars().take(QUOTED_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Logs rejections for the operator. Applications may never see them, because Redlock libraries
/// report every error as "the lock is taken".
#[derive(Default)]
pub struct RejectionLog(Mutex<LogPeriod>);

#[derive(Default)]
struct LogPeriod {
    end: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl RejectionLog {
    pub fn note(&self, client: &str, rejection: &Rejection) {
        // Libraries cause these errors routinely, when they probe for features or cached scripts.
        let is_probe =
            matches!(rejection, Rejection::Malformed(why) if why.starts_with("unknown subcommand"));
        if is_probe || *rejection == Rejection::NoScript {
            return;
        }

        let mut period = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if period.end.is_none_or(|end| end <= now) {
            period.end = Some(now + LOG_PERIOD);
            period.logged = 0;
        }
        if period.logged == LOG_LINES_MAX {
            period.suppressed += 1;
            return;
        }

        period.logged += 1;
        let suppressed = Some(std::mem::take(&mut period.suppressed)).filter(|count| *count > 0);
        tracing::warn!(client, error = %rejection, suppressed, "rejected a Redis command");
    }
}
