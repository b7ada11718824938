//! Runs a suite in a child process, so that a run that aborts or leaves state behind cannot affect
//! the next one.

use std::process::Command;

use anyhow::{Context, ensure};

use super::Tally;

/// Runs this binary with `arguments`, and returns the suite's event counts. An error contains the
/// child's stderr.
pub fn run(arguments: &[&str]) -> anyhow::Result<Tally> {
    let file = tempfile::Builder::new().prefix("tally-").tempfile()?;
    let mut command = Command::new(std::env::current_exe().context("the path of this binary")?);
    let output = command.args(arguments).arg("--tally").arg(file.path()).output()?;
    ensure!(
        output.status.success(),
        "{}:\n{}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(serde_json::from_reader(file)?)
}
