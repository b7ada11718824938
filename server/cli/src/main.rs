//! The `raftlock` binary: the server and the command-line client.
//!
//! Each directory uses only those below it:
//!
//! - `commands`: one file or directory per subcommand.
//! - `rpc`: unary calls to the cluster.
//! - `args`: shared flags, environment variables and value parsers.
//! - `os`: signals, temporary directories and the runtime.
//! - `output`: stdout, stderr, logging and exit codes.
//!
//! Only `main` exits the process. All other functions return their result.
//!
//! The Windows build omits the commands that depend on Unix.

#![cfg_attr(
    windows,
    allow(dead_code, reason = "some functions are for commands that Windows does not have")
)]

mod args;
mod commands;
#[cfg(test)]
mod manual_commands;
#[cfg(test)]
mod manual_reference;
mod os;
mod output;
#[cfg(test)]
mod released;
mod rpc;

use std::process::ExitCode;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use args::target::{self, Target};
use args::{env, foreign_flags, one_dash};
use commands::auth::{cert, token};
use commands::cluster::{health, limits, log_level, members, status, teams, transfer_leader};
use commands::locks::{get, history, list, lock, renew, revoke, unlock, watch, why};
use commands::recovery::{backup, restore};
use commands::serve::{self, check};
#[cfg(unix)]
use commands::{
    bench,
    run::{self, elect, once},
};
use commands::{completions, dashboard, demo, help, hold, redis};
use os::runtime::block_on;
use os::signals;
use output::failure::{self, Failure};
use output::logging::{self, LogFormat};
use output::{print, stderr};

const AFTER_HELP: &str = "\
Exit codes:
  0   success
  1   any other error
  2   invalid command line
  69  cluster unavailable
  74  the server's disk or data failed
  75  lock not acquired, or not held by you
  76  lock lost while the command was running
  77  authentication failed or permission denied

Run `raftlock COMMAND --help` for a command's options and examples.";

/// RaftLock, a distributed lock service: the server and its command-line client.
#[derive(Debug, Parser)]
#[command(
    name = "raftlock",
    version,
    arg_required_else_help = true,
    args_override_self = true,
    after_help = AFTER_HELP
)]
struct Cli {
    #[command(flatten)]
    target: Target,
    #[command(subcommand)]
    command: Subcommands,
}

#[derive(Debug, Subcommand)]
enum Subcommands {
    Serve(Box<serve::Args>),
    Demo(demo::Args),
    #[cfg(unix)]
    Bench(bench::Args),
    Lock(lock::Args),
    Unlock(unlock::Args),
    Renew(renew::Args),
    #[cfg(unix)]
    Run(run::Args),
    #[cfg(unix)]
    Once(once::Args),
    #[cfg(unix)]
    Elect(elect::Args),
    Hold(hold::Args),
    Revoke(revoke::Args),
    Get(get::Args),
    Watch(watch::Args),
    Why(why::Args),
    List(list::Args),
    History(history::Args),
    Teams(teams::Args),
    Status(status::Args),
    Members(members::Args),
    Limits(limits::Args),
    TransferLeader(transfer_leader::Args),
    LogLevel(log_level::Args),
    Health(health::Args),
    Backup(backup::Args),
    Restore(restore::Args),
    Dashboard(dashboard::Args),
    Redis(redis::Args),
    Cert(cert::Args),
    Token(token::Args),
    Check(check::Args),
    Completions(completions::Args),
}

fn main() -> ExitCode {
    abort_on_panic();
    tune_malloc();

    let mut command = program();
    let line = one_dash::with_two_dashes(&command, std::env::args_os());
    let parsed = command.try_get_matches_from_mut(&line).or_else(|error| match error.kind() {
        clap::error::ErrorKind::ArgumentConflict => env::parse_with_overrides(program(), &line),
        _ => Err(error),
    });
    let matches = match parsed {
        Ok(matches) => matches,
        Err(mut shown) => {
            foreign_flags::explain(&mut shown, &command, &line);
            return show(shown);
        }
    };
    let cli = match Cli::from_arg_matches(&matches) {
        Ok(cli) => cli,
        Err(shown) => return show(shown),
    };

    let target = cli.target.settled(&matches);
    let code = execute(cli.command, target).unwrap_or_else(|failure| {
        stderr::flush(); // Make room in the stderr queue for the error message.
        let text = env::with_source(&failure.to_string(), env::source);
        print::aside(format_args!("error: {text}"));
        ExitCode::from(failure.exit_code())
    });

    stderr::flush();
    #[cfg(unix)]
    run::ctrl_c::pass_on(code);
    code
}

/// The command-line parser.
fn program() -> clap::Command {
    help::with_groups(env::with_variables(target::hidden_from_serve(Cli::command())))
}

/// The process aborts at most this long after a panic, even if writing the message to
/// stderr blocks.
const PANIC_MESSAGE_LIMIT: Duration = Duration::from_secs(1);

/// Aborts the process when a thread panics. tokio would stop only the task that panicked, and a
/// server with a broken invariant would keep running.
fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let _ = std::thread::Builder::new().spawn(|| {
            std::thread::sleep(PANIC_MESSAGE_LIMIT);
            std::process::abort();
        });
        stderr::flush();
        default_hook(panic);
        std::process::abort();
    }));
}

/// How many free bytes glibc keeps at the top of the heap. With the default of 128 KiB, a server
/// would return memory to the kernel after each batch of requests, and fault it back in for
/// the next.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const TRIM_THRESHOLD: libc::c_int = 8 * 1024 * 1024;

/// Blocks of at least this size get a mapping of their own, and go back to the kernel when they
/// are freed.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const MMAP_THRESHOLD: libc::c_int = 2 * 1024 * 1024;

/// Sets glibc's allocator thresholds. Call this before other threads start.
fn tune_malloc() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: sets two parameters of glibc's allocator, which ignores invalid values.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD);
    }
}

/// Prints the help, the version or a usage error.
fn show(mut shown: clap::Error) -> ExitCode {
    env::explain(&mut shown);
    let text = shown.render().to_string();
    let safe = print::without_tokens(&text);

    if safe == text {
        // Nothing can be done if this cannot be printed.
        let _ = shown.print();
    } else {
        print::aside(safe.trim_end());
        stderr::flush();
    }
    ExitCode::from(u8::try_from(shown.exit_code()).unwrap_or(failure::USAGE))
}

fn execute(command: Subcommands, target: Result<Target, Failure>) -> Result<ExitCode, Failure> {
    match command {
        // `serve`, `cert`, `token`, `check` and `completions` call no server, so they ignore
        // invalid endpoints in the environment.
        Subcommands::Serve(_) if target.as_ref().is_ok_and(|target| target.is_named) => {
            let text = "--host, --port and --endpoints are client options; to set the address of `serve`, use --listen ADDRESS:PORT";
            Err(Failure::Usage(text.to_owned()))
        }
        Subcommands::Serve(args) => done(serve::execute(*args, &env::unknown(&Cli::command()))),
        Subcommands::Cert(args) => done(cert::execute(args)),
        Subcommands::Token(args) => done(token::execute(&args)),
        Subcommands::Check(args) => done(check::execute(args)),
        Subcommands::Completions(args) => done(completions::execute(args)),
        Subcommands::Demo(args) => done(demo::execute(args)),
        #[cfg(unix)]
        Subcommands::Bench(args) => done(bench::execute(args, target)),
        // These three fork, which must happen before any thread starts.
        #[cfg(unix)]
        Subcommands::Run(args) => run::execute(args, target?),
        #[cfg(unix)]
        Subcommands::Once(args) => once::execute(args, target?),
        #[cfg(unix)]
        Subcommands::Elect(args) => elect::execute(args, target?),
        Subcommands::Hold(args) => {
            logging::start(logging::HOLDER_FILTER, LogFormat::Text)?;
            done(block_on(hold::execute(args, &target?)))
        }
        Subcommands::Redis(args) => {
            logging::start("warn", LogFormat::Text)?;
            done(block_on(redis::execute(args, target?)))
        }
        Subcommands::Lock(args) => {
            run_with_target(target, async |target| lock::execute(args, target).await)
        }
        Subcommands::Unlock(args) => {
            run_with_target(target, async |target| unlock::execute(args, target).await)
        }
        Subcommands::Renew(args) => {
            run_with_target(target, async |target| renew::execute(args, target).await)
        }
        Subcommands::Revoke(args) => {
            run_with_target(target, async |target| revoke::execute(args, target).await)
        }
        Subcommands::Get(args) => {
            run_with_target(target, async |target| get::execute(args, target).await)
        }
        Subcommands::Watch(args) => {
            run_with_target(target, async |target| watch::execute(args, target).await)
        }
        Subcommands::Why(args) => {
            run_with_target(target, async |target| why::execute(args, target).await)
        }
        Subcommands::List(args) => run_client(async || list::execute(args, target).await),
        Subcommands::History(args) => {
            run_with_target(target, async |target| history::execute(args, target).await)
        }
        Subcommands::Teams(args) => {
            run_with_target(target, async |target| teams::execute(args, target).await)
        }
        Subcommands::Status(args) => {
            run_with_target(target, async |target| status::execute(args, target).await)
        }
        Subcommands::Members(args) => {
            run_with_target(target, async |target| members::execute(args, target).await)
        }
        Subcommands::Limits(args) => {
            run_with_target(target, async |target| limits::execute(args, target).await)
        }
        Subcommands::LogLevel(args) => {
            run_with_target(target, async |target| log_level::execute(args, target).await)
        }
        Subcommands::TransferLeader(args) => {
            run_with_target(target, async |target| transfer_leader::execute(args, target).await)
        }
        Subcommands::Health(args) => {
            run_with_target(target, async |target| health::execute(args, target).await)
        }
        Subcommands::Backup(args) => run_client(async || backup::execute(args, target).await),
        Subcommands::Restore(args) => {
            run_with_target(target, async |target| restore::execute(args, target).await)
        }
        Subcommands::Dashboard(args) => {
            run_with_target(target, async |target| dashboard::execute(args, target).await)
        }
    }
}

/// Runs a client command that needs valid endpoints.
fn run_with_target(
    target: Result<Target, Failure>,
    command: impl AsyncFnOnce(&Target) -> Result<(), Failure>,
) -> Result<ExitCode, Failure> {
    run_client(async || command(&target?).await)
}

/// Runs a client command with the default signal handling and logging.
fn run_client(command: impl AsyncFnOnce() -> Result<(), Failure>) -> Result<ExitCode, Failure> {
    signals::end_on_signals();
    logging::start("warn", LogFormat::Text)?;
    done(block_on(command()))
}

fn done(outcome: Result<(), Failure>) -> Result<ExitCode, Failure> {
    outcome.map(|()| ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    // Only the end-to-end tests use this crate. A plain `cargo test` does not build them, and would
    // report it as unused.
    use raftlock_faults as _;

    use super::*;

    #[test]
    fn the_clap_definition_is_valid_and_every_flag_has_a_variable() {
        let command = env::with_variables(Cli::command());
        for command in std::iter::once(&command).chain(command.get_subcommands()) {
            for flag in command.get_arguments().filter(|arg| arg.get_long().is_some()) {
                let name = flag.get_env().and_then(|name| name.to_str());
                let has_variable = name.is_some_and(|name| name.starts_with("RAFTLOCK_"));
                assert_eq!(has_variable, !env::is_flag_only(command.get_name(), flag), "{flag:?}");
            }
        }
        command.debug_assert();
    }
}
