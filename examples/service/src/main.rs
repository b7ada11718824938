//! A replicated service built on axum and PostgreSQL. Any instance can charge a payment, and each
//! payment is charged only once. One instance, the leader, settles the charged payments. On
//! SIGTERM, an instance drains its requests and finishes its current settlement before the next
//! leader takes over.
//!
//! ```sh
//! cd examples/service
//! createdb payments && psql payments --file tables.sql
//! psql payments --command 'INSERT INTO payments VALUES (1, 500)'
//! DATABASE_URL=postgres://localhost/payments RAFTLOCK_ENDPOINTS=127.0.0.1:50051 cargo run -- 127.0.0.1:8080
//! curl -X POST 127.0.0.1:8080/payments/1/charge     # in another terminal
//! ```

mod payments;
mod provider;
mod settlement;

use std::time::Duration;

use anyhow::{Context, Result};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Router, routing::post};
use raftlock::{CancellationToken, Client, ClientBuilder};
use sqlx::PgPool;
use tokio::signal::unix::{SignalKind, signal};

use crate::payments::Payment;
use crate::provider::Provider;

#[derive(Clone)]
struct Service {
    locks: Client,
    database: PgPool,
    provider: Provider,
}

/// If the caller disconnects, axum drops this future, which releases the lock. The sweep then
/// finishes a claimed payment.
async fn charge(State(service): State<Service>, Path(payment): Path<i64>) -> (StatusCode, String) {
    match service.pay(payment).await {
        Ok(Payment::Charged) => (StatusCode::OK, "charged".into()),
        Ok(Payment::Declined) => (StatusCode::PAYMENT_REQUIRED, "declined".into()),
        Ok(Payment::Already(state)) => (StatusCode::CONFLICT, format!("already {state}")),
        Ok(Payment::NotFound) => (StatusCode::NOT_FOUND, "no such payment".into()),
        Ok(Payment::TooOld) => {
            (StatusCode::INTERNAL_SERVER_ERROR, "outcome unknown: do not retry".into())
        }
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("retry later: {error}")),
    }
}

/// Runs `task` again a second after it returns, until `stop` is canceled.
async fn repeat(name: &str, stop: &CancellationToken, task: impl AsyncFn() -> Result<()>) {
    while !stop.is_cancelled() {
        if let Err(error) = task().await {
            eprintln!("{name}: {error:#}");
        }
        stop.run_until_cancelled(tokio::time::sleep(Duration::from_secs(1))).await;
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let address = std::env::args().nth(1).context("usage: payments ADDRESS")?;
    let database = PgPool::connect(&std::env::var("DATABASE_URL").context("DATABASE_URL")?).await?;
    let locks = ClientBuilder::from_env()?.lazy()?; // lets the service start while RaftLock is down
    let service = Service { locks, provider: Provider(database.clone()), database };
    let app =
        Router::new().route("/payments/{id}/charge", post(charge)).with_state(service.clone());

    let stop = CancellationToken::new();
    let mut sigterm = signal(SignalKind::terminate())?;
    let stopped = async {
        sigterm.recv().await;
        stop.cancel();
    };

    let listener = tokio::net::TcpListener::bind(address).await?;
    let served = axum::serve(listener, app).with_graceful_shutdown(stop.clone().cancelled_owned());

    // On SIGTERM, a settlement finishes. A sweep is canceled, because the next one repeats it.
    let settlement = repeat("settlement", &stop, async || service.settle(&stop).await);
    let sweep = stop.run_until_cancelled(repeat("sweep", &stop, async || service.sweep().await));

    let (served, ..) = tokio::join!(served.into_future(), settlement, sweep, stopped);
    served?;
    service.locks.close().await;
    Ok(())
}
