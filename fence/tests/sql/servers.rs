//! Tests the fencing statements on PostgreSQL, MariaDB and MySQL. `tests/external/run sql` starts
//! the servers and runs these tests. Each connection is a child process running the database's
//! command-line client, so no driver is needed.

use std::io::{BufRead, BufReader, PipeReader, Write, pipe};
use std::process::{Child, ChildStdin, Command, Stdio};

use raftlock_fence::sql;

use crate::payments::{
    Database, Failure, Session, unchecked, with_a_column, with_a_mysql_table, with_a_table,
};

/// `psql`, `mariadb` or `mysql`, which reads statements from a pipe.
struct Client {
    process: Child,
    statements: ChildStdin,
    /// The client's stdout and stderr, interleaved.
    responses: BufReader<PipeReader>,
    /// A command that prints the marker `end`, followed by the number of rows that the last
    /// statement changed.
    end: &'static str,
}

impl Client {
    /// Starts the client command that the environment variable `variable` specifies.
    fn start(variable: &str, options: &[&str], end: &'static str) -> Client {
        let command = std::env::var(variable)
            .unwrap_or_else(|_| panic!("no {variable}: run tests/external/run sql"));
        let mut words = command.split_whitespace();
        let (responses, output) = pipe().expect("a pipe");
        let mut process = Command::new(words.next().expect("a command"))
            .args(words)
            .args(options)
            .stdin(Stdio::piped())
            .stdout(output.try_clone().expect("a pipe"))
            .stderr(output)
            .spawn()
            .unwrap_or_else(|error| panic!("{command}: {error}"));
        let statements = process.stdin.take().expect("it is a pipe");
        Client { process, statements, responses: BufReader::new(responses), end }
    }

    /// Runs a statement, and returns the client's output and the number of changed rows.
    fn run(&mut self, statement: &str) -> Result<(String, u64), Failure> {
        writeln!(self.statements, "{statement};\n{}", self.end).expect("the client reads");
        let mut printed = String::new();
        let changed = loop {
            let mut line = String::new();
            let length = self.responses.read_line(&mut line).expect("text");
            assert!(length > 0, "the client ended: {printed}");
            match line.strip_prefix("end ") {
                // MySQL reports -1 changed rows after a `SELECT`. Count that as 0.
                Some(changed) => break changed.trim().parse().unwrap_or(0),
                None => printed += &line,
            }
        };
        // These SQLSTATEs require retrying the transaction: a serialization failure, and
        // PostgreSQL's deadlock error.
        match printed.contains("ERROR") {
            true if printed.contains("40001") || printed.contains("40P01") => {
                Err(Failure::Conflict)
            }
            true => Err(Failure::Other(format!("{statement}: {printed}"))),
            false => Ok((printed, changed)),
        }
    }
}

impl Session for Client {
    fn execute(&mut self, statement: &str) -> Result<u64, Failure> {
        Ok(self.run(statement)?.1)
    }

    fn number(&mut self, query: &str) -> Result<u64, Failure> {
        let (printed, _) = self.run(query)?;
        printed.trim().parse().map_err(|_| Failure::Other(format!("{query}: {printed}")))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs the setup statements, and returns the connection.
fn connected(mut client: Client, statements: &[&str]) -> Box<dyn Session> {
    for statement in statements {
        client.execute(statement).expect("valid statements");
    }
    Box::new(client)
}

const PAYMENTS: &str =
    "CREATE TABLE payments (id bigint PRIMARY KEY, state varchar(20), token bigint)";
const STALE_WRITES: &str = "CREATE TABLE stale_writes (token bigint)";

fn psql(statements: &[&str]) -> Box<dyn Session> {
    let options = ["-XAtq", "-v", "VERBOSITY=sqlstate"];
    connected(Client::start("RAFTLOCK_POSTGRESQL", &options, r"\echo end :ROW_COUNT"), statements)
}

#[test]
#[ignore = "needs a server: tests/external/run sql"]
fn postgresql() {
    const TRIGGER: [&str; 2] = [
        "CREATE FUNCTION notice() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN INSERT INTO stale_writes VALUES (new.token); RETURN NULL; END'",
        "CREATE TRIGGER notice AFTER UPDATE ON payments FOR EACH ROW WHEN (new.token < old.token)
         EXECUTE FUNCTION notice()",
    ];
    psql(&[PAYMENTS, STALE_WRITES, sql::TABLE, TRIGGER[0], TRIGGER[1]]);
    // Under repeatable read, PostgreSQL rejects a write to a concurrently updated row with a
    // serialization failure.
    let levels = [("READ COMMITTED", Ok(false)), ("REPEATABLE READ", Err(Failure::Conflict))];
    for (level, late) in levels {
        let begin = format!("BEGIN ISOLATION LEVEL {level}");
        let database = Database { connect: &|| psql(&[]), begin: &begin };
        for charge in [with_a_column, with_a_table] {
            database.assert_rejects_stale_writes(charge);
            assert_eq!(database.accepts_stale_write_after_read(charge), late, "{level}");
        }
        database.assert_application_check_is_unsafe();
    }
}

fn mysql_client(variable: &str, statements: &[&str]) -> Box<dyn Session> {
    // Continue after errors, print each result immediately, and omit column headers.
    let options = ["--force", "--unbuffered", "--batch", "--skip-column-names"];
    connected(Client::start(variable, &options, "SELECT CONCAT('end ', ROW_COUNT());"), statements)
}

fn check_mysql(variable: &str) {
    const TRIGGER: &str = "CREATE TRIGGER notice AFTER UPDATE ON payments FOR EACH ROW
        INSERT INTO stale_writes SELECT new.token FROM dual WHERE new.token < old.token";
    mysql_client(
        variable,
        &["CREATE DATABASE bank", "USE bank", PAYMENTS, STALE_WRITES, sql::MYSQL_TABLE, TRIGGER],
    );
    let two_resources = "INSERT INTO fences (resource, token) VALUES ('Job', 1), ('job', 1)";
    mysql_client(variable, &["USE bank", two_resources]);
    for level in ["READ COMMITTED", "REPEATABLE READ"] {
        let set = format!("SET SESSION TRANSACTION ISOLATION LEVEL {level}");
        let database =
            Database { connect: &|| mysql_client(variable, &["USE bank", &set]), begin: "BEGIN" };
        for charge in [with_a_column, with_a_mysql_table] {
            database.assert_rejects_stale_writes(charge);
            assert_eq!(database.accepts_stale_write_after_read(charge), Ok(false), "{level}");
        }
        assert_eq!(database.accepts_stale_write_after_read(unchecked), Ok(true), "{level}");
        database.assert_application_check_is_unsafe();
    }
}

#[test]
#[ignore = "needs a server: tests/external/run sql"]
fn mariadb() {
    check_mysql("RAFTLOCK_MARIADB");
}

#[test]
#[ignore = "needs a server: tests/external/run sql"]
fn mysql() {
    check_mysql("RAFTLOCK_MYSQL");
}
