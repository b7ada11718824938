//! Fuzzes the lock table's decoders for command batches and snapshots.

use lock_table::{
    Batch, CallId, Command, JobSchedule, LeaseVersion, Limits, LockMode, LockTable, Metadata, Name,
    Owner, RULES_NEWEST, RULES_OLDEST, Renewal, RenewalNumber, RequestId, Restore, RevokeReason,
    Secret, SessionId, Settings, Ticket, Token, Ttl, Wait,
};

use super::{INPUTS, change, count, hex};
use crate::tally::Tally;

/// `lock_table` prefixes encoded data with an envelope: a format byte, and a little-endian CRC32C
/// of that byte and the data. `BATCH` and `SNAPSHOT` are the format bytes, and `ENVELOPE` is the
/// length of the prefix.
const BATCH: u8 = 0x11;
const SNAPSHOT: u8 = 0x22;
const ENVELOPE: usize = 5;

/// The number of distinct lock names, sessions and tickets (request numbers). It is small so that
/// commands interact.
const FEW: u64 = 6;

pub(super) fn batches(rng: &mut fastrand::Rng, tally: &mut Tally) -> Result<(), String> {
    let (mut table, mut twin) = (LockTable::new(), LockTable::new());
    let mut valid = Vec::new();
    for batch in beginning(rng) {
        valid.push(batch.encode()[ENVELOPE..].to_vec());
        apply(&mut table, batch.clone())?;
        apply(&mut twin, batch)?;
    }
    for _ in 0..INPUTS {
        let mut body = valid[rng.usize(0..valid.len())].clone();
        change(rng, &mut body, &valid);
        let bytes = sealed(rng, BATCH, &body);
        let read = Batch::decode(&bytes);
        count(tally, "batches", read.is_ok());
        let Ok(batch) = read else { continue };
        let wrong = |what: String| format!("{what}; the batch: {}", hex(&bytes));
        let again = Batch::decode(&batch.encode())
            .map_err(|error| wrong(format!("failed to decode after encoding: {error}")))?;
        if again != batch {
            return Err(wrong(format!("{batch:?} round-trips to {again:?}")));
        }
        apply(&mut table, batch).map_err(wrong)?;
        apply(&mut twin, again).map_err(wrong)?;
    }
    if chunks(&mut table, 100) != chunks(&mut twin, 100) {
        return Err("two tables that took the same batches differ".to_owned());
    }
    Ok(())
}

pub(super) fn snapshots(rng: &mut fastrand::Rng, tally: &mut Tally) -> Result<(), String> {
    let mut table = LockTable::new();
    for batch in beginning(rng) {
        apply(&mut table, batch)?;
    }
    let valid: Vec<Vec<u8>> =
        chunks(&mut table, 4).into_iter().map(|chunk| chunk[ENVELOPE..].to_vec()).collect();
    for _ in 0..INPUTS {
        let mut bodies = valid.clone();
        let at = rng.usize(0..bodies.len());
        change(rng, &mut bodies[at], &valid);
        let sealed: Vec<Vec<u8>> = bodies.iter().map(|body| sealed(rng, SNAPSHOT, body)).collect();
        let mut restore = Restore::new();
        let read =
            sealed.iter().try_for_each(|chunk| restore.push(chunk)).and_then(|()| restore.finish());
        count(tally, "snapshots", read.is_ok());
        let Ok(mut table) = read else { continue };
        let wrong = |what: String| format!("{what}; chunk {at}: {}", hex(&sealed[at]));
        table.check().map_err(wrong)?;
        let mut again = Restore::new();
        let written = chunks(&mut table, 3);
        let read =
            written.iter().try_for_each(|chunk| again.push(chunk)).and_then(|()| again.finish());
        let mut again =
            read.map_err(|error| wrong(format!("failed to restore a new snapshot: {error}")))?;
        for _ in 0..5 {
            let batch = some_batch(rng);
            apply(&mut table, batch.clone()).map_err(wrong)?;
            apply(&mut again, batch).map_err(wrong)?;
        }
        if chunks(&mut table, 100) != chunks(&mut again, 100) {
            return Err(wrong("a table and the one restored from it differ".to_owned()));
        }
    }
    Ok(())
}

/// Wraps `body` in the envelope. One time in twenty, the checksum is deliberately wrong.
fn sealed(rng: &mut fastrand::Rng, format: u8, body: &[u8]) -> Vec<u8> {
    let sum = crc32c::crc32c_append(crc32c::crc32c(&[format]), body);
    let wrong = u32::from(rng.u8(0..20) == 0);
    [&[format][..], &(sum ^ wrong).to_le_bytes(), body].concat()
}

fn chunks(table: &mut LockTable, budget: usize) -> Vec<Vec<u8>> {
    table.snapshot_begin().expect("no batch is in progress");
    std::iter::from_fn(|| table.snapshot_step(budget)).collect()
}

/// Applies a batch and checks the table's invariants. A batch with an unsupported state machine
/// version has no effect.
fn apply(table: &mut LockTable, batch: Batch) -> Result<(), String> {
    let mut outputs = Vec::new();
    if table.begin(batch).is_ok() {
        while !table.step(7, &mut outputs) {}
    }
    table.check()
}

fn beginning(rng: &mut fastrand::Rng) -> Vec<Batch> {
    let settings = Settings { limits: Limits::standard(), voters: 3 };
    let configure = Command::Configure { settings, token_start: Token::new(rng.u64(0..1_000)) };
    let first = Batch { commands: vec![configure], ..Batch::new(0) };
    let mut batches: Vec<Batch> = (0..20).map(|_| some_batch(rng)).collect();
    // The state machine version cannot decrease, so all these batches use one version. It is
    // random, so that each version is tested.
    let last = rng.u32(RULES_OLDEST..=RULES_NEWEST);
    batches.iter_mut().for_each(|batch| batch.rules = last);
    std::iter::once(first).chain(batches).collect()
}

fn some_batch(rng: &mut fastrand::Rng) -> Batch {
    let renewal = |rng: &mut fastrand::Rng| Renewal {
        session: SessionId::new(rng.u64(0..FEW)),
        number: RenewalNumber::new(rng.u64(0..9)),
        ttl: rng.bool().then(|| some_ttl(rng)),
    };
    Batch {
        rules: RULES_NEWEST,
        stamp: rng.u64(..),
        wall_ms: rng.u64(0..10_000),
        renewals_complete: rng.u8(0..5) > 0,
        renewals: (0..rng.u8(0..3)).map(|_| renewal(rng)).collect(),
        commands: (0..rng.u8(0..8)).map(|_| some_command(rng)).collect(),
        ..Batch::new(rng.u64(0..=400))
    }
}

fn some_ttl(rng: &mut fastrand::Rng) -> Ttl {
    Ttl::new(rng.u64(1_000..10_000))
}

/// Sometimes returns a retention period for marking a lock done. Half of the periods are below the
/// allowed minimum.
fn some_keep(rng: &mut fastrand::Rng) -> Option<Ttl> {
    (rng.u8(0..3) == 0).then(|| Ttl::new(rng.u64(0..2_000)))
}

fn some_schedule(rng: &mut fastrand::Rng) -> Option<Box<JobSchedule>> {
    let (min_gap_ms, elapsed_ms) = (rng.u64(0..3_000), rng.u64(0..3_000));
    rng.bool().then(|| Box::new(JobSchedule { period_ms: 3_000, min_gap_ms, elapsed_ms }))
}

fn some_name(rng: &mut fastrand::Rng) -> Name {
    Name::new(&format!("lock-{}", rng.u64(0..FEW))).expect("a valid name")
}

fn some_owner(rng: &mut fastrand::Rng) -> Owner {
    Owner::new(&format!("owner-{}", rng.u64(0..FEW))).expect("a valid owner")
}

fn some_mode(rng: &mut fastrand::Rng) -> LockMode {
    match rng.u8(0..5) {
        0 => LockMode::Shared,
        1 => LockMode::Permits { permits: rng.u32(1..4), capacity: 4 },
        _ => LockMode::Exclusive,
    }
}

fn some_command(rng: &mut fastrand::Rng) -> Command {
    let session = SessionId::new(rng.u64(0..FEW));
    let (ticket, acked) = (Ticket::new(rng.u64(0..FEW)), Ticket::new(rng.u64(0..3)));
    let token = Token::new(rng.u64(0..1_100));
    match rng.u8(0..16) {
        0..=2 => Command::Open {
            secret: Secret::new([rng.u8(0..FEW as u8); 16]),
            owner: some_owner(rng),
            ttl: some_ttl(rng),
            number: RenewalNumber::new(rng.u64(0..9)),
        },
        3 => Command::Close { session },
        4..=6 => {
            let wait = match rng.u8(0..3) {
                0 => Wait::None,
                1 => Wait::Ms(rng.u64(1..5_000)),
                _ => Wait::Forever,
            };
            let mut names: Vec<Name> = (0..rng.u8(1..3)).map(|_| some_name(rng)).collect();
            names.dedup();
            let entries = (0..rng.u8(0..2)).map(|at| (format!("key-{at}"), "value".to_owned()));
            let metadata = Metadata::new(entries.collect());
            Command::Acquire {
                session,
                ticket,
                names: names.into(),
                mode: some_mode(rng),
                wait,
                metadata,
                acked,
                schedule: some_schedule(rng),
            }
        }
        7 => Command::Cancel { session, ticket, acked },
        8 => Command::Release { session, ticket, token, acked, keep: some_keep(rng) },
        9 => Command::UnaryLock {
            owner: some_owner(rng),
            name: some_name(rng),
            request_id: rng
                .bool()
                .then(|| RequestId::new(&format!("r{}", rng.u8(0..4))).expect("a valid id")),
            ttl: some_ttl(rng),
            wait_ms: rng.u64(0..1_000),
            mode: some_mode(rng),
            metadata: Metadata::default(),
            call: CallId::new(rng.u64(0..3)),
            schedule: some_schedule(rng),
        },
        10 => Command::UnaryUnlock {
            owner: some_owner(rng),
            name: some_name(rng),
            request_id: None,
            token: rng.bool().then_some(token),
            keep: some_keep(rng),
        },
        11 => Command::Revoke {
            name: some_name(rng),
            token,
            at_once: rng.bool(),
            by: some_owner(rng),
            reason: rng.bool().then(|| RevokeReason::new("stuck").expect("a valid reason")),
        },
        12 => {
            let metadata = Metadata::new([("step".to_owned(), "2".to_owned())].into());
            Command::Annotate { session, ticket, token, metadata, acked }
        }
        13 => Command::RaiseTokenFloor { floor: token },
        14 => {
            let metadata = Metadata::new([("step".to_owned(), "2".to_owned())].into());
            let (owner, name) = (some_owner(rng), some_name(rng));
            Command::UnaryAnnotate { owner, name, token, metadata, number: rng.u64(0..FEW) }
        }
        _ => Command::UnaryRenew {
            owner: some_owner(rng),
            name: some_name(rng),
            token: rng.bool().then_some(token),
            ttl: rng.bool().then(|| some_ttl(rng)),
            at_least: rng.bool().then(|| some_ttl(rng)),
            version: LeaseVersion::new(rng.u64(0..FEW)),
        },
    }
}
