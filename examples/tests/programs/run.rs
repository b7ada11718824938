//! Helpers that run an example as a child process and search its output.

use std::path::PathBuf;
use std::process::Command;

/// The exit code and output of an example.
pub struct Ended {
    pub code: Option<i32>,
    pub output: String,
}

impl Ended {
    /// For each output line that contains `what`, the text between `what` and the next comma.
    pub fn all(&self, what: &str) -> Vec<&str> {
        let after = |line| str::split_once(line, what)?.1.split(',').next();
        self.output.lines().filter_map(after).collect()
    }
}

/// Runs the example until it exits.
pub fn example(name: &str, arguments: &[&str]) -> Ended {
    let path = built(name);
    let output = Command::new(&path).args(arguments).output();
    let output = output.unwrap_or_else(|error| {
        panic!("{}: {error}; `cargo build -p raftlock-examples --examples` builds it", path.display())
    });
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    Ended { code: output.status.code(), output: text(&output.stderr) + &text(&output.stdout) }
}

/// The path of an example's binary. Cargo puts `examples` next to `deps`, the directory of this test binary.
pub fn built(name: &str) -> PathBuf {
    let test = std::env::current_exe().expect("a test has a path");
    let profile = test.parent().and_then(|deps| deps.parent());
    profile.expect("it is in target/PROFILE/deps").join("examples").join(name)
}
