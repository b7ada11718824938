//! Shifts the wall clock of a command and its children, by preloading `shifted_clock.c`.

#![cfg(target_os = "linux")]

use std::path::{Path, PathBuf};
use std::process::Command;

use jiff::Timestamp;

use crate::support::slow_fsync::compile_library;

pub struct ShiftedClock {
    library: PathBuf,
    seconds_ahead: i64,
}

impl ShiftedClock {
    /// A clock that shows `time` now, and keeps running. Its library goes into `dir`.
    pub fn set_to(time: Timestamp, dir: &Path) -> ShiftedClock {
        let library = dir.join("shifted_clock.so");
        compile_library(include_str!("shifted_clock.c"), &library);
        ShiftedClock { library, seconds_ahead: time.as_second() - Timestamp::now().as_second() }
    }

    pub fn apply(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library).env("CLOCK_AHEAD", self.seconds_ahead.to_string());
    }
}
