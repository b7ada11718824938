//! Checks that every reference to a documentation page, heading, file or test resolves.

use std::path::Path;

use raftlock_harness::manual::{MarkdownPage, anchor, read, root, text_files};

/// Whether `link`, relative to the directory `from`, names an existing file, and a heading in it if
/// the link has an anchor.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, name) = link.split_once('#').unwrap_or((link, ""));
    let path = root().join(from).join(file);
    let has_anchor = |text: String| MarkdownPage::parse(file, &text).has_anchor(name);
    path.exists() && (name.is_empty() || std::fs::read_to_string(&path).is_ok_and(has_anchor))
}

/// The paths below `docs/` that `text` names, with their anchors. URLs of other projects do
/// not count.
fn docs_paths(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#:".contains(c));
    let paths = words.map(|word| word.trim_start_matches("../").trim_end_matches(['.', ':', '-']));
    paths.filter(|path| path.starts_with("docs/"))
}

#[test]
fn links_resolve() {
    let pages = MarkdownPage::all();
    assert!(pages.len() > 30, "found only {} pages", pages.len());
    let mut broken = Vec::new();
    for page in &pages {
        let dir = Path::new(&page.path).parent().expect("a directory");
        let is_broken = |link: &&String| match link.strip_prefix('#') {
            Some(name) => !page.has_anchor(name),
            None => !link.contains("://") && !resolves(dir, link),
        };
        broken.extend(
            page.links.iter().filter(is_broken).map(|link| format!("{}: {link}", page.path)),
        );
    }
    assert!(broken.is_empty(), "broken links: {broken:#?}");
}

#[test]
fn docs_paths_in_code_and_deployment_files_exist() {
    let files = text_files("");
    let sources = files
        .iter()
        .filter(|(path, _)| !path.ends_with(".md") && !path.ends_with("manual/links.rs"));
    let named: Vec<_> =
        sources.flat_map(|(file, text)| docs_paths(text).map(move |path| (file, path))).collect();
    assert!(named.len() > 10, "{named:?}");
    let missing: Vec<_> = named.iter().filter(|(_, path)| !resolves(Path::new(""), path)).collect();
    assert!(missing.is_empty(), "no such page or heading: {missing:#?}");
}

#[test]
fn source_paths_in_the_docs_exist() {
    const DIRS: [&str; 9] = [
        "server/",
        "client/",
        "proto/",
        "fence/",
        "tests/",
        "benches/",
        "examples/",
        "deploy/",
        "docs/",
    ];
    let is_path = |span: &&String| {
        DIRS.iter().any(|dir| span.starts_with(dir))
            && span.chars().all(|c| c.is_ascii_lowercase() || "/._-".contains(c))
    };
    let mut missing = Vec::new();
    for page in MarkdownPage::all() {
        let dir = Path::new(&page.path).parent().expect("a directory");
        let paths = page.spans.iter().filter(is_path);
        let lost = paths.filter(|path| !resolves(Path::new(""), path) && !resolves(dir, path));
        missing.extend(lost.map(|path| format!("{}: {path}", page.path)));
    }
    assert!(missing.is_empty(), "no such file: {missing:#?}");
}

#[test]
fn the_index_links_every_page_of_the_manual() {
    const INDEX: &str = "docs/README.md";
    assert!(
        MarkdownPage::parse("README.md", &read("README.md")).links.iter().any(|link| link == INDEX)
    );

    let links = MarkdownPage::parse(INDEX, &read(INDEX)).links;
    let is_linked = |path: &String| links.iter().any(|link| *path == format!("docs/{link}"));
    let pages =
        text_files("docs").into_iter().map(|(path, _)| path).filter(|path| path.ends_with(".md"));
    let unlinked: Vec<String> = pages.filter(|path| path != INDEX && !is_linked(path)).collect();
    assert!(unlinked.is_empty(), "not in {INDEX}: {unlinked:#?}");
}

#[test]
fn every_guarantee_names_tests_that_exist() {
    let guarantees = MarkdownPage::parse("", &read("docs/guarantees.md")).headings;
    let guarantees: Vec<String> =
        guarantees.iter().filter(|(level, _)| *level == 3).map(|(_, text)| anchor(text)).collect();
    assert!(guarantees.len() > 5, "{guarantees:?}");
    let (readme, files) = (read("tests/guarantees.md"), text_files(""));
    let exists = |test: &str| {
        files.iter().any(|(path, text)| {
            !path.ends_with(".md") && (path.contains(test) || text.contains(test))
        })
    };
    for guarantee in guarantees {
        let row = readme.lines().find(|line| {
            line.starts_with("| [") && line.contains(&format!("guarantees.md#{guarantee})"))
        });
        let spans = MarkdownPage::parse("", row.unwrap_or_default()).spans;
        assert!(!spans.is_empty(), "tests/guarantees.md names no test for {guarantee}");
        let names = spans.iter().filter_map(|span| span.rsplit("::").next());
        for test in names.filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
        {
            assert!(exists(test), "tests/guarantees.md names {test}, which does not exist");
        }
    }
}

#[test]
fn a_missing_page_or_heading_is_noticed() {
    let text =
        "See docs/concepts.md. Or `../../docs/gone.md#x`, not https://example.com/docs/other.";
    assert_eq!(docs_paths(text).collect::<Vec<_>>(), ["docs/concepts.md", "docs/gone.md#x"]);
    let found = ["guarantees.md#guarantees", "guarantees.md#gone", "gone.md"]
        .map(|link| resolves(Path::new("docs"), link));
    assert_eq!(found, [true, false, false]);
}
