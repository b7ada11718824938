//! Tests the fencing statements on SQLite, which needs no external server.

use std::path::Path;
use std::time::Duration;

use raftlock_fence::sql;
use rusqlite::{Connection, ErrorCode};

use crate::payments::{Database, Failure, Session, with_a_column, with_a_table};

const PAYMENTS: &str = "
    CREATE TABLE payments (id INTEGER PRIMARY KEY, state TEXT, token INTEGER);
    CREATE TABLE stale_writes (token INTEGER);
    CREATE TRIGGER notice AFTER UPDATE ON payments WHEN new.token < old.token
        BEGIN INSERT INTO stale_writes VALUES (new.token); END;";

impl Session for Connection {
    fn execute(&mut self, statement: &str) -> Result<u64, Failure> {
        Ok(Connection::execute(self, statement, ())? as u64)
    }

    fn number(&mut self, query: &str) -> Result<u64, Failure> {
        Ok(self.query_row(query, (), |row| row.get(0).map(i64::cast_unsigned))?)
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        match error.sqlite_error_code() {
            Some(ErrorCode::DatabaseBusy) => Failure::Conflict,
            _ => Failure::Other(error.to_string()),
        }
    }
}

fn open(path: &Path) -> Connection {
    let connection = Connection::open(path).expect("a database");
    connection.busy_timeout(Duration::from_secs(10)).expect("a time");
    // These tests do not need durability, so skip fsync.
    connection.pragma_update(None, "synchronous", "off").expect("a pragma");
    connection
}

fn with_payments(test: impl FnOnce(&Database)) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("payments.db");
    let connection = open(&path);
    connection.pragma_update(None, "journal_mode", "wal").expect("a pragma");
    connection
        .execute_batch(PAYMENTS)
        .and_then(|()| connection.execute_batch(sql::TABLE))
        .expect("tables");
    test(&Database { connect: &|| Box::new(open(&path)), begin: "BEGIN IMMEDIATE" });
}

#[test]
fn stale_writes_from_slow_holders_are_rejected() {
    with_payments(|database| {
        database.assert_rejects_stale_writes(with_a_column);
        database.assert_rejects_stale_writes(with_a_table);
    });
}

#[test]
fn comparing_tokens_in_the_application_allows_stale_writes() {
    with_payments(|database| database.assert_application_check_is_unsafe());
}
