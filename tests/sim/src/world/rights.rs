//! The rights file that all nodes of some runs read. It limits how fast clients may ask for new locks. Its lists change while the nodes run.

use std::path::PathBuf;

use tempfile::TempDir;

use super::plan::Plan;

/// The file, and what is always in it.
pub(crate) struct RightsFolder {
    folder: TempDir,
    rate: u32,
    locks: usize,
}

impl RightsFolder {
    /// `None`: the run has no rights file.
    pub(crate) fn of(plan: &Plan) -> Option<RightsFolder> {
        let folder = tempfile::tempdir().expect("a folder for the rights file");
        let rights = RightsFolder { folder, rate: plan.rate?, locks: plan.locks };
        rights.write(None);
        Some(rights)
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.folder.path().join("rights.toml")
    }

    /// All clients may do everything, but nobody may take the lock with the number `without`.
    pub(crate) fn write(&self, without: Option<usize>) {
        let locks = (0..self.locks).filter(|at| Some(*at) != without).map(|at| format!("lock-{at}"));
        let locks: Vec<String> = locks.chain(["shared", "permits", "own-*"].map(str::to_owned)).collect();
        let rate = self.rate;
        let text = format!("[anonymous]\nlock = {locks:?}\nforce = [\"*\"]\noperate = true\nrate = {rate}\n");
        std::fs::write(self.file(), text).expect("the rights file can be written");
    }
}
