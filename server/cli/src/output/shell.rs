//! Quotes text for the commands that we suggest or generate. Names and metadata come from other
//! users, so a POSIX shell must never interpret them.

use super::print;

/// Quotes `text` as a single shell word. The result has no control characters except newlines,
/// which the caller must print unescaped.
pub fn word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.:/@,+".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }

    let mut quoted = String::from('\'');
    for c in text.chars() {
        match c {
            // Escape these outside the quotes. That includes the backslash, which the fish shell
            // interprets even in single quotes.
            '\'' | '\\' => quoted += &format!("'\\{c}'"),
            _ if print::is_escaped(c) => {
                let octal: String =
                    c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect();
                quoted += &format!("'\"$(printf '{octal}')\"'");
            }
            _ => quoted.push(c),
        }
    }
    quoted + "'"
}

/// Builds a `raftlock` command line for the lock `name`, such that the name cannot be parsed as
/// a flag.
pub fn command(subcommand: &str, name: &str, flags: &str) -> String {
    let words = match name.starts_with('-') {
        true => ["raftlock", subcommand, flags, "--", &word(name)].map(str::to_owned),
        false => ["raftlock", subcommand, &word(name), flags, ""].map(str::to_owned),
    };
    words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[cfg(unix)]
    #[test]
    fn quoted_text_round_trips_through_a_shell() {
        let parts = [
            "a",
            " ",
            "'",
            "\"",
            "\\",
            "$(echo x)",
            "`",
            "*",
            "~",
            "!",
            ";",
            "#",
            "\n",
            "\t",
            "\u{1b}",
            "\u{202e}",
            "é",
            "%s",
        ];
        let mut rng = StdRng::seed_from_u64(1);
        let mut text = || {
            (0..rng.random_range(0..6))
                .map(|_| *parts.choose(&mut rng).unwrap())
                .collect::<String>()
        };
        let texts: Vec<String> = (0..300).map(|_| text()).collect();
        let words: Vec<String> = texts.iter().map(|text| word(text)).collect();
        assert!(!words.concat().chars().any(print::is_escaped));
        let script = format!("printf '%s\\0' {}", words.join(" "));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(
            String::from_utf8(output.stdout).unwrap().split_terminator('\0').collect::<Vec<_>>(),
            texts
        );
    }

    #[test]
    fn a_lock_name_is_never_parsed_as_a_flag() {
        assert_eq!(command("get", "job:1", ""), "raftlock get job:1");
        assert_eq!(command("revoke", "a b", "--token 7"), "raftlock revoke 'a b' --token 7");
        assert_eq!(command("revoke", "--now", "--token 7"), "raftlock revoke --token 7 -- --now");
    }
}
