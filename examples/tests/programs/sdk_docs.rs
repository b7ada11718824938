//! Checks that each public type of the SDK, and each method that returns a future, has a runnable
//! doc example. `cargo test --doc` runs the examples.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

fn read(file: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)).expect(file)
}

/// The source files of the modules that `lib.rs` exports, or re-exports items from.
fn exported_files(lib: &str) -> BTreeSet<String> {
    let exported =
        lib.lines().zip(lib.lines().skip(1)).filter(|(above, _)| *above != "#[doc(hidden)]");
    let paths = exported
        .filter_map(|(_, line)| line.strip_prefix("pub use ").or(line.strip_prefix("pub mod ")));
    let modules = paths.map(|path| {
        path.rsplit_once("::")
            .map_or(path.trim_end_matches(';'), |(module, _)| module)
            .replace("::", "/")
    });
    modules
        .filter(|module| !module.starts_with("tokio_util"))
        .map(|module| format!("client/src/{module}.rs"))
        .collect()
}

/// Returns a message for each doc example in a source file that is missing, does not run, or
/// asserts nothing.
fn problems(text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let mut problems: Vec<String> = Vec::new();
    // The comment and the attributes of the next item.
    let mut above = String::new();
    for (at, line) in lines.iter().enumerate() {
        if line.starts_with("//") || line.starts_with("#[") {
            above.extend([line, "\n"]);
            continue;
        }
        let blocks =
            above.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
        let examples: Vec<(&str, &str)> =
            blocks.filter(|(tag, _)| !["text", "toml", "sh"].contains(tag)).collect();
        for (tag, code) in &examples {
            if !["", "rust", "standalone_crate"].contains(tag) || !code.contains("assert") {
                problems.push(format!(
                    "{}: the example must run, and assert something: {line}",
                    at + 1
                ));
            }
        }
        if examples.is_empty() && needs_example(&lines[at..]) && !above.contains("#[doc(hidden)]") {
            problems.push(format!("{}: no example: {line}", at + 1));
        }
        above.clear();
    }
    problems
}

/// Whether these lines begin with a public type, or with a public function that returns a future.
fn needs_example(lines: &[&str]) -> bool {
    let Some(item) = lines[0].strip_prefix("pub ") else { return false };
    let returned =
        lines.iter().take_while(|line| **line != "}").find_map(|line| line.rsplit_once(") -> "));
    ["struct ", "enum ", "trait ", "type ", "async fn "].iter().any(|kind| item.starts_with(kind))
        || item.starts_with("fn ")
            && returned.is_some_and(|(_, returned)| returned.contains("Future"))
}

#[test]
fn each_type_and_each_future_has_an_example_that_runs() {
    let mut files: BTreeSet<String> = exported_files(&read("client/src/lib.rs"));
    assert!(files.contains("client/src/guard.rs"), "{files:?}");
    files.extend(["client/src/lib.rs", "fence/src/token.rs"].map(str::to_owned));
    let mut wrong: Vec<String> = Vec::new();
    for file in files {
        wrong.extend(problems(&read(&file)).iter().map(|problem| format!("{file}:{problem}")));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn an_example_that_is_missing_or_does_not_run_is_detected() {
    for item in [
        "pub struct A;",
        "pub enum A {}",
        "pub async fn a() {}",
        "pub fn a(\n) -> impl Future {\n}",
    ] {
        let with = |tag: &str, code: &str| {
            problems(&format!("/// ```{tag}\n/// {code}\n/// ```\n#[a]\n{item}")).len()
        };
        assert_eq!(problems(item).len(), 1, "{item}");
        assert_eq!(with("", "assert!(a());"), 0, "{item}");
        assert_eq!(with("", "a();"), 1, "{item}");
        for tag in ["no_run", "rust,ignore", "text"] {
            assert_eq!(with(tag, "assert!(a());"), 1, "{tag} {item}");
        }
    }
}
