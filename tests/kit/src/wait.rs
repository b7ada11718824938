//! How tests wait: for a condition, and for at most [`PATIENCE`]. Reaching that limit fails the test.

use std::fmt::Display;
use std::future::Future;
use std::time::{Duration, Instant};

use crate::PATIENCE;

/// Pause between two looks at a condition.
const PAUSE: Duration = Duration::from_millis(10);

/// Asserts a bound on real time, which only the performance suite may do. The SDK tests of release b0a9be4 also call it.
#[track_caller]
pub fn at_most(what: impl Display, took: Duration, limit: Duration) {
    assert!(took < limit, "{what}: {took:?}, but the limit is {limit:?}");
}

/// Waits for `future`, at most for [`PATIENCE`].
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(PATIENCE, future)
        .await
        .unwrap_or_else(|_| panic!("timed out after {PATIENCE:?}: {what}"))
}

/// Repeats `ask` until it returns an answer, at most for [`PATIENCE`].
pub async fn eventually<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    let asked = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(PAUSE).await;
        }
    };
    soon(what, asked).await
}

/// Blocks the thread until `is_so` is true, at most for [`PATIENCE`].
#[track_caller]
#[allow(clippy::disallowed_methods, reason = "a test's patience, not the code's clock")]
pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < PATIENCE, "timed out after {PATIENCE:?}: {what}");
        std::thread::sleep(PAUSE);
    }
}
