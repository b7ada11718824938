//! Checks the two promises of `CONTRIBUTING.md`: programs for the previous release keep working,
//! and the data of every release opens.
//!
//! `tests/compat/pinned/` lists the previous release's interfaces, with one line for each field,
//! flag or reply, including its number, default or type. The tests generate the same lists from the
//! current code. Every recorded line must still appear in them. Additions are allowed.

#[cfg(test)]
mod helm;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The releases whose data is recorded, oldest first.
pub fn commits() -> impl Iterator<Item = &'static str> {
    include_str!("../../compat/commits").lines()
}

/// `tests/compat`, which has a subdirectory for each of [`commits`], with the release's
/// server data.
pub fn compat_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("compat")
}

/// The release that `tests/compat/make` is recording, if any. Tests then write that release's files
/// before checking them.
pub fn being_recorded() -> Option<String> {
    std::env::var("UPDATE_RELEASED").ok()
}

/// The path of the previous release's binary, which `.ci/run upgrade` provides.
pub fn program() -> PathBuf {
    std::env::var_os("RELEASED_PROGRAM")
        .expect("RELEASED_PROGRAM has the path of a released binary")
        .into()
}

/// Asserts that an interface is backward compatible. `current` describes the interface as it is
/// now, and must include every line of the file named `list`. Recording a release replaces
/// that file.
pub fn keeps(list: &str, current: impl IntoIterator<Item = impl Into<String>>) {
    let current: BTreeSet<String> = current.into_iter().map(Into::into).collect();
    let path = compat_dir().join("pinned").join(list);
    let released = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(!released.is_empty(), "{} is empty", path.display());
    let gone: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        gone.is_empty(),
        "the previous release has these lines, but they no longer hold. If users gain from the change, add its upgrade step to the changelog, and delete them from tests/compat/pinned/{list}:\n{}",
        gone.join("\n")
    );
    if being_recorded().is_some() {
        let lines: String = current.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path, lines).expect("a writable directory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_backward_compatible() {
        let read = |file| {
            std::fs::read_to_string(compat_dir().join("../../proto/src").join(file))
                .expect("a file")
        };
        let (fields, errors) = (read("gen/wire"), read("reason.rs"));
        // Clients also depend on the error reasons, and both servers and clients depend on three
        // gRPC metadata keys.
        let reasons = errors
            .lines()
            .filter_map(|line| Some(format!("reason {}", line.split_once("&str = ")?.1)));
        let keys = [
            raftlock_proto::CLUSTER_ID_KEY,
            raftlock_proto::LEADER_KEY,
            raftlock_proto::NO_FORWARD_KEY,
        ];
        let keys = keys.map(|key| format!("metadata key {key}"));
        keeps("wire", fields.lines().map(str::to_owned).chain(reasons).chain(keys));
    }
}
