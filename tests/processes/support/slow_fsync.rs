//! Delays the fsyncs of real servers, by preloading `slow_fsync.c`.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::support::Processes;

/// One delay for all servers that it spawns. The delay is initially zero.
pub struct SlowFsync {
    dir: tempfile::TempDir,
    delay: File,
}

impl SlowFsync {
    pub fn compile() -> SlowFsync {
        let dir = tempfile::tempdir().expect("a directory");
        compile_library(include_str!("slow_fsync.c"), &dir.path().join("slow.so"));
        SlowFsync { delay: File::create(dir.path().join("delay")).expect("created"), dir }
    }

    pub fn spawn(&self, cluster: &mut Processes, at: usize) {
        let [library, delay] = ["slow.so", "delay"].map(|name| self.dir.path().join(name));
        cluster.spawn_with(at, |command| {
            _ = command.env("LD_PRELOAD", library).env("SLOW_FSYNC", delay)
        });
    }

    /// Sets the delay, including that of the fsyncs in progress.
    pub fn set(&self, delay: Duration) {
        self.delay.set_len(delay.as_millis() as u64).expect("resized");
    }
}

/// Compiles C code into a library for `LD_PRELOAD`.
pub fn compile_library(code: &str, library: &Path) {
    let source = library.with_extension("c");
    fs::write(&source, code).expect("written");
    let compiled =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([library, &source]).status();
    assert!(compiled.expect("cc starts").success());
}
