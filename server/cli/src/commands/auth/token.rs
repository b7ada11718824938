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
/// entry contains only a hash of the auth token.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Name of the principal (the client's identity) in the ACL file.
    #[arg(value_name = "PRINCIPAL")]
    name: String,
}

/// Prints a new auth token and its entry for the ACL file.
pub fn execute(args: &Args) -> Result<(), Failure> {
    let (token, entry) = new_token();
    print::aside(format_args!("[{}]\ntokens = [\"{entry}\"]", args.name));
    print::line(token)
}
