//! Temporary changes of the log level, for `raftlock log-level`. The process that runs the server
//! owns the logger, and supplies a [`LogControl`].

use std::fmt::Debug;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftlock_proto::v1::SetLogLevelRequest;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use tracing::Level;

use crate::leader::status;
use crate::system::mutex::lock;

/// The maximum duration of a change. Debug logging slows a server down and fills its disk, so a
/// forgotten change must expire.
const DURATION_MAX: Duration = Duration::from_hours(24);

const LEVELS: [Level; 4] = [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG];

/// Changes the log level of the process that runs a server.
pub trait LogControl: Debug + Send + Sync {
    /// Sets the server's log level. `None` restores the configured level.
    fn set_level(&self, level: Option<Level>);
}

/// Applies each change, and reverts the change when it expires.
pub struct LogLevel {
    control: Option<Arc<dyn LogControl>>,
    /// The task that reverts the current change.
    expiry: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl LogLevel {
    pub fn new(control: Option<Arc<dyn LogControl>>) -> LogLevel {
        LogLevel { control, expiry: Mutex::default() }
    }

    /// Replaces any earlier change, and returns a description for the audit log.
    pub fn set(&self, request: &SetLogLevelRequest) -> Result<String, Status> {
        let change = parse(request).map_err(status::invalid)?;
        let Some(control) = self.control.clone() else {
            return Err(status::invalid(
                "this server is embedded in an application, which controls the log level",
            ));
        };

        let mut expiry = lock(&self.expiry);
        *expiry = None;
        control.set_level(change.map(|(level, _)| level));

        let Some((level, duration)) = change else { return Ok("log-level reset".to_owned()) };
        *expiry = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(duration).await;
            control.set_level(None);
            tracing::info!("the temporary log level expired");
        })));
        Ok(format!("log-level {} --for {duration:?}", level.as_str().to_lowercase()))
    }
}

/// Returns the level and its duration, or `None` for a reset.
fn parse(request: &SetLogLevelRequest) -> Result<Option<(Level, Duration)>, String> {
    if request.level.is_empty() {
        return Ok(None);
    }

    let Some(level) =
        LEVELS.into_iter().find(|level| level.as_str().eq_ignore_ascii_case(&request.level))
    else {
        return Err(
            "level must be error, warn, info, debug, or empty to restore the configured level"
                .to_owned(),
        );
    };

    let duration = Duration::from_millis(request.duration_ms.try_into().unwrap_or(0));
    if duration.is_zero() || duration > DURATION_MAX {
        return Err(format!(
            "duration_ms must be between 1 and {} (24h), got {}",
            DURATION_MAX.as_millis(),
            request.duration_ms
        ));
    }
    Ok(Some((level, duration)))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    impl LogControl for Mutex<Option<Level>> {
        fn set_level(&self, level: Option<Level>) {
            *lock(self) = level;
        }
    }

    fn request(level: &str, duration_ms: i64) -> SetLogLevelRequest {
        SetLogLevelRequest { level: level.to_owned(), duration_ms }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_change_cancels_the_expiry_of_the_previous_one() {
        let current = Arc::new(Mutex::new(None));
        let log_level = LogLevel::new(Some(current.clone()));
        log_level.set(&request("warn", 1000)).expect("valid");
        log_level.set(&request("DEBUG", 3000)).expect("valid");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(*lock(&current), Some(Level::DEBUG));
        sleep(Duration::from_secs(2)).await;
        assert_eq!(*lock(&current), None);
    }

    #[tokio::test]
    async fn an_invalid_request_changes_nothing() {
        let current = Arc::new(Mutex::new(Some(Level::WARN)));
        let log_level = LogLevel::new(Some(current.clone()));
        for (level, duration_ms) in
            [("h2=trace", 1), ("debug", 0), ("debug", -1), ("debug", i64::MAX)]
        {
            assert!(
                log_level.set(&request(level, duration_ms)).is_err(),
                "{level} for {duration_ms} ms"
            );
        }
        assert_eq!(*lock(&current), Some(Level::WARN));
        let embedded = LogLevel::new(None).set(&request("debug", 1)).expect_err("no control");
        assert!(embedded.message().contains("embedded"));
    }
}
