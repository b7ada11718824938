//! Generates the CLI and configuration references from the help texts.

use std::collections::BTreeSet;

use clap::{Arg, Command};
use raftlock_harness::manual::{
    anchor, documented_fields, escaped, keep_current, table, text_files,
};

use crate::commands::help::GROUPS;

const CLI: &str = "# CLI reference

`raftlock COMMAND --help` prints the same information. A flag can also be set by the environment variable shown with it; the flag takes precedence.
See the [command-line guide](../guides/command-line.md) for usage and exit codes.

";

const CONFIGURATION: &str = "# Configuration reference

## Server settings

Each setting of `raftlock serve` is a flag, an environment variable, and a key in the TOML file named by `--config`. The key is the flag without its
leading dashes. Flags take precedence over `RAFTLOCK_` variables, then `NODE_ID` and `CLUSTER_NODES`, then the file. `raftlock check FILE` validates a file.

";

const ACL: &str = "## ACL file

The file named by `--auth` has one TOML table per principal, with these keys. See [authorization](../operations/authorization.md).

";

const ENVIRONMENT: &str = "## Other environment variables

The [CLI reference](cli.md) shows the variable of each flag. An empty variable counts as unset. The client libraries can read `RAFTLOCK_ENDPOINTS`,
`RAFTLOCK_TLS`, `RAFTLOCK_AUTH_TOKEN_FILE` and `RAFTLOCK_AUTH_TOKEN` too. These variables have no flag of the same name:

";

const OTHER_VARIABLES: [(&str, &str); 10] = [
    ("RAFTLOCK_AUTH_TOKEN", "The auth token itself, used when no token file is given."),
    (
        "RAFTLOCK_LOG",
        "Log level or filter, such as `debug` or `warn,raftlock_server=debug`. Logs go to stderr. The audit log stays on unless you turn it off with `audit=off`.",
    ),
    ("NODE_ID", "For `serve`: a number. 1 names the server `node1`."),
    (
        "CLUSTER_NODES",
        "For `serve`: the hosts of a new cluster, separated by commas. Their peer port is 50052.",
    ),
    ("NOTIFY_SOCKET", "For `serve`: set by systemd for a unit with `Type=notify`."),
    (
        "RAFTLOCK_NAME",
        "Set by `run`, `once` and `elect` for their command: the lock name. They also set `RAFTLOCK_ID` to the owner.",
    ),
    (
        "RAFTLOCK_GENERATED_ID",
        "Set by `run`, `once` and `elect` for their command if they have generated the owner. While it equals `RAFTLOCK_ID`, `unlock` and `renew` check the session.",
    ),
    (
        "RAFTLOCK_FENCING_TOKEN",
        "Set by `run`, `once` and `elect` for their command: the fencing token.",
    ),
    (
        "RAFTLOCK_SCHEDULED_TIME",
        "Set by `once --cron` for its command: the run's scheduled time, such as `2027-01-09T02:00:00+01:00`.",
    ),
    ("RAFTLOCK_PROGRAM", "For the clients' test servers: the path of the `raftlock` binary."),
];

fn built() -> Command {
    let mut program = crate::program().term_width(0);
    program.build();
    program
}

fn description(arg: &Arg) -> String {
    let help = arg
        .get_long_help()
        .or(arg.get_help())
        .unwrap_or_else(|| panic!("{arg} needs help text"))
        .to_string();
    let mut text =
        help.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_owned()
            + ".";
    if !arg.get_action().takes_values() {
        return text;
    }
    let values = arg
        .get_possible_values()
        .into_iter()
        .filter(|value| !value.is_hide_set() && !is_switch(arg));
    let values: Vec<String> = values
        .map(|value| {
            let help = value
                .get_help()
                .map(|help| format!(" ({})", help.to_string().trim_end_matches('.')));
            format!("`{}`{}", value.get_name(), help.unwrap_or_default())
        })
        .collect();
    if !values.is_empty() {
        text += &format!(" Values: {}.", values.join(", "));
    }
    let default = arg
        .get_default_values()
        .first()
        .filter(|value| !value.is_empty() && !text.contains("Default: "));
    text.clone()
        + &default.map(|value| format!(" Default: `{}`.", value.display())).unwrap_or_default()
}

/// A flag such as `--insecure`, which also accepts `--insecure=false`.
fn is_switch(arg: &Arg) -> bool {
    arg.is_require_equals_set()
}

fn arguments<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let mut shown: Vec<&Arg> = args
        .filter(|arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str()))
        .collect();
    shown.sort_by_key(|arg| !arg.is_positional());
    let variable =
        |arg: &Arg| arg.get_env().map(|name| format!("`{}`", name.display())).unwrap_or_default();
    let rows: Vec<[String; 3]> = shown
        .into_iter()
        .map(|arg| [format!("`{arg}`"), variable(arg), description(arg)])
        .collect();
    if rows.is_empty() {
        String::new()
    } else {
        table(["Argument", "Variable", "Description"], rows)
    }
}

/// The section of a command, followed by those of its subcommands.
fn section(command: &Command) -> String {
    let name = command.get_bin_name().expect("the command is built");
    let about =
        command.get_long_about().or(command.get_about()).expect("a description").to_string();
    let usage = command
        .clone()
        .render_usage()
        .to_string()
        .replace("Usage: ", "")
        .replace("\n       ", "\n");
    let mut text = format!(
        "### {name}\n\n{}.\n\n```text\n{usage}\n```\n\n",
        escaped(about.trim_end_matches('.'))
    );
    text += &match command.get_name() {
        "serve" => {
            "The [configuration reference](configuration.md#server-settings) lists the flags.\n\n"
                .to_owned()
        }
        _ => arguments(command.get_arguments().filter(|arg| !arg.is_global_set())),
    };
    if let Some(examples) = command.get_after_help() {
        let lines: Vec<String> =
            examples.to_string().lines().skip(1).map(|line| line.trim().to_owned()).collect();
        text += &format!("```sh\n{}\n```\n\n", lines.join("\n"));
    }
    text + &command
        .get_subcommands()
        .filter(|command| command.get_name() != "help")
        .map(section)
        .collect::<String>()
}

fn cli_reference() -> String {
    let program = built();
    let link = |name: &&str| format!("[`{name}`](#{})", anchor(&format!("raftlock {name}")));
    let index = GROUPS.map(|(heading, names)| {
        [heading.to_owned(), names.iter().map(link).collect::<Vec<_>>().join(", ")]
    });
    let mut page = format!("{CLI}{}", table(["Group", "Commands"], index));
    page += &format!(
        "## Global options\n\nThese can go before or after the command.\n\n{}",
        arguments(program.get_arguments())
    );
    for (heading, names) in GROUPS {
        page += &format!("## {heading}\n\n");
        page.extend(
            names.iter().map(|name| section(program.find_subcommand(name).expect("a command"))),
        );
    }
    page
}

fn configuration_reference() -> String {
    let settings = arguments(built().find_subcommand("serve").expect("a command").get_arguments());
    let keys = documented_fields("server/src/auth/table.rs", "PrincipalTable");
    let keys =
        table(["Key", "Description"], keys.into_iter().map(|(key, doc)| [format!("`{key}`"), doc]));
    let variables = table(
        ["Variable", "Description"],
        OTHER_VARIABLES.map(|(name, text)| [format!("`{name}`"), text.to_owned()]),
    );
    format!("{CONFIGURATION}{settings}{ACL}{keys}{ENVIRONMENT}{variables}")
}

#[test]
fn the_cli_reference_is_current() {
    keep_current("cli.md", "the help texts in server/cli/src", &cli_reference());
}

#[test]
fn the_configuration_reference_is_current() {
    keep_current(
        "configuration.md",
        "the help of `serve` and server/src/auth/table.rs",
        &configuration_reference(),
    );
}

#[test]
fn the_references_name_every_variable_that_the_code_reads() {
    const SOURCES: [&str; 8] = [
        "server/src",
        "server/cli/src",
        "tests/kit/src",
        "client/src",
        "client/python/raftlock",
        "client/go",
        "client/javascript/src",
        "client/java/src",
    ];
    let mut variables = BTreeSet::new();
    for (_, text) in SOURCES.into_iter().flat_map(text_files) {
        let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
        let words =
            lines.flat_map(|line| line.split(|c: char| !c.is_ascii_uppercase() && c != '_'));
        variables.extend(
            words
                .filter(|word| word.starts_with("RAFTLOCK_") && !word.ends_with('_'))
                .map(str::to_owned),
        );
    }
    assert!(variables.contains("RAFTLOCK_LOG"), "{variables:?}");
    let references = cli_reference() + &configuration_reference();
    variables.retain(|name| !references.contains(&format!("`{name}`")));
    assert!(variables.is_empty(), "add these to OTHER_VARIABLES: {variables:?}");
}
