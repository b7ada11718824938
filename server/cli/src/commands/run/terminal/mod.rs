//! Shares a terminal between the command and the rest of its shell job, such as a pager or the
//! calling script.
//!
//! The command has its own process group, so that `run` can kill it, and a `kill 0` in the command
//! spares the caller. But only the foreground group may read from a terminal, and only that group
//! gets Ctrl-C and Ctrl-Z. The command starts in the foreground if its stdin is the terminal. On
//! Linux, in addition:
//!
//! - A process in the command's group reports the terminal's signals (`listener.rs`).
//! - Whichever side is stopped for using the terminal gets the terminal.
//! - `run` passes Ctrl-C on to its own group when it exits (`ctrl_c.rs`).

pub mod ctrl_c;
mod device;
pub mod listener;

use std::time::Duration;

use tokio::time::Instant;

pub use self::device::Terminal;
use super::tree::{self, Tree};
use crate::os::signals;

/// The signals that stop a background process group when one of its processes uses the terminal.
pub const REQUESTS: [i32; 2] = [libc::SIGTTIN, libc::SIGTTOU];

/// Some prompts catch such a signal, and stop themselves a moment later. So the command is resumed
/// again after this time.
const RESUME_AGAIN: Duration = Duration::from_millis(250);

/// Whether `run` may take the terminal back for a process in its own group. Not in a script: the
/// script would stop too, and the user's shell would take the terminal at the same moment.
pub fn serves_own_group() -> bool {
    // SAFETY: these calls take no pointers.
    Terminal::shared().is_some() && unsafe { libc::getpgid(libc::getppid()) != libc::getpgrp() }
}

/// Suspends and resumes the command, and decides who has the terminal. Never resumes a command
/// whose lease is about to expire.
pub struct JobControl<'a> {
    tree: Tree,
    may_run: &'a dyn Fn() -> bool,
    terminal: Option<Terminal>,
    /// Whether the command was the last to ask for the terminal, and so gets it after `fg`.
    is_lent: bool,
    resume_at: Option<Instant>,
}

impl<'a> JobControl<'a> {
    pub fn new(tree: Tree, may_run: &'a dyn Fn() -> bool) -> Self {
        let stdin = Terminal::of_stdin();
        JobControl {
            tree,
            may_run,
            terminal: stdin.or(Terminal::shared()),
            is_lent: stdin.is_some(),
            resume_at: None,
        }
    }

    /// Handles a report that `signal` has stopped the command, or a process in its group.
    pub fn command_stopped(&mut self, signal: i32) {
        let Some(terminal) = self.terminal else { return };
        if REQUESTS.contains(&signal) && Terminal::shared().is_some() {
            self.is_lent = true;
            if self.is_in_foreground(terminal) {
                terminal.give_to(self.tree.group);
                self.wake();
            } else if self.resume_at.is_none() {
                // Use the same signal, which `timeout` ignores, and an outer `run` takes as a
                // request for the terminal.
                self.suspend_with(|| signals::suspend_job(signal));
            }
        } else if (Terminal::of_stdin().is_some() || terminal.foreground() == self.tree.group)
            && self.tree.is_command_stopped()
        {
            // Ctrl-Z reaches only the command. The shell shows its prompt again once the rest of
            // the job has stopped too. `suspend_with` also causes a report, which is read only
            // after the command has resumed.
            self.suspend_with(|| signals::suspend_job(libc::SIGTSTP));
        }
    }

    /// Gives the terminal to a process in this group that was stopped for using it. Returns `false`
    /// in a background job.
    pub fn serve_own_group(&mut self) -> bool {
        let Some(terminal) = self.terminal else { return false };
        if !self.is_in_foreground(terminal) {
            return false;
        }

        self.is_lent = false;
        terminal.take_back();
        let _ = tree::kill(0, libc::SIGCONT);
        true
    }

    pub fn suspend(&self) {
        self.suspend_with(signals::stop_this_process);
    }

    /// Resumes a command that the terminal may have stopped, now and after [`RESUME_AGAIN`]. A
    /// stale report in between does not suspend the job.
    pub fn wake(&mut self) {
        if Terminal::shared().is_some() {
            self.resume_at = Some(Instant::now() + RESUME_AGAIN);
            self.resume();
        }
    }

    /// Waits for the second resume of [`wake`](Self::wake), and performs it. Cancel safe.
    pub async fn wake_again(&mut self) {
        let Some(at) = self.resume_at else { return std::future::pending().await };
        tokio::time::sleep_until(at).await;
        self.resume_at = None;
        self.resume();
    }

    pub fn take_back(&self) {
        if let Some(terminal) = self.terminal {
            terminal.take_back_from(self.tree.group);
        }
    }

    /// Suspends the command first, so that it never runs while the lease is unmonitored. `stop`
    /// returns after SIGCONT.
    fn suspend_with(&self, stop: impl FnOnce()) {
        let _ = self.tree.signal_group(libc::SIGSTOP);
        self.take_back();
        stop();
        self.resume();
    }

    /// Continues the command, if its lease still allows it to run.
    pub fn resume(&self) {
        if !(self.may_run)() {
            return;
        }

        if let Some(terminal) = self.terminal
            && self.is_lent
            && terminal.is_ours()
        {
            terminal.give_to(self.tree.group);
        }
        let _ = self.tree.signal_group(libc::SIGCONT);
    }

    /// Whether this group or one of its descendants has the terminal.
    fn is_in_foreground(&self, terminal: Terminal) -> bool {
        terminal.is_ours() || self.tree.has_group(terminal.foreground())
    }
}
