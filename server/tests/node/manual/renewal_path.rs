//! Checks that the keeper's trace of a renewal names code that exists.

use std::path::PathBuf;

use raftlock_harness::manual::read;

/// The page's list items, table rows and paragraphs.
fn steps(page: &str) -> Vec<String> {
    // Only the continuation lines of a list item are indented.
    page.replace("\n   ", " ").lines().map(str::to_owned).collect()
}

/// Whether `source` declares a function or a field called `name`.
fn declares(source: &str, name: &str) -> bool {
    source.contains(&format!("fn {name}(")) || source.contains(&format!("\n    {name}: "))
}

#[test]
fn the_functions_on_the_path_of_a_renewal_exist() {
    let mut checked = 0;
    for step in steps(&read("client/src/keeper/README.md")) {
        let spans = step.split('`').skip(1).step_by(2);
        let (files, names): (Vec<&str>, Vec<&str>) = spans.partition(|span| span.ends_with(".rs"));
        if files.is_empty() {
            continue;
        }

        // A bare file name is in the same directory as the path before it.
        let mut path = PathBuf::new();
        let mut source = String::new();
        for file in &files {
            path = if file.contains('/') { file.into() } else { path.with_file_name(file) };
            source += &read(&path.to_string_lossy());
        }

        for name in names {
            assert!(declares(&source, name), "{name} is in none of {files:?}");
            checked += 1;
        }
    }
    assert!(checked > 20, "found only {checked} names");
}
