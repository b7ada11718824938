//! Tests two edge cases of the lock table that the simulated clients do not reach:
//!
//! - An unlock with a stale fencing token.
//! - A command from an expired session that is still in the table, because more sessions expired
//!   than one batch (log entry) can remove.
//!
//! The lock table's other tests are in its own crate.

use lock_table::{
    Batch, CallId, Command, Limits, LockMode, LockTable, Metadata, Name, Outcome, Output, Owner,
    RenewalNumber, Secret, SessionId, Settings, Ticket, Token, Ttl, Wait,
};

use crate::tally::Tally;

/// The number of sessions that expire together: more than one batch can remove.
const DUE: u64 = 4_096 + 50;

/// Tests both cases with random values from `seed`.
///
/// # Errors
/// Describes the check that failed.
pub fn run(seed: u64) -> Result<Tally, String> {
    let mut rng = fastrand::Rng::with_seed(seed);
    old_token(&mut rng)?;
    overdue(&mut rng)?;
    let mut tally = Tally::default();
    tally.add("table schedules", 1);
    Ok(tally)
}

struct Table(LockTable);

impl Table {
    fn new() -> Table {
        let mut table = Table(LockTable::new());
        let settings = Settings { limits: Limits::standard(), voters: 3 };
        table.run(0, vec![Command::Configure { settings, token_start: Token::new(0) }]);
        table
    }

    /// Applies a batch and returns the outcome of each command.
    fn run(&mut self, dt_ms: u64, commands: Vec<Command>) -> Vec<Outcome> {
        let mut outputs = Vec::new();
        self.0
            .begin(Batch { commands, ..Batch::new(dt_ms) })
            .expect("a supported state machine version");
        while !self.0.step(usize::MAX, &mut outputs) {}
        let outcome = |output| match output {
            Output::Outcome { outcome, .. } => Some(outcome),
            Output::Event(_) => None,
        };
        outputs.into_iter().filter_map(outcome).collect()
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

fn owner(text: &str) -> Owner {
    Owner::new(text).expect("a valid owner")
}

/// An unlock with a stale fencing token must not release a newer grant.
fn old_token(rng: &mut fastrand::Rng) -> Result<(), String> {
    let mut table = Table::new();
    let lock = |ttl| Command::UnaryLock {
        owner: owner("a"),
        name: name("k"),
        request_id: None,
        ttl: Ttl::new(ttl),
        wait_ms: 0,
        mode: LockMode::Exclusive,
        metadata: Metadata::default(),
        call: CallId::default(),
        schedule: None,
    };
    let unlock = |token| Command::UnaryUnlock {
        owner: owner("a"),
        name: name("k"),
        request_id: None,
        token: Some(token),
        keep: None,
    };
    let ttl = rng.u64(1_000..5_000);
    let first = granted(&table.run(0, vec![lock(ttl)]))?;
    // The lease expires, and the same owner gets the lock again.
    while table.0.needs_time() {
        table.run(400, Vec::new());
    }
    let second = granted(&table.run(0, vec![lock(ttl)]))?;
    table.run(rng.u64(0..400), vec![unlock(first)]);
    match table.run(0, vec![unlock(second)]).as_slice() {
        [Outcome::Unlocked { token }] if *token == second => Ok(()),
        other => Err(format!("token {first:?} released what {second:?} held: {other:?}")),
    }
}

fn granted(outcomes: &[Outcome]) -> Result<Token, String> {
    match outcomes {
        [Outcome::Granted { token, .. }] => Ok(*token),
        other => Err(format!("a free lock was not granted: {other:?}")),
    }
}

/// The table must grant nothing to an expired session, even if the session has not been
/// removed yet.
fn overdue(rng: &mut fastrand::Rng) -> Result<(), String> {
    let mut table = Table::new();
    let open = |at: u64| Command::Open {
        secret: Secret::new([at.to_le_bytes(), [7; 8]].concat().try_into().expect("16 bytes")),
        owner: owner("o"),
        ttl: Ttl::new(1_000),
        number: RenewalNumber::new(1),
    };
    table.run(0, (0..DUE).map(open).collect());
    let ask = |session: u64| Command::Acquire {
        session: SessionId::new(session),
        ticket: Ticket::new(1),
        names: [name("k")].into(),
        mode: LockMode::Exclusive,
        wait: Wait::None,
        metadata: Metadata::default(),
        acked: Ticket::new(1),
        schedule: None,
    };
    table.run(400, Vec::new());
    table.run(400, Vec::new());
    // All deadlines have passed, but one batch removes only the first 4,096 sessions.
    let last = DUE - rng.u64(0..40);
    match table.run(400, vec![ask(last)]).as_slice() {
        [Outcome::SessionUnknown { .. }] => Ok(()),
        other => Err(format!("an acquire by an expired session returned {other:?}")),
    }
}
