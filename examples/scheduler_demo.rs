//! Starts the schedulers of `job_scheduler`, and crashes one. Your own application needs none of this.

use std::io::{self, ErrorKind};
use std::process::{self, Command};
use std::{env, fs};

use anyhow::{Result, ensure};
use chrono::{DateTime, Utc};
use raftlock::Client;

/// The variables that the demo sets for its schedulers: their common start time, and a file that the first to crash creates.
const BEGIN: &str = "DEMO_BEGIN";
const CRASHED: &str = "DEMO_CRASHED";

const CRASH_CODE: i32 = 9;

/// Runs `schedule` in three copies of this program.
pub async fn in_three_processes(schedule: impl AsyncFn(&Client, DateTime<Utc>) -> Result<()>) -> Result<()> {
    let servers = raftlock_examples::Servers::find().await;
    if let Ok(begin) = env::var(BEGIN) {
        return schedule(&Client::connect(&servers.endpoints).await?, begin.parse()?).await;
    }
    let (dir, mut command) = (tempfile::tempdir()?, Command::new(env::current_exe()?));
    command.args(["--endpoints", &servers.endpoints]);
    command.env(BEGIN, Utc::now().to_rfc3339()).env(CRASHED, dir.path().join("crashed"));
    for mut scheduler in [command.spawn()?, command.spawn()?, command.spawn()?] {
        let status = tokio::task::spawn_blocking(move || scheduler.wait()).await??;
        ensure!(matches!(status.code(), Some(0 | CRASH_CODE)), "a scheduler failed: {status}");
    }
    servers.stop().await;
    Ok(())
}

/// Makes the first scheduler that calls this exit without releasing its lock.
pub fn crash_once() -> io::Result<()> {
    match env::var_os(CRASHED).map(fs::File::create_new) {
        Some(Ok(_)) => {
            println!("scheduler {} crashes; another takes over when its lease expires", process::id());
            process::exit(CRASH_CODE)
        }
        Some(Err(error)) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}
