//! Builds a table from the chunks of a snapshot.
//!
//! The input is untrusted: anything other than a snapshot of a valid table produces a descriptive
//! error. The indexes are rebuilt as each record is added. The counts in the header may be wrong,
//! so they are not used to preallocate memory.

use super::records::{self, chunk};
use super::requests::Entered;
use super::{LockTable, TableHeader};
use crate::command::RULES_NEWEST;
use crate::envelope::{DecodeError, SNAPSHOT_FORMAT, open};
use crate::fields::{Field, Fields, Value};
use crate::session::{ONLY_TICKET, Request, Session, SessionKind};
use crate::types::{LockMode, Sequence, SessionId};

/// A table that is being read from a snapshot, chunk by chunk.
#[derive(Debug, Default)]
pub struct Restore {
    table: LockTable,
    chunks: u64,
    is_complete: bool,
}

impl Restore {
    /// Starts with an empty table.
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads the next chunk. After an error the restore cannot continue.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        let mut fields = Fields(open(SNAPSHOT_FORMAT, chunk)?);
        let mut field = fields.next()?;

        // A chunk begins with its index (omitted if 0) and, in the first chunk, the table header.
        let mut index = 0;
        let mut header = None;
        while let Some(value) = field.take_if(|value| value.tag <= chunk::HEADER) {
            match value.tag {
                chunk::INDEX => index = value.number()?,
                _ => header = Some(TableHeader::read(value, None)?),
            }
            field = fields.next()?;
        }
        self.begin_chunk(index, header)?;

        while let Some(value) = field {
            self.take(value)?;
            field = fields.next()?;
        }
        Ok(())
    }

    fn begin_chunk(&mut self, index: u64, header: Option<TableHeader>) -> Result<(), DecodeError> {
        if self.is_complete {
            return Err(DecodeError::ChunkOrder("found a chunk after the last one"));
        }
        if index != self.chunks {
            return Err(DecodeError::ChunkOrder("a chunk is missing or duplicated"));
        }
        self.chunks += 1;

        if header.is_some() != (index == 0) {
            return Err(DecodeError::ChunkOrder("the header must be in the first chunk only"));
        }

        let Some(header) = header else { return Ok(()) };
        if header.rules > RULES_NEWEST {
            return Err(DecodeError::UnknownRules { found: header.rules });
        }
        self.table.header = header;
        Ok(())
    }

    /// Reads a field that comes after the index and the header.
    fn take(&mut self, value: Value<'_>) -> Result<(), DecodeError> {
        match value.tag {
            chunk::SESSION => {
                let (id, session) = records::read_session(value.bytes()?)?;
                self.add_session(id, session)
                    .map_err(|problem| inconsistent("session", id.get(), problem))?;
            }
            chunk::REQUEST => {
                let (sequence, request) = records::read_request(value.bytes()?)?;
                let added = self.add_request(sequence, request);
                added.map_err(|problem| inconsistent("request", sequence.get(), problem))?;
            }
            chunk::FINISHED => {
                let (key, finished) = records::read_finished(value.bytes()?)?;
                if self.table.sessions.get(key.0).is_none() {
                    return Err(inconsistent(
                        "finished ticket",
                        key.1.get(),
                        "belongs to no session",
                    ));
                }
                self.table.insert_finished(key, finished);
            }
            chunk::FINISHED_ID => {
                let (until, id) = records::read_finished_id(value.bytes()?)?;
                if !self.table.finished_ids.insert(id, until) {
                    return Err(inconsistent("finished request id", id.0, "is duplicated"));
                }
            }
            chunk::REVOCATION => {
                let (sequence, revoked) = records::read_revocation(value.bytes()?)?;
                if self.table.revocations.last_key() >= Some(sequence) {
                    return Err(inconsistent("revocation", sequence.get(), "is out of order"));
                }
                self.table.revocations.insert(sequence, revoked);
            }
            chunk::IS_LAST => self.is_complete = value.number()? != 0,
            _ => {}
        }
        Ok(())
    }

    /// Returns the table if all chunks were read and every invariant of the records holds.
    pub fn finish(self) -> Result<LockTable, DecodeError> {
        let mut table = self.table;
        if !self.is_complete {
            return Err(DecodeError::ChunkOrder("the last chunk is missing"));
        }

        let TableHeader { record_counts, revocation_count, .. } = &mut table.header;
        let announced = (std::mem::take(record_counts), std::mem::take(revocation_count));
        if announced != table.record_counts() {
            return Err(DecodeError::Inconsistent(
                "the record counts do not match the header".to_owned(),
            ));
        }

        table.check_records().map_err(DecodeError::Inconsistent)?;
        Ok(table)
    }

    fn add_session(&mut self, id: SessionId, session: Session) -> Result<(), &'static str> {
        let table = &mut self.table;
        if table.sessions.last_key() >= Some(id) {
            return Err("is out of order");
        }
        if let SessionKind::Stream(stream) = &session.kind
            && table.secrets.contains_key(&stream.secret)
        {
            return Err("has a duplicate secret");
        }
        table.insert_session(id, session);
        Ok(())
    }

    /// Adds a request. First checks what `insert_request` assumes; [`finish`](Self::finish) checks
    /// the rest.
    fn add_request(&mut self, sequence: Sequence, request: Request) -> Result<(), &'static str> {
        let table = &mut self.table;
        // Requests are numbered from 1.
        if table.requests.last_key().unwrap_or_default() >= sequence {
            return Err("is out of order");
        }

        let session = table.sessions.get(request.session).ok_or("belongs to no session")?;
        let is_unary = matches!(session.kind, SessionKind::Unary { .. });
        let highest = session.highest;
        // A session's tickets usually appear in ascending order. One that is the highest so far
        // cannot be a duplicate, so skip the lookup.
        if !highest.is_below(request.ticket)
            && table.live.get(request.session, request.ticket).is_some()
        {
            return Err("has a duplicate ticket");
        }
        if let LockMode::Permits { permits, capacity } = request.mode
            && !(1..=capacity).contains(&permits)
        {
            return Err("has a permit count outside the capacity");
        }

        let is_held = !request.is_queued();
        let entered = match is_held {
            true => table.take_free(sequence, &request.names),
            false => Entered::NotYet,
        };
        if entered == Entered::NotYet {
            let mut locks =
                request.names.as_slice().iter().filter_map(|name| table.locks.get(name));
            if is_held && locks.any(|lock| !table.is_compatible(lock, request.mode)) {
                return Err("conflicts with another holder");
            }
        }

        if is_unary {
            let key = table.unary_key(request.session);
            if request.ticket != ONLY_TICKET || table.unary.get(&key).is_some() {
                return Err("is not the only request of its unary call");
            }
            table.unary.insert(key, request.session, request.state);
        }

        table.insert_request(sequence, request, entered);
        Ok(())
    }
}

fn inconsistent(what: &str, id: u64, problem: &str) -> DecodeError {
    DecodeError::Inconsistent(format!("{what} {id} {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envelope::seal;
    use crate::{Batch, Command, Limits, Metadata, Name, Owner, Secret, Settings, Ticket, Token};
    use crate::{RenewalNumber, Ttl, Wait};
    use proptest::prelude::*;

    fn table() -> LockTable {
        table_after(Vec::new())
    }

    /// A small table with records of every kind.
    fn full_table() -> LockTable {
        let name = |text| Name::new(text).expect("a valid name");
        let by = || Owner::new("ops").expect("a valid owner");
        let revoke = |text, token| {
            let reason = crate::RevokeReason::new("stuck").ok();
            Command::Revoke {
                name: name(text),
                token: Token::new(token),
                at_once: false,
                by: by(),
                reason,
            }
        };
        let finish = Command::UnaryUnlock {
            owner: Owner::new("eve").expect("a valid owner"),
            name: name("u"),
            request_id: None,
            token: None,
            keep: Some(Ttl::new(3000)),
        };
        table_after(vec![finish, revoke("p", 2), revoke("s", 5)])
    }

    fn table_after(more: Vec<Command>) -> LockTable {
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        let mut commands = vec![Command::Configure { settings, token_start: Token::new(0) }];
        let name = |text| Name::new(text).expect("a valid name");
        let owner = |text| Owner::new(text).expect("a valid owner");
        for (secret, text) in [(1, "ann"), (2, "bob")] {
            commands.push(Command::Open {
                secret: Secret::new([secret; 16]),
                owner: owner(text),
                ttl: Ttl::new(5000),
                number: RenewalNumber::new(1),
            });
        }
        let permits = LockMode::Permits { permits: 1, capacity: 2 };
        let asks = [
            (1, 1, vec!["k"], LockMode::Exclusive),
            (2, 1, vec!["k", "l"], LockMode::Exclusive),
            (1, 2, vec!["p"], permits),
            (2, 2, vec!["p"], permits),
            (1, 3, vec!["p"], permits),
            (1, 4, vec!["s"], LockMode::Shared),
            (2, 4, vec!["s"], LockMode::Shared),
        ];
        for (session, ticket, names, mode) in asks {
            commands.push(Command::Acquire {
                session: SessionId::new(session),
                ticket: Ticket::new(ticket),
                names: names.into_iter().map(name).collect(),
                mode,
                wait: Wait::Ms(3000),
                metadata: Metadata::default(),
                acked: Ticket::new(1),
                schedule: None,
            });
        }
        commands.push(Command::Cancel {
            session: SessionId::new(1),
            ticket: Ticket::new(9),
            acked: Ticket::new(1),
        });
        for (text, wait_ms) in [("u", 0), ("k", 2000)] {
            commands.push(Command::UnaryLock {
                owner: owner("eve"),
                name: name(text),
                request_id: None,
                ttl: Ttl::new(4000),
                wait_ms,
                mode: LockMode::Exclusive,
                metadata: Metadata::default(),
                call: crate::CallId::default(),
                schedule: None,
            });
        }
        commands.push(Command::UnaryUnlock {
            owner: owner("eve"),
            name: name("u"),
            request_id: crate::RequestId::new("7").ok(),
            token: None,
            keep: None,
        });
        commands.extend(more);
        let mut table = LockTable::new();
        table.begin(Batch { rules: 1, commands, ..Batch::new(0) }).expect("a supported version");
        while !table.step(100, &mut Vec::new()) {}
        table
    }

    fn body(mut table: LockTable) -> Vec<u8> {
        table.snapshot_begin().expect("between batches");
        let chunk = table.snapshot_step(1000).expect("a first chunk");
        open(SNAPSHOT_FORMAT, &chunk).expect("just written").to_vec()
    }

    /// Wraps `body` in a chunk with a valid checksum.
    fn sealed(body: &[u8]) -> Vec<u8> {
        seal(SNAPSHOT_FORMAT, body.len(), |out| out.extend(body))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3000))]

        /// A forged snapshot with a valid checksum is either rejected or produces a valid,
        /// working table.
        #[test]
        fn a_forged_snapshot_does_no_harm(
            forgeries in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        ) {
            let mut body = body(full_table());
            for (at, byte) in &forgeries {
                let at = at.index(body.len());
                body[at] = byte % 16;
            }
            let mut restore = Restore::new();
            if restore.push(&sealed(&body)).is_err() {
                return Ok(());
            }
            let Ok(mut table) = restore.finish() else { return Ok(()) };
            prop_assert_eq!(table.check(), Ok(()), "the indexes are valid too");
            prop_assert!(!forgeries.is_empty() || table == full_table());
            for dt_ms in [0, 2500, 2500, u64::MAX] {
                let rules = table.rules();
                table.begin(Batch { rules, ..Batch::new(dt_ms) }).expect("a supported version");
                while !table.step(1, &mut Vec::new()) {}
                prop_assert_eq!(table.check(), Ok(()));
            }
        }
    }

    /// Every release must be able to read the snapshots of all earlier releases, so these bytes
    /// must never change.
    #[test]
    fn the_encoding_never_changes() {
        let body = body(table());
        assert_eq!((body.len(), crc32c::crc32c(&body)), (457, 924_432_486));
    }

    #[test]
    fn a_finished_ticket_without_a_session_is_rejected() {
        let table = table();
        let (key, finished) =
            table.finished.iter().next().expect("an unacknowledged finished ticket");
        let mut early = Vec::new();
        let header = TableHeader { record_counts: [0, 0, 1, 0], ..table.header.clone() };
        header.put(&mut early, chunk::HEADER);
        records::write_finished(&mut early, key, finished);
        let rejection = Restore::new().push(&sealed(&early)).expect_err("rejected");
        assert!(rejection.to_string().contains("belongs to no session"), "{rejection}");
    }

    #[test]
    fn an_arguments_hash_of_zero_is_rejected() {
        let rejection =
            |finished: &[u8]| records::read_finished(finished).expect_err("rejected").to_string();
        let mut finished = Vec::new();
        1_u64.put(&mut finished, 3);
        assert!(
            records::read_finished(&finished).is_ok(),
            "valid for a ticket canceled before its acquire"
        );
        // Append field 4 (`arguments`) with an explicit value of 0.
        finished.extend([0x21, 0, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(rejection(&finished), "invalid value for arguments");
    }

    #[test]
    fn missing_or_duplicate_chunks_are_rejected() {
        let mut table = full_table();
        table.snapshot_begin().expect("between batches");
        let chunks: Vec<_> = std::iter::from_fn(|| table.snapshot_step(1)).collect();
        let read = |chunks: &[&Vec<u8>]| {
            let mut restore = Restore::new();
            chunks.iter().try_for_each(|chunk| restore.push(chunk))?;
            restore.finish()
        };
        let all: Vec<_> = chunks.iter().collect();
        assert!(read(&all).expect("a complete snapshot") == table);
        for missing in 0..all.len() {
            let mut some = all.clone();
            some.remove(missing);
            assert!(read(&some).is_err(), "without chunk {missing}");
        }
        let twice: Vec<_> = all.iter().chain(all.last()).copied().collect();
        assert!(read(&twice).is_err());
    }
}
