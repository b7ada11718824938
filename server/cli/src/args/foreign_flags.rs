//! Suggests the RaftLock equivalent when a command line uses a command or flag of another tool,
//! such as flock, Consul or etcd.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Replaces clap's suggestion, which is based on spelling, if the unexpected argument in `error`
/// belongs to another tool.
pub fn explain(error: &mut clap::Error, program: &Command, line: &[OsString]) {
    let unknown = error.get(ContextKind::InvalidArg).or(error.get(ContextKind::InvalidSubcommand));
    let Some(ContextValue::String(argument)) = unknown else { return };

    let command = line.iter().skip(1).find_map(|word| program.find_subcommand(word));
    let tip = equivalent(command.map_or("", Command::get_name), argument);
    if let Some(tip) = tip
        && matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
    {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
}

fn equivalent(command: &str, argument: &str) -> Option<&'static str> {
    // Strip the dashes, and an attached value as in `-w10`.
    let flag = argument
        .strip_prefix('-')
        .map(|flag| flag.trim_start_matches('-').trim_end_matches(char::is_numeric));
    Some(match (command, flag) {
        ("", None) if argument == "acquire" => {
            "use `raftlock lock NAME`, or `raftlock run NAME -- CMD`"
        }
        ("", None) if argument == "release" => "use `raftlock unlock NAME`",
        ("", None) if argument == "version" => {
            "use `raftlock --version`, or `raftlock status` for the servers' versions"
        }
        ("", None) if argument == "snapshot" => {
            "`raftlock backup FILE` saves the done marks and limits; held locks are never backed up"
        }
        ("members", None) if argument == "list" => "use `raftlock members` without a subcommand",
        ("members", None) if argument == "add" => {
            "a new server joins by itself: start it with `raftlock serve --seeds HOST:PORT`"
        }
        ("unlock", Some("force" | "f")) => {
            "to free another client's lock, use `raftlock revoke NAME`"
        }
        ("serve", Some("join" | "retry-join")) => {
            "use `--seeds HOST:PORT`, with the peer address of any member"
        }
        ("lock", None | Some("c" | "command" | "shell")) => {
            "to run a command under a lock, use `raftlock run NAME -- CMD`"
        }
        ("run" | "lock", Some("n")) => {
            "use `--wait 0` to fail if the lock is held (flock -n), or `--permits 1/N` to allow N holders (consul lock -n)"
        }
        ("run" | "lock" | "once", Some("n" | "nb" | "nonblock")) => {
            "use `--wait 0` to fail if the lock is held"
        }
        ("run" | "lock" | "once", Some("w" | "timeout" | "try")) => {
            "use `--wait TIME` to limit the wait for the lock"
        }
        ("run" | "lock", Some("s")) => "use `--shared` for a shared lock",
        ("run" | "lock" | "once" | "elect", Some("x" | "e" | "exclusive")) => {
            "locks are exclusive by default"
        }
        ("run" | "once" | "elect", Some("c" | "command" | "shell")) => {
            "to run a shell command, use `-- sh -c 'COMMAND'`"
        }
        ("run", Some("E")) => {
            "use `--conflict-exit-code N` to exit with N instead of 75 if the lock is held"
        }
        ("run", Some("child-exit-code")) => {
            "`run` passes through the command's exit code by default"
        }
        ("elect", Some("n")) => "use `--permits 1/N` to elect N leaders",
        ("elect", Some("shared" | "s")) => {
            "shared holders do not exclude each other; use `--permits 1/N` to elect N leaders"
        }
        ("once", Some("shared" | "s" | "permits")) => {
            "only an exclusive lock can be marked done; to limit concurrency instead, use `raftlock run --permits 1/N`"
        }
        _ => return None,
    })
}
