//! The files of the store in a data directory: opens, loads and scrubs them.

use std::io;
use std::marker::PhantomData;
use std::path::Path;

use raft_core::Incarnation;
use raft_kv_state::backup::reader_leaving_values_on_disk;
use raft_kv_state::{ItemIds, Store};
use raft_log::{Failure, Files, OpenError};
use raft_node_disk::{
    BackendFiles, DirectoryError, LoadError, MissingParts, ScrubDepth, StateReader, StateSource,
};
use raft_node_machine::Sessions;
use raft_node_protocol::StateKind;
use raft_node_replica::RecoveredDisk;

use crate::data::{DataFiles, MissingItems, SnapshotForm};
use crate::history::Archive;
use crate::verify::missing_data_file;
use crate::{HoldsStore, StoreBackend, StoreWorker};

const MARK_CORRUPT_OPERATION: &str = "mark a corrupt data file";

/// The data files and history files of a [`StoreBackend`] whose state machine is `M`.
pub struct StoreFiles<F, M = Sessions<Store>> {
    pub data: DataFiles<F>,
    state: PhantomData<fn() -> M>,
}

impl<F, M> From<DataFiles<F>> for StoreFiles<F, M> {
    fn from(data: DataFiles<F>) -> Self {
        Self {
            data,
            state: PhantomData,
        }
    }
}

impl<F: Files, M> Clone for StoreFiles<F, M> {
    fn clone(&self) -> Self {
        self.data.clone().into()
    }
}

impl<F: Files, M: HoldsStore> BackendFiles<F> for StoreFiles<F, M> {
    type Backend = StoreBackend<M>;
    type Worker = StoreWorker<F>;

    const KIND: StateKind = StateKind::Store;

    /// Opens only the data files. The [`HistoryKeeper`](crate::history::HistoryKeeper) lists the
    /// history files later, when it knows the cluster id.
    fn open(
        files: F,
        dir: &Path,
        incarnation: Incarnation,
        backend: &StoreBackend<M>,
    ) -> Result<Self, Failure> {
        let failed = |source| Failure::new("open the data files", dir, source);
        let mut data = DataFiles::open(files, dir, incarnation).map_err(failed)?;
        data.recover().map_err(failed)?;
        data.config = backend.data_config;
        Ok(data.into())
    }

    fn load(&self, from: StateReader<'_, F>, machine: &mut M) -> Result<(), LoadError> {
        let StateReader { last, content, .. } = from;
        let data = &self.data;

        match from.source {
            StateSource::Snapshot { parts: None } => {
                data.catalog
                    .record_snapshot(last.index, SnapshotForm::Whole);
                machine.restore(last, content)?;
            }
            StateSource::Snapshot { parts: Some(list) } => {
                data.catalog
                    .record_snapshot(last.index, SnapshotForm::Checkpoint);
                let ids = ItemIds::decode(list).map_err(io::Error::from);
                match ids.and_then(|ids| data.load(&ids, from.is_cancelled)) {
                    Ok(items) => machine.store_mut().supply_items(items),
                    Err(error) => {
                        // Report an unsupported format rather than corruption if a newer release
                        // wrote the snapshot. Its items may be in files that this release does not
                        // know, and a repair would discard an intact snapshot.
                        return Err(match machine.empty().restore(last, content) {
                            Err(newer) if newer.kind() == io::ErrorKind::Unsupported => {
                                newer.into()
                            }
                            _ => on_load_error(data, error),
                        });
                    }
                }
                machine.restore(last, content)?;
            }
            StateSource::Backup { file, offset } => {
                // Leave large values in the backup file. The first snapshot copies them to data
                // files, before the backup file is removed.
                let (values, mut content) =
                    reader_leaving_values_on_disk(content, offset, *file, data.config.value_memory);
                machine.store_mut().leave_values_in_file(values);
                machine.restore(last, &mut content)?;
            }
        }
        Ok(())
    }

    fn attach(
        &self,
        backend: &mut StoreBackend<M>,
        log: Option<&RecoveredDisk>,
    ) -> Result<(), DirectoryError> {
        let data = &self.data;
        // Verify all data files of a node that will receive a snapshot, so that it knows which
        // items it can still read.
        if log.is_some_and(|log| log.snapshot.is_none() && log.hard_state.claim.is_some()) {
            data.verify(|_| true);
            data.write_corruption_markers()
                .map_err(|source| DirectoryError::Open {
                    dir: data.dir.clone(),
                    source: OpenError::Io(Failure::new(MARK_CORRUPT_OPERATION, &data.dir, source)),
                })?;
        }

        backend.set_catalog(data.catalog.clone());
        Ok(())
    }

    fn scrub(&self, archive: &Archive, depth: ScrubDepth<'_>) {
        match depth {
            ScrubDepth::Existence => {
                self.data.check_files_exist();
                archive.check_files_exist(&self.data.files);
            }
            ScrubDepth::Content(progress) => {
                self.data.scrub(progress);
                archive.scrub(&self.data.files, progress);
            }
        }
    }

    fn worker(&self) -> StoreWorker<F> {
        StoreWorker::new(self.data.clone())
    }
}

/// Converts an error from loading a checkpoint. If items are missing, marks the corrupt data files,
/// because the node must not rely on them after the repair that follows. Other failures mark
/// nothing, so that the next start still uses the files.
fn on_load_error<F: Files>(data: &DataFiles<F>, error: io::Error) -> LoadError {
    let Some(missing) = MissingItems::from_io_error(&error) else {
        return error.into();
    };
    if let Err(source) = data.write_corruption_markers() {
        return LoadError::Write(Failure::new(MARK_CORRUPT_OPERATION, &data.dir, source));
    }

    LoadError::MissingParts(Box::new(MissingParts {
        why: missing.to_string(),
        absent_file: missing_data_file(&error),
    }))
}
