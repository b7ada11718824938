//! Detects forks. A forked child inherits copies of the client and its guards, but not the thread
//! that renews leases. Clients and guards therefore check which process they are in before
//! every operation.
//!
//! The check must be very cheap, so on Linux it avoids the `getpid` system call. Each process takes
//! an ID from a counter, and caches the ID in a memory page that the kernel zeroes on fork. A child
//! finds the zero, and takes a new ID.

#[cfg(target_os = "linux")]
use std::sync::OnceLock;
#[cfg(target_os = "linux")]
use std::sync::atomic::{AtomicU64, Ordering};

/// Identifies a process, to distinguish it from its forks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessId(u64);

impl ProcessId {
    /// Returns the ID of the calling process. A forked child's ID differs from its parent's.
    pub fn current() -> ProcessId {
        #[cfg(target_os = "linux")]
        if let Some(page) = PAGE.get_or_init(Page::map) {
            return ProcessId(page.process_id());
        }
        ProcessId(std::process::id().into())
    }
}

/// The memory page that caches this process's ID. `None` on kernels before 4.14, where every check
/// calls `getpid` instead.
#[cfg(target_os = "linux")]
static PAGE: OnceLock<Option<Page>> = OnceLock::new();

/// The last ID taken. A forked child inherits this counter, so its own ID is higher than those of
/// all its ancestors.
#[cfg(target_os = "linux")]
static LAST: AtomicU64 = AtomicU64::new(0);

/// A memory page that the kernel zeroes in a forked child (`MADV_WIPEONFORK` in madvise(2)).
/// BoringSSL and others detect forks the same way.
#[cfg(target_os = "linux")]
#[derive(Debug)]
struct Page(&'static AtomicU64);

#[cfg(target_os = "linux")]
impl Page {
    fn map() -> Option<Page> {
        const LEN: usize = size_of::<AtomicU64>();

        let access = libc::PROT_READ | libc::PROT_WRITE;
        let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: a new anonymous mapping, placed by the kernel, touches no memory that is in use.
        let at = unsafe { libc::mmap(std::ptr::null_mut(), LEN, access, kind, -1, 0) };
        if at == libc::MAP_FAILED {
            return None;
        }

        // SAFETY: `at` is the mapping created above, which no other code uses. `MADV_WIPEONFORK`
        // affects only forked children.
        if unsafe { libc::madvise(at, LEN, libc::MADV_WIPEONFORK) } != 0 {
            // SAFETY: nothing refers to the mapping.
            unsafe { libc::munmap(at, LEN) };
            return None;
        }

        // SAFETY: the mapping is readable, writable, page-aligned and never unmapped, and zero is a
        // valid value. A forked child has the mapping at the same address. The kernel zeroes the
        // child's copy before the child runs, and an atomic may change behind a shared reference.
        Some(Page(unsafe { &*at.cast::<AtomicU64>() }))
    }

    fn process_id(&self) -> u64 {
        match self.0.load(Ordering::Relaxed) {
            // First call in this process.
            0 => {
                let new = LAST.fetch_add(1, Ordering::Relaxed) + 1;
                match self.0.compare_exchange(0, new, Ordering::Relaxed, Ordering::Relaxed) {
                    Ok(_) => new,
                    Err(given) => given,
                }
            }
            given => given,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forked_child_gets_a_different_process_id() {
        let parent = ProcessId::current();
        assert_eq!(parent, ProcessId::current());
        assert_eq!(std::thread::spawn(ProcessId::current).join().expect("no panic"), parent);
        // SAFETY: the child only accesses memory and then exits, without running the parent's
        // destructors or exit handlers.
        let child = unsafe { libc::fork() };
        if child == 0 {
            let is_another =
                ProcessId::current() != parent && ProcessId::current() == ProcessId::current();
            // SAFETY: as above.
            unsafe { libc::_exit(i32::from(!is_another)) };
        }
        let mut status = -1;
        // SAFETY: `child` is the process forked above, and `status` outlives the call.
        assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
        assert_eq!(status, 0, "the child must have its own stable ID");
        assert_eq!(ProcessId::current(), parent);
    }
}
