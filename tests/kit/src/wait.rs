//! Helpers that wait for a condition, and fail the test if it is not met within [`PATIENCE`].

use std::fmt::Display;
use std::future::Future;
use std::time::{Duration, Instant};

use crate::PATIENCE;

/// The interval at which a condition is polled.
const PAUSE: Duration = Duration::from_millis(10);

/// Asserts that `took` is below `limit`. Only performance tests should assert on elapsed time.
#[track_caller]
pub fn at_most(what: impl Display, took: Duration, limit: Duration) {
    assert!(took < limit, "{what}: {took:?}, but the limit is {limit:?}");
}

/// Waits for `future`. Panics after [`PATIENCE`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future)
        .await
        .unwrap_or_else(|_| panic!("timed out after {PATIENCE:?}: {what}"))
}

/// Calls `poll` until it returns a value. Panics after [`PATIENCE`].
pub async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let asked = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    soon(what, asked).await
}

/// Blocks the thread until `condition` is true. Panics after [`PATIENCE`].
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "a test's patience, not the code's clock")]
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < PATIENCE, "timed out after {PATIENCE:?}: {what}");
        std::thread::sleep(PAUSE);
    }
}
