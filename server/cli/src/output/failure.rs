//! The failures of commands, and their exit codes.

use std::error::Error;

use crate::output::durations::brief;

/// The exit code for an invalid command line, which clap uses too.
pub const USAGE: u8 = 2;

/// Why a command failed, classified by what the user can do about it. The string is the
/// complete message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub enum Failure {
    /// The command line, a setting or the request is invalid.
    Usage(String),
    /// No leader responded. Retry later, or use other servers. The message says whether the call
    /// may have been executed.
    NoLeader(String),
    /// The disk failed, or the data may be corrupt. Do not simply restart the server. The message
    /// says what to do.
    Disk(String),
    /// Authentication failed, or permission was denied. For `serve`, this server was removed from
    /// the cluster.
    NotAllowed(String),
    /// Another client holds the lock, or the caller does not hold it.
    NotAcquired(String),
    /// The lock was lost while the command was running, and the command was terminated.
    Lost(String),
    /// The command's processes may still be running, so the lock was left to expire. The user must
    /// check for those processes.
    NotReleased(String),
    /// The command of `run` was not found.
    CommandNotFound(String),
    /// The command of `run` was found and could not be started.
    CommandNotStarted(String),
    /// Anything else.
    Other(String),
}

impl Failure {
    /// The exit code, as listed in `raftlock --help`.
    pub fn exit_code(&self) -> u8 {
        match self {
            Failure::Usage(_) => USAGE,
            Failure::NoLeader(_) => 69,
            Failure::Disk(_) => 74,
            Failure::NotAcquired(_) => 75,
            Failure::Lost(_) | Failure::NotReleased(_) => 76,
            Failure::NotAllowed(_) => 77,
            Failure::CommandNotStarted(_) => 126,
            Failure::CommandNotFound(_) => 127,
            Failure::Other(_) => 1,
        }
    }
}

impl From<raftlock::Error> for Failure {
    fn from(error: raftlock::Error) -> Failure {
        use raftlock::ErrorKind;
        let text = match &error {
            raftlock::Error::WaitTimeout(timeout) => not_granted(timeout),
            raftlock::Error::Unavailable(reason) => {
                let waited = brief(reason.waited);
                let endpoints: String =
                    reason.endpoints.iter().map(|failure| format!("\n  {failure}")).collect();
                format!("could not reach a leader within {waited}{endpoints}")
            }
            raftlock::Error::Done(done) => {
                let raftlock::Done { name, owner, remaining, .. } = &**done;
                let left = brief(*remaining);
                format!(
                    "Lock not acquired: {name} was marked done by {owner}; the mark expires in {left}"
                )
            }
            other => chain(other),
        };

        match error.kind() {
            ErrorKind::InvalidArgument => Failure::Usage(text),
            ErrorKind::Unavailable => Failure::NoLeader(text),
            ErrorKind::WaitTimeout | ErrorKind::QueueFull | ErrorKind::Done => {
                Failure::NotAcquired(text)
            }
            ErrorKind::Lost => Failure::Lost(text),
            ErrorKind::PermissionDenied => Failure::NotAllowed(text),
            _ => Failure::Other(text),
        }
    }
}

fn not_granted(timeout: &raftlock::WaitTimeout) -> String {
    let mut text = format!("Lock not acquired: {}", timeout.name);
    match (&timeout.holder, timeout.remaining) {
        (Some(holder), Some(left)) => {
            text += &format!(" is held by {holder} for another {}", brief(left))
        }
        (Some(waiter), None) => text += &format!(": {waiter} is ahead in the queue"),
        (None, _) => text += &format!(" was not granted within {}", brief(timeout.waited)),
    }

    if let Some(position) = timeout.place {
        text += &format!("; your queue position was {position}");
    }
    for failure in &timeout.unreachable {
        text += &format!("\n  {failure}");
    }
    text
}

/// Formats an error and its causes on one line, skipping any cause whose text is already included.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let why = error.to_string();
        if !text.contains(&why) {
            text = format!("{text}: {why}");
        }
        cause = error.source();
    }
    text
}
