//! What a state machine keeps beside its snapshot. The key-value store has history files and data
//! files, which faults and checks look into. Other state machines have nothing.

use raft_kv_files::data::{Catalog, DataConfig, DataFiles};
use raft_kv_files::history::Keeper;
use raft_kv_files::{HoldsStore, StoreJob, StoreResult, StoreStorage};
use raft_log_sim::SimDisk;
use raft_node_disk::StorageFiles;
use raft_node_machine::Hosted;
use raft_node_replica::InMemory;

use crate::setup::Tuning;

/// The open files of a storage, on a simulated disk.
pub(crate) type OpenFiles<S> = <S as StorageFiles>::Open<SimDisk>;

/// A storage that the simulator can create and look into. The defaults are for one without files.
pub(crate) trait SimStorage: StorageFiles {
    fn with_tuning(tuning: &Tuning) -> Self;

    fn file_config(tuning: &Tuning) -> Self::FileConfig;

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

impl<M: Hosted> SimStorage for InMemory<M> {
    fn with_tuning(_: &Tuning) -> Self {
        Self::default()
    }

    fn file_config(_: &Tuning) {}
}

impl<M: HoldsStore> SimStorage for StoreStorage<M> {
    fn with_tuning(tuning: &Tuning) -> Self {
        Self::new(tuning.history, tuning.data)
    }

    fn file_config(tuning: &Tuning) -> DataConfig {
        tuning.data
    }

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
