//! Checks backward compatibility with every release. `tests/compat/pinned/` lists the released
//! interfaces, with one line for each field, flag or function, including its number, default or
//! type. The tests generate the same lists from the current code. Every recorded line must still
//! appear in them. Additions are allowed.
//!
//! `CONTRIBUTING.md` explains how to record a new release.

#[cfg(test)]
mod helm;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The released commits, oldest first.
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

/// The path of an earlier release's binary. `.ci/run upgrade` sets it to each release in turn, and
/// reruns the tests that use it.
pub fn program() -> PathBuf {
    std::env::var_os("RELEASED_PROGRAM")
        .expect("RELEASED_PROGRAM has the path of a released binary")
        .into()
}

/// Asserts that an interface is backward compatible. `current` describes the interface as it is
/// now, and must include every line of the file named `list`. Recording a release adds the new
/// lines to that file.
pub fn keeps(list: &str, current: impl IntoIterator<Item = impl Into<String>>) {
    let current: BTreeSet<String> = current.into_iter().map(Into::into).collect();
    let path = compat_dir().join("pinned").join(list);
    let released = std::fs::read_to_string(&path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    assert!(!released.is_empty(), "{} is empty", path.display());
    let gone: Vec<&str> = released.lines().filter(|line| !current.contains(*line)).collect();
    assert!(
        gone.is_empty(),
        "released programs depend on this, but it was removed or changed. Keep it, and add the new form alongside:\n{}",
        gone.join("\n")
    );
    if being_recorded().is_some() {
        let lines: String = current.iter().map(|line| format!("{line}\n")).collect();
        std::fs::write(path, lines).expect("a writable directory");
    }
}

#[cfg(test)]
mod tests {
    use raftlock::Client;
    use serde_json::Value;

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

    #[test]
    #[ignore = "needs what tests/compat/rustdoc-json writes: .ci/run rust-api"]
    fn the_rust_api_is_kept() {
        // rustdoc names another crate's type by the module that defines it, but the SDK re-exports
        // these modules at its root.
        let public_path = |item: String| {
            item.replace("raftlock::system::", "raftlock::")
                .replace("raftlock::net::", "raftlock::")
        };
        let of_crate = |name| {
            let api = public_api::Builder::from_rustdoc_json(rustdoc_json(name))
                .omit_blanket_impls(true)
                .build();
            api.expect("rustdoc has described it")
                .into_items()
                .map(|item| public_path(item.to_string()))
        };
        let crates = ["raftlock", "raftlock_fence", "raftlock_server", "raftlock_testing"];
        let items: BTreeSet<String> = crates.into_iter().flat_map(of_crate).collect();
        // Skip auto traits that applications do not refer to.
        let is_named = |item: &&String| {
            !["UnwindSafe", "Freeze", "Unpin"].iter().any(|name| item.contains(name))
        };
        // A new variant breaks applications that match an enum exhaustively, unless the enum is
        // `non_exhaustive`. So list all variants on one line, which any addition changes.
        let enums = items.iter().filter_map(|item| item.strip_prefix("pub enum ")).map(|name| {
            let start = format!("pub {name}::");
            let values: Vec<&str> =
                items.iter().filter_map(|item| item.strip_prefix(&start)).collect();
            format!("{name} has only {}", values.join(", "))
        });
        let client = Client::builder().endpoints("localhost:1").lazy().expect("a good endpoint");
        let defaults = [
            format!("a lock is, by default, {:?}", client.lock("k")),
            format!("raftlock::DEFAULT_TTL is {:?}", raftlock::DEFAULT_TTL),
            format!("raftlock::DEFAULT_CONNECT_TIMEOUT is {:?}", raftlock::DEFAULT_CONNECT_TIMEOUT),
        ];
        let literals = crates.into_iter().flat_map(|name| struct_literals(name, &items));
        keeps(
            "rust-api",
            items.iter().filter(is_named).cloned().chain(enums).chain(literals).chain(defaults),
        );
    }

    fn rustdoc_json(crate_name: &str) -> PathBuf {
        compat_dir().join(format!("../../target/doc/{crate_name}.json"))
    }

    /// Returns a line for each struct that applications can construct with a literal. A new field,
    /// even a private one, would break such a literal. The line therefore lists all fields, so that
    /// an addition fails the check.
    fn struct_literals(crate_name: &str, public: &BTreeSet<String>) -> Vec<String> {
        let text =
            std::fs::read(rustdoc_json(crate_name)).expect("rustdoc has described the crate");
        let described: Value = serde_json::from_slice(&text).expect("JSON");
        let index = described["index"].as_object().expect("items by id");
        let literal = |item: &Value| {
            let plain = &item["inner"]["struct"]["kind"]["plain"];
            if plain["has_stripped_fields"] != false
                || item["attrs"].to_string().contains("non_exhaustive")
            {
                return None;
            }
            // Skip structs that rustdoc describes although they are not exported.
            let (start, end) =
                (format!("pub struct {crate_name}::"), format!("::{}", item["name"].as_str()?));
            public.iter().find(|line| line.starts_with(&start) && line.ends_with(&end))?;
            let fields = plain["fields"].as_array()?.iter();
            let mut names: Vec<&str> =
                fields.filter_map(|id| index[&id.to_string()]["name"].as_str()).collect();
            names.sort_unstable();
            Some(format!(
                "a literal of {crate_name}'s {} has only {}",
                item["name"].as_str()?,
                names.join(", ")
            ))
        };
        index.values().filter_map(literal).collect()
    }
}
