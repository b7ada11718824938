//! The ACL file that the servers share in some simulated runs. It limits the rate of new locks, and
//! a fault rewrites it during the run to withdraw a permission.

use std::path::PathBuf;

use tempfile::TempDir;

use super::plan::Plan;

/// An ACL file in a temporary directory, and the settings that stay the same when it is rewritten.
pub(crate) struct TempAclFile {
    directory: TempDir,
    rate: u32,
    locks: usize,
}

impl TempAclFile {
    /// Creates the file. Returns `None` if this run uses no ACL file.
    pub(crate) fn of(plan: &Plan) -> Option<TempAclFile> {
        let directory = tempfile::tempdir().expect("a directory for the ACL file");
        let acl = TempAclFile { directory, rate: plan.rate?, locks: plan.locks };
        acl.write(None);
        Some(acl)
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.directory.path().join("acl.toml")
    }

    /// Rewrites the file. It allows everything that the clients do, except acquiring the lock with
    /// the index `without`.
    pub(crate) fn write(&self, without: Option<usize>) {
        let locks =
            (0..self.locks).filter(|at| Some(*at) != without).map(|at| format!("lock-{at}"));
        let locks: Vec<String> =
            locks.chain(["shared", "permits", "own-*"].map(str::to_owned)).collect();
        let rate = self.rate;
        let text = format!(
            "[anonymous]\nlock = {locks:?}\nforce = [\"*\"]\noperate = true\nrate = {rate}\n"
        );
        std::fs::write(self.file(), text).expect("the ACL file can be written");
    }
}
