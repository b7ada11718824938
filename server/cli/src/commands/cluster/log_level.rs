//! `raftlock log-level`: changes the log level of running servers.

use std::time::Duration;

use clap::ValueEnum;
use raftlock_proto::v1::SetLogLevelRequest;
use raftlock_proto::v1::admin_client::AdminClient;

use crate::args::target::Target;
use crate::args::values;
use crate::output::failure::Failure;
use crate::output::print::{self, brief};
use crate::rpc::calls;

const EXAMPLES: &str = "\
Examples:
  # Log debug messages on every server for 15 minutes
  raftlock log-level debug --endpoints n1:50051,n2:50051,n3:50051
  # Restore the configured level early
  raftlock log-level reset --endpoints n1:50051,n2:50051,n3:50051";

/// Change the log level of running servers.
///
/// `debug` adds Raft votes and elections, failed TLS handshakes, and the result and duration of
/// every unary call. No level affects the audit log. Each server restores its configured level
/// (RAFTLOCK_LOG) after --for, or when it restarts.
///
/// Applies to every server in --endpoints that responds, warns about the others, and works without
/// a quorum. Requires the `operate` permission.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The new log level, or `reset` for the configured level.
    #[arg(ignore_case = true)]
    level: LevelChoice,
    /// How long the level applies, from 1s to 24h.
    #[arg(
        long = "for",
        value_name = "TIME",
        value_parser = values::duration,
        default_value = "15m"
    )]
    duration: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LevelChoice {
    Error,
    #[value(alias = "warning")]
    Warn,
    Info,
    Debug,
    Reset,
}

pub async fn execute(Args { level, duration }: Args, target: &Target) -> Result<(), Failure> {
    if !(Duration::from_secs(1)..=Duration::from_hours(24)).contains(&duration) {
        return Err(Failure::Usage(format!(
            "--for must be between 1s and 24h, got {}",
            brief(duration)
        )));
    }

    let name = format!("{level:?}").to_lowercase();
    let (level, result) = match level {
        LevelChoice::Reset => (String::new(), "restored the configured log level".to_owned()),
        _ => (name.clone(), format!("log level is {name} for {}", brief(duration))),
    };
    let request = SetLogLevelRequest { level, duration_ms: duration.as_millis() as i64 };

    let call = async |channel| AdminClient::new(channel).set_log_level(request.clone()).await;
    let responses = calls::each(target, call).await;
    if responses.iter().all(|(_, response)| response.is_err()) {
        return calls::successful_responses(responses).map(drop);
    }

    let mut changed = Vec::new();
    for (endpoint, response) in responses {
        match response {
            // Report each server only once, even if it responded at several addresses of one
            // DNS name.
            Ok(response) if changed.contains(&response.node_name) => {}
            Ok(response) => {
                print::line(format_args!("{}: {result}", response.node_name))?;
                changed.push(response.node_name);
            }
            Err(failure) => print::aside(format_args!(
                "warning: failed to change the log level of {endpoint}: {failure}"
            )),
        }
    }
    Ok(())
}
