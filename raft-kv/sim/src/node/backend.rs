//! `SimBackend`: the access to a node's backend that faults and checks need. The key-value store
//! has history files and data files. A database has its own directory. Other state machines have
//! only their snapshot.

use raft_core::Index;
use raft_kv_files::data::{Catalog, DataFiles};
use raft_kv_files::history::HistoryKeeper;
use raft_kv_files::{HoldsStore, StoreBackend, StoreFiles, StoreJob, StoreResult};
use raft_kv_state::Store;
use raft_log_sim::SimDisk;
use raft_node_database::{DatabaseBackend, DatabaseFiles, Job, JobResult};
use raft_node_disk::{BackendFiles, MemoryFiles};
use raft_node_machine::StateMachine;
use raft_node_replica::{Backend, MemoryBackend};

use super::recording_machine::{AppliedEntry, RecordingMachine};

/// The open files of a backend, on a simulated disk.
pub(crate) type OpenFiles<B> = <B as SimBackend>::Files;

/// A backend that the simulator can look into. The defaults are for one without files.
pub(crate) trait SimBackend: Backend {
    type Files: BackendFiles<SimDisk, Backend = Self>;

    /// Returns the entries that the node loop has applied since the last call.
    fn take_newly_applied(&mut self) -> Vec<AppliedEntry>;

    /// Returns the hash of a state that was read from a snapshot, if the snapshot contains it.
    fn hash_of(state: &Self::State) -> Option<u64>;

    /// Whether this job replaces the files of a database.
    fn installs_database(_: &Self::Job) -> bool {
        false
    }

    /// Whether this result says that a job has replaced the files of a database.
    fn has_installed_database(_: &Self::JobResult) -> bool {
        false
    }

    fn key_value_store(&self) -> Option<&Store> {
        None
    }

    fn history_keeper(&self) -> Option<&HistoryKeeper> {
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

impl<M: StateMachine> SimBackend for MemoryBackend<RecordingMachine<M>> {
    type Files = MemoryFiles<RecordingMachine<M>>;

    fn take_newly_applied(&mut self) -> Vec<AppliedEntry> {
        self.machine.take_newly_applied()
    }

    fn hash_of(state: &RecordingMachine<M>) -> Option<u64> {
        Some(state.current_hash())
    }
}

impl SimBackend for DatabaseBackend {
    type Files = DatabaseFiles<SimDisk>;

    /// Returns nothing, because another thread applies the entries.
    fn take_newly_applied(&mut self) -> Vec<AppliedEntry> {
        Vec::new()
    }

    fn hash_of(_: &Index) -> Option<u64> {
        None
    }

    fn installs_database(job: &Job) -> bool {
        job.installs_database()
    }

    fn has_installed_database(result: &JobResult) -> bool {
        result.has_installed_database()
    }
}

impl<M: HoldsStore> SimBackend for StoreBackend<RecordingMachine<M>> {
    type Files = StoreFiles<SimDisk, RecordingMachine<M>>;

    fn take_newly_applied(&mut self) -> Vec<AppliedEntry> {
        self.machine.take_newly_applied()
    }

    fn hash_of(state: &RecordingMachine<M>) -> Option<u64> {
        Some(state.current_hash())
    }

    fn key_value_store(&self) -> Option<&Store> {
        Some(self.store())
    }

    fn history_keeper(&self) -> Option<&HistoryKeeper> {
        Some(self.history())
    }

    fn data_catalog(&self) -> Option<&Catalog> {
        Some(self.catalog())
    }

    fn data_files(files: &Self::Files) -> Option<&DataFiles<SimDisk>> {
        Some(&files.data)
    }

    fn store_job(job: &StoreJob) -> Option<&StoreJob> {
        Some(job)
    }

    fn store_result(result: &StoreResult) -> Option<&StoreResult> {
        Some(result)
    }
}
