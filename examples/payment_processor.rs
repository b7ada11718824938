//! Three payment processors receive the same payments, and each payment is charged only once. They also
//! transfer money between the same accounts.
//!
//! ```sh
//! cargo run --example payment_processor                                      # starts a local cluster
//! cargo run --example payment_processor -- --endpoints s1:50051,s2:50051     # uses your cluster
//! ```

use std::time::Duration;

use anyhow::Result;
use raftlock::{Client, FencingToken};
use rusqlite::Connection;

const PAYMENTS: u32 = 20;
const ACCOUNTS: u32 = 3;

/// Settles all payments, concurrently with the other processors.
async fn process(name: &str, endpoints: &str, database: &Connection) -> Result<()> {
    let client = Client::builder().endpoints(endpoints).owner(name).connect().await?;
    for payment in 1..=PAYMENTS {
        while !settle(name, &client, database, payment).await? {}
        transfer(&client, database, payment % ACCOUNTS, (payment + 1) % ACCOUNTS, 100).await?;
    }
    client.close().await; // waits for the cluster to confirm all releases
    Ok(())
}

/// Charges a payment unless it is already charged. Returns false if the lock was lost: the caller retries.
async fn settle(name: &str, client: &Client, database: &Connection, payment: u32) -> Result<bool> {
    let guard = client.lock(format!("payment:{payment}")).await?;
    // Check only after acquiring the lock: the previous holder may have charged the payment.
    let is_charged = "SELECT state = 'charged' FROM payments WHERE id = ?1";
    if database.query_row(is_charged, [payment], |row| row.get(0))? {
        return Ok(true); // drops the guard, which releases the lock
    }
    println!("{name} is charging payment {payment}, with fencing token {}", guard.token());
    match guard.run(charge(database, payment, guard.token())).await {
        Ok(charged) => charged,
        Err(lost) => {
            println!("{name} abandoned payment {payment}: {lost}");
            Ok(false)
        }
    }
}

/// Returns false if this process was paused and another has acquired the lock since.
async fn charge(database: &Connection, payment: u32, token: FencingToken) -> Result<bool> {
    // Call your payment provider here. It cannot check fencing tokens, so send the payment ID as the
    // idempotency key.
    tokio::time::sleep(Duration::from_millis(10)).await;
    // The database rejects a fencing token lower than the highest it has seen.
    let update = "UPDATE payments SET state = 'charged', token = ?1 WHERE id = ?2 AND token <= ?1";
    Ok(database.execute(update, (i64::from(token), payment))? == 1)
}

/// Locks both accounts in one request, which cannot deadlock with a transfer in the other direction.
async fn transfer(client: &Client, database: &Connection, from: u32, to: u32, cents: i64) -> Result<()> {
    let guard = client.lock_all([format!("account:{from}"), format!("account:{to}")]).await?;
    let update = "UPDATE accounts SET balance = balance + ?1, token = ?2 WHERE id = ?3 AND token <= ?2";
    let transaction = database.unchecked_transaction()?; // rolls back on an error
    for (id, change) in [(from, -cents), (to, cents)] {
        let rows = transaction.execute(update, (change, i64::from(guard.token()), id))?;
        anyhow::ensure!(rows == 1, "a newer holder has written account {id}");
    }
    Ok(transaction.commit()?) // and then drops the guard
}

#[tokio::main]
async fn main() -> Result<()> {
    let servers = raftlock_examples::Servers::find().await;
    let database = Connection::open_in_memory()?;
    database.execute_batch(
        "CREATE TABLE payments (id INTEGER, state TEXT DEFAULT 'open', token BIGINT DEFAULT 0);
         CREATE TABLE accounts (id INTEGER, balance BIGINT DEFAULT 1000, token BIGINT DEFAULT 0);
         INSERT INTO accounts (id) VALUES (0), (1), (2)",
    )?;
    for payment in 1..=PAYMENTS {
        database.execute("INSERT INTO payments (id) VALUES (?1)", [payment])?;
    }
    let process = |name| process(name, &servers.endpoints, &database);
    tokio::try_join!(process("processor 1"), process("processor 2"), process("processor 3"))?;
    let balances = "SELECT group_concat(balance, ', ') FROM accounts";
    println!("the balances are {}", database.query_row(balances, [], |row| row.get::<_, String>(0))?);
    servers.stop().await;
    Ok(())
}
