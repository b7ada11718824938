//! Logs the periodic jobs that `raftlock_jobs_overrunning` counts. The metric cannot name them,
//! because the HTTP port exposes no lock names.

use std::time::Duration;

use crate::raft::RaftHandle;

/// Well within the minute that the alert takes to fire.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// How many jobs are logged, oldest overrun first, so that a common cause cannot flood the log.
const LOGGED_MAX: usize = 100;

/// Logs each overrunning run once. Never returns.
pub async fn report(raft: &RaftHandle) {
    let mut logged = Vec::new();
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let jobs = raft.machine().read_unsynchronized(|table| {
            let jobs = table.overrunning_jobs().take(LOGGED_MAX);
            Vec::from_iter(jobs.map(|(name, token)| (name.clone(), token)))
        });

        for (name, token) in jobs.iter().filter(|job| !logged.contains(*job)) {
            // Do not reword this message: operators search their logs for it.
            tracing::warn!(
                name = name.as_str(),
                token = token.get(),
                "a periodic job has been running for longer than its period"
            );
        }
        logged = jobs;
    }
}
