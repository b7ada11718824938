//! Reads and sets the foreground process group of the controlling terminal.

use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::LazyLock;

/// The controlling terminal.
#[derive(Clone, Copy, Debug)]
pub struct Terminal(RawFd);

impl Terminal {
    /// Returns `None` unless stdin is the controlling terminal.
    pub fn of_stdin() -> Option<Terminal> {
        Some(Terminal(libc::STDIN_FILENO)).filter(|terminal| terminal.foreground() != -1)
    }

    /// The controlling terminal, even if stdin is redirected. Always `None` outside Linux, where
    /// there is no listener.
    pub fn shared() -> Option<Terminal> {
        static TTY: LazyLock<Option<File>> =
            LazyLock::new(|| File::open("/dev/tty").ok().filter(|_| cfg!(target_os = "linux")));
        TTY.as_ref().map(|tty| Terminal(tty.as_raw_fd()))
    }

    /// The foreground process group, or -1.
    pub fn foreground(self) -> i32 {
        // SAFETY: `tcgetpgrp` takes no pointers.
        unsafe { libc::tcgetpgrp(self.0) }
    }

    /// Whether this process's group is in the foreground.
    pub fn is_ours(self) -> bool {
        // SAFETY: `getpgrp` takes no arguments.
        self.foreground() == unsafe { libc::getpgrp() }
    }

    /// Moves `group` to the foreground. May be called between fork and exec, because it neither
    /// allocates nor locks.
    pub fn give_to(self, group: i32) {
        // SAFETY: the first call initializes the set before the others read it, and the set
        // outlives them. All of these calls are safe after a fork. SIGTTOU is blocked meanwhile,
        // because it would stop a background process that calls `tcsetpgrp`.
        unsafe {
            let mut writing: libc::sigset_t = std::mem::zeroed();
            let mut before: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut writing);
            libc::sigaddset(&raw mut writing, libc::SIGTTOU);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const writing, &raw mut before);
            libc::tcsetpgrp(self.0, group);
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut());
        }
    }

    /// Returns to the foreground, but only if `group` is there now. If `run` is a background job,
    /// the shell must keep the terminal.
    pub fn take_back_from(self, group: i32) {
        if self.foreground() == group {
            self.take_back();
        }
    }

    /// Returns to the foreground unconditionally.
    pub fn take_back(self) {
        // SAFETY: `getpgrp` takes no arguments.
        self.give_to(unsafe { libc::getpgrp() });
    }
}
