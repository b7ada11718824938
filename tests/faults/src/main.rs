//! The `chaos` binary, which runs real server and client processes under injected faults. The
//! script `tests/faults/chaos` builds and runs it.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use raftlock_faults::app;

#[derive(Parser)]
#[command(name = "chaos", after_help = scenarios(), max_term_width = 100)]
struct Cli {
    /// Only these scenarios, such as P1,P5
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// How long each scenario lasts, as a fraction of its full length
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    /// The seed of the random faults. Runs with real processes are not exactly reproducible
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The server binary
    #[arg(long, default_value = "target/sim/raftlock")]
    binary: PathBuf,
    #[command(subcommand)]
    role: Option<Role>,
}

#[derive(Subcommand)]
enum Role {
    /// One client process of a scenario
    #[command(hide = true)]
    Client(app::Args),
}

fn scenarios() -> String {
    let lines = raftlock_faults::scenarios().map(|(name, what)| format!("  {name:4} {what}\n"));
    format!("Scenarios:\n{}", lines.collect::<String>())
}

fn main() -> anyhow::Result<()> {
    let cli = Cli::parse();
    match cli.role {
        Some(Role::Client(args)) => app::live(args).map(|()| std::process::exit(0)),
        None => {
            println!("{}", raftlock_faults::run(&cli.binary, &cli.only, cli.seed, cli.scale)?);
            Ok(())
        }
    }
}
