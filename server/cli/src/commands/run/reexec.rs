//! Lets `elect` rejoin the election after losing its lock. Each run of the command needs a new
//! watchdog, the process that starts and terminates the command (`watchdog.rs`). Forking it is safe
//! only with a single thread, and by now `elect` has several. So `elect` re-executes itself, which
//! starts over with one thread and the same process ID.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use super::exit_code;
use crate::os::signals::{self, Signals};
use crate::output::failure::Failure;
use crate::output::stderr;

/// Re-executes this binary. Returns only if that fails, or if a termination signal has arrived.
/// Blocks the thread, which has no other work.
pub async fn begin(signals: &mut Signals, watchdog: i32) -> Result<ExitCode, Failure> {
    if let Some(signal) = signals.end_by_default().await {
        return Ok(exit_code(128 + signal));
    }

    stderr::flush();
    signals::defer_reloads();
    // Wait for the old watchdog, which exits only after all of the command's processes. A process
    // that survived SIGKILL thus cannot overlap with this host's next run of the command.
    // SAFETY: `waitpid` accepts a null status pointer, and its other arguments are integers.
    unsafe { libc::waitpid(watchdog, std::ptr::null_mut(), 0) };

    let mut error = None;
    // An upgrade may have deleted or replaced the running binary's file. On Linux, /proc/self/exe
    // still refers to the old binary.
    for program in [std::env::current_exe().unwrap_or_default(), PathBuf::from("/proc/self/exe")] {
        error = Some(Command::new(program).args(std::env::args_os().skip(1)).exec());
    }
    Err(Failure::Other(format!(
        "cannot restart to rejoin the election: {}",
        error.expect("the loop has run")
    )))
}
