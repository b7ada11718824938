//! Accepts `-host NAME` for `--host NAME`, as programs written in Go do. clap would parse it as
//! `-h`, and print the help.
//!
//! Arguments after `--` are left unchanged, and so is the child command of `run`, `once`
//! and `elect`.

use std::ffi::OsString;

use clap::Command;

/// Returns the command line with two dashes in front of each long flag.
pub fn with_two_dashes(
    program: &Command,
    line: impl IntoIterator<Item = OsString>,
) -> Vec<OsString> {
    let mut line = line.into_iter();
    let mut read: Vec<OsString> = line.next().into_iter().collect();
    let mut command = program;
    let mut positionals = 0;

    while let Some(word) = line.next() {
        let bytes = word.as_encoded_bytes();
        if bytes == b"--" {
            read.push(word);
            break;
        }

        if bytes.len() < 2 || bytes[0] != b'-' {
            let subcommand = command.find_subcommand(&word);
            let is_last = command
                .get_positionals()
                .nth(positionals)
                .is_some_and(|it| it.is_trailing_var_arg_set());
            read.push(word);
            match subcommand {
                Some(subcommand) => command = subcommand,
                None if is_last => break,
                None => positionals += 1,
            }
            continue;
        }

        // `-h` and `-V` are short flags, and `-1` is a number.
        let has_one_dash = bytes.len() > 2 && bytes[1].is_ascii_alphabetic();
        let mut flag = OsString::from(if has_one_dash { "-" } else { "" });
        flag.push(&word);
        let has_value = takes_a_value(program, &flag) || takes_a_value(command, &flag);
        read.push(flag);
        if has_value {
            read.extend(line.next());
        }
    }

    read.extend(line);
    read
}

/// Whether the next word is the value of this flag. False for `--flag=value`, which matches no
/// flag name.
fn takes_a_value(command: &Command, flag: &OsString) -> bool {
    let name = flag.to_str().and_then(|flag| flag.strip_prefix("--"));
    let mut known =
        command.get_arguments().filter(|known| name.is_some() && known.get_long() == name);
    known.any(|known| known.get_action().takes_values() && !known.is_require_equals_set())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[track_caller]
    fn reads(given: &str, expected: &str) {
        let words = format!("raftlock {given}");
        let read = with_two_dashes(&crate::Cli::command(), words.split(' ').map(OsString::from));
        let read: Vec<_> = read.iter().skip(1).map(|word| word.to_str().expect("text")).collect();
        assert_eq!(read.join(" "), expected);
    }

    #[test]
    fn long_flags_are_accepted_with_one_dash() {
        reads("-host 192.168.1.100 -port 8080 lock a", "--host 192.168.1.100 --port 8080 lock a");
        reads("lock -ttl 60 a -id=me -help", "lock --ttl 60 a --id=me --help");
        reads(
            "serve -heartbeat 60ms -insecure -seeds a",
            "serve --heartbeat 60ms --insecure --seeds a",
        );
        reads("members remove -force n1", "members remove --force n1");
        reads("-h", "-h");
        reads("-V", "-V");
        reads("lock a --wait -1 -5", "lock a --wait -1 -5");
    }

    #[test]
    fn flag_values_and_child_command_arguments_are_unchanged() {
        reads("run -ttl 5 job -id me ls -id", "run --ttl 5 job --id me ls -id");
        reads(
            "run job --metadata a=b --kill-after=5s -- -id",
            "run job --metadata a=b --kill-after=5s -- -id",
        );
        reads("once -keep 1d job ./work -host x", "once --keep 1d job ./work -host x");
        reads("elect job ls -- -host", "elect job ls -- -host");
        reads("lock -json -- -host", "lock --json -- -host");
        reads("lock a -id -host", "lock a --id -host");
    }
}
