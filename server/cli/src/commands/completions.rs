//! `raftlock completions SHELL`: prints a completion script.

use clap::CommandFactory;
use clap_complete::Shell;

use crate::Cli;
use crate::output::failure::Failure;
use crate::output::print;

/// Print a shell completion script.
///
/// To enable completion in the current bash session, run `source <(raftlock completions bash)`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Shell to generate the script for.
    #[arg(value_name = "SHELL", value_enum)]
    shell: Shell,
}

pub fn execute(args: Args) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "raftlock", &mut script);
    print::lines(String::from_utf8_lossy(&script).trim_end()).map(drop)
}
