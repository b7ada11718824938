//! Tests that the previous release's commands, flags, defaults and exit codes still work, because
//! users' scripts depend on them. The test describes the current command line as one fact per line.
//! That list must contain every recorded line; see `tests/harness/src/released.rs`.

use clap::{Arg, ArgAction, Command, CommandFactory};
use raftlock_harness::released::keeps;
use raftlock_server::config::Config;

use crate::Cli;
use crate::args::env;
use crate::output::failure::Failure;

#[test]
fn the_command_line_is_backward_compatible() {
    let mut command = env::with_variables(Cli::command());
    command.build();
    let mut lines = of_command(&command);
    lines.extend(
        EXIT_CODES.map(|(why, failure)| {
            format!("exit code {}: {why}", failure(String::new()).exit_code())
        }),
    );
    // The defaults of `serve` are in `Config`, not in the parser.
    let mut config = Config::new("NAME", "FOLDER");
    config.voters = config.default_voters();
    lines.extend(format!("{config:#?}").lines().map(|line| format!("serve: {}", line.trim())));
    lines.push(format!("run, once and elect: the TTL is, by default, {:?}", raftlock::DEFAULT_TTL));
    keeps("command-line", lines);
}

type Fails = fn(String) -> Failure;

const EXIT_CODES: [(&str, Fails); 10] = [
    ("wrong command line", Failure::Usage),
    ("no leader answered", Failure::NoLeader),
    ("the disk failed, or the data may be wrong", Failure::Disk),
    ("not allowed", Failure::NotAllowed),
    ("not acquired, or not held", Failure::NotAcquired),
    ("lost while the command ran", Failure::Lost),
    ("processes of the command may still run", Failure::NotReleased),
    ("the command was not found", Failure::CommandNotFound),
    ("the command could not be started", Failure::CommandNotStarted),
    ("anything else", Failure::Other),
];

/// Describes a command, its arguments and its subcommands, one fact per line.
fn of_command(command: &Command) -> Vec<String> {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let mut lines = vec![name.to_owned()];
    lines.extend(command.get_all_aliases().map(|alias| format!("{name} is also {alias}")));
    // Global flags are listed only for the top-level command.
    let own = command.get_arguments().filter(|arg| !arg.is_global_set() || !name.contains(' '));
    lines.extend(own.flat_map(|arg| of_argument(name, arg)));
    lines.extend(command.get_subcommands().flat_map(of_command));
    lines
}

fn of_argument(command: &str, arg: &Arg) -> Vec<String> {
    let name = match arg.get_long() {
        Some(long) => format!("{command} --{long}"),
        None => format!("{command} {}", arg.get_id().as_str().to_uppercase()),
    };
    let defaults: Vec<_> =
        arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let mut lines = match &defaults[..] {
        [] => vec![format!("{name} has no default")],
        defaults => vec![format!("{name} is, by default, {}", defaults.join(" "))],
    };
    let mut says = |what: String| lines.push(format!("{name} {what}"));

    let values = arg.get_num_args().expect("the command is built");
    for (is_so, what) in [
        (!arg.is_required_set(), "can be left out"),
        (values.min_values() == 0, "needs no value"),
        (values.max_values() > 0, "takes a value"),
        (values.max_values() > 1, "takes several values"),
        (matches!(arg.get_action(), ArgAction::Append), "adds up"),
        (arg.is_global_set(), "can follow the command"),
    ] {
        if is_so {
            says(what.to_owned());
        }
    }
    if let Some(variable) = arg.get_env() {
        says(format!("is also ${}", variable.display()));
    }
    for short in arg.get_short_and_visible_aliases().iter().flatten() {
        says(format!("is also -{short}"));
    }
    for alias in arg.get_all_aliases().iter().flatten() {
        says(format!("is also --{alias}"));
    }
    for value in arg.get_possible_values() {
        says(format!("can be {}", value.get_name()));
    }
    if let Some(value) = default_in_help(arg) {
        says(format!("says that its default is {value}"));
    }
    lines
}

/// Extracts the default from the help text. clap does not know the defaults that our code applies
/// after parsing. Returns only a literal value, meaning a single word that the argument accepts. A
/// description, such as "the host name", may be reworded.
fn default_in_help(arg: &Arg) -> Option<String> {
    let help = arg.get_long_help().or(arg.get_help())?.to_string();
    let mut words = help.split_once("Default: ")?.1.split_whitespace();
    let word = words.next()?;
    let value = word.trim_end_matches(['.', ',', ';']);
    let ends_clause = value != word || words.next().is_none();
    let parser =
        Command::new("test").arg(Arg::new("value").value_parser(arg.get_value_parser().clone()));
    (ends_clause && parser.try_get_matches_from(["test", value]).is_ok()).then(|| value.to_owned())
}

#[test]
fn default_values_are_pinned_and_descriptions_are_not() {
    let of =
        |help| default_in_help(&Arg::new("flag").value_parser(clap::value_parser!(u32)).help(help));
    for help in ["Voters. Default: 3.", "Default: 3", "Default: 3, which tolerates one failure."] {
        assert_eq!(of(help).as_deref(), Some("3"), "{help}");
    }
    for help in
        ["Default: the host name.", "Default: never.", "Default: 1 without seeds.", "Voters."]
    {
        assert_eq!(of(help), None, "{help}");
    }
}
