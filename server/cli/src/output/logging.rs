//! Sets up logging, and lets a server change its log level at run time. Logs go to stderr, because
//! stdout is for results.

use std::io::IsTerminal;
use std::sync::Arc;

use clap::ValueEnum;
use raftlock_server::node::LogControl;
use serde::Deserialize;
use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, reload};

use crate::output::failure::Failure;
use crate::output::print;
use crate::output::stderr::Stderr;

/// Environment variable with a filter such as `debug` or `raftlock_server=debug,openraft=info`.
pub const FILTER_ENV: &str = "RAFTLOCK_LOG";

/// The default filter of `serve`. RaftLock logs its state changes, and other crates only warnings.
/// openraft is silenced, because it logs every planned shutdown as an error, and warns about every
/// heartbeat to a dead peer. RaftLock itself logs why Raft stopped, and logs a dead peer once.
pub const SERVER_FILTER: &str = "warn,openraft=off,raftlock_server=info,raftlock=info,audit=info";

/// The default filter of commands that hold a lock. It hides the SDK's warnings about the lock,
/// because these commands print their own.
pub const HOLDER_FILTER: &str = "warn,raftlock::keeper::locks=error";

/// How a log line is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[serde(alias = "TEXT")]
    Text,
    /// One JSON object per line.
    #[serde(alias = "JSON")]
    Json,
}

/// The prefix of the log targets of RaftLock's own crates.
const OWN_TARGETS: &str = "raftlock";

/// The target of the audit log.
const AUDIT: &str = "audit";

/// Starts logging. The filter in [`FILTER_ENV`] overrides `filter`.
pub fn start(filter: &str, format: LogFormat) -> Result<(), Failure> {
    start_adjustable(filter, format).map(drop)
}

/// Like [`start`], and returns the control for `raftlock log-level`.
pub fn start_adjustable(filter: &str, format: LogFormat) -> Result<Arc<dyn LogControl>, Failure> {
    let default: Targets = filter.parse().expect("the default filters are valid");
    let given = std::env::var(FILTER_ENV).unwrap_or_default();
    let configured = parse_filter(&given, default)?;

    let (filter, current) = reload::Layer::new(configured.clone());
    let filtered = Registry::default().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(|| Stderr);
    match format {
        LogFormat::Text => filtered.with(lines.with_ansi(std::io::stderr().is_terminal())).init(),
        LogFormat::Json => filtered.with(lines.json().flatten_event(true)).init(),
    }

    Ok(Arc::new(AdjustableFilter { configured, current }))
}

/// Parses the value of [`FILTER_ENV`]. The audit log keeps its default level, unless the value
/// names it.
fn parse_filter(given: &str, default: Targets) -> Result<Targets, Failure> {
    // `docker run --env-file` keeps quotes and carriage returns.
    let given = given.trim().trim_matches(['"', '\'']);
    let parts = given.split(',').map(str::trim).filter(|part| !part.is_empty());
    let directives: Vec<String> = parts.map(with_warn_for_warning).collect();
    if directives.is_empty() {
        return Ok(default);
    }

    // An unknown word would be parsed as a target, which would silence all other targets. Only
    // warn, because an error would stop cron jobs.
    if let Some(word) = directives.iter().find(|directive| is_unknown_word(directive)) {
        print::aside(format_args!(
            "warning: ignoring {FILTER_ENV}, because {word:?} is not a log level; use error, warn, info, debug or trace"
        ));
        return Ok(default);
    }

    let parsed = directives.join(",").parse::<Targets>();
    let filter = parsed.map_err(|error| Failure::Usage(format!("{FILTER_ENV}: {error}")))?;
    let audit_level = |filter: &Targets| {
        filter.iter().find_map(|(target, level)| (target == AUDIT).then_some(level))
    };
    match (audit_level(&filter), audit_level(&default)) {
        (None, Some(level)) => Ok(filter.with_target(AUDIT, level)),
        _ => Ok(filter),
    }
}

fn with_warn_for_warning(directive: &str) -> String {
    let level_start = directive.rfind('=').map_or(0, |at| at + 1);
    match directive.split_at(level_start) {
        (target, level) if level.eq_ignore_ascii_case("warning") => format!("{target}warn"),
        _ => directive.to_owned(),
    }
}

/// Whether the directive is a single word that is neither a level nor one of our targets.
fn is_unknown_word(directive: &str) -> bool {
    let is_target = [OWN_TARGETS, "openraft", AUDIT].iter().any(|own| directive.starts_with(own));
    !directive.contains('=') && !is_target && directive.parse::<LevelFilter>().is_err()
}

#[derive(Debug)]
struct AdjustableFilter {
    configured: Targets,
    current: reload::Handle<Targets, Registry>,
}

impl LogControl for AdjustableFilter {
    fn set_level(&self, level: Option<Level>) {
        let filter = level
            .map_or_else(|| self.configured.clone(), |level| with_level(&self.configured, level));
        self.current.reload(filter).expect("the global logger is never dropped");
    }
}

/// Applies `level` to RaftLock's own targets. `debug` also enables openraft's messages about votes
/// and elections. All other targets are unchanged: libraries could log request headers with auth
/// tokens, and the audit log must not be silenced remotely.
fn with_level(configured: &Targets, level: Level) -> Targets {
    let others: Targets =
        configured.iter().filter(|(target, _)| !target.starts_with(OWN_TARGETS)).collect();
    let default = configured.default_level().unwrap_or(LevelFilter::OFF);
    let filter = others.with_default(default).with_target(OWN_TARGETS, level);
    if level == Level::DEBUG { filter.with_target("openraft", Level::INFO) } else { filter }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_filter(given: &str) -> Targets {
        parse_filter(given, SERVER_FILTER.parse().expect("valid")).expect("valid")
    }

    #[test]
    fn a_filter_is_read_as_people_type_it() {
        for (given, meant) in [
            ("warning", "warn,audit=info"),
            ("WARNING", "warn,audit=info"),
            ("\"info\"", "info,audit=info"),
            ("info\r", "info,audit=info"),
            ("error, raftlock=warning,", "error,raftlock=warn,audit=info"),
            ("raftlock_server", "raftlock_server=trace,audit=info"),
            ("warn,audit=off", "warn,audit=off"),
            ("audit=info", "audit=info"),
            ("fatal", SERVER_FILTER),
            ("\r", SERVER_FILTER),
        ] {
            assert_eq!(server_filter(given), meant.parse().expect("valid"), "{given:?}");
        }
    }

    #[test]
    fn changing_the_level_neither_logs_request_headers_nor_silences_the_audit_log() {
        let configured = SERVER_FILTER.parse().expect("valid");
        let verbose = with_level(&configured, Level::DEBUG);
        assert!(verbose.would_enable("raftlock_server::api", &Level::DEBUG));
        assert!(
            verbose.would_enable("h2", &Level::WARN) && !verbose.would_enable("h2", &Level::INFO)
        );
        assert!(
            verbose.would_enable("openraft", &Level::INFO)
                && !verbose.would_enable("openraft", &Level::DEBUG)
        );
        let quiet = with_level(&configured, Level::ERROR);
        assert!(!quiet.would_enable("raftlock_server::api", &Level::WARN));
        assert!(quiet.would_enable("audit", &Level::INFO));
    }
}
