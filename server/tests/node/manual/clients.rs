//! Keeps the Go, JavaScript and Java clients easy to read side by side: the map in
//! client/WRITING-A-CLIENT.md is true.

use raftlock_harness::manual::read;

/// The directories of the map's columns.
const SOURCES: [&str; 3] =
    ["client/go", "client/javascript/src", "client/java/src/main/java/raftlock"];

/// The cells of each rule in the map, without the rule itself.
fn map_rows(page: &str) -> Vec<Vec<&str>> {
    let (_, table) =
        page.split_once("| Rule | Go | JavaScript | Java |\n").expect("the map's header");
    let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').skip(1).collect()).collect()
}

/// Whether `line` declares the function `name`, as opposed to calling it. Relies on the formatters.
fn declares(line: &str, name: &str) -> bool {
    let Some((before, _)) = line.split_once(&format!(" {name}(")) else { return false };
    let words = Vec::from_iter(before.split_whitespace());
    let is_modifier_or_type = |word: &&str| {
        let is_word = word.chars().all(|c| c.is_alphanumeric() || "<>[].,?".contains(c));
        is_word && !["return", "await", "throw", "new", "go", "defer", "if"].contains(word)
    };
    match words[..] {
        ["func", ..] => true,
        // A JavaScript method.
        [] => before == " " && line.ends_with('{'),
        _ => words.iter().all(is_modifier_or_type),
    }
}

#[test]
fn the_functions_in_the_failover_map_exist() {
    let page = read("client/WRITING-A-CLIENT.md");
    let rows = map_rows(&page);
    assert!(rows.len() > 10, "found only {} rules", rows.len());

    for cells in rows {
        assert_eq!(cells.len(), SOURCES.len(), "{cells:?}");
        for (directory, cell) in SOURCES.into_iter().zip(cells) {
            for group in cell.split(';') {
                let spans = Vec::from_iter(group.split('`').skip(1).step_by(2));
                let [file, names @ ..] = &spans[..] else { panic!("{cell:?} names no file") };
                assert!(!names.is_empty(), "{cell:?} names no function");

                let source = read(&format!("{directory}/{file}"));
                for name in names {
                    assert!(
                        source.lines().any(|line| declares(line, name)),
                        "{file} has no function {name}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_call_or_a_comment_is_not_a_declaration() {
    for line in [
        "func (c *cluster) race(",
        "  race(method) {",
        "  async race(a) {",
        "    private Server race(",
    ] {
        assert!(declares(line, "race"), "{line}");
    }
    for line in [
        "    race(a);",
        "    return race(a);",
        "    var b = race(a);",
        "  // See race(a)",
        "\tc.race(a)",
    ] {
        assert!(!declares(line, "race"), "{line}");
    }
}
