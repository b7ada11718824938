//! Limits the lines that are longer than 100 columns. The formatters wrap neither Go code, nor
//! comments in Rust and JavaScript. Some messages do not fit on a line, so a few lines may
//! be longer.

use raftlock_harness::manual::text_files;

const COLUMNS_MAX: usize = 100;

/// Asserts that at most 2% of the lines in the matching files below `dir` are too long. Returns the
/// number of lines.
fn assert_few_long_lines(dir: &str, is_checked: impl Fn(&str) -> bool) -> usize {
    let files = Vec::from_iter(text_files(dir).into_iter().filter(|(path, _)| is_checked(path)));
    let lines = Vec::from_iter(files.iter().flat_map(|(_, text)| text.lines()));
    let is_long = |line: &&&str| line.replace('\t', "    ").chars().count() > COLUMNS_MAX;
    let long = lines.iter().filter(is_long).count();

    assert!(long * 50 <= lines.len(), "{dir}: {long} of {} lines are too long", lines.len());
    lines.len()
}

#[test]
fn at_most_2_percent_of_each_clients_lines_are_long() {
    let is_product = |path: &str| {
        let is_source = [".go", ".js", ".mjs", ".java"].iter().any(|suffix| path.ends_with(suffix));
        let is_test =
            path.ends_with("_test.go") || path.contains("/test/") || path.contains("/driver/");
        is_source && !is_test
    };
    for client in ["client/go", "client/javascript", "client/java"] {
        let lines = assert_few_long_lines(client, is_product);
        assert!(lines > 1_000, "{client} has only {lines} lines");
    }
}

#[test]
fn at_most_2_percent_of_the_rust_lines_are_long() {
    // Each directory counts on its own, so that a large one cannot hide a small one.
    const DIRS: [&str; 11] = [
        "benches",
        "client",
        "examples",
        "fence",
        "gateway",
        "proto",
        "server/cli",
        "server/lock-table",
        "server/src",
        "server/tests",
        "tests",
    ];
    let is_handwritten = |path: &str| path.ends_with(".rs") && !path.starts_with("proto/src/gen/");
    for dir in DIRS {
        let lines = assert_few_long_lines(dir, is_handwritten);
        assert!(lines > 100, "{dir} has only {lines} lines");
    }
}
