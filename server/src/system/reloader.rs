//! Rereads a file while the server runs: the ACL file, a JWKS file or the certificate directory.
//!
//! A [`Reloader`] decides when to read, and remembers the result for the status and the metrics.
//! The file's owner supplies the function that reads it, and keeps the last valid version.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::system::mutex::lock;

/// How often a file is read if nobody requests it.
pub const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum interval between two reads. Any client can request one, with a status request or a
/// JWT that has an unknown key ID.
const READ_PAUSE: Duration = Duration::from_millis(200);

/// How long a caller waits for a read. The file system may hang.
const READ_LIMIT: Duration = Duration::from_secs(1);

/// The interval between the two reads that tell whether a file is still being written.
const WRITE_TIME: Duration = Duration::from_secs(1);

/// The result of reading a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileState {
    /// The file is in use.
    Valid,
    /// The file may be partly written. It is read again after [`WRITE_TIME`].
    Changing,
    /// The file is in use, but the server would refuse to start with it now.
    Expired,
    /// The file was rejected, at least in part, and the log says why.
    Invalid {
        /// Whether the server would refuse to start with this file.
        prevents_start: bool,
    },
}

/// Reads a file, and applies it if it is valid. May block.
type Load = dyn FnMut() -> FileState + Send;

/// Reloads one file.
pub struct Reloader {
    /// The flag that names the file, without its dashes.
    pub flag: &'static str,
    pub path: PathBuf,
    load: Mutex<Box<Load>>,
    /// Never `Changing`: the previous state holds until the file has settled.
    state: Mutex<FileState>,
    read_wanted: Notify,
    reads_started: AtomicU64,
    reads_finished: watch::Sender<u64>,
}

impl Reloader {
    /// `state` is the result of the read at startup. Nothing is read again until [`run`](Self::run).
    pub fn new(
        flag: &'static str,
        path: &Path,
        state: FileState,
        load: impl FnMut() -> FileState + Send + 'static,
    ) -> Arc<Reloader> {
        Arc::new(Reloader {
            flag,
            path: path.to_owned(),
            load: Mutex::new(Box::new(load)),
            state: Mutex::new(state),
            read_wanted: Notify::new(),
            reads_started: AtomicU64::new(0),
            reads_finished: watch::Sender::new(0),
        })
    }

    pub fn state(&self) -> FileState {
        *lock(&self.state)
    }

    /// Makes the next read happen soon.
    pub fn request(&self) {
        self.read_wanted.notify_one();
    }

    /// Waits for a read that starts after this call. Returns false if that takes too long.
    /// Cancel safe.
    pub async fn reload(&self) -> bool {
        let started = self.reads_started.load(Ordering::SeqCst);
        let mut finished = self.reads_finished.subscribe();
        self.request();
        timeout(READ_LIMIT, finished.wait_for(|finished| *finished > started)).await.is_ok()
    }

    /// Reads the file periodically and on request. Never returns. With `inline`, reads on the
    /// caller's thread, as the single-threaded simulation requires.
    pub async fn run(self: Arc<Self>, inline: bool) {
        loop {
            let _ = timeout(READ_INTERVAL - READ_PAUSE, self.read_wanted.notified()).await;

            let number = self.reads_started.fetch_add(1, Ordering::SeqCst) + 1;
            let mut state = self.read(inline).await;
            while state == FileState::Changing {
                sleep(WRITE_TIME).await;
                state = self.read(inline).await;
            }
            *lock(&self.state) = state;
            self.reads_finished.send_replace(number);

            sleep(READ_PAUSE).await;
        }
    }

    async fn read(self: &Arc<Self>, inline: bool) -> FileState {
        let reloader = self.clone();
        let load = move || lock(&reloader.load)();
        if inline {
            return load();
        }
        tokio::task::spawn_blocking(load).await.unwrap_or_else(|error| {
            tracing::error!(file = %self.path.display(), %error, "failed to reload a file");
            FileState::Invalid { prevents_start: false }
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const INVALID: FileState = FileState::Invalid { prevents_start: false };

    /// Runs a reloader whose reads find `states`, and then a valid file. Also returns the number
    /// of reads.
    fn reloader_with(states: &'static [FileState]) -> (Arc<Reloader>, Arc<AtomicU64>) {
        let reads = Arc::new(AtomicU64::new(0));
        let counted = reads.clone();
        let load = move || {
            let number = counted.fetch_add(1, Ordering::Relaxed) as usize;
            states.get(number).copied().unwrap_or(FileState::Valid)
        };
        let reloader = Reloader::new("test", Path::new("file"), FileState::Valid, load);
        tokio::spawn(reloader.clone().run(true));
        (reloader, reads)
    }

    #[tokio::test(start_paused = true)]
    async fn each_reload_waits_for_a_new_read_and_reads_are_paced() {
        let (reloader, reads) = reloader_with(&[INVALID]);
        let began = Instant::now();
        assert!(reloader.reload().await);
        assert_eq!(reloader.state(), INVALID);

        assert!(reloader.reload().await);
        assert_eq!(reloader.state(), FileState::Valid);
        assert_eq!((reads.load(Ordering::Relaxed), began.elapsed()), (2, READ_PAUSE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_changing_file_keeps_its_state_and_requests_do_not_shorten_the_wait() {
        let (reloader, reads) = reloader_with(&[INVALID, FileState::Changing]);
        assert!(reloader.reload().await);
        assert!(!reloader.reload().await);
        reloader.request();
        sleep(READ_PAUSE / 2).await;
        assert_eq!((reloader.state(), reads.load(Ordering::Relaxed)), (INVALID, 2));

        sleep(READ_PAUSE).await;
        assert_eq!(reloader.state(), FileState::Valid);
    }
}
