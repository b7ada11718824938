//! Each run of a command or script works on a [`Draft`]: local copies of the keys that it uses.
//! Afterwards, its writes are translated into lock operations. Nothing here does I/O.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftlock_proto::limits::{NAME_BYTES_MAX, NAMES_MAX, TTL_MAX, TTL_MIN};

use crate::hold::{CLOCK_LAG, Hold, VALUE_BYTES_MAX};
use crate::rejection::{Rejection, quoted};
use crate::resp::Word;

/// The locks that were read, by name. `None` is a free lock.
pub type Snapshot = BTreeMap<String, Option<Hold>>;

/// Why a run ended without a reply.
#[derive(Debug)]
pub enum Stop {
    /// The run needs locks that are not in the snapshot. The caller must read them and start over.
    NeedsLocks(Vec<String>),
    Rejected(Rejection),
}

impl From<Rejection> for Stop {
    fn from(rejection: Rejection) -> Stop {
        Stop::Rejected(rejection)
    }
}

/// The state of the keys during one run of a command or script.
#[derive(Clone)]
pub struct Draft {
    pub database: u16,
    snapshot: Arc<Snapshot>,
    /// The keys that the run has used, by lock name.
    keys: BTreeMap<String, Key>,
}

#[derive(Clone)]
pub struct Key {
    /// The lock's current grant as it was read from the cluster, or `None` if the lock was free.
    pub hold: Option<Hold>,
    pub value: Option<Vec<u8>>,
    pub expiry: Expiry,
    has_shown_lease: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    Unchanged,
    Never,
    After(Duration),
}

/// What a run does to the locks, in name order.
pub enum Changes {
    Nothing,
    Acquire(Vec<Acquisition>),
    /// Releases or renewals. Each of these locks is held by a Redis client.
    Update(Vec<(String, Hold, HoldUpdate)>),
}

impl Changes {
    pub fn is_release(&self) -> bool {
        let Changes::Update(holds) = self else { return false };
        holds.iter().all(|(_, _, update)| *update == HoldUpdate::Release)
    }

    /// Whether a lease could be shortened.
    pub fn is_shortening(&self) -> bool {
        let Changes::Update(holds) = self else { return false };
        holds.iter().any(|(_, hold, update)| match update {
            HoldUpdate::SetTtl(ttl) => hold.outlasts(*ttl),
            HoldUpdate::Release | HoldUpdate::Extend(_) => false,
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum HoldUpdate {
    Release,
    /// Makes the lease last at least this long.
    Extend(Duration),
    /// Extends or shortens the lease.
    SetTtl(Duration),
}

pub struct Acquisition {
    pub name: String,
    pub value: Vec<u8>,
    pub ttl: Duration,
    pub is_default_ttl: bool,
}

/// Maps a key to its lock name. The database number becomes a suffix, so that permissions by prefix
/// apply in every database.
pub fn lock_name(key: &[u8], database: u16) -> Result<String, Rejection> {
    let name = match str::from_utf8(key) {
        Ok(key) if key.is_empty() || key.contains(char::is_control) => None,
        Ok(key) if database == 0 => Some(key.to_owned()),
        Ok(key) => Some(format!("{key}@db{database}")),
        Err(_) => None,
    };
    name.filter(|name| name.len() <= NAME_BYTES_MAX).ok_or_else(|| {
        let rule = format!("1 to {NAME_BYTES_MAX} bytes of UTF-8 without control characters");
        Rejection::NotALock(format!("a lock name must be {rule}, got {:?}", quoted(key)))
    })
}

impl Draft {
    pub fn new(snapshot: Arc<Snapshot>, database: u16) -> Draft {
        Draft { database, snapshot, keys: BTreeMap::new() }
    }

    /// Returns the copy of a key.
    pub fn key(&mut self, key: &[u8]) -> Result<&mut Key, Stop> {
        let name = lock_name(key, self.database)?;
        let Some(hold) = self.snapshot.get(&name) else { return Err(Stop::NeedsLocks(vec![name])) };
        Ok(self.keys.entry(name).or_insert_with(|| Key {
            hold: hold.clone(),
            value: hold.as_ref().map(|hold| hold.value.clone()),
            expiry: Expiry::Unchanged,
            has_shown_lease: false,
        }))
    }

    /// Fails with [`Stop::NeedsLocks`] if any of the keys is not in the snapshot. Lists all such
    /// keys, so that they are read concurrently.
    pub fn need<'a>(&self, keys: impl ExactSizeIterator<Item = &'a Word>) -> Result<(), Stop> {
        check_key_count(keys.len())?;
        let mut names: Vec<_> =
            keys.map(|key| lock_name(key, self.database)).collect::<Result<_, _>>()?;
        names.retain(|name| !self.snapshot.contains_key(name));
        names.sort();
        names.dedup();
        names.is_empty().ok_or(Stop::NeedsLocks(names))
    }

    pub fn has_used(&self, key: &[u8]) -> Result<bool, Rejection> {
        Ok(self.keys.contains_key(&lock_name(key, self.database)?))
    }

    /// Whether the run depended on the time that a lease has left.
    pub fn has_shown_lease(&self) -> bool {
        self.keys.values().any(|key| key.has_shown_lease)
    }

    /// Translates the writes into lock operations.
    ///
    /// Changes to several locks are applied one at a time, not atomically, so a run can fail
    /// halfway. Three kinds of runs tolerate that: those that acquire every key they used, renew
    /// every key they used, or only release. Any other mix of changes is rejected.
    pub fn into_changes(self, ttl_if_missing: Option<Duration>) -> Result<Changes, Rejection> {
        let used = self.keys.len();
        let mut acquisitions = Vec::new();
        let mut updates = Vec::new();
        for (name, key) in self.keys {
            let ttl = || lease(&name, key.expiry, ttl_if_missing);
            match (key.hold, key.value) {
                (None, None) => {}
                (None, Some(value)) => {
                    let ttl = ttl()?;
                    let is_default_ttl = !matches!(key.expiry, Expiry::After(_));
                    acquisitions.push(Acquisition { name, value, ttl, is_default_ttl });
                }
                (Some(hold), Some(value))
                    if value == hold.value && key.expiry == Expiry::Unchanged => {}
                (Some(Hold { claim: None, .. }), _) => {
                    let why = "is not held by a Redis client; only its holder or `raftlock revoke` can change it";
                    return Err(Rejection::NotALock(format!("{name:?} {why}")));
                }
                (Some(hold), None) => updates.push((name, hold, HoldUpdate::Release)),
                (Some(hold), Some(value)) if value == hold.value => {
                    let update = match key.expiry {
                        // The script has read the PTTL, and may have computed the new TTL from it.
                        // The gateway's PTTL is up to `CLOCK_LAG` too low, so add that back.
                        // Otherwise the lease could be shorter than in Redis.
                        _ if key.has_shown_lease => {
                            HoldUpdate::Extend((ttl()? + CLOCK_LAG).min(TTL_MAX))
                        }
                        Expiry::After(_) => HoldUpdate::SetTtl(ttl()?),
                        Expiry::Never | Expiry::Unchanged => HoldUpdate::Extend(ttl()?),
                    };
                    updates.push((name, hold, update));
                }
                (Some(_), Some(_)) => {
                    let why = "is held with another value, and a lock's value cannot change; release the lock first";
                    return Err(Rejection::NotALock(format!("{name:?} {why}")));
                }
            }
        }

        let renewals =
            updates.iter().filter(|(_, _, update)| *update != HoldUpdate::Release).count();
        match acquisitions.len() {
            0 if updates.is_empty() => Ok(Changes::Nothing),
            0 if renewals == 0 || renewals == used => Ok(Changes::Update(updates)),
            count if count == used => Ok(Changes::Acquire(acquisitions)),
            _ => Err(Rejection::NotALock(
                "a script with several keys must acquire all of them, renew all of them, or only release"
                    .to_owned(),
            )),
        }
    }
}

impl Key {
    pub fn set(&mut self, value: &[u8], expiry: Expiry) -> Result<(), Rejection> {
        if value.len() > VALUE_BYTES_MAX {
            let why = format!(
                "a lock's value must be at most {VALUE_BYTES_MAX} bytes, got {}",
                value.len()
            );
            return Err(Rejection::NotALock(why));
        }

        self.value = Some(value.to_vec());
        if expiry != Expiry::Unchanged {
            self.expiry = expiry;
        }
        Ok(())
    }

    /// Returns whether the key existed.
    pub fn delete(&mut self) -> bool {
        self.expiry = Expiry::Never;
        self.value.take().is_some()
    }

    /// Returns whether the key had a TTL.
    pub fn persist(&mut self) -> bool {
        let had_ttl = match std::mem::replace(&mut self.expiry, Expiry::Never) {
            Expiry::After(_) => true,
            Expiry::Unchanged => self.hold.as_ref().is_some_and(|hold| !hold.has_default_ttl()),
            Expiry::Never => false,
        };
        had_ttl && self.value.is_some()
    }

    /// The reply to `PTTL`.
    pub fn remaining_ms(&mut self) -> i64 {
        let remaining = match (self.expiry, &self.hold) {
            _ if self.value.is_none() => return -2,
            (Expiry::After(ttl), _) => ttl,
            (Expiry::Unchanged, Some(hold)) if !hold.has_default_ttl() => {
                self.has_shown_lease = true;
                hold.remaining
            }
            _ => return -1,
        };
        i64::try_from(remaining.as_millis()).unwrap_or(i64::MAX).max(1)
    }
}

pub fn check_key_count(count: usize) -> Result<(), Rejection> {
    (count <= NAMES_MAX).ok_or_else(|| {
        Rejection::Refused(format!("a command or script may use at most {NAMES_MAX} keys"))
    })
}

fn lease(
    name: &str,
    expiry: Expiry,
    ttl_if_missing: Option<Duration>,
) -> Result<Duration, Rejection> {
    match expiry {
        Expiry::After(ttl) if ttl > TTL_MAX => Err(Rejection::Refused(format!(
            "the TTL of {name:?} must be at most 24 hours, got {} ms; use a shorter TTL and extend it",
            ttl.as_millis()
        ))),
        Expiry::After(ttl) => Ok(ttl.max(TTL_MIN)),
        Expiry::Never | Expiry::Unchanged => ttl_if_missing.ok_or_else(|| {
            let advice = "give the lock a timeout, or start `raftlock redis` with --ttl-if-missing";
            Rejection::NotALock(format!("{name:?} would never expire; {advice}"))
        }),
    }
}
