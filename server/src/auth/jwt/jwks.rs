//! Parses a JWKS file (RFC 7517): the public keys of one issuer.
//!
//! Issuers also publish encryption keys and key types that are not supported here, so such keys are
//! skipped. A malformed key is reported as an error, but is skipped too (RFC 7517, section 5).
//! Rejecting the whole file would leave retired keys trusted, and new keys unusable.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

use crate::auth::table::{Sha256, sha256_of_parts};

/// The maximum number of signing keys per issuer. A token without a key ID is checked against all
/// of them.
const KEYS_MAX: usize = 64;

/// The RSA modulus sizes that `jsonwebtoken` accepts, in bytes.
const RSA_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

/// The contents of a JWKS file.
pub struct KeySet {
    /// The usable keys. Never empty.
    pub(super) keys: Vec<PublishedKey>,
    /// Describes each key that was skipped as unsupported.
    pub skipped: Vec<String>,
    /// Describes each key that was skipped as malformed.
    pub malformed: Vec<String>,
    /// The IDs of the malformed keys, where readable.
    pub(super) malformed_ids: Vec<String>,
}

/// A key that verifies signatures of one algorithm.
pub(super) struct PublishedKey {
    pub id: Option<String>,
    pub algorithm: Algorithm,
    pub decoding: DecodingKey,
    /// Identifies the key across reloads, whatever its ID and its position in the file.
    pub fingerprint: Sha256,
}

#[derive(Deserialize)]
struct JwksJson {
    keys: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct JwkJson {
    kid: Option<String>,
    kty: String,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    alg: Option<String>,
    // These fields are `Option`s because some issuers set unused fields to null.
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
}

enum UnusableKey {
    Unsupported(&'static str),
    Damaged(String),
}

impl KeySet {
    /// Parses a JWKS document. Errors never quote the text, in case the file contains an auth token
    /// or a private key by mistake.
    pub fn parse(text: &str) -> Result<KeySet, String> {
        let json: JwksJson = serde_json::from_str(text).map_err(|error| {
            let problem = if error.is_data() { "unexpected structure" } else { "invalid JSON" };
            let (line, column) = (error.line(), error.column());
            format!("line {line}, column {column}: {problem}; expected a JWKS document, {{\"keys\": [...]}}")
        })?;

        let mut set =
            KeySet { keys: vec![], skipped: vec![], malformed: vec![], malformed_ids: vec![] };
        for (number, jwk) in (1..).zip(json.keys) {
            match JwkJson::read(&jwk).and_then(JwkJson::into_key) {
                Ok(key) => set.keys.push(key),
                Err(UnusableKey::Unsupported(why)) => {
                    set.skipped.push(format!("key {number} {why}"))
                }
                Err(UnusableKey::Damaged(why)) => {
                    set.malformed.push(format!("key {number} is malformed: {why}"));
                    set.malformed_ids.extend(jwk["kid"].as_str().map(str::to_owned));
                }
            }
        }

        match set.keys.len() {
            0 => {
                let first_problem = set.malformed.first().or(set.skipped.first());
                let example = first_problem.map(|why| format!(" ({why})")).unwrap_or_default();
                Err(format!("the file contains no usable signing key{example}"))
            }
            count @ 1.. if count > KEYS_MAX => {
                Err(format!("the file contains {count} signing keys; the limit is {KEYS_MAX}"))
            }
            _ => Ok(set),
        }
    }

    /// The number of usable keys.
    pub fn count(&self) -> usize {
        self.keys.len()
    }
}

impl JwkJson {
    /// Parses one key. A key ID (`kid`) that is not a string is an error. Ignoring it would leave
    /// the key without an ID, and such a key is tried for every token.
    fn read(jwk: &Value) -> Result<JwkJson, UnusableKey> {
        match JwkJson::deserialize(jwk) {
            Ok(read) if jwk.is_object() => Ok(read),
            _ => Err(UnusableKey::Damaged(
                "not a JSON object whose members have the standard types".to_owned(),
            )),
        }
    }

    fn into_key(self) -> Result<PublishedKey, UnusableKey> {
        let algorithm = self.algorithm()?;
        let [n, e, x, y] = [&self.n, &self.e, &self.x, &self.y]
            .map(|part| part.as_deref().unwrap_or_default().trim_end_matches('='));
        let damaged = |_| UnusableKey::Damaged("not a valid public key".to_owned());

        let decoding = match algorithm {
            Algorithm::ES256 | Algorithm::ES384 => {
                let bytes = if algorithm == Algorithm::ES256 { 32 } else { 48 };
                coordinate("x", x, bytes)?;
                coordinate("y", y, bytes)?;
                DecodingKey::from_ec_components(x, y).map_err(damaged)?
            }
            Algorithm::EdDSA => {
                coordinate("x", x, 32)?;
                DecodingKey::from_ed_components(x).map_err(damaged)?
            }
            _ => {
                let modulus = integer("n", n)?;
                let exponent = integer("e", e)?;
                if !RSA_BYTES.contains(&modulus.len()) {
                    return Err(UnusableKey::Unsupported("is not an RSA key of 2048 to 8192 bits"));
                }
                DecodingKey::from_rsa_raw_components(&modulus, &exponent)
            }
        };

        let fingerprint = sha256_of_parts(&[&format!("{algorithm:?}"), n, e, x, y]);
        Ok(PublishedKey { id: self.kid, algorithm, decoding, fingerprint })
    }

    /// The one algorithm that this key may be used with.
    fn algorithm(&self) -> Result<Algorithm, UnusableKey> {
        let verifies = self
            .key_ops
            .as_ref()
            .is_none_or(|all| all.is_empty() || all.iter().any(|one| one == "verify"));
        if !verifies || self.usage.as_ref().is_some_and(|usage| usage != "sig") {
            return Err(UnusableKey::Unsupported("is not a signing key"));
        }

        let implied = match (self.kty.as_str(), self.crv.as_deref().unwrap_or_default()) {
            // Some issuers omit `alg`. RS256 is the default in OpenID Connect.
            ("RSA", _) => Algorithm::RS256,
            ("EC", "P-256") => Algorithm::ES256,
            ("EC", "P-384") => Algorithm::ES384,
            ("OKP", "Ed25519") => Algorithm::EdDSA,
            ("oct", _) => return Err(UnusableKey::Unsupported("is a symmetric key")),
            ("", _) => return Err(UnusableKey::Damaged("`kty` is missing".to_owned())),
            _ => return Err(UnusableKey::Unsupported("has an unsupported type or curve")),
        };

        let is_rsa = |algorithm: Algorithm| algorithm.family() == AlgorithmFamily::Rsa;
        match self.alg.as_deref().map_or(Ok(implied), str::parse) {
            Ok(stated) if stated == implied || (is_rsa(stated) && is_rsa(implied)) => Ok(stated),
            _ => Err(UnusableKey::Unsupported("has an unsupported algorithm for its type")),
        }
    }
}

fn decoded(field: &str, text: &str) -> Result<Vec<u8>, UnusableKey> {
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| !bytes.is_empty());
    bytes.ok_or_else(|| UnusableKey::Damaged(format!("`{field}` is missing or is not base64url")))
}

/// Decodes a big-endian integer, and strips the leading zero byte that some issuers add (RFC
/// 7518, 6.3.1.1).
fn integer(field: &str, text: &str) -> Result<Vec<u8>, UnusableKey> {
    Ok(decoded(field, text)?.into_iter().skip_while(|byte| *byte == 0).collect())
}

fn coordinate(field: &str, text: &str, bytes: usize) -> Result<(), UnusableKey> {
    match decoded(field, text)?.len() {
        length if length == bytes => Ok(()),
        length => {
            Err(UnusableKey::Damaged(format!("`{field}` must have {bytes} bytes, got {length}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn bytes(count: usize) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(vec![0xc1; count])
    }

    fn parse(keys: Value) -> Result<KeySet, String> {
        KeySet::parse(&format!("{}\r\n", json!({ "keys": keys })))
    }

    #[test]
    fn null_members_and_empty_lists_count_as_absent() {
        let key = json!({ "kty": "RSA", "key_ops": [], "crv": null, "x": null, "n": bytes(256), "e": "AQAB" });
        assert_eq!(parse(json!([key])).expect("valid").count(), 1);
    }

    #[test]
    fn each_signing_key_has_one_algorithm_and_other_keys_are_skipped() {
        let set = parse(json!([
            { "kty": "RSA", "n": bytes(256), "e": "AQAB" },
            { "kty": "RSA", "alg": "PS384", "use": "sig", "n": bytes(256), "e": "AQAB", "x5c": ["ignored"] },
            { "kty": "EC", "crv": "P-384", "x": bytes(48), "y": bytes(48) },
            { "kty": "OKP", "crv": "Ed25519", "x": bytes(32) },
            { "kty": "RSA", "use": "enc", "n": bytes(256), "e": "AQAB" },
            { "kty": "RSA", "key_ops": ["encrypt"], "n": bytes(256), "e": "AQAB" },
            { "kty": "RSA", "alg": "HS256", "n": bytes(256), "e": "AQAB" },
            { "kty": "RSA", "n": bytes(128), "e": "AQAB" },
            { "kty": "EC", "crv": "P-256", "alg": "ES384", "x": bytes(32), "y": bytes(32) },
            { "kty": "EC", "crv": "P-521", "x": bytes(66), "y": bytes(66) },
            { "kty": "oct", "k": bytes(32) },
        ]))
        .expect("valid");
        let algorithms: Vec<_> = set.keys.iter().map(|key| key.algorithm).collect();
        assert_eq!(
            algorithms,
            [Algorithm::RS256, Algorithm::PS384, Algorithm::ES384, Algorithm::EdDSA]
        );
        assert_eq!(set.skipped.len(), 7);
    }

    #[test]
    fn malformed_keys_are_skipped_and_reported() {
        let set = parse(json!([
            { "kid": "good", "kty": "OKP", "crv": "Ed25519", "x": bytes(32) },
            { "kid": "short", "kty": "OKP", "crv": "Ed25519", "x": bytes(31) },
            { "kid": "typed", "kty": "RSA", "n": ["secret"], "e": "AQAB" },
            { "kid": 7, "kty": "OKP", "crv": "Ed25519", "x": bytes(32) },
            "secret",
            null,
        ]))
        .expect("one key is usable");
        assert_eq!((set.count(), set.malformed.len()), (1, 5));
        assert_eq!(set.malformed_ids, ["short", "typed"]);
        assert!(!set.malformed.concat().contains("secret"));
    }

    #[test]
    fn an_error_names_the_cause_and_quotes_nothing() {
        let good = json!({ "kty": "OKP", "crv": "Ed25519", "x": bytes(32) });
        for (result, cause) in [
            (KeySet::parse(""), "invalid JSON"),
            (KeySet::parse("{\"keys\": \"secret\"}"), "unexpected structure"),
            (parse(json!([])), "no usable signing key"),
            (parse(json!([{ "kty": "oct", "k": "secret" }])), "key 1 is a symmetric key"),
            (
                parse(json!([{ "kty": "RSA", "n": "secret!", "e": "AQAB" }])),
                "key 1 is malformed: `n`",
            ),
            (
                parse(json!([{ "kty": "EC", "crv": "P-256", "x": bytes(31) }])),
                "`x` must have 32 bytes",
            ),
            (parse(json!(vec![&good; KEYS_MAX + 1])), "the limit is 64"),
        ] {
            let error = result.err().expect(cause);
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
    }
}
