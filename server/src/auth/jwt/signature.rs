//! Verifies the signature of a JWT, and extracts its claims.
//!
//! Before verification, only `iss` and `kid` are used, to select keys from the JWKS files. The key
//! determines the algorithm. Keys and URLs in the token (`jwk`, `jku`, `x5c`, `x5u`) are never
//! used. Errors never include the token, or messages from `jsonwebtoken`, which can quote it.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, AlgorithmFamily, Validation};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::issuer::IssuerKey;

/// The maximum number of bytes of a claim that an error message quotes.
const QUOTED_BYTES_MAX: usize = 200;

const MALFORMED: &str = "the auth token is not in the ACL file and is not a valid JWT";

/// A parsed JWT whose signature has not been checked, so its contents are untrusted.
pub(super) struct UnverifiedJwt<'a> {
    text: &'a [u8],
    algorithm: Algorithm,
    pub key_id: Option<String>,
    pub issuer: String,
}

#[derive(Deserialize)]
struct UnverifiedHeader {
    alg: String,
    kid: Option<String>,
}

#[derive(Deserialize)]
struct UnverifiedClaims {
    iss: Option<String>,
}

/// The claims of a JWT with a valid signature. Times are Unix seconds, possibly with a fraction.
#[derive(Deserialize)]
pub(super) struct SignedClaims {
    pub sub: Option<String>,
    aud: Option<AudienceClaim>,
    pub exp: Option<f64>,
    pub nbf: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum AudienceClaim {
    One(String),
    Many(Vec<String>),
}

impl SignedClaims {
    pub fn audiences(&self) -> &[String] {
        match &self.aud {
            None => &[],
            Some(AudienceClaim::One(audience)) => std::slice::from_ref(audience),
            Some(AudienceClaim::Many(audiences)) => audiences,
        }
    }
}

impl<'a> UnverifiedJwt<'a> {
    pub fn parse(text: &'a [u8]) -> Result<UnverifiedJwt<'a>, String> {
        let mut parts = text.split(|byte| *byte == b'.');
        let header: UnverifiedHeader = json(parts.next()).ok_or(MALFORMED)?;
        let claims: UnverifiedClaims = json(parts.next()).ok_or(MALFORMED)?;

        let algorithm = match header.alg.parse::<Algorithm>() {
            Ok(algorithm) if algorithm.family() != AlgorithmFamily::Hmac => algorithm,
            Ok(algorithm) => {
                return Err(format!(
                    "the auth token uses the symmetric algorithm {algorithm:?}, which is not allowed"
                ));
            }
            Err(_) if header.alg.eq_ignore_ascii_case("none") => {
                return Err("the auth token is unsigned".to_owned());
            }
            Err(_) => {
                return Err(format!(
                    "the auth token uses the unsupported algorithm {}",
                    quoted(&header.alg)
                ));
            }
        };

        let issuer = claims.iss.ok_or("the auth token has no `iss` claim")?;
        Ok(UnverifiedJwt { text, algorithm, key_id: header.kid, issuer })
    }

    /// Returns the claims, and the first of `keys` that has signed them.
    pub fn verify(
        &self,
        keys: Vec<Arc<IssuerKey>>,
    ) -> Result<(SignedClaims, Arc<IssuerKey>), String> {
        let mut problem =
            format!("the auth token uses {:?}, which is not its key's algorithm", self.algorithm);
        for key in keys.into_iter().filter(|key| key.algorithm == self.algorithm) {
            // The caller checks the claims, with the server's clock and ACL file.
            let mut validation = Validation::new(key.algorithm);
            validation.required_spec_claims.clear();
            validation.validate_exp = false;
            validation.validate_aud = false;

            match jsonwebtoken::decode(self.text, &key.decoding, &validation) {
                Ok(token) => return Ok((token.claims, key)),
                Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {
                    problem = format!(
                        "the auth token's signature is not valid for issuer {}",
                        quoted(&self.issuer)
                    );
                }
                Err(_) => return Err(MALFORMED.to_owned()),
            }
        }
        Err(problem)
    }
}

fn json<T: DeserializeOwned>(part: Option<&[u8]>) -> Option<T> {
    serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(part?).ok()?).ok()
}

/// Shortens and escapes a client's text for an error or a log line.
pub(super) fn quoted(text: &str) -> String {
    format!("{:?}", &text[..text.floor_char_boundary(QUOTED_BYTES_MAX)])
}
