//! Runs the Rust recipe. ../worker.py describes the protocol.

use std::env::var;
use std::time::Duration;

use anyhow::{Context, Result};
use payments::Payment;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};

#[rustfmt::skip]
mod payments;

#[derive(Clone)]
struct Provider(reqwest::Client);

impl Provider {
    async fn charge(&self, key: &str, cents: i64) -> Result<bool> {
        let response = self.0.post(format!("{}/{cents}/{key}", var("PROVIDER")?)).send().await?;
        Ok(response.text().await? == "approved")
    }
}

#[derive(Clone)]
struct Service {
    locks: raftlock::Client,
    database: sqlx::PgPool,
    provider: Provider,
}

async fn execute(service: Service, command: &str) -> Result<String> {
    if command == "sweep" {
        return service.sweep().await.map(|()| "swept".into());
    }
    Ok(match service.pay(command.parse()?).await {
        Ok(Payment::Charged) => "charged".into(),
        Ok(Payment::Declined) => "declined".into(),
        Ok(Payment::Already(state)) => state,
        Ok(Payment::NotFound) => "no such payment".into(),
        Ok(Payment::TooOld) => "too old".into(),
        Err(error) if matches!(error.downcast_ref(), Some(raftlock::Error::WaitTimeout { .. })) => {
            "busy".into()
        }
        Err(error) => return Err(error),
    })
}

#[tokio::main]
async fn main() -> Result<()> {
    let ttl = Duration::from_secs(var("TTL")?.parse()?);
    let pool = PgPoolOptions::new().max_connections(var("POOL")?.parse()?);
    let service = Service {
        locks: raftlock::ClientBuilder::from_env()?.default_ttl(ttl).lazy()?,
        database: pool.connect_lazy_with(PgConnectOptions::new()),
        provider: Provider(reqwest::Client::new()),
    };
    for line in std::io::stdin().lines() {
        let (line, service) = (line?, service.clone());
        tokio::spawn(async move {
            let (number, command) = line.split_once(' ').context("a command")?;
            let result = execute(service, command).await;
            println!("{number} {}", result.unwrap_or_else(|error| format!("error: {error:#}")));
            anyhow::Ok(())
        });
    }
    Ok(())
}
