//! Verifies the lock table's invariants, on both its records (the replicated state) and the indexes
//! derived from them. Tests run all checks after each batch. Restoring a snapshot checks only
//! the records.
//!
//! The checks assume nothing, because the table may come from a forged snapshot. Their cost is
//! proportional to the table's size.

use std::collections::BTreeSet;

use super::{EndingHold, LockTable};
use crate::finished_ids::FINISHED_IDS_MAX;
use crate::limits::{NAMES_PER_REQUEST_CEILING, TICKET_WINDOW_CEILING};
use crate::lock::Lock;
use crate::session::{Names, ONLY_TICKET, Request, Session, SessionKind};
use crate::types::{LockMode, Name, Sequence, SessionId};

/// Returns the message as an error unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($sentence:tt)+) => {
        if !$condition {
            return Err(format!($($sentence)+));
        }
    };
}

impl LockTable {
    /// Checks every invariant. Must be called between batches. The error describes the
    /// broken invariant.
    pub fn check(&self) -> Result<(), String> {
        self.check_records()?;
        self.check_derived()
    }

    /// Checks only the records, which is much faster. That is enough after a restore, which has
    /// just built the indexes from them.
    pub(crate) fn check_records(&self) -> Result<(), String> {
        ensure!(!self.in_batch(), "a batch is in progress");
        ensure!(self.work.is_empty(), "a batch left work behind");
        self.check_header()?;

        for (id, session) in self.sessions.iter() {
            self.check_session(id, session)?;
        }
        for (sequence, request) in self.requests.iter() {
            self.check_request(sequence, request)?;
        }
        let expanded = self.locks.iter().filter(|(_, lock)| matches!(lock, Lock::Expanded(_)));
        for (name, lock) in expanded {
            self.check_lock(name, lock).map_err(|problem| format!("lock {name:?}: {problem}"))?;
        }
        self.check_finished()?;
        for (sequence, revoked) in self.revocations.iter() {
            self.check_revocation(sequence, revoked)?;
        }

        let ids = self.finished_ids.len();
        ensure!(ids <= FINISHED_IDS_MAX, "{ids} finished request ids are kept");
        self.check_tokens()
    }

    /// Checks that the indexes agree with the records.
    fn check_derived(&self) -> Result<(), String> {
        for (id, session) in self.sessions.iter() {
            self.check_session_derived(id, session)?;
        }
        for (sequence, request) in self.requests.iter() {
            self.check_request_derived(sequence, request)?;
        }
        for (name, lock) in self.locks.iter().filter(|(_, lock)| matches!(lock, Lock::Single(_))) {
            self.check_lock(name, lock).map_err(|problem| format!("lock {name:?}: {problem}"))?;
        }

        for ((id, ticket), _) in self.finished.iter() {
            let highest = self.session(id).highest;
            ensure!(
                !highest.is_below(ticket),
                "session {id}: finished ticket {ticket} is above the highest"
            );
        }

        self.check_sizes()?;
        self.check_principals()?;
        self.check_running_jobs()?;
        self.check_waited_for()
    }

    fn check_header(&self) -> Result<(), String> {
        if let Some(settings) = &self.header.settings {
            settings.check().map_err(|rejection| format!("invalid settings: {rejection}"))?;
        } else {
            ensure!(self.sessions.len() == 0, "sessions exist in an unconfigured table");
        }
        Ok(())
    }

    fn check_session(&self, id: SessionId, session: &Session) -> Result<(), String> {
        ensure!(id <= self.header.session_last, "session {id} was never issued");
        if let SessionKind::Unary { version, .. } = session.kind {
            ensure!(
                version <= self.header.lease_version_last,
                "session {id}: lease version {version} was never issued"
            );
        }

        let request =
            || self.live.get(id, ONLY_TICKET).and_then(|sequence| self.requests.get(sequence));
        match &session.kind {
            SessionKind::Stream(_) => {}
            SessionKind::Unary { name, .. } => ensure!(
                request()
                    .is_some_and(|request| request.names.as_slice() == std::slice::from_ref(name)),
                "unary session {id} has no request for its name"
            ),
            SessionKind::Done => ensure!(
                request().is_some_and(|request| {
                    let is_single = matches!(request.names, Names::One(_))
                        && request.mode == LockMode::Exclusive;
                    is_single && !request.is_queued()
                }),
                "session {id} is a done mark, but does not hold exactly one exclusive lock"
            ),
        }
        Ok(())
    }

    fn check_revocation(&self, sequence: Sequence, revoked: &EndingHold) -> Result<(), String> {
        let request = self.requests.get(sequence).filter(|request| !request.is_queued());
        let Some(request) = request else {
            return Err(format!("request {sequence}: revoked, but not held"));
        };
        let session = self.session(request.session);
        let is_valid = match &session.kind {
            SessionKind::Stream(_) => request.state.due().is_some_and(|due| due <= revoked.ends),
            SessionKind::Unary { .. } => session.deadline == revoked.ends,
            SessionKind::Done => false,
        };
        ensure!(is_valid, "request {sequence}: revoked, but never expires");
        Ok(())
    }

    fn check_session_derived(&self, id: SessionId, session: &Session) -> Result<(), String> {
        ensure!(
            self.deadlines.sessions.contains(&(session.deadline, id)),
            "session {id}: its deadline is not in the index"
        );

        let requests = self.live.of(id).filter_map(|(_, sequence)| self.requests.get(sequence));
        let names: u32 = requests.map(|request| request.names.as_slice().len() as u32).sum();
        ensure!(
            session.lock_count == names,
            "session {id} has {names} names, counted {}",
            session.lock_count
        );

        match &session.kind {
            SessionKind::Stream(stream) => ensure!(
                self.secrets.get(&stream.secret) == Some(&id),
                "session {id}: its secret is not in the index"
            ),
            SessionKind::Unary { .. } => {
                let key = self.unary_key(id);
                let is_queued = self.unary_request(id).1.is_queued();
                let index = if is_queued { &self.unary.queued } else { &self.unary.held };
                ensure!(
                    index.get(&key) == Some(&id),
                    "unary session {id}: its key is not in the index"
                );
            }
            SessionKind::Done => {}
        }
        Ok(())
    }

    fn check_request(&self, sequence: Sequence, request: &Request) -> Result<(), String> {
        let names = request.names.as_slice();
        ensure!(sequence <= self.header.sequence_last, "request {sequence} was never numbered");
        ensure!(
            !names.is_empty() && names.len() as u64 <= NAMES_PER_REQUEST_CEILING,
            "request {sequence} names {} locks",
            names.len()
        );
        ensure!(
            names.len() == 1 || names.iter().collect::<BTreeSet<_>>().len() == names.len(),
            "request {sequence} names a lock twice"
        );

        let Some(session) = self.sessions.get(request.session) else {
            return Err(format!("request {sequence}: its session is gone"));
        };
        if let SessionKind::Stream(stream) = &session.kind {
            let ahead = request.ticket.get().saturating_sub(stream.acked.get());
            ensure!(
                ahead < TICKET_WINDOW_CEILING,
                "request {sequence}: its ticket is {ahead} ahead"
            );
        } else {
            ensure!(
                request.ticket == ONLY_TICKET,
                "request {sequence}: second request in a single-request session"
            );
            ensure!(
                request.is_queued() || request.state.due().is_none(),
                "request {sequence} expires before its single-request session"
            );
        }
        Ok(())
    }

    fn check_request_derived(&self, sequence: Sequence, request: &Request) -> Result<(), String> {
        ensure!(
            self.live.get(request.session, request.ticket) == Some(sequence),
            "request {sequence}: its ticket is not in the index"
        );
        ensure!(
            !self.session(request.session).highest.is_below(request.ticket),
            "request {sequence}: its ticket is above its session's highest"
        );
        if let Some(at) = request.state.due() {
            ensure!(
                self.deadlines.requests.contains(&(at, sequence)),
                "request {sequence}: its deadline is not in the index"
            );
        }
        Ok(())
    }

    fn check_lock(&self, name: &Name, lock: &Lock) -> Result<(), String> {
        let mut others: Option<LockMode> = None;
        let mut token = None;
        // The permits of all holders must fit within the capacity that the newest holder specified.
        let mut permits_held = 0;
        let mut capacity = u64::MAX;
        let mut last = None;

        let holders = lock.holders().map(|sequence| (sequence, true));
        let waiters = lock.queue().iter().map(|sequence| (sequence, false));
        ensure!(lock.holder_count() + lock.queue().len() > 0, "no holders and no waiters");
        for (sequence, is_holder) in holders.chain(waiters) {
            let Some(request) = self.requests.get(sequence) else {
                return Err(format!("request {sequence} is gone"));
            };
            ensure!(
                request.names.as_slice().contains(name),
                "request {sequence} does not include this lock"
            );
            ensure!(request.is_queued() != is_holder, "request {sequence} is in the wrong place");
            ensure!(last < Some(sequence), "request {sequence} was served before an earlier one");
            last = Some(sequence);

            if let LockMode::Permits { permits, capacity: named } = request.mode {
                ensure!(
                    (1..=named).contains(&permits),
                    "request {sequence} has {permits} permits of {named}"
                );
                if is_holder {
                    permits_held += u64::from(permits);
                    capacity = named.into();
                }
            }

            if !is_holder {
                continue;
            }
            ensure!(token < request.token(), "request {sequence}: fencing tokens do not increase");
            token = request.token();

            let fits = match (others, request.mode) {
                (None, _) | (Some(LockMode::Shared), LockMode::Shared) => true,
                (Some(LockMode::Permits { .. }), LockMode::Permits { .. }) => true,
                (Some(_), _) => false,
            };
            ensure!(fits, "request {sequence} conflicts with another holder");
            others = Some(request.mode);
        }

        ensure!(permits_held <= capacity, "the permits held exceed the capacity");
        if let Some(expanded) = lock.expanded() {
            ensure!(u64::from(expanded.permits_held) == permits_held, "the permit count is wrong");
            ensure!(lock.holder_count() != 1 || !lock.queue().is_empty(), "not stored compactly");
        }
        ensure!(!self.is_done(lock) || lock.queue().is_empty(), "marked done, but has waiters");
        self.check_head(lock)
    }

    /// Checks that no grant was missed: something must block the first waiter, unless its lease
    /// has expired.
    fn check_head(&self, lock: &Lock) -> Result<(), String> {
        let Some(head) = lock.queue().first() else {
            return Ok(());
        };
        let request = self.request(head);
        ensure!(
            self.is_overdue(request.session)
                || self.next_token().is_err()
                || self.obstacle(request.names.as_slice(), request.mode, Some(head)).is_some(),
            "request {head} is queued but not blocked"
        );
        Ok(())
    }

    fn check_finished(&self) -> Result<(), String> {
        for ((id, ticket), _) in self.finished.iter() {
            let Some(stream) = self.stream(id) else {
                return Err(format!("session {id} is gone, but its finished tickets remain"));
            };
            let ahead = ticket.get().checked_sub(stream.acked.get());
            ensure!(
                ahead.is_some_and(|ahead| ahead < TICKET_WINDOW_CEILING),
                "session {id}: finished ticket {ticket} is not in the window"
            );
            ensure!(
                self.live.get(id, ticket).is_none(),
                "session {id}: ticket {ticket} is both finished and open"
            );
        }
        Ok(())
    }

    /// Checks that fencing tokens are unique, and that none exceeds the last one issued.
    fn check_tokens(&self) -> Result<(), String> {
        let mut tokens: Vec<_> =
            self.requests.iter().filter_map(|(_, request)| request.token()).collect();
        if let Some(token) = tokens.iter().find(|token| **token > self.header.token_last) {
            return Err(format!("fencing token {token} was never issued"));
        }

        tokens.sort_unstable();
        if let Some(pair) = tokens.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("fencing token {} was issued twice", pair[0]));
        }
        Ok(())
    }

    /// Compares each index's size with the size that the records imply. The other checks verify
    /// that the expected entries exist, so equal sizes rule out stale entries.
    fn check_sizes(&self) -> Result<(), String> {
        let mut held_names = 0;
        let mut due = 0;
        let mut waiters = 0;
        let mut names = 0;
        for (_, request) in self.requests.iter() {
            let count = request.names.as_slice().len();
            names += count;
            due += usize::from(request.state.due().is_some());
            match request.is_queued() {
                true => waiters += 1,
                false => held_names += count,
            }
        }

        let unary = self
            .sessions
            .iter()
            .filter(|(_, session)| matches!(session.kind, SessionKind::Unary { .. }))
            .count();
        let done = self
            .sessions
            .iter()
            .filter(|(_, session)| matches!(session.kind, SessionKind::Done))
            .count();
        let sizes = [
            ("tickets", self.live.count(), self.requests.len()),
            ("leases", self.deadlines.sessions.len(), self.sessions.len()),
            ("due requests", self.deadlines.requests.len(), due),
            ("waiters", self.waiters as usize, waiters),
            ("unary keys", self.unary.held.len() + self.unary.queued.len(), unary),
            ("done marks", self.done as usize, done),
            ("secrets", self.secrets.len(), self.sessions.len() - unary - done),
            ("finished request ids", self.finished_ids.len(), self.finished_ids.by_time.len()),
            ("holders", self.locks.values().map(Lock::holder_count).sum(), held_names),
            (
                "queued names",
                self.locks.values().map(|lock| lock.queue().len()).sum(),
                names - held_names,
            ),
        ];

        let bytes = self.sessions.iter().map(|(_, session)| session.memory_bytes()).sum::<u64>()
            + self.requests.iter().map(|(_, request)| request.memory_bytes()).sum::<u64>();
        let is_done = |request: &Request| {
            let session = self.sessions.get(request.session);
            session.is_some_and(|session| matches!(session.kind, SessionKind::Done))
        };
        let done_bytes: u64 = self
            .requests
            .iter()
            .filter(|(_, request)| is_done(request))
            .map(|(_, request)| request.memory_bytes())
            .sum();

        ensure!(
            self.done_bytes == done_bytes,
            "done marks use {done_bytes} bytes, counted {}",
            self.done_bytes
        );
        ensure!(
            self.records_bytes == bytes,
            "records take {bytes} bytes, counted {}",
            self.records_bytes
        );

        for (what, counted, is) in sizes {
            ensure!(counted == is, "{what}: the index has {counted}, but there are {is}");
        }
        Ok(())
    }
}
