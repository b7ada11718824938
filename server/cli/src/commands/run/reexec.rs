//! Lets `elect` rejoin the election after losing its lock. Each run of the command needs a new watchdog process (`watchdog.rs`),
//! which can only be forked from a single-threaded process. So `elect` re-executes itself, which keeps its process ID.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use super::exit_code;
use crate::os::signals::{self, Signals};
use crate::output::failure::Failure;
use crate::output::stderr;

/// Re-executes this binary. Returns only if that fails, or if a termination signal has arrived. Blocks the thread, which has no
/// other work.
pub async fn begin(signals: &mut Signals, watchdog: i32) -> Result<ExitCode, Failure> {
    if let Some(signal) = signals.end_by_default().await {
        return Ok(exit_code(128 + signal));
    }
    stderr::flush();
    signals::defer_reloads();
    // Wait for the watchdog, which exits after all of the command's processes. Some of those may have survived SIGKILL.
    // SAFETY: `waitpid` accepts a null status pointer, and its other arguments are integers.
    unsafe { libc::waitpid(watchdog, std::ptr::null_mut(), 0) };
    let mut error = None;
    // After an upgrade, the running binary may no longer have a path. On Linux, /proc/self/exe still refers to it.
    for program in [std::env::current_exe().unwrap_or_default(), PathBuf::from("/proc/self/exe")] {
        error = Some(Command::new(program).args(std::env::args_os().skip(1)).exec());
    }
    Err(Failure::Other(format!(
        "cannot restart to rejoin the election: {}",
        error.expect("the loop has run")
    )))
}
