//! Lists the ACL, TLS and JWKS files that this server has failed to load, for its status.
//!
//! Only the server's log has the cause, because an error may quote a file that the caller of
//! `Status` is not allowed to read.

use std::path::Path;

use raftlock_proto::v1::ReloadFailure;

use crate::auth::Acl;
use crate::net::tls::NodeTls;

/// The failures that the latest reads have found.
pub fn all(acl: Option<&Acl>, tls: Option<&NodeTls>) -> Vec<ReloadFailure> {
    let mut failures = Vec::new();
    if let Some(acl) = acl {
        failures.extend(acl.invalid_file().map(|path| failure("auth", path, true)));
        failures.extend(acl.jwts().invalid_files().map(|path| failure("jwks", path, false)));
    }

    if let Some(tls) = tls {
        let prevents_start = tls.start_check.has_failed();
        if prevents_start || tls.are_files_wrong() {
            failures.push(failure("tls", &tls.start_check.directory, prevents_start));
        }
    }
    failures
}

/// Schedules an early reload of the files that can prevent a start. `health --before-restart`
/// requests the status twice, and the second response must reflect any edit before the first.
pub fn request_reload(acl: Option<&Acl>, tls: Option<&NodeTls>) {
    if let Some(acl) = acl {
        acl.request_reload();
    }
    if let Some(tls) = tls {
        tls.start_check.timer.request();
    }
}

fn failure(flag: &str, path: &Path, prevents_start: bool) -> ReloadFailure {
    ReloadFailure { flag: flag.to_owned(), path: path.display().to_string(), prevents_start }
}
