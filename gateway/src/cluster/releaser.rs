//! Resends an `Unlock` that got no response, after its command has failed. The lost attempt could
//! take effect at any time, and free a hold that its client has since adopted. Only a response
//! shows that the hold is gone.
//!
//! This gateway may have been partitioned for a long time, while the client adopted the hold
//! through another. So the `Unlock` is resent only if a read shows that the lease has not been
//! renewed since the command failed.

use raftlock_proto::limits::TTL_MAX;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::caller::{Caller, PATIENCE, RETRY_PAUSE};
use super::link::ATTEMPT_LIMIT;
use crate::hold::{Claim, Hold};
use crate::rejection::Rejection;

/// With this many unanswered releases, new ones are rejected. Those that are already in flight can
/// still be added.
const UNANSWERED_MAX: usize = 4_096;

#[derive(Default)]
pub struct Releaser {
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Releaser {
    /// Fails if `count` new releases must not be sent, because they could not be resent.
    pub fn check_room(&self, count: usize) -> Result<(), Rejection> {
        match self.tasks.len() + count <= UNANSWERED_MAX {
            true => Ok(()),
            false => Err(Rejection::NoLeader(format!(
                "the release was not sent, because {} earlier releases have no response; retry, and check `raftlock status`",
                self.tasks.len()
            ))),
        }
    }

    /// Resends an `Unlock` in the background, for as long as a lease can last. Keeps `guard`
    /// until then.
    pub fn resend(
        &self,
        caller: &Caller,
        name: String,
        claim: Claim,
        token: u64,
        guard: impl Send + 'static,
    ) {
        let mut caller = caller.clone();
        let failed = Instant::now();
        let is_unchanged = move |hold: Hold| {
            hold.token == token && hold.version.is_some_and(|version| version.issued_by <= failed)
        };

        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(async move {
            let _guard = guard;
            while failed.elapsed() < TTL_MAX {
                caller.deadline = Instant::now() + PATIENCE;
                let resent =
                    match caller.read(&name).await.map(|hold| hold.is_some_and(is_unchanged)) {
                        Ok(true) => caller.unlock(&name, &claim, token).await.response.map(drop),
                        read => read.map(drop),
                    };

                match resent {
                    Ok(()) => return,
                    Err(Rejection::NoLeader(_) | Rejection::Overloaded) => sleep(RETRY_PAUSE).await,
                    // For example, the client's JWT has expired. Wait for the deadline of the
                    // last attempt.
                    Err(_) => return sleep(ATTEMPT_LIMIT).await,
                }
            }
        }));
    }

    /// Waits until every release has a response.
    pub async fn finish(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Dropping the result stops all resending.
    pub fn stop_on_drop(&self) -> DropGuard {
        self.stop.clone().drop_guard()
    }
}
