//! Keeps a server from missing its data, and bootstrapping a new cluster in another directory:
//! chooses the default data directory, and detects paths with unexpanded shell syntax.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use etcetera::BaseStrategy;
use raftlock_server::config::Config;

use crate::output::failure::Failure;

/// Used if it exists, relative to the working directory.
const LOCAL: &str = "raftlock-data";

/// The data directory of a server without `--data-dir`.
///
/// A new directory must not depend on the working directory, or a restart from another one would
/// forget every lock. The user's state directory suits only the one standalone server that can have
/// the default client address.
pub fn default_for(config: &Config) -> Result<PathBuf, Failure> {
    // An unreadable or empty directory counts too: skipping it could lead to unrelated data.
    let local = Path::new(LOCAL).symlink_metadata();
    if !local.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(LOCAL.into());
    }

    let required = |why: &str| Failure::Usage(format!("--data-dir is required for {why}"));
    if config.listen != Config::new("", "").listen || !config.seeds.is_empty() {
        return Err(required("a server with --listen or --seeds"));
    }

    let user = etcetera::choose_base_strategy();
    let user = user.map_err(|_| required("a user without a home directory"))?;
    Ok(user.state_dir().unwrap_or_else(|| user.data_dir()).join("raftlock"))
}

/// Describes what is wrong with a path such as `--data-dir=~/locks`, or one with quotes or a comment
/// from a settings file, and suggests the path that was probably meant. Returns `None` for an
/// ordinary path.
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
