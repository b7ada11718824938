//! Fault injection with external tools: strace makes a process's system calls fail or stall, and
//! libfaketime changes its clocks. `tests/faults/install` installs both.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::servers::{signal_process, within};

/// The timeout for strace to attach to a process.
const ATTACH_LIMIT: Duration = Duration::from_secs(5);

/// A fault to inject into fsync calls. SQLite may use either `fsync` or `fdatasync`, so both
/// are affected.
#[derive(Clone, Debug)]
pub(crate) enum SyncFault {
    /// The next call fails.
    FailsOnce,
    /// All calls fail.
    Fails,
    /// Each call takes longer.
    Lasts(Duration),
    /// The next call takes longer.
    LastsOnce(Duration),
}

impl SyncFault {
    fn injection(&self) -> String {
        let calls = "inject=fsync,fdatasync";
        match self {
            SyncFault::FailsOnce => format!("{calls}:error=EIO:when=1"),
            SyncFault::Fails => format!("{calls}:error=EIO"),
            SyncFault::Lasts(time) => format!("{calls}:delay_exit={}", time.as_micros()),
            SyncFault::LastsOnce(time) => format!("{calls}:delay_exit={}:when=1", time.as_micros()),
        }
    }
}

/// An strace process that injects a fault. Dropping this value ends the fault.
pub(crate) struct Traced {
    child: Child,
    log: PathBuf,
}

impl Traced {
    /// Starts strace, and waits until it is attached to the process.
    pub(crate) async fn begin(pid: u32, fault: &SyncFault, dir: &Path) -> anyhow::Result<Traced> {
        let log =
            tempfile::Builder::new().prefix("strace-").tempfile_in(dir)?.into_temp_path().keep()?;
        let mut strace = Command::new("strace");
        strace.args(["-f", "-e", "trace=fsync,fdatasync", "-e", &fault.injection()]);
        strace.args(["-p", &pid.to_string(), "-o"]).arg(&log).stdin(Stdio::null());
        let child = strace.stdout(Stdio::null()).stderr(Stdio::null()).spawn().context("strace")?;
        let traced = Traced { child, log };
        // The fault can make the process exit before the first poll, so an injected fault also
        // counts as attached.
        let attached =
            within(ATTACH_LIMIT, async || (is_traced(pid) || traced.hits() > 0).then_some(()))
                .await;
        attached.with_context(|| {
            format!("strace has not attached to process {pid} after {ATTACH_LIMIT:?}")
        })?;
        Ok(traced)
    }

    /// The number of calls that strace has failed or delayed.
    pub(crate) fn hits(&self) -> u64 {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        log.lines().filter(|line| line.contains("INJECTED") || line.contains("DELAYED")).count()
            as u64
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        // After SIGTERM strace detaches, and the process continues.
        let _ = signal_process(self.child.id(), Signal::TERM);
        let _ = self.child.wait();
    }
}

/// Whether all threads of a process are traced.
fn is_traced(pid: u32) -> bool {
    let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return false };
    let traced = |task: &Path| {
        let status = std::fs::read_to_string(task.join("status")).unwrap_or_default();
        status
            .lines()
            .any(|line| line.strip_prefix("TracerPid:").is_some_and(|pid| pid.trim() != "0"))
    };
    tasks.flatten().all(|task| traced(&task.path()))
}

/// Changes the clocks of one process.
pub(crate) struct FakeTime {
    library: PathBuf,
    offset: PathBuf,
}

impl FakeTime {
    /// Locates libfaketime, and creates `{name}.offset` in `dir` to hold the wall clock's offset.
    pub(crate) fn new(dir: &Path, name: &str) -> anyhow::Result<FakeTime> {
        let libraries = std::fs::read_dir("/usr/lib")?.flatten();
        let mut libraries = libraries.map(|dir| dir.path().join("faketime/libfaketime.so.1"));
        let library = libraries
            .find(|path| path.exists())
            .context("libfaketime: tests/faults/install installs it")?;
        let offset = dir.join(format!("{name}.offset"));
        std::fs::write(&offset, "+0")?;
        Ok(FakeTime { library, offset })
    }

    /// The environment variables that put a process's wall clock, but no other clock, under the
    /// control of [`jump`](Self::jump).
    pub(crate) fn wall(&self) -> [(&'static str, String); 4] {
        [
            ("LD_PRELOAD", self.library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", self.offset.display().to_string()),
            ("FAKETIME_NO_CACHE", "1".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ]
    }

    /// The environment variables that give all clocks of the process this rate.
    pub(crate) fn rate(&self, rate: f64) -> [(&'static str, String); 2] {
        [("LD_PRELOAD", self.library.display().to_string()), ("FAKETIME", format!("+0 x{rate}"))]
    }

    /// Sets the offset of the wall clock, such as `+10y`.
    pub(crate) fn jump(&self, offset: &str) -> anyhow::Result<()> {
        Ok(std::fs::write(&self.offset, offset)?)
    }
}

/// A preloaded library that simulates *slewing*: a time daemon such as chrony corrects a clock by
/// changing its rate.
pub(crate) struct Slewed(PathBuf);

impl Slewed {
    /// The library's file name, without its extension.
    pub(crate) const NAME: &str = "libslewed";

    /// Compiles the library into `dir`.
    pub(crate) fn build(dir: &Path) -> anyhow::Result<Slewed> {
        let (source, library) = (dir.join("slewed.c"), dir.join(format!("{}.so", Self::NAME)));
        std::fs::write(&source, include_str!("slewed.c"))?;
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(source)
            .status();
        ensure!(compiled.context("cc")?.success(), "slewed.c does not compile");
        Ok(Slewed(library))
    }

    /// The environment variables that give the slewed clocks of a process this rate.
    pub(crate) fn rate(&self, rate: f64) -> [(&'static str, String); 2] {
        [("LD_PRELOAD", self.0.display().to_string()), ("SLEWED_RATE", rate.to_string())]
    }
}

/// Fails unless `ip`, `strace` and `unshare` are installed.
pub(crate) fn probe() -> anyhow::Result<()> {
    for (program, option) in [("ip", "-V"), ("strace", "-V"), ("unshare", "-V")] {
        let found =
            Command::new(program).arg(option).stdout(Stdio::null()).stderr(Stdio::null()).status();
        let is_there = found.is_ok_and(|status| status.success());
        ensure!(is_there, "{program} is missing: tests/faults/install installs it");
    }
    Ok(())
}
