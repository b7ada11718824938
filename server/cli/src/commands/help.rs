//! The command list of `raftlock --help`. clap lists subcommands under a single heading, so the
//! groups go into its help template.

use clap::Command;

/// The headings, and the commands under each. A command that this platform lacks is left out.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Run under a lock", &["run", "once", "elect", "hold"]),
    ("Manage locks", &["lock", "unlock", "renew", "revoke"]),
    ("Inspect locks", &["get", "list", "watch", "why", "history", "dashboard"]),
    (
        "Operate a cluster",
        &[
            "serve",
            "check",
            "status",
            "health",
            "members",
            "limits",
            "teams",
            "transfer-leader",
            "log-level",
        ],
    ),
    ("Recover from a disaster", &["backup", "restore"]),
    ("Create credentials", &["cert", "token"]),
    ("Other commands", &["redis", "demo", "bench", "completions"]),
];

/// Lists the commands in groups, one line each.
pub fn with_groups(program: Command) -> Command {
    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let width =
        program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
        template.push('\n');
    }
    template += &format!("{header}Options:{header:#}\n{{options}}{{after-help}}");

    program.help_template(template)
}
