//! `raftlock check FILE`: validates an ACL file, a JWKS file or a configuration file offline.

use std::collections::BTreeSet;
use std::path::PathBuf;

use raftlock_server::auth::{AclFile, KeySet};
use raftlock_server::config::Config;

use crate::commands::serve;
use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "Examples:
  # Validate an ACL file
  raftlock check auth.toml
  # Test whether the principal billing can acquire the lock payment:1
  raftlock check auth.toml --may billing lock payment:1
  # Validate an issuer's public keys
  raftlock check jwks.json
  # Validate a configuration file
  raftlock check /etc/raftlock/raftlock.toml";

/// Validate an ACL, JWKS or configuration file.
///
/// Detects whether FILE is an ACL file (`serve --auth`), a JWKS file (`serve --jwks`) or a
/// configuration file (`serve --config`). Needs no running server, and does not read the files that
/// a configuration file refers to.
///
/// Exits with 0 if the file is valid, 2 if it is invalid, and 77 if the permission given with --may
/// is denied.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// ACL file, JWKS file or configuration file to validate.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Test whether the ACL file grants PERMISSION to PRINCIPAL. The permissions lock, share, read
    /// and force take a lock name; observe and operate do not.
    #[arg(long, value_names = ["PRINCIPAL", "PERMISSION", "NAME"], num_args = 2..=3)]
    may: Vec<String>,
}

pub fn execute(args: Args) -> Result<(), Failure> {
    let path = args.file.display();
    let wrong = |problem: String| Failure::Usage(format!("{path}: {problem}"));
    let text = raftlock_server::read_text(&args.file).map_err(|error| wrong(error.to_string()))?;

    // No TOML document starts with a brace.
    let is_json = text.trim_start().starts_with('{')
        || args.file.extension().is_some_and(|extension| extension == "json");
    if is_json && args.may.is_empty() {
        let keys = KeySet::parse(&text).map_err(wrong)?;
        for why in &keys.skipped {
            print::aside(format_args!("note: {why}, so servers skip it"));
        }
        for why in &keys.malformed {
            print::aside(format_args!("warning: {why}; servers skip it"));
        }
        return print::line(format_args!(
            "{path} is a valid JWKS file (signing keys: {})",
            keys.count()
        ));
    }

    if args.may.is_empty() && is_configuration(&text).map_err(wrong)? {
        serve::settings::check(&text).map_err(wrong)?;
        return print::line(format_args!(
            "{path} is a valid configuration file (files it refers to were not checked)"
        ));
    }

    let cluster_name = Config::new("", "").cluster_name;
    let file = AclFile::parse(&text, &cluster_name).map_err(wrong)?;
    if let [principal, permission, name @ ..] = &args.may[..] {
        let name = name.first().map_or("", String::as_str);
        let is_allowed = file.check(principal, permission, name).map_err(Failure::Usage)?;
        is_allowed.map_err(|denied| Failure::NotAllowed(denied.to_string()))?;
        return print::line(
            format_args!("{principal} may {permission} {name}").to_string().trim_end(),
        );
    }

    let rules = file.principals().flat_map(|principal| &principal.table().jwt);
    for issuer in rules.map(|rule| &rule.issuer).collect::<BTreeSet<_>>() {
        print::aside(format_args!("note: every server needs `--jwks {issuer}=FILE`"));
    }
    file.warnings().for_each(|warning| print::aside(format_args!("warning: {warning}")));

    let principals = file.principals().count();
    print::line(format_args!("{path} is a valid ACL file (principals: {principals})"))
}

/// Tells a configuration file from an ACL file, which has only tables at its top level. A syntax
/// error is not quoted, because the line may contain a secret.
fn is_configuration(text: &str) -> Result<bool, String> {
    if text.len() > serve::settings::FILE_BYTES_MAX {
        return Ok(false);
    }
    let keys = text.parse::<toml::Table>().map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        format!("line {}, column {column}: {}", before.matches('\n').count() + 1, error.message())
    })?;
    Ok(keys.values().any(|value| !value.is_table()))
}
