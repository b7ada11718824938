//! Enforces permissions and the `rate` and `streams` quotas, as defined in `policy.rs`, on the
//! server that the client is connected to.
//!
//! There are two exemptions:
//!
//! - Quotas do not apply to retries, which only the leader can reliably recognize. So this server
//!   puts a quota error in the request's `unless_repeated` field, and the leader returns that error
//!   unless the request is a retry.
//! - Some operations need no permission if the caller already holds the lock. This server checks
//!   that in its own lock table. It cannot leave the check to the leader: `Renew` and `Unlock` have
//!   no `unless_repeated`, and a waiter that has lost its permission must not count as a retry.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lock_table::LockTable;
use raftlock_proto::v1::session_event::Event;
use raftlock_proto::v1::session_op::Op;
use raftlock_proto::v1::{Mode, SessionRequest};

use super::policy::{Operation, Permission, Quota};
use super::principal::{LockPermission, Principal};
use super::requests::{Guarded, LockScope};
use super::stream_quota::QuotaSlot;
use super::{AUDIT, AccessDenied, Acl};
use crate::responses::convert::{session_error, ticket_error};

/// A requester's permissions under one version of the ACL file. `None` means unrestricted access.
pub struct Access(Option<KnownClient>);

struct KnownClient {
    acl: Arc<Acl>,
    principal: Arc<Principal>,
    address: Option<IpAddr>,
}

/// The reason why a request was admitted.
#[derive(Debug, PartialEq, Eq)]
pub enum Admitted {
    Permitted,
    /// The permission is missing, but the principal already holds the lock or session. Contains the
    /// denial that would otherwise apply.
    AsHolder(AccessDenied),
}

impl Access {
    pub(super) const UNRESTRICTED: Access = Access(None);

    pub(super) fn of(acl: Arc<Acl>, principal: Arc<Principal>, address: Option<IpAddr>) -> Access {
        Access(Some(KnownClient { acl, principal, address }))
    }

    /// Whether authorizing the request requires the lock table: the permission is missing, but a
    /// holder would be exempt.
    pub fn needs_table(&self, request: &impl Guarded) -> bool {
        request.operation().policy().exempts_holder && self.check(request).is_err()
    }

    /// Checks only the permission, without updating any counter or quota.
    pub fn check(&self, request: &impl Guarded) -> Result<(), AccessDenied> {
        self.0.as_ref().map_or(Ok(()), |client| check_permission(&client.principal, request))
    }

    /// Checks the permission and the rate limit. Also rewrites the request's owner names and
    /// session secrets, so that no other principal can use them. Without `table`, the exemption for
    /// holders does not apply.
    pub fn admit(
        &self,
        request: &mut impl Guarded,
        table: Option<&LockTable>,
    ) -> Result<Admitted, AccessDenied> {
        let Some(KnownClient { principal, .. }) = &self.0 else { return Ok(Admitted::Permitted) };
        principal.calls.fetch_add(1, Ordering::Relaxed);

        let note = |denial: &AccessDenied| self.note(denial);
        let policy = request.operation().policy();
        if let Err(denial) = check_permission(principal, request) {
            if policy.exempts_holder
                && let Some(table) = table
                && request.bind(principal).is_ok()
                && request.command().is_some_and(|it| table.is_granted(&it))
            {
                return Ok(Admitted::AsHolder(denial));
            }
            note(&denial);
            return Err(denial);
        }

        request.bind(principal).inspect_err(note)?;
        if policy.counts_toward(Quota::Rate)
            && !request.is_continuation()
            && let Err(denial) = principal.check_rate().inspect_err(note)
        {
            let Some(deferred) = request.unless_repeated() else { return Err(denial) };
            *deferred = Some(denial.op_error());
        }
        Ok(Admitted::Permitted)
    }

    /// Removes the operations that the requester may not perform from a session stream's message,
    /// and returns their error responses. `slot` is the stream's slot in the `streams` quota. It is
    /// filled when the stream gets its first session.
    pub fn admit_all(
        &self,
        message: &mut SessionRequest,
        slot: &mut Option<QuotaSlot>,
        table: Option<&LockTable>,
    ) -> Vec<Event> {
        let mut errors = Vec::new();
        let Some(client) = &self.0 else { return errors };

        message.ops.retain_mut(|op| {
            let Some(op) = &mut op.op else { return false };
            let Err(denial) = self.admit(op, table) else {
                self.count_stream(client, op, slot);
                return true;
            };
            errors.extend(denial_event(op, &denial));
            // The denied operation may be the retry of an acquire that is still queued.
            // `api/stream/wait_gate.rs` cancels such an acquire.
            false
        });
        errors
    }

    /// Whether the principal has a `streams` quota.
    pub fn limits_streams(&self) -> bool {
        self.0.as_ref().is_some_and(|client| client.principal.table().streams.is_some())
    }

    /// Takes a slot in the `streams` quota for a watch or a waiting call. Calls with the same
    /// `request` hash share a slot. Returns `None` if the operation or the requester is
    /// not counted.
    ///
    /// # Errors
    /// The principal has reached its `streams` quota. If the caller then rejects the request, it
    /// must call [`note`](Self::note).
    pub fn place(
        &self,
        operation: Operation,
        request: Option<u64>,
    ) -> Result<Option<QuotaSlot>, AccessDenied> {
        let Some(client) = &self.0 else { return Ok(None) };
        if !operation.policy().counts_toward(Quota::Streams) {
            return Ok(None);
        }
        client.acl.take_slot(&client.principal, request).map(Some)
    }

    /// Whether the principal may see the holders of the named lock, or of all locks if `name`
    /// is `None`.
    pub fn may_read(&self, name: Option<&str>) -> bool {
        self.0.as_ref().is_none_or(|KnownClient { principal, .. }| match name {
            Some(name) => principal.check_name(LockPermission::Read, "read", name).is_ok(),
            None => principal.check_prefix("").is_ok(),
        })
    }

    /// Counts and logs a rejection.
    pub fn note(&self, denial: &AccessDenied) {
        let Some(KnownClient { principal, address, .. }) = &self.0 else { return };
        principal.refused.fetch_add(1, Ordering::Relaxed);
        if let Some(left_out) = principal.refusals.pass() {
            let address = address.map(tracing::field::display);
            // The manual shows this wording for the audit log, and users' log pipelines match it.
            let problem = denial.to_string().replacen(
                " does not have permission to ",
                " has no right to ",
                1,
            );
            tracing::warn!(target: AUDIT, address, left_out, %problem, "refused");
        }
    }

    /// Gives a stream its quota slot when it gets a session. A client that has lost its stream must
    /// be able to recover its locks, so a resume may exceed the quota. Such a stream cannot open
    /// new sessions until it fits within the quota.
    fn count_stream(&self, client: &KnownClient, op: &mut Op, slot: &mut Option<QuotaSlot>) {
        if !op.operation().policy().counts_toward(Quota::Streams) {
            return;
        }

        let KnownClient { acl, principal, .. } = client;
        let counted = match (slot.as_mut(), &*op) {
            (Some(_), Op::Resume(_)) => Ok(()),
            (Some(slot), _) => slot.check(principal),
            (None, Op::Resume(_)) => {
                *slot = Some(acl.force_slot(principal));
                Ok(())
            }
            (None, _) => acl.take_slot(principal, None).map(|new| *slot = Some(new)),
        };

        if let Err(denial) = counted.inspect_err(|denial| self.note(denial))
            && let Some(deferred) = op.unless_repeated()
        {
            deferred.get_or_insert(denial.op_error());
        }
    }
}

fn check_permission(principal: &Principal, request: &impl Guarded) -> Result<(), AccessDenied> {
    let operation = request.operation();
    let verb = match operation {
        Operation::Unlock => "unlock",
        Operation::Renew => "renew",
        Operation::Watch => "watch",
        _ => "read",
    };
    let for_each = |names: &[String], permission, verb| {
        names.iter().try_for_each(|name| principal.check_name(permission, verb, name))
    };

    match (operation.policy().permission, request.scope()) {
        (Permission::Nothing, _) => Ok(()),
        (Permission::AnyLock, _) => principal.check_session(),
        (Permission::Observe, _) => principal.check_observe(),
        (Permission::Operate, _) => principal.check_operate(),
        (Permission::Read, LockScope::Prefix(prefix)) => principal.check_prefix(prefix),
        (_, LockScope::Prefix(_)) => unreachable!("only reads have a prefix"),
        (Permission::Acquire, LockScope::Names(names, Mode::Shared)) => {
            for_each(names, LockPermission::Share, "share")
        }
        (Permission::Acquire, LockScope::Names(names, _)) => {
            for_each(names, LockPermission::Lock, "lock")
        }
        (Permission::Share, LockScope::Names(names, _)) => {
            for_each(names, LockPermission::Share, verb)
        }
        (Permission::Read, LockScope::Names(names, _)) => {
            for_each(names, LockPermission::Read, verb)
        }
        (Permission::Force, LockScope::Names(names, _)) => {
            names.iter().try_for_each(|name| principal.check_force(name))
        }
    }
}

fn denial_event(op: &Op, denial: &AccessDenied) -> Option<Event> {
    match op {
        Op::Open(open) => Some(session_error(open.key, 0, denial.op_error())),
        Op::Resume(resume) => Some(session_error(resume.key, resume.session, denial.op_error())),
        Op::Acquire(acquire) => {
            Some(ticket_error(acquire.session, acquire.ticket, denial.op_error()))
        }
        Op::Annotate(annotate) => {
            Some(ticket_error(annotate.session, annotate.ticket, denial.op_error()))
        }
        // These operations need no permission, so they are never denied.
        Op::Renew(_) | Op::Cancel(_) | Op::Release(_) | Op::Close(_) => None,
    }
}
