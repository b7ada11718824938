//! `raftlock token`: generates an auth token.

use raftlock_server::auth::new_token;

use crate::output::failure::Failure;
use crate::output::print;

const EXAMPLES: &str = "\
Examples:
  # Generate an auth token and save it to a file
  raftlock token dashboard > dashboard.token
  # Use it, after adding the printed entry to the ACL file
  raftlock status --auth-token-file dashboard.token";

/// Generate an auth token for a client.
///
/// Prints the auth token to stdout, and the matching entry for the servers' ACL file to stderr. The
/// entry contains only a hash of the auth token. If stdout is an empty file that every user
/// can read, its mode is set to 0600.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Name of the principal (the client's identity) in the ACL file.
    #[arg(value_name = "PRINCIPAL")]
    name: String,
}

/// Prints a new auth token and its entry for the ACL file.
pub fn execute(args: &Args) -> Result<(), Failure> {
    #[cfg(unix)]
    restrict_stdout();

    let (token, entry) = new_token();
    print::aside(format_args!("[{}]\ntokens = [\"{entry}\"]", args.name));
    print::line(token)
}

/// A shell creates the file for `> FILE` so that every user can read it. Any other mode, and that
/// of a file with contents, was chosen for the file's readers.
#[cfg(unix)]
fn restrict_stdout() {
    use rustix::fs::{FileType, Mode, fchmod, fstat};
    let stdout = std::io::stdout();
    let Ok(file) = fstat(&stdout) else { return };

    let is_file = FileType::from_raw_mode(file.st_mode).is_file();
    let is_public = Mode::from_raw_mode(file.st_mode).contains(Mode::ROTH);
    if !is_file || !is_public {
        return;
    }

    if file.st_size > 0 {
        print::aside("warning: every user can read this file; restrict it with `chmod o-r`");
    } else if let Err(error) = fchmod(&stdout, Mode::RUSR | Mode::WUSR) {
        print::aside(format_args!("warning: cannot restrict the file to its owner: {error}"));
    }
}
