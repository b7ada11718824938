//! Caches accepted JWTs by their hash, so that each signature is verified only once.
//!
//! When the cache is full, it evicts from the principal with the most cached tokens. So one
//! principal with many tokens cannot displace the tokens of the others.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::verified::VerifiedJwt;
use crate::auth::table::Sha256;

pub struct JwtCache {
    capacity: usize,
    /// Each JWT, with the name of the principal that it counts toward.
    tokens: HashMap<Sha256, (Arc<VerifiedJwt>, String)>,
    /// Each principal's tokens, in the order of their expiry. No set is empty.
    by_principal: BTreeMap<String, BTreeSet<(i64, Sha256)>>,
}

impl JwtCache {
    pub fn new(capacity: usize) -> JwtCache {
        JwtCache { capacity, tokens: HashMap::new(), by_principal: BTreeMap::new() }
    }

    pub fn get(&self, hash: &Sha256) -> Option<Arc<VerifiedJwt>> {
        self.tokens.get(hash).map(|(token, _)| token.clone())
    }

    pub fn insert(&mut self, hash: Sha256, token: Arc<VerifiedJwt>, principal: &str) {
        self.remove(&hash);
        if self.tokens.len() >= self.capacity {
            let largest = self.by_principal.values().max_by_key(|tokens| tokens.len());
            if let Some((_, evicted)) = largest.and_then(|tokens| tokens.first().copied()) {
                self.remove(&evicted);
            }
        }

        self.by_principal.entry(principal.to_owned()).or_default().insert((token.expires_ms, hash));
        self.tokens.insert(hash, (token, principal.to_owned()));
    }

    pub fn remove(&mut self, hash: &Sha256) {
        let Some((token, principal)) = self.tokens.remove(hash) else { return };
        let own = self
            .by_principal
            .get_mut(&principal)
            .expect("`insert` lists each token under its principal");
        own.remove(&(token.expires_ms, *hash));
        if own.is_empty() {
            self.by_principal.remove(&principal);
        }
    }

    /// Removes the tokens that have expired by this Unix time.
    pub fn remove_expired(&mut self, now_ms: i64) {
        let of_each = self.by_principal.values();
        let expired =
            of_each.flat_map(|own| own.iter().take_while(|(expires_ms, _)| *expires_ms <= now_ms));
        for (_, hash) in expired.copied().collect::<Vec<_>>() {
            self.remove(&hash);
        }
    }

    #[cfg(test)]
    pub fn count(&self) -> usize {
        self.tokens.len()
    }
}
