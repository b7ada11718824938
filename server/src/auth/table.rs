//! The schema of one TOML table in the ACL file: a principal's credentials, permissions and quotas.

use std::num::{NonZeroU32, NonZeroU64};
use std::str::FromStr;

use aws_lc_rs::digest::{Context, SHA256, digest};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::system::size::bytes;

/// The name of the table that applies to clients that match no other principal.
pub const ANONYMOUS: &str = "anonymous";

/// The SHA-256 hash of an auth token or a file. Auth tokens are random, so their hashes need
/// no salt.
pub type Sha256 = [u8; 32];

pub fn sha256(bytes: &[u8]) -> Sha256 {
    digest(&SHA256, bytes).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Hashes several strings. Each is preceded by its length, so that no other list has the same hash.
pub fn sha256_of_parts(parts: &[&str]) -> Sha256 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_le_bytes());
        context.update(part.as_bytes());
    }
    context.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The key for looking up a principal by the claims of a JWT.
pub fn jwt_identity(issuer: &str, audience: &str, subject: &str) -> Sha256 {
    sha256_of_parts(&[issuer, audience, subject])
}

/// One principal's table in the ACL file. The configuration reference is generated from the
/// comments of its fields.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PrincipalTable {
    /// Hashes of the principal's auth tokens, as `raftlock token` prints them.
    pub tokens: Vec<TokenHash>,
    /// DNS names or URIs of the principal's client certificates. Default:
    /// `raftlock://CLUSTER/PRINCIPAL`, which `raftlock cert` uses.
    pub certs: Option<Vec<String>>,
    /// The JWTs that identify the principal, as a list of
    /// `{ issuer = "…", audience = "…", subject = "…" }`. All three must match exactly, and the
    /// server needs the issuer's keys (`--jwks`).
    pub jwt: Vec<JwtRule>,
    /// Lock names that the principal may acquire. A trailing `*` matches a prefix. Implies `share`
    /// and `read`.
    pub lock: Vec<NamePattern>,
    /// Lock names that the principal may acquire in shared mode. Implies `read`.
    pub share: Vec<NamePattern>,
    /// Lock names whose holders, waiters and history the principal may see.
    pub read: Vec<NamePattern>,
    /// Lock names that the principal may revoke. Implies `read`, but not `lock`.
    pub force: Vec<NamePattern>,
    /// Whether the principal may change the membership and the limits, and transfer leadership.
    /// Implies `observe`.
    pub operate: bool,
    /// Whether the principal may read the cluster's status, members, limits and usage.
    pub observe: bool,
    /// Maximum number of requests for new locks and sessions per second, on each server.
    /// Default: unlimited.
    #[serde(deserialize_with = "positive")]
    pub rate: Option<NonZeroU32>,
    /// Maximum number of lock names that the principal holds, waits for or has marked done, across
    /// the cluster. Default: unlimited.
    #[serde(deserialize_with = "positive")]
    pub locks: Option<NonZeroU64>,
    /// Maximum memory that the principal can use in the lock table, such as `"64MiB"`.
    /// Default: unlimited.
    pub memory: Option<MemoryLimit>,
    /// Maximum number of session streams, watches and waiting calls, on each server.
    /// Default: unlimited.
    #[serde(deserialize_with = "positive")]
    pub streams: Option<NonZeroU32>,
}

impl PrincipalTable {
    /// Whether the table sets a quota or a rate limit.
    pub fn has_limits(&self) -> bool {
        let has_quota = self.locks.is_some() || self.memory.is_some() || self.streams.is_some();
        has_quota || self.rate.is_some()
    }
}

/// Reads a positive integer. As in the configuration file, `100` and `"100"` are the same.
fn positive<'de, T: FromStr, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
    let number = match toml::Value::deserialize(from)? {
        toml::Value::Integer(number) => number.to_string().parse().ok(),
        toml::Value::String(text) => text.trim().parse().ok(),
        _ => None,
    };
    number.map(Some).ok_or_else(|| D::Error::custom("expected a positive integer"))
}

/// A size in bytes, written with or without a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "toml::Value")]
pub struct MemoryLimit(pub u64);

impl TryFrom<toml::Value> for MemoryLimit {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<MemoryLimit, String> {
        match value {
            toml::Value::String(text) => bytes(&text).map(MemoryLimit),
            toml::Value::Integer(count) => bytes(&count.to_string()).map(MemoryLimit),
            _ => Err("expected a number of bytes or a size such as 64MiB".to_owned()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenHash(pub Sha256);

impl TryFrom<String> for TokenHash {
    type Error = &'static str;

    /// The error does not quote the text, which might be the auth token itself.
    fn try_from(text: String) -> Result<TokenHash, &'static str> {
        let digits =
            text.strip_prefix("sha256:").filter(|digits| digits.len() == 64 && digits.is_ascii());
        let byte = |at: usize| u8::from_str_radix(digits?.get(2 * at..2 * at + 2)?, 16).ok();
        let mut hash = [0; 32];
        for (at, target) in hash.iter_mut().enumerate() {
            *target = byte(at)
                .ok_or("an auth token hash must be `sha256:` followed by 64 hex digits, as printed by `raftlock token`")?;
        }
        Ok(TokenHash(hash))
    }
}

/// The claims of the JWTs that belong to a principal.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JwtRule {
    #[serde(deserialize_with = "not_empty")]
    pub issuer: String,
    #[serde(deserialize_with = "not_empty")]
    pub audience: String,
    #[serde(deserialize_with = "not_empty")]
    pub subject: String,
}

fn not_empty<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let text = Some(String::deserialize(from)?).filter(|text| !text.is_empty());
    text.ok_or_else(|| D::Error::custom("issuer, audience and subject must not be empty"))
}

/// A lock name, or a prefix of lock names.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub enum NamePattern {
    Name(String),
    /// Written with a trailing `*`.
    Prefix(String),
}

impl NamePattern {
    pub fn all() -> NamePattern {
        NamePattern::Prefix(String::new())
    }

    pub fn has(&self, name: &str) -> bool {
        match self {
            NamePattern::Name(own) => own == name,
            NamePattern::Prefix(prefix) => name.starts_with(prefix),
        }
    }

    /// Whether the pattern matches every name that starts with `beginning`.
    pub fn has_all(&self, beginning: &str) -> bool {
        matches!(self, NamePattern::Prefix(prefix) if beginning.starts_with(prefix))
    }
}

impl TryFrom<String> for NamePattern {
    type Error = &'static str;

    fn try_from(text: String) -> Result<NamePattern, &'static str> {
        let prefix = text.strip_suffix('*');
        match prefix.unwrap_or(&text) {
            name if name.contains('*') => Err("`*` is allowed only at the end of a pattern"),
            "" if prefix.is_none() => {
                Err("a pattern must not be empty; use `*` to match all locks")
            }
            name if prefix.is_some() => Ok(NamePattern::Prefix(name.to_owned())),
            name => Ok(NamePattern::Name(name.to_owned())),
        }
    }
}
