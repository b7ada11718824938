//! Tests that every `raftlock` command line in the manual and in the examples of `--help` parses.

use clap::Command;
use clap::error::ErrorKind;
use raftlock_harness::manual::MarkdownPage;

use crate::args::one_dash;
use crate::commands::help::GROUPS;

/// The `raftlock` commands in a shell script, each split into words. A word with a shell variable
/// is replaced by the dummy value `1`.
fn commands_in(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ");
    let lines = script.lines().filter(|line| !line.trim_start().starts_with('#'));
    let calls = lines
        .flat_map(|line| line.match_indices("raftlock ").map(move |(at, _)| line.split_at(at)));
    let words = |(_, call): (&str, &str)| {
        let words = shlex::split(until_operator(call))
            .unwrap_or_else(|| panic!("unbalanced quotes: {call}"));
        words
            .into_iter()
            .map(|word| if word.contains('$') { "1".to_owned() } else { word })
            .collect()
    };
    calls.filter(|(before, _)| is_command_position(before)).map(words).collect()
}

/// Whether the shell runs the word that follows `before`. In `cargo add raftlock` it does not.
fn is_command_position(before: &str) -> bool {
    let words: Vec<&str> = before.split_whitespace().collect();
    match words[..] {
        []
        | [.., "$" | "--" | "!" | "sudo" | "exec" | "if" | "do" | "then" | "until" | "while"]
        | [.., "exec", _] => true,
        [.., last] if before.ends_with(' ') => {
            last.ends_with([';', '|', '&']) || last.contains('=') && !last.starts_with('-')
        }
        _ => before.ends_with("bin/") || before.ends_with('('),
    }
}

/// Cuts a command at the first shell operator outside quotes and command substitutions.
fn until_operator(call: &str) -> &str {
    let (mut quote, mut depth) = (None, 0);
    for (at, c) in call.char_indices() {
        match (quote, c) {
            (Some(open), _) if c == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(c),
            (None, '(') => depth += 1,
            (None, ')') if depth > 0 => depth -= 1,
            (None, '>') => return call[..at].trim_suffix(" 2"),
            (None, '|' | ';' | '&' | ')' | '<' | '#') => return &call[..at],
            _ => {}
        }
    }
    call
}

fn parse(program: &Command, words: &[String]) -> Result<(), clap::Error> {
    let line = one_dash::with_two_dashes(program, words.iter().map(Into::into));
    match program.clone().try_get_matches_from(line) {
        Err(error) if error.use_stderr() => Err(error),
        _ => Ok(()),
    }
}

#[test]
fn commands_in_the_docs_parse() {
    let (program, mut checked, mut errors) = (crate::program(), 0, Vec::new());
    for page in MarkdownPage::all() {
        let scripts = page.blocks.iter().filter_map(|(language, text)| match language.as_str() {
            "sh" | "bash" | "cron" | "crontab" | "ini" => Some(text.clone()),
            "console" | "text" => {
                let text = text.replace("\\\n", " ");
                let is_input =
                    |line: &&str| line.starts_with("$ ") || line.contains("bin/raftlock ");
                Some(text.lines().filter(is_input).collect::<Vec<_>>().join("\n"))
            }
            _ => None,
        });
        for words in scripts.flat_map(|script| commands_in(&script)) {
            checked += 1;
            errors.extend(
                parse(&program, &words)
                    .err()
                    .map(|error| format!("{}: {words:?}: {error}", page.path)),
            );
        }
        // Prose may omit arguments and use placeholders, but the commands and flags must exist.
        let spans = page
            .spans
            .iter()
            .filter(|span| span.starts_with("raftlock ") && !span.contains(['[', '…']));
        for words in spans.flat_map(|span| commands_in(span)) {
            let is_unknown = |error: &clap::Error| {
                matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand)
            };
            let has_placeholder = words.get(1).is_some_and(|word| word == "COMMAND");
            let error =
                parse(&program, &words).err().filter(|error| is_unknown(error) && !has_placeholder);
            errors.extend(error.map(|error| format!("{}: {words:?}: {error}", page.path)));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(checked > 80, "found only {checked} commands");
}

#[test]
fn the_main_commands_have_examples_that_parse() {
    let program = crate::program();
    for command in program.get_subcommands() {
        let examples =
            commands_in(&command.get_after_help().map(ToString::to_string).unwrap_or_default());
        let is_main =
            ["serve", "run", "once", "elect", "lock", "unlock", "list", "revoke", "members"]
                .contains(&command.get_name());
        assert!(!is_main || !examples.is_empty(), "{} has no example", command.get_name());
        for words in examples {
            parse(&program, &words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
        }
    }
}

#[test]
fn the_help_lists_each_command_in_one_group_on_one_line() {
    let mut program = crate::program().term_width(80);
    let names: Vec<String> =
        program.get_subcommands().map(|command| command.get_name().to_owned()).collect();
    let help = program.render_long_help().to_string();
    for name in names {
        assert_eq!(
            GROUPS.iter().filter(|(_, names)| names.contains(&name.as_str())).count(),
            1,
            "{name}"
        );
        let line = help
            .lines()
            .find(|line| line.starts_with(&format!("  {name} ")))
            .expect("a line for each command");
        assert!(line.chars().count() <= 80, "{line}");
    }
}

#[test]
fn commands_are_found_wherever_the_shell_runs_them() {
    let script = "cargo add raftlock --git x\n# raftlock no\nT=$(raftlock token 'a b') && A=1 raftlock get \\\n \"$T\" 2> x\n\
                  0 2 * * * /usr/bin/raftlock lock --typo # comment\n";
    let found = commands_in(script);
    assert_eq!(
        found,
        [["raftlock", "token", "a b"], ["raftlock", "get", "1"], ["raftlock", "lock", "--typo"]]
    );
    assert_eq!(
        found.iter().map(|words| parse(&crate::program(), words).is_ok()).collect::<Vec<_>>(),
        [true, true, false]
    );
}
