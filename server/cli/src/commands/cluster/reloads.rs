//! Describes the ACL, TLS and JWKS files that servers have failed to load, for `raftlock health`.

use raftlock_proto::v1::ReloadFailure;

use super::status::ServerStatus;

/// What a failed reload means while the server keeps running.
pub fn warning(failure: &ReloadFailure) -> String {
    let problem = format!(
        "cannot load {}, and keeps using the last valid version, if any",
        described(failure)
    );
    if failure.prevents_start {
        format!(
            "{problem}. The server would fail to restart: see its log for the cause, and fix the file in \
             place, which needs no restart"
        )
    } else {
        format!("{problem}. See the server's log for the cause")
    }
}

/// The reasons against a rolling restart: one for each file that would keep a server down.
pub fn objections(statuses: &[ServerStatus]) -> Vec<String> {
    let mut objections = Vec::new();
    for (address, response) in statuses {
        let failures = response.iter().flat_map(|status| &status.reload_failures);
        for failure in failures.filter(|failure| failure.prevents_start) {
            objections.push(format!(
                "{address} would fail to restart, because it cannot load {}; first fix the file at \
                 that path, which needs no restart",
                described(failure)
            ));
        }
    }
    objections
}

fn described(ReloadFailure { flag, path, .. }: &ReloadFailure) -> String {
    match flag.as_str() {
        "auth" => format!("the ACL file {path}"),
        "tls" => format!("the TLS files in {path}"),
        "jwks" => format!("the JWKS file {path}"),
        other => format!("{path} (--{other})"),
    }
}
