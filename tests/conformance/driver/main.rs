//! Lets the conformance suite drive the Rust SDK. Implements the protocol in
//! `tests/conformance/README.md`, except for the `work` command.

mod commands;
mod options;
mod setup;

use std::sync::Arc;

use raftlock::Error;

fn main() -> anyhow::Result<()> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let is_fixture = std::env::var_os("DRIVER_FIXTURE").is_some();
    let fixture = is_fixture.then(|| runtime.block_on(raftlock_testing::Servers::start(1)));
    let driver = Arc::new(setup::driver(fixture.as_ref())?);
    println!("- ready");
    for line in std::io::stdin().lines() {
        let (line, driver) = (line?, driver.clone());
        runtime.spawn(async move {
            let words: Vec<&str> = line.split_whitespace().collect();
            let Some((id, command)) = words.split_first() else { return };
            if let Some(response) =
                driver.run(id, command).await.unwrap_or_else(|error| Some(failure(&error)))
            {
                println!("{id} {response}");
            }
        });
    }
    driver.release_all();
    runtime.block_on(driver.client.close());
    Ok(())
}

fn failure(error: &anyhow::Error) -> String {
    let kind = match error.downcast_ref() {
        Some(Error::WaitTimeout(_)) => return "busy".to_owned(),
        Some(Error::Done(_)) => return "done".to_owned(),
        Some(Error::InvalidArgument(_)) => "invalid",
        Some(Error::PermissionDenied(_)) => "denied",
        Some(Error::Unavailable(_)) => "unavailable",
        Some(Error::LimitReached(_) | Error::QueueFull(_)) => "limit",
        Some(Error::Lost(_)) => "lost",
        _ => "other",
    };
    format!("error {kind} {}", error.to_string().replace('\n', " "))
}
