//! Lets Ctrl-C stop the script that called `run`. bash stops only if it gets SIGINT itself, and its
//! child then dies of SIGINT.

use std::os::unix::process::parent_id;
use std::process::ExitCode;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use super::super::{exit_code, tree};
use super::{REQUESTS, Terminal};
use crate::os::signals;

/// Whether Ctrl-C went to the command's process group instead of ours.
static IS_MISSED: AtomicBool = AtomicBool::new(false);

/// Whether the last SIGINT came from anyone but our parent. A parent that sends SIGINT expects the
/// exit code 130.
static IS_FROM_OTHERS: AtomicBool = AtomicBool::new(false);

/// Whether SIGINT has ended the wait for background tasks, after which the exit code is 1.
static IS_WAIT_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Starts recording who sends SIGINT.
pub fn watch() {
    if Terminal::shared().is_some() && is_handled() {
        // SAFETY: the handler makes one async-signal-safe call, and stores an atomic. `si_pid` is 0
        // for a signal from the terminal. If the registration fails, `run` exits with 130 instead
        // of dying of the signal.
        let _ = unsafe {
            signal_hook_registry::register_sigaction(libc::SIGINT, |info| {
                IS_FROM_OTHERS.store(info.si_pid().cast_unsigned() != parent_id(), SeqCst);
            })
        };
    }
}

/// Records a Ctrl-C that went to the process group of `command`. In an interactive shell, it only
/// clears a line.
pub fn note_missed(command: i32) {
    match does_job_control(command) {
        Some(true) => tell_outer_once(),
        _ => IS_MISSED.store(true, SeqCst),
    }
}

pub fn note_interrupted_wait() {
    IS_WAIT_INTERRUPTED.store(true, SeqCst);
}

/// Call this last, after the lock is released and all output is written. Does nothing without
/// a terminal.
pub fn pass_on(code: ExitCode) {
    let is_missed = IS_MISSED.load(SeqCst);
    if is_missed {
        tell_outer_once();
        if code != ExitCode::SUCCESS {
            let _ = tree::kill(0, libc::SIGINT);
        }
    }

    let is_interrupted = code == exit_code(128 + libc::SIGINT) || IS_WAIT_INTERRUPTED.load(SeqCst);
    if is_interrupted && (is_missed || IS_FROM_OTHERS.load(SeqCst)) && is_handled() {
        signals::die_of(libc::SIGINT);
    }
}

/// Signals the listener of an outer `once`. Other processes ignore SIGURG by default.
fn tell_outer_once() {
    let _ = tree::kill(0, libc::SIGURG);
}

/// An interactive shell ignores SIGTSTP and one or both of [`REQUESTS`], although readline briefly
/// catches each in turn after Ctrl-C. Returns `None` if the process is gone.
fn does_job_control(process: i32) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let mask = |name| {
        u128::from_str_radix(status.lines().find_map(|line| line.strip_prefix(name))?.trim(), 16)
            .ok()
    };
    let ignored = mask("SigIgn:")?;
    let caught = mask("SigCgt:")?;

    // A setting that the command has inherited from this process proves nothing.
    let has = |mask: u128, signal: i32| {
        mask & (1 << (signal - 1)) != 0 && matches!(signals::is_ignored(signal), Ok(false))
    };
    let count =
        REQUESTS.into_iter().chain([libc::SIGTSTP]).filter(|&signal| has(ignored, signal)).count();
    Some(count >= 2 && has(ignored | caught, libc::SIGTSTP))
}

fn is_handled() -> bool {
    signals::is_ignored(libc::SIGINT).is_ok_and(|is_ignored| !is_ignored)
}
