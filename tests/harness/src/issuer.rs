//! A test issuer that signs JWTs and publishes keys, like a Kubernetes API server or an OIDC
//! provider. It is independent of the JWT library that RaftLock uses.

use std::path::Path;
use std::time::Duration;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeySize, PublicKeyComponents};
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use aws_lc_rs::{digest, hmac};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use raftlock_server::clock::SystemClock;
use serde_json::{Value, json};

pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
pub const AUDIENCE: &str = "raftlock";
pub const SUBJECT: &str = "system:serviceaccount:payments:api";

/// A private key of an issuer.
pub enum SigningKey {
    Rsa(RsaKeyPair),
    P256(EcdsaKeyPair),
    Ed25519(Ed25519KeyPair),
}

impl SigningKey {
    pub fn rsa() -> SigningKey {
        SigningKey::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).expect("a key"))
    }

    pub fn p256() -> SigningKey {
        SigningKey::P256(
            EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key"),
        )
    }

    pub fn ed25519() -> SigningKey {
        SigningKey::Ed25519(Ed25519KeyPair::generate().expect("a key"))
    }

    /// Reads an RSA key in PKCS #1 or PKCS #8.
    pub fn rsa_from_pem(text: &str) -> SigningKey {
        let body: String =
            text.lines().map(str::trim).filter(|line| !line.starts_with("-----")).collect();
        let der = BASE64_STANDARD.decode(body).expect("one PEM block");
        let pair = RsaKeyPair::from_pkcs8(&der).or_else(|_| RsaKeyPair::from_der(&der));
        SigningKey::Rsa(pair.expect("an RSA private key"))
    }

    /// The encoded public key. For RSA, this is the SubjectPublicKeyInfo in DER.
    fn public_bytes(&self) -> Vec<u8> {
        match self {
            SigningKey::Rsa(pair) => {
                pair.public_key().as_der().expect("a valid key").as_ref().to_vec()
            }
            SigningKey::P256(pair) => pair.public_key().as_ref().to_vec(),
            SigningKey::Ed25519(pair) => pair.public_key().as_ref().to_vec(),
        }
    }

    /// The key ID. For an RSA key, it is the same ID that Kubernetes would compute.
    pub fn id(&self) -> String {
        encode(digest::digest(&digest::SHA256, &self.public_bytes()))
    }

    /// The public key, as a JSON Web Key.
    pub fn jwk(&self) -> Value {
        let public = self.public_bytes();
        let mut jwk = match self {
            SigningKey::Rsa(pair) => {
                let PublicKeyComponents { n, e } =
                    PublicKeyComponents::<Vec<u8>>::from(pair.public_key());
                json!({ "kty": "RSA", "alg": "RS256", "n": encode(n), "e": encode(e) })
            }
            SigningKey::P256(_) => {
                let (x, y) = public[1..].split_at(32);
                json!({ "kty": "EC", "alg": "ES256", "crv": "P-256", "x": encode(x), "y": encode(y) })
            }
            SigningKey::Ed25519(_) => {
                json!({ "kty": "OKP", "alg": "EdDSA", "crv": "Ed25519", "x": encode(public) })
            }
        };
        (jwk["kid"], jwk["use"]) = (self.id().into(), "sig".into());
        jwk
    }

    pub fn sign(&self, claims: &Value) -> String {
        self.sign_with(&json!({ "alg": self.jwk()["alg"], "kid": self.id() }), claims)
    }

    /// Signs with the algorithm in `header`. `HS256` uses the public key as its secret, to test
    /// that servers reject algorithm confusion.
    pub fn sign_with(&self, header: &Value, claims: &Value) -> String {
        let signed = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
        let (message, random) = (signed.as_bytes(), SystemRandom::new());
        let signature = match (header["alg"].as_str().expect("an algorithm"), self) {
            ("none", _) => String::new(),
            ("HS256", _) => encode(hmac::sign(
                &hmac::Key::new(hmac::HMAC_SHA256, &self.public_bytes()),
                message,
            )),
            (algorithm, SigningKey::Rsa(pair)) => {
                let padding = match algorithm {
                    "RS256" => &signature::RSA_PKCS1_SHA256,
                    "RS384" => &signature::RSA_PKCS1_SHA384,
                    "PS256" => &signature::RSA_PSS_SHA256,
                    other => panic!("cannot sign with {other}"),
                };
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &random, message, &mut signature).expect("signed");
                encode(signature)
            }
            (_, SigningKey::P256(pair)) => encode(pair.sign(&random, message).expect("signed")),
            (_, SigningKey::Ed25519(pair)) => encode(pair.sign(message)),
        };
        format!("{signed}.{signature}")
    }
}

/// The Unix time in seconds.
pub fn unix_now() -> u64 {
    SystemClock::shared().unix_seconds()
}

/// Sleeps until the wall clock reaches this Unix time.
pub async fn sleep_until_unix(seconds: u64) {
    while unix_now() < seconds {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The claims of a token for [`AUDIENCE`] and [`SUBJECT`] that expires at the Unix time `exp`.
pub fn claims(issuer: &str, exp: u64) -> Value {
    json!({ "iss": issuer, "aud": [AUDIENCE], "sub": SUBJECT, "exp": exp })
}

/// The line of an ACL file that accepts [`claims`].
pub fn acl_rule(issuer: &str) -> String {
    format!("jwt = [{{ issuer = {issuer:?}, audience = {AUDIENCE:?}, subject = {SUBJECT:?} }}]")
}

/// Writes a JWKS file.
pub fn publish(path: &Path, keys: &[&SigningKey]) {
    let keys: Vec<Value> = keys.iter().map(|key| key.jwk()).collect();
    replace_file(path, &json!({ "keys": keys }).to_string());
}

/// Replaces a file atomically, as the kubelet does.
pub fn replace_file(path: &Path, text: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, text)
        .and_then(|()| std::fs::rename(&new, path))
        .expect("a writable directory");
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
