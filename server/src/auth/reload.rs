//! Applies changes to the ACL file. If the file is invalid, the last valid version stays in use.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;

use super::AUDIT;
use super::file::{AclFile, AclText};
use super::table::Sha256;
use crate::system::reloader::{FileState, Reloader};

/// Returns the reloader that keeps `current` equal to the file at `path`.
pub(super) fn reloader(
    path: &Path,
    cluster_name: &str,
    current: watch::Sender<Arc<AclFile>>,
) -> Arc<Reloader> {
    let last_hash = Some(current.borrow().hash);
    let mut loader = AclLoader {
        path: path.to_owned(),
        cluster_name: cluster_name.to_owned(),
        current,
        last_hash,
        candidate: None,
        error: None,
    };
    Reloader::new("auth", path, FileState::Valid, move || loader.load())
}

pub(super) fn log_warnings(file: &AclFile) {
    for warning in file.warnings() {
        tracing::warn!(
            target: AUDIT,
            warning,
            "the ACL file has an entry that probably matches nothing"
        );
    }
}

struct AclLoader {
    path: PathBuf,
    cluster_name: String,
    current: watch::Sender<Arc<AclFile>>,
    /// The hash of the text that was read last. Parsing a large file is expensive, so each version
    /// is parsed only once, even if it is invalid.
    last_hash: Option<Sha256>,
    /// A new, valid version. A partly written file can be valid TOML, so this version takes effect
    /// only if the next read finds the same text.
    candidate: Option<AclFile>,
    /// Why the text that was read last is invalid.
    error: Option<String>,
}

impl AclLoader {
    fn load(&mut self) -> FileState {
        let text = AclText::read(&self.path);
        let hash = text.as_ref().ok().map(|text| text.hash);
        let is_unchanged = hash.is_some() && hash == self.last_hash;
        self.last_hash = hash;

        let candidate = self.candidate.take();
        if !is_unchanged {
            self.on_change(text);
        } else if let Some(settled) = candidate {
            self.apply(settled);
        }

        match (&self.candidate, &self.error) {
            (Some(_), _) => FileState::Changing,
            (None, Some(_)) => FileState::Invalid { prevents_start: true },
            (None, None) => FileState::Valid,
        }
    }

    fn on_change(&mut self, text: Result<AclText, String>) {
        match text.and_then(|text| text.parse(&self.path, &self.cluster_name)) {
            Ok(new) => {
                self.error = None;
                if new.hash != self.current.borrow().hash {
                    self.candidate = Some(new);
                }
            }
            Err(error) if self.error.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(
                    target: AUDIT,
                    error,
                    "the ACL file is invalid; the previous version stays in use"
                );
                self.error = Some(error);
            }
        }
    }

    fn apply(&self, new: AclFile) {
        log_warnings(&new);
        self.current.send_replace(Arc::new(new));
        tracing::info!(target: AUDIT, file = %self.path.display(), "a new rights file is in use");
    }
}
