//! Hands the controlling terminal to the command and back. Only the foreground process group may read from a terminal, and only
//! that group gets its signals.
//!
//! `raftlock run` starts the command in its own process group. As a background group, it would be suspended on its first read
//! from the terminal. So if `run` is in the foreground, it moves the command there, as shells do. Ctrl-Z then reaches the
//! command, not `run`.

/// The file descriptor of the terminal.
const STDIN: i32 = libc::STDIN_FILENO;

/// The controlling terminal, on stdin.
#[derive(Clone, Copy, Debug)]
pub struct Terminal(());

impl Terminal {
    /// Returns `None` unless stdin is the controlling terminal.
    pub fn of_stdin() -> Option<Terminal> {
        // SAFETY: `tcgetpgrp` takes no pointers. It returns -1 if stdin is not the controlling terminal.
        let owner = unsafe { libc::tcgetpgrp(STDIN) };
        (owner != -1).then_some(Terminal(()))
    }

    /// Whether this process's group is in the foreground.
    pub fn is_ours(self) -> bool {
        // SAFETY: these calls take no pointers.
        unsafe { libc::tcgetpgrp(STDIN) == libc::getpgrp() }
    }

    /// Moves `group` to the foreground. May be called between fork and exec, because it neither allocates nor locks.
    pub fn give_to(self, group: i32) {
        // SAFETY: the first call initializes the set before the others read it, and the set outlives them. All of these calls are
        // safe after a fork. SIGTTOU is blocked meanwhile, because it would stop a background process that calls `tcsetpgrp`.
        unsafe {
            let mut writing: libc::sigset_t = std::mem::zeroed();
            let mut before: libc::sigset_t = std::mem::zeroed();
            libc::sigemptyset(&raw mut writing);
            libc::sigaddset(&raw mut writing, libc::SIGTTOU);
            libc::pthread_sigmask(libc::SIG_BLOCK, &raw const writing, &raw mut before);
            libc::tcsetpgrp(STDIN, group);
            libc::pthread_sigmask(libc::SIG_SETMASK, &raw const before, std::ptr::null_mut());
        }
    }

    /// Returns to the foreground, but only if `group` is there now. If `run` is a background job, the shell must keep the
    /// terminal.
    pub fn take_back_from(self, group: i32) {
        // SAFETY: `tcgetpgrp` takes no pointers.
        if unsafe { libc::tcgetpgrp(STDIN) } == group {
            self.take_back();
        }
    }

    /// Returns to the foreground unconditionally.
    pub fn take_back(self) {
        // SAFETY: `getpgrp` takes no arguments.
        self.give_to(unsafe { libc::getpgrp() });
    }
}
