//! Starts the schedulers of `job_scheduler`, and stages their failures. Your own application needs
//! none of this.

use std::io::{self, BufRead, BufReader, ErrorKind, PipeWriter};
use std::path::Path;
use std::process::{self, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Result, ensure};
use tokio::process::Command;

/// Set for the schedulers: a directory with a file for each failure that has been staged.
const STAGED: &str = "DEMO_STAGED";

const CRASH_CODE: i32 = 9;
const RUNS: usize = 4;

/// Longer than the interval of the example's schedule.
const SLOW_RUN: Duration = Duration::from_secs(3);

/// Returns only in three copies of this program. The original process exits when the job has
/// finished [`RUNS`] times.
pub async fn continue_in_three_processes() -> Result<()> {
    if env::var_os(STAGED).is_none() {
        supervise().await?;
        process::exit(0);
    }

    // Stdin closes even if the original process is killed.
    thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        process::exit(0)
    });
    Ok(())
}

async fn supervise() -> Result<()> {
    let servers = raftlock_examples::Servers::find().await;
    let staged = tempfile::tempdir()?;

    let (output, stdout) = io::pipe()?;
    let runs = tokio::task::spawn_blocking(|| {
        let lines =
            BufReader::new(output).lines().map_while(Result::ok).inspect(|line| println!("{line}"));
        let mut finished = lines.filter(|line| line.contains(" finished "));
        finished.nth(RUNS - 1);
        finished // keeps the pipe open until the schedulers have been killed
    });

    let scheduler = || restart_after_a_crash(&servers.endpoints, staged.path(), &stdout);
    let _output = tokio::select! {
        output = runs => output?,
        Err(error) = async { tokio::try_join!(scheduler(), scheduler(), scheduler()) } => {
            return Err(error)
        }
    };

    servers.stop().await;
    Ok(())
}

async fn restart_after_a_crash(endpoints: &str, staged: &Path, stdout: &PipeWriter) -> Result<()> {
    let mut command = Command::new(env::current_exe()?);
    // Like the other demos, this one ignores the settings of whichever cluster the user normally
    // works with.
    command
        .env_remove("RAFTLOCK_TLS")
        .env_remove("RAFTLOCK_AUTH_TOKEN")
        .env_remove("RAFTLOCK_AUTH_TOKEN_FILE");
    command.env("RAFTLOCK_ENDPOINTS", endpoints).env(STAGED, staged);
    command.stdin(Stdio::piped()).stdout(stdout.try_clone()?).kill_on_drop(true);

    loop {
        let mut scheduler = command.spawn()?;
        let _stdin = scheduler.stdin.take(); // `wait` would close it
        let status = scheduler.wait().await?;
        ensure!(status.code() == Some(CRASH_CODE), "a scheduler failed: {status}");
    }
}

/// The first caller exits without releasing its lock, and the second takes longer than the
/// job's period.
pub async fn crash_or_stall() -> Result<()> {
    if is_first("crash")? {
        println!("scheduler {} crashes; another takes over when its lease expires", process::id());
        process::exit(CRASH_CODE);
    }
    if is_first("stall")? {
        println!("scheduler {} is slow; the next run waits for it", process::id());
        tokio::time::sleep(SLOW_RUN).await;
    }
    Ok(())
}

fn is_first(failure: &str) -> Result<bool> {
    let marker = Path::new(&env::var(STAGED)?).join(failure);
    match fs::File::create_new(marker) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error.into()),
    }
}
