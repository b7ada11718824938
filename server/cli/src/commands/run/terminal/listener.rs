//! A process in the command's process group that reports the terminal's signals to `run`. The
//! watchdog cannot do that job, because `kill -9 0` or a SIGSTOP for the group would hit it.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use super::super::tree;
use super::{REQUESTS, Terminal};

/// Tells the listener to exit. Linux delivers lower signals first, so no report is lost. This is a
/// real-time signal with any libc.
const EXIT: i32 = 60;

/// Forks the listener, if there is a terminal. The caller must have one thread, and all signals
/// blocked. The new process calls `prepare`, and then `report` with SIGINT for Ctrl-C, or with one
/// of [`REQUESTS`].
///
/// Returns its process ID, and a socket for [`invite`]. The listener starts reporting when that
/// socket is closed.
pub fn fork(
    prepare: impl FnOnce() -> io::Result<()>,
    report: impl Fn(i32),
) -> io::Result<Option<(i32, UnixStream)>> {
    if Terminal::shared().is_none() {
        return Ok(None);
    }

    let (ours, its) = UnixStream::pair()?;
    // SAFETY: this process has one thread, so the child may do whatever its parent may. It never
    // returns from here.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            drop(ours);
            if prepare().and_then(|()| join(its)).is_ok() {
                listen(report);
            }
            // SAFETY: `_exit` takes no pointers.
            unsafe { libc::_exit(0) }
        }
        id => Ok(Some((id, ours))),
    }
}

/// Waits until the listener has joined the group that this process leads. May be called between
/// fork and exec.
pub fn invite(mut socket: &UnixStream) -> io::Result<()> {
    socket.write_all(&std::process::id().to_ne_bytes())?;
    socket.read_exact(&mut [0])
}

/// Makes the listener exit after its last report, and waits for that.
pub fn dismiss(id: i32) {
    let _ = tree::kill(id, EXIT).and_then(|()| tree::kill(id, libc::SIGCONT));
    // SAFETY: `waitpid` accepts a null pointer for the status.
    unsafe { libc::waitpid(id, std::ptr::null_mut(), 0) };
}

fn join(mut socket: UnixStream) -> io::Result<()> {
    let mut group = [0; 4];
    socket.read_exact(&mut group)?;
    // SAFETY: `setpgid` takes no pointers.
    unsafe { libc::setpgid(0, i32::from_ne_bytes(group)) };
    socket.write_all(&[0])?;
    socket.read_to_end(&mut Vec::new()).map(drop)
}

fn listen(report: impl Fn(i32)) {
    loop {
        match next_signal() {
            (EXIT, _) => return,
            // An inner `run` passes Ctrl-C on as SIGURG. A SIGINT from a process, such as
            // `timeout -s INT`, does not count.
            (libc::SIGURG, _) | (libc::SIGINT, true) => report(libc::SIGINT),
            (signal, _) if REQUESTS.contains(&signal) => report(signal),
            _ => {}
        }
    }
}

/// Waits for a signal, and returns whether the kernel has sent it. Returns -1 after this process
/// was stopped and resumed.
#[cfg(target_os = "linux")]
fn next_signal() -> (i32, bool) {
    // SAFETY: all zeros is valid for both structs, which outlive the calls.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&raw mut all);

        let mut info: libc::siginfo_t = std::mem::zeroed();
        let signal = libc::sigwaitinfo(&raw const all, &raw mut info);
        (signal, info.si_code == libc::SI_KERNEL)
    }
}

#[cfg(not(target_os = "linux"))]
fn next_signal() -> (i32, bool) {
    (EXIT, false)
}
