//! Tells apart the scripts that share an owner name that they have not chosen.
//!
//! Without `--id`, every script is `cli-client`, or has the owner of the `run` above it, so the
//! server would let one release or renew another's lock. `lock` therefore records its *caller* in
//! the grant's metadata: the host, the container and the session. `unlock` and `renew` then send the
//! fencing token of their own caller's grant.
//!
//! The parent process would be a worse identity: it differs under `$(…|…)`, `make` and `timeout`.

use std::fs;

use raftlock_proto::v1::{AnnotateRequest, LockHolder, Mode};
use raftlock_server::host;

use super::{get, not_held};
use crate::args::target::Target;
use crate::output::failure::Failure;
use crate::rpc::calls;

/// The metadata key of the caller.
pub const KEY: &str = "raftlock-caller";

/// A fencing token that no grant has. With it, a call changes nothing, and the server says why the
/// lock is not held. Without a fencing token, the call could act on a grant made since our read.
const NO_GRANT: u64 = u64::MAX;

/// This process's caller, as `HOST:SESSION_ID:CONTAINER`. The last part is missing if it is unknown.
pub fn current() -> String {
    let session = format!("{}:{}", host::host_name(), session_id());
    match container_hash() {
        Some(container) => format!("{session}:{container:08x}"),
        None => session,
    }
}

/// Compares the parts that both callers have, because one script can lose sight of `/proc` between
/// two commands, as under `chroot`.
fn is_same(one: &str, other: &str) -> bool {
    one.split(':').zip(other.split(':')).all(|(ours, theirs)| ours == theirs)
}

/// Tells apart the containers and machines that share a host name, where session IDs repeat too.
/// Needs Linux's `/proc`.
fn container_hash() -> Option<u32> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;

    // The start time is the 20th field after the name, which may contain spaces.
    let init = fs::read_to_string("/proc/1/stat").ok()?;
    let started = init.rsplit_once(") ")?.1.split(' ').nth(19)?;

    // Containers that start in the same clock tick differ in their namespace. That alone would not
    // be enough, because the kernel reuses its number.
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;

    Some(crc32c::crc32c(format!("{boot_id} {started} {}", namespace.display()).as_bytes()))
}

#[cfg(unix)]
fn session_id() -> i32 {
    // SAFETY: reads the session of this process, and touches no memory.
    unsafe { libc::getsid(0) }
}

/// Windows has no such sessions, so all scripts of a host are one caller.
#[cfg(not(unix))]
fn session_id() -> i32 {
    0
}

/// The grant that an `unlock` or `renew` means.
pub enum Grant {
    /// It is this caller's, or has no caller because it was not acquired by `raftlock lock`.
    Own(Box<LockHolder>),
    /// Another caller has it. With an ACL file, `owner` may belong to another principal.
    Foreign { owner: String, caller: String },
    /// The owner has no such grant.
    Missing,
    /// The principal may not read the lock. The call is still made, so that the error and the audit
    /// log name the operation that the user asked for.
    Unreadable { why: String },
}

impl Grant {
    /// Finds the grant among the lock's holders. `token` is the value of `--token`, which is no
    /// proof of ownership: a failed `lock --json` prints the holder's fencing token.
    pub async fn find(name: &str, token: Option<u64>, target: &Target) -> Result<Grant, Failure> {
        let mut grants = match owners_grants(name, target).await {
            Err(Failure::NotAllowed(why)) => return Ok(Grant::Unreadable { why }),
            grants => grants?,
        };
        grants.retain(|grant| token.is_none_or(|token| token == grant.fencing_token));

        let me = current();
        let is_mine = |grant: &&LockHolder| {
            grant.metadata.get(KEY).is_some_and(|caller| is_same(caller, &me))
        };
        let mut own = Vec::from_iter(grants.iter().filter(is_mine));
        if own.is_empty() {
            own.extend(grants.iter().filter(|grant| !grant.metadata.contains_key(KEY)));
        }

        match own[..] {
            [grant] => Ok(Grant::Own(Box::new(grant.clone()))),
            [] => Ok(grants.first().map_or(Grant::Missing, |grant| Grant::Foreign {
                owner: grant.owner.clone(),
                caller: grant.metadata[KEY].clone(),
            })),
            _ => Err(Failure::Usage(format!(
                "you hold {name} {} times; pass --token with the fencing token of one grant",
                own.len()
            ))),
        }
    }

    /// Finds the only grant of an explicit `--id`. Returns `None` if it has none or several, or may
    /// not read the lock. The call then has no fencing token, and the server reports any problem.
    pub async fn of_owner(name: &str, target: &Target) -> Result<Option<Grant>, Failure> {
        match owners_grants(name, target).await {
            Ok(mut grants) if grants.len() == 1 => Ok(grants.pop().map(Box::new).map(Grant::Own)),
            Ok(_) | Err(Failure::NotAllowed(_)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// The fencing token to send.
    pub fn token(&self) -> u64 {
        match self {
            Grant::Own(grant) => grant.fencing_token,
            Grant::Foreign { .. } | Grant::Missing | Grant::Unreadable { .. } => NO_GRANT,
        }
    }

    /// Explains why a call has found the lock not held, if the server cannot know the reason.
    /// `message` is the server's response.
    pub fn denial(&self, name: &str, id: &str, message: &str) -> Option<Failure> {
        match self {
            // `--id` cannot release another principal's lock.
            Grant::Foreign { owner, .. } if owner != id && !not_held::is_own_owner(message) => None,
            Grant::Foreign { caller, .. } => Some(Failure::NotAcquired(format!(
                "Lock not held by you: {name} was acquired by {id} at {caller} (host, session and container), and you are at {}; \
                 if that was you, add `--id {id}` this once",
                current()
            ))),
            Grant::Unreadable { why } => Some(self.with_hint(Failure::NotAllowed(why.clone()), id)),
            Grant::Own(_) | Grant::Missing => None,
        }
    }

    /// A principal that has lost its permission can still release and renew its locks, but not find
    /// them. Adds that remedy to a call's failure.
    pub fn with_hint(&self, failure: Failure, id: &str) -> Failure {
        match (self, failure) {
            (Grant::Unreadable { .. }, Failure::NotAllowed(why)) => {
                Failure::NotAllowed(format!("{why}; if you hold the lock, add `--id {id}`"))
            }
            (_, failure) => failure,
        }
    }

    /// Removes the caller from a grant's metadata, which its done mark would keep. A failure is
    /// ignored, because the mark matters more.
    pub async fn remove_caller(&self, name: &str, target: &Target) {
        let Grant::Own(grant) = self else { return };
        let mut metadata = grant.metadata.clone();
        if metadata.remove(KEY).is_none() || grant.mode() != Mode::Exclusive {
            return;
        }

        let request = AnnotateRequest {
            resource_id: name.to_owned(),
            client_id: target.id.clone(),
            fencing_token: grant.fencing_token,
            sequence: 1,
            metadata,
        };
        let annotate = async |mut attempt: calls::Attempt| {
            let request = attempt.request(request.clone());
            attempt.client.annotate(request).await
        };
        let _ = calls::once(target, annotate).await;
    }
}

/// The grants of a lock whose owner is `--id`.
async fn owners_grants(name: &str, target: &Target) -> Result<Vec<LockHolder>, Failure> {
    let mut holders = get::holders(name, target).await?;

    // A server with an ACL file reports the owner as PRINCIPAL/ID.
    holders.retain(|holder| {
        let before = holder.owner.strip_suffix(target.id.as_str());
        before.is_some_and(|before| before.is_empty() || before.ends_with('/'))
    });
    Ok(holders)
}
