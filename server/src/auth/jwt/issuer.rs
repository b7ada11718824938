//! Holds the public keys of one JWT issuer, and reloads them from its JWKS file.

use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::GRACE;
use super::jwks::{KeySet, PublishedKey};
use super::unknown_keys::UnknownKeys;
use crate::auth::AUDIT;
use crate::auth::table::Sha256;
use crate::config::IssuerKeys;
use crate::system::mutex::lock;
use crate::system::reloader::{FileState, Reloader};
use crate::system::text_file::read_text;

/// A public key. Verified tokens refer to this object to learn of the key's removal, so reloads
/// reuse it for as long as the file lists the key.
pub(super) struct IssuerKey {
    pub algorithm: Algorithm,
    pub decoding: DecodingKey,
    fingerprint: Sha256,
    removed_at: OnceLock<Instant>,
    removed: CancellationToken,
}

impl IssuerKey {
    fn new(PublishedKey { algorithm, decoding, fingerprint, .. }: PublishedKey) -> Arc<IssuerKey> {
        let removed_at = OnceLock::new();
        let removed = CancellationToken::new();
        Arc::new(IssuerKey { algorithm, decoding, fingerprint, removed_at, removed })
    }

    /// How long ago the key was removed from the file.
    pub fn removed_for(&self) -> Option<Duration> {
        self.removed_at.get().map(Instant::elapsed)
    }

    /// Waits until the key is removed from the file. Cancel safe.
    pub async fn removed(&self) {
        self.removed.cancelled().await;
    }
}

pub(super) struct Issuer {
    pub name: String,
    pub reloader: Arc<Reloader>,
    state: Arc<Mutex<IssuerState>>,
}

#[derive(Default)]
struct IssuerState {
    /// Each key with its ID. The keys in the file come first. Removed keys follow, and are kept for
    /// about [`GRACE`] so that their tokens get a retryable error.
    keys: Vec<(Option<String>, Arc<IssuerKey>)>,
    /// Why the last read failed.
    error: Option<String>,
    /// Describes the first malformed key in the last version of the file that was loaded.
    malformed: Option<String>,
    unknown: UnknownKeys,
}

impl Issuer {
    /// Loads the issuer's keys. An invalid file is not fatal: a running server tolerates it, so it
    /// must not prevent a restart either.
    pub fn open(config: &IssuerKeys) -> Issuer {
        let state = Arc::<Mutex<IssuerState>>::default();

        // There is no need to wait for a writer to finish: a partly written file is not valid JSON,
        // so the previous keys stay in use.
        let load = {
            let state = state.clone();
            let config = config.clone();
            move || {
                let keys = read(&config.file);
                lock(&state).apply(&config, keys)
            }
        };
        let reloader = Reloader::new("jwks", &config.file, load(), load);
        Issuer { name: config.issuer.clone(), reloader, state }
    }

    /// The keys that a token with this key ID may have been signed with.
    pub fn keys_for(&self, id: Option<&str>) -> Vec<Arc<IssuerKey>> {
        let state = lock(&self.state);
        let may_match =
            |own: &Option<String>| id.is_none() || own.is_none() || own.as_deref() == id;
        let matching = state.keys.iter().filter(|(own, _)| may_match(own));
        matching.map(|(_, key)| key.clone()).collect()
    }

    /// Whether this unknown key ID was first seen recently, so that the file may just not have been
    /// updated yet.
    pub fn may_be_new(&self, id: &str) -> bool {
        lock(&self.state).unknown.may_be_new(id)
    }

    pub fn has_failed_to_load(&self) -> bool {
        lock(&self.state).error.is_some()
    }
}

impl IssuerState {
    fn apply(&mut self, config: &IssuerKeys, read: Result<KeySet, String>) -> FileState {
        let issuer = &config.issuer;
        let file = config.file.display();
        self.keys.retain(|(_, key)| key.removed_for().is_none_or(|since| since < GRACE));

        match read {
            Ok(KeySet { keys, skipped, malformed, malformed_ids }) => {
                let count = keys.len();
                let was_wrong = self.error.take().is_some();
                if self.replace(keys, &malformed_ids) || was_wrong {
                    let skipped = skipped.len() + malformed.len();
                    tracing::info!(
                        target: AUDIT,
                        issuer, %file, keys = count, skipped,
                        "loaded the JWKS file"
                    );
                }

                let malformed = malformed.into_iter().next();
                if let Some(error) = &malformed
                    && malformed != self.malformed
                {
                    tracing::error!(
                        target: AUDIT,
                        issuer, %file, error,
                        "skipped a malformed key in the JWKS file"
                    );
                }
                self.malformed = malformed;
            }
            Err(error) if self.error.as_ref() == Some(&error) => {}
            Err(error) => {
                let effect = match self.keys.is_empty() {
                    true => "this issuer's tokens are not accepted until it is fixed",
                    false => "the previous keys stay in use",
                };
                tracing::error!(
                    target: AUDIT,
                    issuer, %file, error,
                    "cannot load the JWKS file; {effect}"
                );
                self.error = Some(error);
            }
        }

        if self.error.is_some() || self.malformed.is_some() {
            return FileState::Invalid { prevents_start: false };
        }
        FileState::Valid
    }

    /// Replaces the keys with `published`, and returns whether any was added or removed. If the
    /// entry of an existing key has become malformed, the key does not count as removed, and its
    /// previous version stays in use.
    fn replace(&mut self, published: Vec<PublishedKey>, malformed_ids: &[String]) -> bool {
        let old = std::mem::take(&mut self.keys);
        let mut has_changed = false;
        for new in published {
            let mut known = old.iter().chain(&self.keys).map(|(_, key)| key);
            let same = known
                .find(|key| key.fingerprint == new.fingerprint && key.removed_for().is_none())
                .cloned();
            has_changed |= same.is_none();
            self.keys.push((new.id.clone(), same.unwrap_or_else(|| IssuerKey::new(new))));
        }

        let is_only_malformed = |id: &String| {
            malformed_ids.contains(id)
                && !self.keys.iter().any(|(listed, _)| listed.as_ref() == Some(id))
        };
        let trusted = old.iter().filter(|(_, key)| key.removed_for().is_none());
        let kept: Vec<_> =
            trusted.filter(|(id, _)| id.as_ref().is_some_and(is_only_malformed)).cloned().collect();
        self.keys.extend(kept);

        let count = self.keys.len();
        for (id, key) in old {
            if !self.keys[..count].iter().any(|(_, kept)| Arc::ptr_eq(kept, &key)) {
                has_changed |= key.removed_at.set(Instant::now()).is_ok();
                key.removed.cancel();
                if let Some(id) = &id {
                    self.unknown.retire(id);
                }
                self.keys.push((id, key));
            }
        }
        has_changed
    }
}

fn read(file: &Path) -> Result<KeySet, String> {
    KeySet::parse(&read_text(file).map_err(|error| error.to_string())?)
}
