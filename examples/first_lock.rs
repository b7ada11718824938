use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let client = raftlock::Client::connect("127.0.0.1:50051").await?; // or a comma-separated list of servers
    let guard = client.lock("document:42").wait(Duration::from_secs(5)).await?;
    println!("acquired with fencing token {}", guard.token());
    guard.run(tokio::time::sleep(Duration::from_secs(5))).await?; // your work, canceled if the lock is lost
    guard.run_blocking(|_stop| std::thread::sleep(Duration::from_secs(5))).await?; // or blocking work
    guard.release().await?; // or drop the guard
    Ok(())
}
