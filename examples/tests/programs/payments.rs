//! Runs the functions of `payment_processor.rs` through fault schedules. A paused process does not
//! check its lease when it resumes within a step, so such a holder is played by calling `claim` and
//! `record` with a stale fencing token.

#[allow(dead_code, reason = "`single_process.rs` runs the example's `main`")]
#[path = "../../payment_processor.rs"]
mod example;

use std::sync::Arc;

use anyhow::Result;
use example::provider::{CENTS_MAX, FakeProvider};
use example::{Payment, Rejected, TABLES, claim, pay, record, transfer};
use raftlock::Client;
use raftlock_harness::cluster::{TestCluster, eventually, soon};
use raftlock_proto::v1::RevokeRequest;
use rusqlite::Connection;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

const CANCEL: &str = "UPDATE payments SET state = 'canceled' WHERE id = 1 AND state = 'open'";

fn database() -> Connection {
    let db = Connection::open_in_memory().unwrap();
    // The ledger's primary key would hide a missing safeguard.
    db.execute_batch(&TABLES.replace("payment BIGINT PRIMARY KEY", "payment BIGINT")).unwrap();
    db.execute_batch("INSERT INTO payments (id, cents) VALUES (1, 500)").unwrap();
    db.execute_batch("INSERT INTO accounts (id, balance) VALUES (1, 900), (2, 0)").unwrap();
    db
}

/// The payment's state, and the number of ledger entries.
fn books(db: &Connection) -> String {
    let books = "SELECT state || ', entries=' || (SELECT count(*) FROM ledger) FROM payments";
    db.query_row(books, [], |row| row.get(0)).unwrap()
}

struct Lab {
    cluster: TestCluster,
    locks: Client,
    db: Arc<Mutex<Connection>>,
    provider: Arc<FakeProvider>,
}

impl Lab {
    async fn start() -> Lab {
        let cluster = TestCluster::start(1).await;
        let locks = cluster.connect().await;
        Lab { cluster, locks, db: Arc::new(Mutex::new(database())), provider: Arc::default() }
    }

    fn spawn(&self) -> JoinHandle<Result<Payment>> {
        let (locks, db, provider) = (self.locks.clone(), self.db.clone(), self.provider.clone());
        tokio::spawn(async move { soon("`pay` returns", pay(&locks, &db, &*provider, 1)).await })
    }

    async fn pay(&self) -> Result<Payment> {
        self.spawn().await.unwrap()
    }

    async fn spawn_until_charged(&self) -> JoinHandle<Result<Payment>> {
        let mut calls = self.provider.calls.subscribe();
        let paying = self.spawn();
        soon("the provider is called", calls.changed()).await.unwrap();
        paying
    }

    /// Frees the lock under its holder, and returns that holder's fencing token.
    async fn revoke(&self) -> i64 {
        let held =
            async || Some(i64::from(self.locks.get("payment:1").await.ok()?.holder()?.token));
        let token = eventually("the lock is held", held).await;
        let request = RevokeRequest {
            resource_id: "payment:1".into(),
            fencing_token: token.cast_unsigned(),
            at_once: true,
            client_id: "test".into(),
            ..Default::default()
        };
        assert!(self.cluster.client(0).await.revoke(request).await.unwrap().into_inner().success);
        token
    }

    async fn outcome(&self) -> String {
        let (books, charges) =
            (books(&*self.db.lock().await), self.provider.charges.lock().await.len());
        format!("{books}, charges={charges}, calls={}", *self.provider.calls.borrow())
    }
}

#[tokio::test]
async fn a_concurrent_request_waits_instead_of_calling_the_provider() {
    let lab = Lab::start().await;
    let delay = lab.provider.responses.write().await;
    let requests = [lab.spawn_until_charged().await, lab.spawn()];
    let waits = async || {
        assert_eq!(*lab.provider.calls.borrow(), 1);
        (lab.locks.get("payment:1").await.ok()?.queue_length == 1).then_some(())
    };
    eventually("the second request waits", waits).await;
    drop(delay);
    for request in requests {
        assert_eq!(request.await.unwrap().unwrap(), Payment::Charged);
    }
    assert_eq!(lab.outcome().await, "charged, entries=1, charges=1, calls=1");
}

#[tokio::test]
async fn a_finished_payment_is_not_sent_to_the_provider_again() {
    for (setup, payment, outcome) in [
        ("", Payment::Charged, "charged, entries=1, charges=1, calls=1"),
        (
            &format!("UPDATE payments SET cents = {CENTS_MAX} + 1"),
            Payment::Declined,
            "declined, entries=0, charges=0, calls=1",
        ),
        (CANCEL, Payment::Canceled, "canceled, entries=0, charges=0, calls=0"),
    ] {
        let lab = Lab::start().await;
        lab.db.lock().await.execute_batch(setup).unwrap();
        assert_eq!([lab.pay().await.unwrap(), lab.pay().await.unwrap()], [payment; 2]);
        assert_eq!(lab.outcome().await, outcome);
    }
}

/// `deny` turns the expectation into an error if the compiler does not warn.
#[tokio::test]
#[deny(unfulfilled_lint_expectations)]
#[expect(unused_must_use, reason = "a caller that ignores a decline must get a warning")]
async fn ignoring_a_decline_causes_a_compiler_warning() -> Result<()> {
    let lab = Lab::start().await;
    lab.db.lock().await.execute("UPDATE payments SET cents = ?1", [CENTS_MAX + 1])?;

    pay(&lab.locks, &lab.db, &*lab.provider, 1).await?;
    assert_eq!(lab.outcome().await, "declined, entries=0, charges=0, calls=1");
    Ok(())
}

#[tokio::test]
async fn a_stale_holder_cannot_record_before_its_successor() {
    let lab = Lab::start().await;
    let delay = lab.provider.responses.write().await;
    let first = lab.spawn_until_charged().await;
    let stale = lab.revoke().await;
    let error = first.await.unwrap().unwrap_err();
    assert!(matches!(error.downcast_ref(), Some(raftlock::Error::Lost(_))), "{error}");
    let second = lab.spawn_until_charged().await;
    record(&mut *lab.db.lock().await, 1, stale, true).expect_err("the write is stale");
    drop(delay);
    assert_eq!(second.await.unwrap().unwrap(), Payment::Charged);
    assert_eq!(lab.outcome().await, "charged, entries=1, charges=1, calls=2");
}

#[tokio::test]
async fn a_holder_does_not_call_the_provider_after_a_newer_claim() {
    let lab = Lab::start().await;
    assert_eq!(claim(&*lab.db.lock().await, 1, i64::MAX).unwrap(), Some(500));
    assert!(lab.pay().await.unwrap_err().to_string().contains("newer holder"));
    assert_eq!(lab.outcome().await, "charging, entries=0, charges=0, calls=0");
}

#[tokio::test]
async fn a_payment_cannot_be_canceled_once_the_provider_may_have_charged_it() {
    let lab = Lab::start().await;
    let delay = lab.provider.responses.write().await;
    let first = lab.spawn_until_charged().await;
    lab.revoke().await;
    first.await.unwrap().expect_err("the lock is lost");
    assert_eq!(lab.db.lock().await.execute(CANCEL, []).unwrap(), 0);
    drop(delay);
    assert_eq!(lab.pay().await.unwrap(), Payment::Charged);
    assert_eq!(lab.outcome().await, "charged, entries=1, charges=1, calls=2");
}

#[tokio::test]
async fn a_failure_before_the_ledger_entry_records_nothing() {
    let lab = Lab::start().await;
    let crash =
        "CREATE TRIGGER crash BEFORE INSERT ON ledger BEGIN SELECT RAISE(FAIL, 'crash'); END";
    lab.db.lock().await.execute_batch(crash).unwrap();
    lab.pay().await.expect_err("the ledger entry fails");
    lab.db.lock().await.execute_batch("DROP TRIGGER crash").unwrap();
    assert_eq!(lab.pay().await.unwrap(), Payment::Charged);
    assert_eq!(lab.outcome().await, "charged, entries=1, charges=1, calls=2");
}

#[test]
fn retries_end_before_the_provider_forgets_the_idempotency_key() {
    let db = database();
    for (token, amount) in [(1, Some(500)), (2, Some(500)), (3, None)] {
        assert_eq!(claim(&db, 1, token).unwrap(), amount);
        db.execute_batch("UPDATE payments SET began = began - 3 * 3600").unwrap();
    }
}

#[test]
fn recording_twice_adds_one_ledger_entry() {
    let mut db = database();
    claim(&db, 1, 7).unwrap();
    record(&mut db, 1, 7, true).unwrap();
    record(&mut db, 1, 7, true).expect_err("the claim has ended");
    assert_eq!(books(&db), "charged, entries=1");
}

#[tokio::test]
async fn a_provider_timeout_leaves_the_outcome_to_the_next_attempt() {
    let lab = Lab::start().await;
    let delay = lab.provider.responses.write().await;
    lab.pay().await.expect_err("the provider does not respond");
    assert_eq!(lab.outcome().await, "charging, entries=0, charges=1, calls=1");
    drop(delay);
    assert_eq!(lab.pay().await.unwrap(), Payment::Charged);
    assert_eq!(lab.outcome().await, "charged, entries=1, charges=1, calls=2");
}

#[tokio::test]
async fn an_outage_is_an_error_instead_of_a_hang() {
    let mut lab = Lab::start().await;
    lab.cluster.kill(0).await;
    lab.pay().await.expect_err("there is no server");
    assert_eq!(lab.outcome().await, "open, entries=0, charges=0, calls=0");
}

#[tokio::test]
async fn a_retried_or_stale_transfer_moves_no_money() {
    let lab = Lab::start().await;
    for _ in 0..2 {
        transfer(&lab.locks, &lab.db, "first", (1, 2), 100).await.unwrap();
    }
    lab.db.lock().await.execute("UPDATE accounts SET token = ?1 WHERE id = 2", [i64::MAX]).unwrap();
    transfer(&lab.locks, &lab.db, "second", (1, 2), 100).await.expect_err("the token is stale");
    let stored = "SELECT group_concat(balance) || ' ' || (SELECT group_concat(id) FROM transfers) FROM accounts";
    let stored: String = lab.db.lock().await.query_row(stored, [], |row| row.get(0)).unwrap();
    assert_eq!(stored, "800,100 first");
}

#[tokio::test]
async fn an_invalid_transfer_moves_no_money() {
    let lab = Lab::start().await;
    transfer(&lab.locks, &lab.db, "first", (1, 2), 100).await.unwrap();
    for (id, accounts, cents, reason) in [
        ("second", (1, 2), 801, "insufficient funds"),
        ("second", (1, 2), 0, "the amount must be positive"),
        ("second", (1, 2), -1, "the amount must be positive"),
        ("second", (1, 1), 1, "the accounts must differ"),
        ("second", (1, 3), 1, "no such account"),
        ("first", (1, 2), 99, "another transfer has this ID"),
        ("first", (2, 1), 100, "another transfer has this ID"),
    ] {
        let error = transfer(&lab.locks, &lab.db, id, accounts, cents).await.expect_err(reason);
        assert_eq!(error.downcast_ref(), Some(&Rejected::Transfer(reason)));
    }
    // The retry succeeds although the account is empty by then.
    for _ in 0..2 {
        transfer(&lab.locks, &lab.db, "second", (1, 2), 800).await.unwrap();
    }
    let balances = "SELECT group_concat(balance) FROM accounts";
    let balances: String = lab.db.lock().await.query_row(balances, [], |row| row.get(0)).unwrap();
    assert_eq!(balances, "0,900");
}

#[tokio::test]
async fn a_missing_payment_and_an_old_one_have_their_own_errors() {
    let lab = Lab::start().await;
    for (setup, error) in [
        (
            "UPDATE payments SET state = 'charging', began = unixepoch() - 6 * 3600",
            Rejected::TooOld,
        ),
        ("DELETE FROM payments", Rejected::NoSuchPayment),
    ] {
        lab.db.lock().await.execute_batch(setup).unwrap();
        assert_eq!(lab.pay().await.unwrap_err().downcast_ref(), Some(&error));
    }
    assert_eq!(*lab.provider.calls.borrow(), 0);
}
