//! SQL statements that make a database reject stale fencing tokens.
//!
//! There are two approaches. Both perform the check and the write in one transaction:
//!
//! - **A token column**, for writes to a single row: add a column for the token and a condition to
//!   the `UPDATE`. See [`ROW`].
//! - **A token table**, for writes to several rows or to tables that you cannot alter. Start the
//!   transaction with [`RAISE`], or with [`MYSQL_RAISE`] and [`MYSQL_HIGHEST`], and roll back if
//!   the token is stale.
//!
//! Reading the token and comparing it in your application is not enough, because another holder can
//! write in between.
//!
//! The statements are tested with eight concurrent, slow holders on:
//!
//! | Database | Isolation |
//! |---|---|
//! | SQLite | `BEGIN IMMEDIATE` |
//! | PostgreSQL 15 and 18 | read committed, repeatable read |
//! | MariaDB 10.11, MySQL 9.6 | read committed, repeatable read |
//!
//! On PostgreSQL, MariaDB and MySQL, transactions can overlap: a holder begins one and reads, the
//! next holder writes, and then the first holder writes. That stale write is rejected too. Under
//! repeatable read, PostgreSQL rejects it with a serialization failure (SQLSTATE 40001). Retry the
//! transaction, and it will see the higher token.
//!
//! Bind fencing tokens as signed 64-bit integers: `i64::from(token)`.

/// Creates the token table in PostgreSQL or SQLite.
pub const TABLE: &str =
    "CREATE TABLE fences (resource varchar(512) PRIMARY KEY, token bigint NOT NULL)";

/// Records token `$2` for resource `$1` in PostgreSQL or SQLite. **If no row is affected, the token
/// is stale**: roll back.
pub const RAISE: &str = "\
INSERT INTO fences (resource, token) VALUES ($1, $2)
ON CONFLICT (resource) DO UPDATE SET token = excluded.token WHERE fences.token <= excluded.token";

/// Creates the token table in MySQL or MariaDB. The `utf8mb4_bin` collation keeps `Job` and
/// `job` distinct.
///
/// It ignores trailing spaces, so `"job"` and `"job "` share a token. To keep them apart too, use
/// `utf8mb4_nopad_bin` on MariaDB, or `utf8mb4_0900_bin` on MySQL.
pub const MYSQL_TABLE: &str = "\
CREATE TABLE fences (
    resource varchar(512) CHARACTER SET utf8mb4 COLLATE utf8mb4_bin PRIMARY KEY,
    token bigint NOT NULL
)";

/// Records a token in MySQL or MariaDB. The parameters are the resource and the token. Must be
/// followed by [`MYSQL_HIGHEST`].
pub const MYSQL_RAISE: &str = "\
INSERT INTO fences (resource, token) VALUES (?, ?)
ON DUPLICATE KEY UPDATE token = GREATEST(token, VALUES(token))";

/// Reads a resource's highest token in MySQL or MariaDB. **If the result is higher than your token,
/// yours is stale**: roll back.
pub const MYSQL_HIGHEST: &str = "SELECT token FROM fences WHERE resource = ? FOR UPDATE";

/// An example of a write guarded by a token column: charges payment `$2` with token `$1`. **If no
/// row is affected, the token is stale.** MySQL and MariaDB also report no affected rows when the
/// same holder writes identical values again.
///
/// This statement alone does not prevent a double charge. See `docs/guides/payments.md` for the
/// whole recipe.
pub const ROW: &str =
    "UPDATE payments SET state = 'charged', token = $1 WHERE id = $2 AND token <= $1";
