//! Helpers that run an example as a child process and search its output.

use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;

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

/// Runs the example until it exits, with stray settings that it must ignore.
pub fn example(name: &str, arguments: &[&str]) -> Ended {
    raftlock_harness::cpu::reserve();
    let stray = ["RAFTLOCK_ENDPOINTS", "RAFTLOCK_TLS", "RAFTLOCK_AUTH_TOKEN_FILE"]
        .map(|name| (name, "/missing"));
    let output =
        Command::new(built(name)).envs(stray).args(arguments).output().expect("the example starts");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    Ended { code: output.status.code(), output: text(&output.stderr) + &text(&output.stdout) }
}

/// The path of an example's binary, in `target/PROFILE/examples`. Cargo does not tell a test where
/// that is, and the test's own depth below `PROFILE` depends on the version of Cargo.
pub fn built(name: &str) -> PathBuf {
    static TEST: LazyLock<PathBuf> =
        LazyLock::new(|| in_target_directory(std::env::current_exe().expect("a test has a path")));
    let found =
        TEST.ancestors().map(|dir| dir.join("examples").join(name)).find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("{name} is not built: run `cargo build --workspace --examples`"))
}

/// Maps a path in Cargo's build directory to the target directory. The two differ if
/// `build.build-dir` is set.
fn in_target_directory(path: PathBuf) -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    // Relative directories in Cargo's environment variables refer to the workspace, where the
    // README's command runs.
    let output = cargo
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .output()
        .expect("Cargo starts");
    assert!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let directory = |key: &str| std::fs::canonicalize(metadata[key].as_str()?).ok();
    let mapped = || {
        Some(
            directory("target_directory")?
                .join(path.strip_prefix(directory("build_directory")?).ok()?),
        )
    };
    mapped().unwrap_or(path)
}
