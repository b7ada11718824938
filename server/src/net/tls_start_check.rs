//! Checks whether a server could start with the TLS files that are on disk now.
//!
//! A failed reload does not answer that question: a reload also fails if `crl.pem` was removed,
//! which a restart accepts.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use raftlock::tls::TlsFiles;
use tokio_rustls::rustls::pki_types::UnixTime;

use crate::system::mutex::lock;
use crate::system::reload_timer::ReloadTimer;

/// Validates the files as a starting server does. Returns when the certificate chain expires, in
/// Unix time.
type Validate = dyn Fn(&TlsFiles) -> io::Result<Option<u64>> + Send + Sync;

/// The check of one certificate directory, and its latest result.
pub struct StartCheck {
    pub directory: PathBuf,
    pub timer: ReloadTimer,
    validate: Box<Validate>,
    /// The files that last passed, and when their certificate chain expires. They are not parsed
    /// again, because large CRLs are slow.
    valid: Mutex<Option<(TlsFiles, Option<u64>)>>,
    has_failed: AtomicBool,
}

impl StartCheck {
    pub fn new(directory: PathBuf, validate: Box<Validate>) -> Arc<StartCheck> {
        Arc::new(StartCheck {
            directory,
            timer: ReloadTimer::default(),
            validate,
            valid: Mutex::default(),
            has_failed: AtomicBool::new(false),
        })
    }

    /// Whether the latest check found that the server would refuse to start.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Checks the files once, on a thread that may block.
    pub async fn run(self: &Arc<Self>) {
        let check = self.clone();
        if let Ok(result) = tokio::task::spawn_blocking(move || check.check_files()).await {
            self.has_failed.store(result.is_err(), Ordering::Relaxed);
        }
    }

    fn check_files(&self) -> io::Result<()> {
        let files = TlsFiles::read(&self.directory)?;
        let mut valid = lock(&self.valid);
        let chain_end = match &*valid {
            Some((known, chain_end)) if *known == files => *chain_end,
            _ => (self.validate)(&files)?,
        };
        *valid = Some((files, chain_end));

        if chain_end.is_some_and(|end| end < UnixTime::now().as_secs()) {
            if !self.has_failed() {
                tracing::warn!("tls.crt has expired; replace it before you restart this server");
            }
            return Err(io::Error::other("the certificate has expired"));
        }
        Ok(())
    }
}
