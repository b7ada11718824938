//! Runs the golden scripts in `tests/scripts`, which list lock table commands and their
//! expected outputs.
//!
//! A script consists of blocks separated by blank lines. Each block has comments and commands, a
//! `---` line, and the expected outputs. `interpreter/mod.rs` documents the commands. All
//! invariants are checked after each batch. Finally, all batches are encoded, decoded and replayed
//! on a second table, which pauses after every unit of work. The replay must produce the same
//! outputs and state.
//!
//! `UPDATE_SCRIPTS=1 cargo test -p lock-table --test scripts` writes the outputs into the files.
//! Review the diff.

mod interpreter;
mod support;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use interpreter::Interpreter;

#[test]
fn every_script_produces_its_expected_output() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let mut paths: Vec<_> = fs::read_dir(&dir)
        .expect("the directory exists")
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no script in {}", dir.display());
    let mut failed = Vec::new();
    for path in paths {
        let name = path.file_name().expect("a file").to_string_lossy().into_owned();
        let expected = fs::read_to_string(&path).expect("a readable file");
        match catch_unwind(AssertUnwindSafe(|| run(&expected))) {
            Ok(actual) if actual == expected => {}
            Ok(actual) if std::env::var_os("UPDATE_SCRIPTS").is_some() => {
                fs::write(&path, actual).expect("a writable file");
            }
            Ok(actual) => {
                println!("==== {name}\n{}", difference(&expected, &actual));
                failed.push(name);
            }
            Err(_) => failed.push(format!("{name} (stopped, see above)")),
        }
    }
    assert!(failed.is_empty(), "{} scripts differ: {failed:#?}", failed.len());
}

/// Runs a script and returns its text with the actual outputs filled in.
fn run(script: &str) -> String {
    let mut interpreter = Interpreter::new();
    let blocks = script.trim_end().split("\n\n").map(|block| {
        let commands = block.split_once("\n---").map_or(block, |(commands, _)| commands);
        let lines: Vec<&str> = commands.lines().collect();
        let actual: String =
            interpreter.run_block(&lines).iter().map(|line| format!("\n{line}")).collect();
        format!("{commands}\n---{actual}")
    });
    let actual = blocks.collect::<Vec<_>>().join("\n\n") + "\n";
    interpreter.replay();
    actual
}

fn difference(expected: &str, actual: &str) -> String {
    let (expected, actual): (Vec<_>, Vec<_>) =
        (expected.lines().collect(), actual.lines().collect());
    let same = expected.iter().zip(&actual).take_while(|(a, b)| a == b).count();
    let from = |lines: &[&str]| {
        lines.iter().skip(same).take(12).map(|line| format!("  {line}\n")).collect::<String>()
    };
    format!("from line {}, expected:\n{}but got:\n{}", same + 1, from(&expected), from(&actual))
}
