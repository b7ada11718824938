//! The line at the top of the dashboard: the worst finding of `raftlock health`, or how many
//! failures a healthy cluster tolerates.

use serde_json::{Value, json};

use crate::commands::cluster::diagnosis::{self, Severity};
use crate::commands::cluster::status::{self, ServerStatus};

/// Returns the headline's `severity` and `text`, and the cluster's `failures_tolerated`, which is
/// null if no server responded.
pub fn of(statuses: &[ServerStatus]) -> Value {
    let view = diagnosis::best_view(statuses);
    let tolerated = view.as_ref().map(|view| view.failures_tolerated());
    let headline = |severity: &str, text: &str| json!({ "severity": severity, "text": text, "failures_tolerated": tolerated });

    let Some(view) = view else {
        return match status::not_allowed(statuses) {
            Some(_) => headline("unknown", "Server status requires the “observe” permission"),
            None => headline("critical", "All servers are unreachable"),
        };
    };

    let is_single = view.voters().count() == 1;
    let degraded = match view.failures_tolerated() {
        ..=0 if !is_single => "Degraded, and cannot tolerate another failure",
        _ => "Degraded",
    };

    let findings = diagnosis::diagnose(statuses);
    match findings.first().map(|worst| (worst.kind.severity(), &worst.text)) {
        Some((Severity::Critical, text)) => {
            return headline("critical", &format!("Critical: {text}"));
        }
        Some((Severity::Warning, text)) => {
            return headline("warning", &format!("{degraded}: {text}"));
        }
        Some((Severity::Note, _)) | None => {}
    }

    if is_single {
        return headline("ok", "Running as a single server");
    }
    match view.failures_tolerated() {
        ..=0 => headline("warning", degraded),
        1 => headline("ok", "Healthy: tolerates 1 server failure"),
        count => headline("ok", &format!("Healthy: tolerates {count} server failures")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::cluster::diagnosis::tests::healthy;
    use crate::output::failure::Failure;

    #[test]
    fn a_cluster_without_findings_is_described_by_its_size() {
        let text = |voters| of(&healthy(voters))["text"].clone();
        assert_eq!(text(1), "Running as a single server");
        assert_eq!(text(2), "Degraded, and cannot tolerate another failure");
        assert_eq!(text(3), "Healthy: tolerates 1 server failure");
        assert_eq!(text(5), "Healthy: tolerates 2 server failures");
    }

    #[test]
    fn one_dead_endpoint_is_only_a_warning() {
        let mut statuses = healthy(3);
        statuses[2].1 = Err(Failure::NoLeader("no response".to_owned()));
        assert_eq!(of(&statuses)["severity"], "warning");
    }

    #[test]
    fn a_missing_permission_is_not_an_outage() {
        let severity = |failure| of(&[("n1:1".to_owned(), Err(failure))])["severity"].clone();
        assert_eq!(severity(Failure::NotAllowed("denied".to_owned())), "unknown");
        assert_eq!(severity(Failure::NoLeader("no response".to_owned())), "critical");
    }
}
