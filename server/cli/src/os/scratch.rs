//! A temporary directory and free ports for the local servers of `demo` and `bench`.

use std::path::{Path, PathBuf};

use raftlock_testing::wires::FreePorts;

use crate::output::failure::Failure;

/// A temporary directory that only this process uses, and only this user can read. Deleted
/// when dropped.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Creates the directory in `parent`.
    pub fn within(parent: &Path, name: &str) -> Result<ScratchDir, Failure> {
        let directory = parent.join(format!("raftlock-{name}-{}", std::process::id()));
        #[cfg_attr(not(unix), expect(unused_mut))]
        let mut private = std::fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut private, 0o700);
        match private.create(&directory) {
            Ok(()) => Ok(ScratchDir(directory)),
            Err(error) => Err(Failure::Other(format!(
                "cannot create directory {}: {error}",
                directory.display()
            ))),
        }
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // Errors are ignored, because the files are small and temporary.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Reserves free ports. Servers must know each other's addresses before they listen, and need the
/// same ports after a restart.
pub fn free_ports(count: usize) -> Result<FreePorts, Failure> {
    FreePorts::find(count)
        .map_err(|error| Failure::Other(format!("cannot find free ports: {error}")))
}
