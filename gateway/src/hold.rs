//! How a held lock appears as a Redis key, and how a key's value is stored in the lock's metadata.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE, Engine};
use raftlock_proto::REDIS_VALUE_KEY;
use raftlock_proto::v1::{GetLockResponse, LockHolder, Mode};
use tokio::time::Instant;

/// The maximum size of a value. Even in base64, it fits into a lock's 4 KiB of metadata together
/// with the other entries.
pub const VALUE_BYTES_MAX: usize = 3_000;

/// How much a read can overstate the remaining lease, because the cluster's clock lags behind real
/// time. That clock advances only when a log entry is applied. Entries are written at least every
/// 200 ms, and each adds at most 400 ms.
pub const CLOCK_LAG: Duration = Duration::from_millis(400);

// Gateways of different versions serve the same locks, so these metadata keys never change.
const TEXT_VALUE: &str = REDIS_VALUE_KEY;
const BINARY_VALUE: &str = "redis-value-base64";
/// The TTL in milliseconds that `--ttl-if-missing` gave the lock.
const DEFAULT_TTL: &str = "redis-default-ttl";
/// Only in old data: the fencing token that a resent `Lock` call was meant to renew. If the lease
/// had just expired, that call acquired the lock again. A holder with a different token is such an
/// accidental grant, which no client knows about.
const RENEWED_TOKEN: &str = "redis-token";

/// The size of each number in a [`Stamp`]. A client ID has room for 24 characters of base64.
pub const STAMP_BITS: u32 = 48;
const STAMP_BYTES: usize = STAMP_BITS as usize / 8;

/// One grant of a lock, seen as a Redis key. The value never changes while the fencing token stays
/// the same.
#[derive(Clone, Debug)]
pub struct Hold {
    pub value: Vec<u8>,
    pub token: u64,
    /// The acquire was sent no later than this.
    pub granted_by: Instant,
    /// The lease version at the time of the read, if the leader reports it.
    pub version: Option<IssuedVersion>,
    /// A lower bound on the remaining lease at the time of the read.
    pub remaining: Duration,
    /// The lease does not expire before this.
    pub lasts_until: Instant,
    /// `None` unless a Redis client holds the lock. Other holds cannot be changed.
    pub claim: Option<Claim>,
}

/// The identity and metadata with which the gateway calls `Lock` for a Redis client.
#[derive(Clone, Debug)]
pub struct Claim {
    pub client_id: String,
    pub metadata: BTreeMap<String, String>,
}

/// Identifies one attempt to acquire a lock. It is stored in the client ID, so a read shows where a
/// hold comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp {
    pub gateway: u64,
    pub connection: u64,
    pub sequence: u64,
}

/// Identifies the last acquire or renewal of a lease. A `Renew` that passes an outdated version
/// cannot shorten the lease.
#[derive(Clone, Copy, Debug)]
pub struct IssuedVersion {
    pub number: u64,
    /// All renewals of the lease up to this version were sent before this time.
    pub issued_by: Instant,
    /// Whether the version came with the grant itself, so that no renewal precedes it.
    pub is_initial: bool,
}

impl IssuedVersion {
    /// Returns `None` for version 0, which a hold from before state machine version 3 has until its
    /// next renewal.
    pub fn new(number: u64, issued_by: Instant, is_initial: bool) -> Option<IssuedVersion> {
        (number != 0).then_some(IssuedVersion { number, issued_by, is_initial })
    }
}

/// A hold was certainly granted before `time` if its `granted_by` precedes the result. The leader
/// measures a hold's age on its own clock, and NTP can slow this host's clock by a twelfth, which
/// makes the hold look older.
pub fn certainly_before(time: Instant) -> Instant {
    time - time.elapsed() / 8
}

impl Claim {
    /// Every claim on a lock needs a new stamp. With the current holder's `client_id`, a `Lock`
    /// call would count as a retry and succeed.
    pub fn new(client: &str, stamp: Stamp, value: &[u8], default_ttl: Option<Duration>) -> Claim {
        let numbers = [stamp.gateway, stamp.connection, stamp.sequence].map(u64::to_le_bytes);
        // The servers report an owner as `PRINCIPAL/CLIENT_ID`, so the client ID must not contain
        // a slash.
        let mut client_id = client.replace('/', "_") + "#";
        numbers.iter().for_each(|number| {
            BASE64_URL_SAFE.encode_string(&number[..STAMP_BYTES], &mut client_id)
        });

        let value = match str::from_utf8(value) {
            Ok(text) if !text.contains(char::is_control) => {
                (TEXT_VALUE.to_owned(), text.to_owned())
            }
            _ => (BINARY_VALUE.to_owned(), BASE64_STANDARD.encode(value)),
        };
        let default_ttl =
            default_ttl.map(|ttl| (DEFAULT_TTL.to_owned(), ttl.as_millis().to_string()));
        Claim { client_id, metadata: std::iter::once(value).chain(default_ttl).collect() }
    }

    /// In old data, a client ID ends in random characters, which give an arbitrary stamp.
    pub fn stamp(&self) -> Option<Stamp> {
        let bytes = BASE64_URL_SAFE.decode(self.client_id.rsplit('#').next()?).ok()?;
        let (&[gateway, connection, sequence], []) = bytes.as_chunks::<STAMP_BYTES>() else {
            return None;
        };

        let number = |bytes: [u8; STAMP_BYTES]| {
            bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        Some(Stamp {
            gateway: number(gateway),
            connection: number(connection),
            sequence: number(sequence),
        })
    }
}

impl Hold {
    /// Interprets the response to a read that was sent at `sent`. Returns `None` if the lock
    /// is free.
    pub fn read(lock: GetLockResponse, sent: Instant) -> Option<Hold> {
        let Some(mut holder) = lock.holders.into_iter().max_by_key(|holder| holder.remaining_ms)
        else {
            return lock.waiters.first().map(|waiter| Hold::opaque(&waiter.owner, 0));
        };

        let remaining = Duration::from_millis(holder.remaining_ms.max(0).cast_unsigned());
        let remaining = remaining.saturating_sub(CLOCK_LAG);

        let now = Instant::now();
        let ages = holder.ages.unwrap_or_default();
        let ago = |ms: i64| {
            now.checked_sub(Duration::from_millis(ms.max(0).cast_unsigned())).unwrap_or(now)
        };
        // The cluster's clock never runs faster than real time, so `held_ms` is a lower bound too,
        // apart from 1 ms of rounding.
        let granted_by = ago(ages.grant_ms.max(holder.held_ms.saturating_sub(1)));
        let version = IssuedVersion::new(ages.lease_version, ago(ages.lease_version_ms), false);

        let Some(value) = redis_value(&holder) else {
            return Some(Hold {
                granted_by,
                remaining,
                ..Hold::opaque(&holder.owner, holder.fencing_token)
            });
        };

        // Drop the default TTL entry if a client has set another TTL since.
        holder
            .metadata
            .retain(|key, value| key != DEFAULT_TTL || *value == holder.ttl_ms.to_string());
        let client_id = holder.owner.rsplit('/').next().unwrap_or_default().to_owned();
        let claim = Some(Claim { client_id, metadata: holder.metadata });
        Some(Hold {
            value,
            token: holder.fencing_token,
            granted_by,
            version,
            remaining,
            lasts_until: sent + remaining,
            claim,
        })
    }

    /// A hold that Redis clients can see but not change, such as one that was not acquired through
    /// a gateway. Its value is a placeholder.
    pub fn opaque(owner: &str, token: u64) -> Hold {
        let value = format!("raftlock:{owner}:{token}").into_bytes();
        let now = Instant::now();
        Hold {
            value,
            token,
            granted_by: now,
            version: None,
            remaining: Duration::ZERO,
            lasts_until: now,
            claim: None,
        }
    }

    /// Whether a renewal for `ttl` could shorten the lease.
    pub fn outlasts(&self, ttl: Duration) -> bool {
        self.remaining + CLOCK_LAG > ttl
    }

    /// Whether the client set no TTL, and so expects the key to have none.
    pub fn has_default_ttl(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.metadata.contains_key(DEFAULT_TTL))
    }
}

fn redis_value(holder: &LockHolder) -> Option<Vec<u8>> {
    let entry = |key| holder.metadata.get(key);
    let is_stray =
        entry(RENEWED_TOKEN).is_some_and(|token| *token != holder.fencing_token.to_string());
    if is_stray || holder.done || holder.mode() != Mode::Exclusive {
        return None;
    }
    match entry(TEXT_VALUE) {
        Some(text) => Some(text.clone().into_bytes()),
        None => BASE64_STANDARD.decode(entry(BINARY_VALUE)?).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(claim: Claim, fencing_token: u64) -> Hold {
        let owner = format!("billing/{}", claim.client_id);
        let holder =
            LockHolder { owner, fencing_token, metadata: claim.metadata, ..Default::default() };
        Hold::read(GetLockResponse { holders: vec![holder], ..Default::default() }, Instant::now())
            .unwrap()
    }

    #[test]
    fn the_largest_value_and_its_client_id_round_trip_through_the_metadata() {
        let value = vec![0xff; VALUE_BYTES_MAX];
        let stamp =
            Stamp { gateway: (1 << STAMP_BITS) - 1, connection: 0x0102_0304_0506, sequence: 7 };
        let claim = Claim::new("a/b#c", stamp, &value, Some(raftlock_proto::limits::TTL_MAX));
        let bytes: usize = claim.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        assert!(bytes <= raftlock_proto::limits::METADATA_BYTES_MAX, "{bytes}");
        let hold = read(claim.clone(), u64::MAX);
        assert_eq!(claim.stamp(), Some(stamp));
        assert_eq!((hold.value, hold.claim.unwrap().client_id), (value, claim.client_id));
    }

    #[test]
    fn a_lock_reacquired_by_a_late_renewal_does_not_show_the_clients_value() {
        let mut claim = Claim::new("a", Stamp::default(), b"v", None);
        claim.metadata.insert(RENEWED_TOKEN.to_owned(), "7".to_owned());
        let hold = read(claim, 8);
        assert!(hold.claim.is_none() && hold.value.starts_with(b"raftlock:billing/a#"), "{hold:?}");
    }
}
