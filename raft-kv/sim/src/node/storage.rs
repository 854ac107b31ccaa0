//! What a state machine keeps beside its snapshot. The key-value store has history files and data
//! files, which faults and checks look into. A database has its own directory. Other
//! state machines have nothing.

use raft_kv_files::data::{Catalog, DataFiles};
use raft_kv_files::history::Keeper;
use raft_kv_files::{HoldsStore, StoreJob, StoreResult, StoreStorage};
use raft_log_sim::SimDisk;
use raft_node_database::{DatabaseStorage, Job};
use raft_node_disk::StorageFiles;
use raft_node_machine::Hosted;
use raft_node_replica::InMemory;

/// The open files of a storage, on a simulated disk.
pub(crate) type OpenFiles<S> = <S as StorageFiles>::Open<SimDisk>;

/// A storage that the simulator can look into. The defaults are for one without files.
pub(crate) trait SimStorage: StorageFiles {
    /// Whether this job replaces the files of a database.
    fn installs_database(_: &Self::Job) -> bool {
        false
    }

    fn history_keeper(&self) -> Option<&Keeper> {
        None
    }

    fn data_catalog(&self) -> Option<&Catalog> {
        None
    }

    fn data_files(_: &OpenFiles<Self>) -> Option<&DataFiles<SimDisk>> {
        None
    }

    fn store_job(_: &Self::Job) -> Option<&StoreJob> {
        None
    }

    fn store_result(_: &Self::JobResult) -> Option<&StoreResult> {
        None
    }
}

impl<M: Hosted> SimStorage for InMemory<M> {}

impl SimStorage for DatabaseStorage {
    fn installs_database(job: &Job) -> bool {
        format!("{job:?}") == "Install"
    }
}

impl<M: HoldsStore> SimStorage for StoreStorage<M> {
    fn history_keeper(&self) -> Option<&Keeper> {
        Some(self.history())
    }

    fn data_catalog(&self) -> Option<&Catalog> {
        Some(self.catalog())
    }

    fn data_files(files: &DataFiles<SimDisk>) -> Option<&DataFiles<SimDisk>> {
        Some(files)
    }

    fn store_job(job: &StoreJob) -> Option<&StoreJob> {
        Some(job)
    }

    fn store_result(result: &StoreResult) -> Option<&StoreResult> {
        Some(result)
    }
}
