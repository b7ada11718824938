//! The lock mode of `run` and `elect`, as set by `--shared` and `--permits`.
//!
//! Unlike `lock` and `hold`, these commands ignore RAFTLOCK_SHARED and RAFTLOCK_PERMITS. They
//! always have, so a host may set one of these variables just for `raftlock lock`. If a new release
//! honored it, an exclusive job could suddenly run on several hosts at the same time.

use raftlock::Mode;

use crate::args::values;
use crate::output::print;

/// How many commands may hold the lock at the same time.
#[derive(Debug, clap::Args)]
pub struct PermitsArgs {
    /// Use the lock as a semaphore: acquire N of its CAPACITY permits. With 1/3, at most three
    /// commands run at a time.
    #[arg(long, value_name = "N/CAPACITY", value_parser = values::permits)]
    permits: Option<(u32, u32)>,
}

impl PermitsArgs {
    pub fn mode(&self) -> Mode {
        self.permits
            .map_or(Mode::Exclusive, |(permits, capacity)| Mode::Permits { permits, capacity })
    }
}

/// Warns if RAFTLOCK_SHARED or RAFTLOCK_PERMITS is set although the lock will be acquired
/// exclusively.
pub fn warn_of_ignored_variables(mode: Mode) {
    if mode != Mode::Exclusive {
        return;
    }

    let is_set = |name: &&str| {
        std::env::var(name).is_ok_and(|value| !["", "0", "false", "no"].contains(&&*value))
    };
    let ignored = ["RAFTLOCK_SHARED", "RAFTLOCK_PERMITS"].into_iter().filter(is_set);
    for variable in ignored {
        print::aside(format_args!(
            "raftlock: {variable} applies only to `lock` and `hold`; this command acquires the lock exclusively"
        ));
    }
}
