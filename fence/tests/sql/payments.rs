//! The workload for all databases: lock holders charge payments, sometimes after the lock has
//! passed to another holder. A database trigger records every stale write, meaning one that follows
//! a write with a higher fencing token.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use raftlock_fence::sql;

const HOLDERS: u64 = 8;
const PAYMENTS: u64 = 3;
const CHARGES_PER_HOLDER: u64 = 30;

/// The maximum delay between a holder's grant and its write.
const SLOW_MS_MAX: u64 = 8;

const TOKEN: &str = "SELECT token FROM payments WHERE id = 1";

/// A database connection. Statements have no bound parameters: [`interpolate`] substitutes the
/// values into the SQL.
pub trait Session {
    /// Returns the number of changed rows.
    fn execute(&mut self, statement: &str) -> Result<u64, Failure>;

    /// Runs a query that returns a single number.
    fn number(&mut self, query: &str) -> Result<u64, Failure>;
}

#[derive(Debug, PartialEq)]
pub enum Failure {
    /// The transaction conflicted with another one, and must be retried from the start.
    Conflict,
    Other(String),
}

/// Charges a payment, or returns false because the token is stale.
pub type Charge = fn(&mut dyn Session, payment: u64, token: u64) -> Result<bool, Failure>;

/// Charges a payment without checking the fencing token.
pub fn unchecked(session: &mut dyn Session, payment: u64, token: u64) -> Result<bool, Failure> {
    let charge =
        format!("UPDATE payments SET state = 'charged', token = {token} WHERE id = {payment}");
    Ok(session.execute(&charge)? > 0)
}

pub fn with_a_column(session: &mut dyn Session, payment: u64, token: u64) -> Result<bool, Failure> {
    Ok(session.execute(&interpolate(sql::ROW, &[&token.to_string(), &payment.to_string()]))? > 0)
}

pub fn with_a_table(session: &mut dyn Session, payment: u64, token: u64) -> Result<bool, Failure> {
    let raise = interpolate(sql::RAISE, &[&resource(payment), &token.to_string()]);
    Ok(session.execute(&raise)? > 0 && unchecked(session, payment, token)?)
}

pub fn with_a_mysql_table(
    session: &mut dyn Session,
    payment: u64,
    token: u64,
) -> Result<bool, Failure> {
    session.execute(&interpolate(sql::MYSQL_RAISE, &[&resource(payment), &token.to_string()]))?;
    let highest = session.number(&interpolate(sql::MYSQL_HIGHEST, &[&resource(payment)]))?;
    Ok(highest <= token && unchecked(session, payment, token)?)
}

fn resource(payment: u64) -> String {
    format!("'payment:{payment}'")
}

/// Replaces the placeholders of a statement: `$1` and `$2`, or question marks.
fn interpolate(statement: &str, parameters: &[&str]) -> String {
    let numbered = parameters.iter().zip(1..);
    numbered.fold(statement.to_owned(), |text, (parameter, number)| {
        text.replace(&format!("${number}"), parameter).replacen('?', parameter, 1)
    })
}

/// A database with the tables `payments` and `fences`, and a trigger that fills the table
/// `stale_writes`.
pub struct Database<'a> {
    pub connect: &'a (dyn Fn() -> Box<dyn Session> + Sync),
    /// The statement that begins a write transaction.
    pub begin: &'a str,
}

impl Database<'_> {
    /// Runs slow holders that concurrently charge the same payments. Each uses the fencing token of
    /// its own grant, and some write after a later holder. Panics if a stale write succeeds.
    pub fn assert_rejects_stale_writes(&self, charge: Charge) {
        self.reset();
        let tokens = &AtomicU64::new(1);
        let rejected: u64 = thread::scope(|threads| {
            let holders: Vec<_> = (0..HOLDERS)
                .map(|seed| threads.spawn(move || self.charge_slowly(seed, tokens, charge)))
                .collect();
            holders.into_iter().map(|holder| holder.join().expect("a holder panicked")).sum()
        });
        assert_eq!(self.stale_writes(), 0);
        // The test proves nothing unless some charges were rejected and some succeeded.
        assert!((1..HOLDERS * CHARGES_PER_HOLDER).contains(&rejected), "{rejected} were rejected");
    }

    /// Runs one holder, and returns how many of its charges were rejected.
    fn charge_slowly(&self, seed: u64, tokens: &AtomicU64, charge: Charge) -> u64 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut session = (self.connect)();
        let mut rejected = 0;
        for _ in 0..CHARGES_PER_HOLDER {
            let payment = random.u64(1..=PAYMENTS);
            let token = tokens.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(random.u64(..=SLOW_MS_MAX)));
            let charged = loop {
                match self.transaction(&mut *session, payment, token, charge) {
                    Err(Failure::Conflict) => {
                        session.execute("ROLLBACK").expect("it can always roll back")
                    }
                    charged => break charged.expect("valid statements"),
                };
            };
            rejected += u64::from(!charged);
        }
        rejected
    }

    fn transaction(
        &self,
        session: &mut dyn Session,
        payment: u64,
        token: u64,
        charge: Charge,
    ) -> Result<bool, Failure> {
        session.execute(self.begin)?;
        let charged = charge(session, payment, token)?;
        session.execute(if charged { "COMMIT" } else { "ROLLBACK" })?;
        Ok(charged)
    }

    /// The first holder begins a transaction and reads. The next holder then charges the payment,
    /// after which the first holder tries to charge it too. Returns whether that stale
    /// write succeeded.
    pub fn accepts_stale_write_after_read(&self, charge: Charge) -> Result<bool, Failure> {
        self.reset();
        let (mut frozen, mut next) = ((self.connect)(), (self.connect)());
        frozen.execute(self.begin)?;
        assert_eq!(frozen.number(TOKEN)?, 0);
        assert!(self.transaction(&mut *next, 1, 2, charge)?);
        let charged = charge(&mut *frozen, 1, 1)?;
        frozen.execute(if charged { "COMMIT" } else { "ROLLBACK" })?;
        assert_eq!(self.stale_writes(), u64::from(charged));
        Ok(charged)
    }

    /// Shows that a stale write succeeds if the application reads and compares the fencing token
    /// itself, outside a transaction.
    pub fn assert_application_check_is_unsafe(&self) {
        self.reset();
        let (mut frozen, mut next) = ((self.connect)(), (self.connect)());
        assert!(frozen.number(TOKEN).expect("a token") <= 1);
        assert!(unchecked(&mut *next, 1, 2).expect("charged"));
        assert!(unchecked(&mut *frozen, 1, 1).expect("charged"));
        assert_eq!(self.stale_writes(), 1);
    }

    fn reset(&self) {
        let mut session = (self.connect)();
        for statement in ["DELETE FROM fences", "DELETE FROM payments", "DELETE FROM stale_writes"]
        {
            session.execute(statement).expect("an empty table");
        }
        for payment in 1..=PAYMENTS {
            let insert =
                format!("INSERT INTO payments (id, state, token) VALUES ({payment}, 'open', 0)");
            session.execute(&insert).expect("a payment");
        }
    }

    fn stale_writes(&self) -> u64 {
        (self.connect)().number("SELECT count(*) FROM stale_writes").expect("a count")
    }
}
