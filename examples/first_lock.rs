//! Backs up a file, on one host at a time. Start `raftlock serve`, and then
//! `cargo run --example first_lock`.
//!
//! In your own crate, save this file as `src/main.rs`, and run:
//!
//! ```sh
//! cargo add --git $GIT --rev $COMMIT raftlock    # the repository's URL, and a commit hash
//! cargo add tokio --features full
//! ```

use std::time::Duration;

use tokio::process::Command;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let client = raftlock::Client::connect("127.0.0.1:50051").await?; // or a comma-separated list of servers
    let guard = client.lock("backup").wait(Duration::from_secs(5)).await?;
    let archive = format!("backup-{}.tar", guard.token()); // the fencing token increases with every grant
    let tar = Command::new("tar").args(["-cf", &archive, "Cargo.toml"]).kill_on_drop(true).status();
    let status = guard.run(tar).await?; // kills tar and fails if the lock is lost
    assert!(status?.success(), "tar failed");
    drop(guard); // releases the lock in the background
    Ok(())
}
