//! Enforces the architecture: key external crates are confined to specific directories, the lock
//! table has no I/O or nondeterminism, only two files read clocks, and modules have no
//! dependency cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::imports::{self, is_word};

/// The path (relative to the workspace root) and text of each product source file.
fn sources() -> Vec<(String, String)> {
    let found = sources_in(&[
        "server/src",
        "server/cli/src",
        "server/lock-table/src",
        "client/src",
        "fence/src",
    ]);
    assert!(found.len() > 50, "the sources moved: update the list of directories");
    found
}

fn sources_in(dirs: &[&str]) -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("server/ is in the workspace")
        .to_owned();
    let mut found = Vec::new();
    for dir in dirs {
        collect(&root, &root.join(dir), &mut found);
    }
    found
}

fn collect(root: &Path, dir: &Path, found: &mut Vec<(String, String)>) {
    let mut entries: Vec<PathBuf> = fs::read_dir(dir)
        .expect("a source directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    entries.sort();
    for path in entries {
        if path.is_dir() {
            collect(root, &path, found);
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            let name = path.strip_prefix(root).expect("below the root").display().to_string();
            found.push((name, fs::read_to_string(&path).expect("source text")));
        }
    }
}

/// The lines of a file without comments, up to its unit tests.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let product = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    product
        .lines()
        .enumerate()
        .map(|(at, line)| (at + 1, line.split("//").next().unwrap_or_default()))
}

/// Fails if `word` is used as a path (`word::`, `use word`) outside of `allowed`.
fn only_in(word: &str, allowed: &[&str]) {
    let mut wrong = Vec::new();
    for (name, text) in sources() {
        if allowed.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        for (line, code) in code_lines(&text) {
            if names(code, word) {
                wrong.push(format!("{name}:{line}: {}", code.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "`{word}` may be named only in {allowed:?}:\n{}", wrong.join("\n"));
}

fn names(code: &str, word: &str) -> bool {
    code.match_indices(word).any(|(at, _)| {
        let before = code[..at].chars().next_back();
        let after = &code[at + word.len()..];
        !before.is_some_and(is_word) && (after.starts_with("::") || after.starts_with(';'))
    })
}

#[test]
fn openraft_is_used_only_in_raft() {
    only_in("openraft", &["server/src/raft/"]);
    only_in("openraft_rt_tokio", &["server/src/raft/"]);
}

#[test]
fn rusqlite_is_used_only_in_store() {
    only_in("rusqlite", &["server/src/store/"]);
}

#[test]
fn tonic_is_used_only_in_network_facing_code() {
    let edges = [
        "server/src/node/",
        "server/src/api/",
        "server/src/leader/",
        "server/src/raft/",
        "server/src/peers/",
        "server/src/responses/event_queue.rs",
        "server/cli/src/",
        "client/src/net/transport.rs",
        "client/src/error.rs",
    ];
    for word in ["tonic", "tonic_types", "tonic_health", "tonic_reflection"] {
        only_in(word, &edges);
    }
}

#[test]
fn the_lock_table_has_no_io_or_nondeterminism() {
    let outside = [
        "tokio",
        "tracing",
        "std::time",
        "std::fs",
        "std::net",
        "std::thread",
        "rand",
        "HashMap",
        "HashSet",
    ];
    let mut wrong = Vec::new();
    for (name, text) in sources() {
        if !name.starts_with("server/lock-table/") {
            continue;
        }
        for (line, code) in code_lines(&text) {
            for word in outside {
                if code.contains(word) {
                    wrong.push(format!("{name}:{line}: {}", code.trim()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "the lock table is pure:\n{}", wrong.join("\n"));
}

#[test]
fn clocks_are_read_in_the_clock_files_only() {
    let clock_files = ["server/src/system/clock.rs", "client/src/system/steady.rs"];
    let reads = [
        "std::time::Instant::now",
        "SystemTime::now",
        "clock_gettime",
        "CLOCK_BOOTTIME",
        "UNIX_EPOCH",
    ];
    let mut wrong = Vec::new();
    for (name, text) in sources() {
        // The command line may show the current time to its users.
        if clock_files.contains(&name.as_str()) || name.starts_with("server/cli/src/") {
            continue;
        }
        let std_instant = text.contains("use std::time::{") && text.contains("Instant");
        for (line, code) in code_lines(&text) {
            let from_std = std_instant
                && code.contains(" Instant::now")
                && !text.contains("tokio::time::{Instant");
            if reads.iter().any(|read| code.contains(read))
                || from_std && !text.contains("tokio::time::Instant")
            {
                wrong.push(format!("{name}:{line}: {}", code.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "pass the time as an argument instead:\n{}", wrong.join("\n"));
}

/// The dependency graph of a crate's files and directories.
fn uses(crate_dir: &str, sources: &[(String, String)]) -> imports::Uses {
    let of_crate = |(name, text): &(String, String)| {
        let name = name.strip_prefix(crate_dir)?.strip_prefix('/')?;
        Some((
            name.to_owned(),
            code_lines(text).flat_map(|(_, code)| [code, "\n"]).collect::<String>(),
        ))
    };
    let files: Vec<(String, String)> = sources.iter().filter_map(of_crate).collect();
    imports::uses(files.iter().map(|(name, code)| (name.as_str(), code.as_str())))
}

/// Returns the modules that are in a dependency cycle or depend on one. These are what remains
/// after repeatedly removing every module that has no remaining dependencies.
fn dependency_cycle(mut uses: BTreeMap<String, BTreeSet<String>>) -> BTreeSet<String> {
    loop {
        let left: BTreeSet<String> = uses.keys().cloned().collect();
        uses.retain(|_, others| others.iter().any(|other| left.contains(other)));
        if uses.len() == left.len() {
            return left;
        }
    }
}

#[test]
fn each_server_layer_uses_only_lower_layers() {
    assert_layers(
        "server/src",
        "node api leader cluster proposer raft observers peers auth store responses net system config",
    );
}

#[test]
fn each_sdk_layer_uses_only_lower_layers() {
    let api = "stub locker builder client watch lock guard sigterm enclosing";
    assert_layers(
        "client/src",
        &format!("{api} keeper reader events session net error info schedule system"),
    );
}

#[test]
fn each_gateway_layer_uses_only_those_below_it_in_the_crates_documentation() {
    let rows = include_str!("../../../gateway/src/lib.rs")
        .lines()
        .filter_map(|line| line.strip_prefix("//! | `"));
    let modules: String = rows.filter_map(|row| row.split('|').next()).collect();
    assert_layers("gateway/src", &modules.replace(['`', ','], ""));
}

/// `order` lists a crate's modules from top to bottom. Each may use only those below it.
fn assert_layers(crate_dir: &str, order: &str) {
    let layer = |name: &str| {
        order
            .split(' ')
            .position(|other| other == name)
            .unwrap_or_else(|| panic!("{name} has no layer"))
    };
    let mut up = Vec::new();
    for (user, others) in &uses(crate_dir, &sources_in(&[crate_dir]))[""] {
        up.extend(
            others
                .iter()
                .filter(|other| layer(other) < layer(user))
                .map(|other| format!("{user} uses {other}")),
        );
    }
    assert!(up.is_empty(), "a layer may use only those below it: {up:?}");
}

#[test]
fn modules_have_no_dependency_cycles() {
    let sources = sources();
    for crate_dir in ["client/src", "server/src", "server/lock-table/src", "server/cli/src"] {
        let uses = uses(crate_dir, &sources);
        assert!(uses[""].len() > 5, "{crate_dir}: {uses:?}");
        for (dir, uses) in uses {
            let cycle = dependency_cycle(uses);
            assert!(cycle.is_empty(), "{crate_dir}/{dir}: dependency cycle among {cycle:?}");
        }
    }
}

#[test]
fn a_dependency_cycle_is_detected() {
    // Builds a small crate with the given contents for `f/a.rs` and `f/b.rs`, and counts the
    // modules of `f` that are in a cycle or depend on one.
    let cycle = |a: &str, b: &str| {
        let files = [
            ("lib.rs", "pub use f::a::A;"),
            ("f/mod.rs", "mod a; mod b; mod g; pub use b::{B, Other}; use crate::x;"),
            ("f/a.rs", a),
            ("f/b.rs", b),
            ("f/g/mod.rs", "mod c;"),
            ("f/g/c.rs", "use super::super::a::A;"),
        ];
        let sources = files.map(|(name, text)| (format!("x/src/{name}"), text.to_owned()));
        dependency_cycle(uses("x/src", &sources).remove("f").expect("g uses a")).len()
    };
    let ways_to_b = [
        "use crate::f::b::B;",
        "use crate::{x::X, f::{self, b::{B as C, Other}}};",
        "use super::{\n    x,\n    b,\n};",
        "use super::b::*;",
        "fn a() { super::b::b() }",
        "use super::B;",
        "fn a() -> crate::f::Other {}",
    ];
    for way in ways_to_b {
        assert_eq!(cycle(way, ""), 0, "{way}");
        assert_eq!(cycle(way, "use super::a::A;"), 3, "{way}");
        assert_eq!(
            cycle(way, "// super::a\n#[cfg(test)]\nmod tests { use super::super::a; }"),
            0,
            "{way}"
        );
    }
    assert_eq!(cycle("use super::g::c::C;", ""), 2, "a directory and a sibling file");
    assert_eq!(
        cycle("use super::F; use other::b::B;", "use super::a::A;"),
        0,
        "neither mod.rs nor another crate"
    );
}

#[test]
fn the_crate_check_matches_only_whole_names() {
    assert!(names("use openraft::Raft;", "openraft"));
    assert!(names("    let r: openraft::Raft = x;", "openraft"));
    assert!(!names("use not_openraft::Raft;", "openraft"));
    assert!(!names("let openraft_like = 1;", "openraft"));
}
