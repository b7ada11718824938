//! Drives one rslock client for `test_libraries.py`: `rslock-driver URL NAME`.
//!
//! Reads `acquire SECONDS`, `extend SECONDS` or `release` from each line of stdin, and prints
//! `true` or `false`.

use std::error::Error;
use std::time::Duration;

use rslock::{LockError, LockManager};

fn main() -> Result<(), Box<dyn Error>> {
    let [_, url, name] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: rslock-driver URL NAME".into());
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let manager = LockManager::new(vec![url.as_str()]);
    let mut held = None;
    for line in std::io::stdin().lines() {
        let line = line?;
        let outcome = match (line.split_once(' '), &held) {
            (Some(("acquire", seconds)), _) => runtime
                .block_on(manager.lock(name.as_str(), Duration::from_secs(seconds.parse()?)))
                .map(Some),
            (Some(("extend", seconds)), Some(lock)) => runtime
                .block_on(manager.extend(lock, Duration::from_secs(seconds.parse()?)))
                .map(Some),
            (None, Some(lock)) if line == "release" => {
                runtime.block_on(manager.unlock(lock));
                Ok(None)
            }
            _ => return Err(format!("unexpected command {line:?}").into()),
        };
        println!("{}", outcome.is_ok());
        match outcome {
            Ok(lock) => held = lock,
            Err(LockError::Unavailable) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
