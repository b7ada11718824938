//! Detects data directory paths with unexpanded shell syntax, such as `--data-dir=~/locks`, or
//! quotes or a comment from a settings file. Without this check, a server would create a directory
//! with that literal name, and bootstrap a new cluster in it.

use std::path::Path;

/// Describes what is wrong with the path, and suggests the path that was probably meant. Returns
/// `None` for an ordinary path.
pub fn oddity(dir: &Path, home: Option<&str>) -> Option<String> {
    let name = dir.to_str()?;
    let comment = name.find(" #").or(name.find("\t#")).unwrap_or(name.len());
    let bare = name[..comment].trim().trim_matches(['"', '\'']).trim();
    let has_variable = bare
        .split('$')
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_alphabetic() || "_{(".contains(c)));
    if bare == name && !name.starts_with('~') && !has_variable {
        return None;
    }

    let home = home.unwrap_or("~");
    let mut meant = bare.replace("${HOME}", home).replace("$HOME", home);
    if bare == "~" || bare.starts_with("~/") {
        meant.replace_range(..1, home);
    }

    let advice = if meant == name || meant.starts_with('~') {
        "use the full path".to_owned()
    } else {
        format!("use {meant}")
    };
    Some(format!(
        "{name:?} is taken literally, including any ~, variable, quote, comment or whitespace; {advice}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_suggests_the_intended_path() {
        for (name, meant) in [
            ("~/locks", "/home/ann/locks"),
            ("~", "/home/ann"),
            ("$HOME/locks", "/home/ann/locks"),
            ("${HOME}/locks", "/home/ann/locks"),
            ("\"data\"", "data"),
            ("data\r", "data"),
            (" data", "data"),
            ("data # state", "data"),
            ("\"data\"\t#state", "data"),
            ("'~/locks'", "/home/ann/locks"),
            ("/srv/$(POD_NAME)", "the full path"),
            ("~ann/locks", "the full path"),
        ] {
            let message = oddity(Path::new(name), Some("/home/ann")).expect(name);
            assert!(message.ends_with(&format!("use {meant}")), "{message}");
        }
        for name in ["data", "/srv/a b", "/srv/~", "/srv/cash$", "/srv/data-1", "a'b", "a#1"] {
            assert_eq!(oddity(Path::new(name), None), None, "{name}");
        }
    }
}
