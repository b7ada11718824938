//! Runs openraft's storage test suite against the real SQLite store.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};

use super::Machine;
use crate::raft::Types;
use crate::raft::storage::log::LogStore;
use crate::store::{Store, StoreOptions};

struct RealStore;

impl StoreBuilder<Types, LogStore, Machine, tempfile::TempDir> for RealStore {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine), StorageError<Types>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = StoreOptions { allow_volatile: true, ..StoreOptions::new(dir.path()) };
        let store = Store::open(options).expect("a fresh store opens");
        let machine = Machine::new(
            store.clone(),
            Default::default(),
            crate::observers::history::in_memory(),
            None,
            lock_table::RULES_SERVED,
        );
        Ok((dir, LogStore(store, Default::default(), Default::default()), machine))
    }
}

/// The suite sleeps after each purge, for stores that purge in the background. With paused time
/// these sleeps end immediately, so our purge must have taken effect when it returns.
#[tokio::test(start_paused = true)]
async fn openrafts_suite_passes_on_the_real_store() {
    Suite::test_all(RealStore).await.expect("the suite passes");
}
