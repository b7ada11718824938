//! A [`ParsedRequest`] is a command or script with its arguments. A dry run executes the request on
//! copies of the locks, to find out what the request would change. Nothing here calls the cluster.
//! For `SET job abc NX PX 5000`:
//!
//! 1. On an empty snapshot, the dry run stops with `Stop::NeedsLocks(["job"])`, which tells the
//!    caller what to read.
//! 2. If the snapshot shows `job` as held, the [`DryRun`] has the reply nil and no changes.
//! 3. If `job` is free, it has the reply `OK` and `Changes::Acquire`. `transaction` acquires the
//!    lock, and only then sends the reply.
//!
//! For a plain `SET NX`, `transaction` saves the read by assuming that the lock is free: see
//! [`ParsedRequest::blind_acquire`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::commands;
use crate::draft::{Acquisition, Changes, Draft, Snapshot, Stop, check_key_count, lock_name};
use crate::hold::{Claim, Hold, Stamp};
use crate::resp::{Reply, Word};
use crate::script::{Invocation, KeyUse, Scripts};

pub struct ParsedRequest {
    pub program: Program,
    pub database: u16,
    pub ttl_if_missing: Option<Duration>,
}

pub enum Program {
    Command(String, Vec<Word>),
    Script(Arc<Scripts>, Arc<Invocation>),
}

/// The result of a run. The reply is valid once the changes are committed.
pub struct DryRun {
    pub reply: Reply,
    pub changes: Changes,
    /// Whether the run depended on the time that a lease has left.
    pub has_shown_lease: bool,
}

impl ParsedRequest {
    pub async fn dry_run(&self, snapshot: Arc<Snapshot>) -> Result<DryRun, Stop> {
        let mut draft = Draft::new(snapshot, self.database);
        let (reply, draft) = match &self.program {
            Program::Command(command, arguments) => {
                (commands::run(&mut draft, command, arguments)?, draft)
            }
            Program::Script(scripts, invocation) => scripts.run(invocation, draft).await?,
        };
        let has_shown_lease = draft.has_shown_lease();
        Ok(DryRun { reply, changes: draft.into_changes(self.ttl_if_missing)?, has_shown_lease })
    }

    /// The locks that a command uses, or that a script declares in `KEYS`. Empty for an
    /// invalid command.
    pub fn declared_names(&self) -> Vec<String> {
        match &self.program {
            Program::Command(command, arguments) => {
                let mut draft = Draft::new(Arc::default(), self.database);
                match commands::run(&mut draft, command, arguments) {
                    Err(Stop::NeedsLocks(names)) => names,
                    _ => Vec::new(),
                }
            }
            Program::Script(_, invocation) => {
                let keys = invocation.input.iter().flat_map(|(keys, _)| keys);
                keys.filter_map(|key| lock_name(key, self.database).ok()).collect()
            }
        }
    }

    pub fn may_use_undeclared_keys(&self) -> bool {
        matches!(&self.program, Program::Script(_, invocation)
            if !invocation.script.declares_its_keys())
    }

    pub fn record_key_use(&self, key_use: KeyUse) {
        if let Program::Script(_, invocation) = &self.program {
            invocation.script.record_key_use(key_use);
        }
    }

    /// How many keys a script declares. A command counts as one.
    pub fn declared_keys(&self) -> usize {
        let Program::Script(_, invocation) = &self.program else { return 1 };
        invocation.input.as_ref().map_or(0, |(keys, _)| keys.len())
    }

    /// Returns false if the request would acquire nothing even if all its locks were free. A
    /// positive result for a script is cached.
    pub async fn may_acquire(&self) -> bool {
        let is_known = match &self.program {
            Program::Script(_, invocation) => Some(&invocation.script.is_acquire),
            Program::Command(..) => None,
        };
        if is_known.is_some_and(|is_known| is_known.load(Ordering::Relaxed)) {
            return true;
        }

        let mut free = Arc::new(Snapshot::new());
        loop {
            match self.dry_run(free.clone()).await {
                Ok(DryRun { changes: Changes::Acquire(_), .. }) => break,
                Ok(_) => return false,
                Err(Stop::NeedsLocks(names))
                    if check_key_count(free.len() + names.len()).is_ok() =>
                {
                    Arc::make_mut(&mut free).extend(names.into_iter().map(|name| (name, None)));
                }
                Err(_) => return true,
            }
        }

        if let Some(is_known) = is_known {
            is_known.store(true, Ordering::Relaxed);
        }
        true
    }

    /// The lock name, if the request is a `SET NX` that can be executed without reading the
    /// lock first.
    pub fn blind_acquire(&self) -> Option<String> {
        let Program::Command(command, arguments) = &self.program else { return None };
        lock_name(commands::blind_acquire(command, arguments)?, self.database).ok()
    }

    /// The lock name, if the request could be a compare-and-delete. For a script, this is its
    /// first key.
    pub fn conditional_release(&self) -> Option<String> {
        let key = match &self.program {
            Program::Command(command, arguments) => {
                match (command.as_str(), arguments.as_slice()) {
                    ("delex", [key, _, _]) | ("delifeq", [key, _]) => key,
                    _ => return None,
                }
            }
            Program::Script(_, invocation) => invocation.input.as_ref()?.0.first()?,
        };
        lock_name(key, self.database).ok()
    }

    /// Whether a retry of the request might recognize the locks of an earlier attempt as its own,
    /// as reentrant scripts and `SET NX GET` do.
    ///
    /// The gateway does not know what a reply means, so it compares two dry runs: one with the
    /// locks held under the client's own value, and one under another value. The request counts as
    /// reentrant unless both give the same reply, and that reply differs from `success`.
    pub async fn is_reentrant(
        &self,
        locks: &[Acquisition],
        success: &Reply,
        snapshot: Arc<Snapshot>,
    ) -> bool {
        let Some(own) = self.reply_if_held(locks, snapshot.clone(), <[u8]>::to_vec).await else {
            return true;
        };
        own == *success || self.reply_if_held(locks, snapshot, other_value).await != Some(own)
    }

    /// The reply if each lock were held with the value `derive(value)`. `None` if that run fails or
    /// changes something.
    async fn reply_if_held(
        &self,
        locks: &[Acquisition],
        mut snapshot: Arc<Snapshot>,
        derive: fn(&[u8]) -> Vec<u8>,
    ) -> Option<Reply> {
        for Acquisition { name, value, ttl, .. } in locks {
            let value = derive(value);
            let claim = Some(Claim::new("", Stamp::default(), &value, None));
            let hold = Hold {
                value,
                remaining: *ttl,
                lasts_until: Instant::now() + *ttl,
                claim,
                ..Hold::opaque("", 0)
            };
            Arc::make_mut(&mut snapshot).insert(name.clone(), Some(hold));
        }

        match self.dry_run(snapshot).await {
            Ok(DryRun { reply, changes: Changes::Nothing, .. }) => Some(reply),
            _ => None,
        }
    }
}

/// Returns a value that differs from `value` in every byte, because some scripts compare only
/// a prefix.
fn other_value(value: &[u8]) -> Vec<u8> {
    value.iter().map(|byte| !byte).chain([0]).collect()
}
