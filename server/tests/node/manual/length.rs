//! The hand-written manual stays short enough to read.

use raftlock_harness::manual::{read, text_files};

/// About two hours of reading. To add a topic at this limit, shorten another one.
const WORDS_MAX: usize = 26_000;

#[test]
fn the_manual_stays_within_its_word_limit() {
    let mut pages = text_files("docs");
    pages.retain(|(path, _)| path.ends_with(".md") && !path.starts_with("docs/reference/"));
    assert!(pages.len() > 20, "found only {} pages", pages.len());
    let texts = pages.into_iter().map(|(_, text)| text).chain([read("README.md")]);
    let words: usize = texts.map(|text| text.split_whitespace().count()).sum();
    assert!(words <= WORDS_MAX, "the README and docs/ have {words} words, and the limit is {WORDS_MAX}");
}
