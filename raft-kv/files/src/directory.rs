//! The files of the store in a data directory: opens and checks them.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::{Incarnation, LogId};
use raft_kv_store::ItemIds;
use raft_kv_store::backup::read_leaving_values;
use raft_log::{Failure, Files, SnapshotReader};
use raft_node_disk::verify::{IntactLog, StorageFindings};
use raft_node_disk::{Lane, MissingParts, Progress, StorageFiles};
use raft_node_machine::wire::SnapshotFile;
use raft_node_protocol::FileKind;
use raft_node_replica::FoundDamage;
use tracing::warn;

use crate::data::{DataConfig, DataFiles, MissingItems, SnapshotForm};
use crate::history::{Archive, HistoryResult, HistoryTask};
use crate::verify::{self, absent_data_file, found_damage};
use crate::{HoldsStore, StoreJob, StoreResult, StoreStorage, StoreWorker};

impl<M: HoldsStore> StorageFiles for StoreStorage<M> {
    type FileConfig = DataConfig;
    type Open<F: Files> = DataFiles<F>;
    type Worker<F: Files> = StoreWorker<F>;
    type PartList = ItemIds;
    type Expected = Archive;

    const WRITE_NAME: &'static str = "history";
    const READ_NAME: &'static str = "value-load";

    /// Only opens the data files. The keeper lists the history files when it knows the cluster.
    fn open<F: Files>(
        files: F,
        dir: &Path,
        incarnation: Incarnation,
        config: DataConfig,
    ) -> Result<DataFiles<F>, Failure> {
        let failed = |source| failure("open the data files", dir, source);
        let mut data = DataFiles::open(files, dir, incarnation).map_err(failed)?;
        data.recover().map_err(failed)?;
        data.config = config;
        Ok(data)
    }

    fn attach<F: Files>(&mut self, data: &DataFiles<F>) {
        self.set_catalog(data.catalog.clone());
    }

    fn find_damage<F: Files>(data: &DataFiles<F>) {
        data.verify(|_| true);
    }

    fn mark_damaged<F: Files>(data: &DataFiles<F>) -> Result<(), Failure> {
        let failed = |source| failure("mark a damaged data file", &data.dir, source);
        data.mark_damaged().map_err(failed)
    }

    fn decode_parts(list: Bytes) -> io::Result<ItemIds> {
        Ok(ItemIds::decode(list)?)
    }

    fn prepare_restore<F: Files>(
        data: &DataFiles<F>,
        file: SnapshotFile,
        ids: Option<ItemIds>,
        machine: &mut M,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<()> {
        let form = match ids {
            Some(_) => SnapshotForm::Checkpoint,
            None => SnapshotForm::Whole,
        };
        data.catalog.note_snapshot(file.last.index, form);

        if let Some(ids) = ids {
            machine
                .store_mut()
                .supply_items(data.load(&ids, is_cancelled)?);
        }
        Ok(())
    }

    fn missing_parts(error: &io::Error) -> Option<MissingParts> {
        Some(MissingParts {
            why: MissingItems::in_error(error)?.to_string(),
            absent_file: absent_data_file(error),
        })
    }

    fn prepare_restored_state<F: Files>(
        data: &DataFiles<F>,
        reader: SnapshotReader<F>,
        other: SnapshotReader<F>,
        machine: &mut M,
    ) -> Box<dyn Read> {
        // The first snapshot copies these values to data files, before the file is removed.
        let (values, reader) = read_leaving_values(reader, other, data.config.value_memory);
        machine.store_mut().leave_values_in(values);
        Box::new(reader)
    }

    fn lane(job: &StoreJob) -> Lane {
        match job {
            StoreJob::RemoveRetired { .. } => Lane::Take,
            StoreJob::LoadValues { .. } | StoreJob::GiveUpValues { .. } => Lane::StorageRead,
            StoreJob::RemoveStaged | StoreJob::History(HistoryTask::Free(_)) => Lane::Receive,
            StoreJob::History(_) => Lane::StorageWrite,
        }
    }

    fn holds_requests(&self, lane: Lane, machine: &M) -> bool {
        match lane {
            Lane::Take => self.apply_waits_for_checkpoint(),
            Lane::StorageWrite => self.waits_for_history(machine.store()),
            Lane::Send | Lane::Receive | Lane::StorageRead => false,
        }
    }

    fn outcome(result: &StoreResult) -> Option<Result<(), String>> {
        let StoreResult::History(result) = result else {
            return None;
        };
        match result {
            HistoryResult::Opened(Ok(_))
            | HistoryResult::Written(Ok(_))
            | HistoryResult::Compacted(Ok(_))
            | HistoryResult::Received(Ok(Some(_))) => Some(Ok(())),
            HistoryResult::Opened(Err(error))
            | HistoryResult::Written(Err(error))
            | HistoryResult::Compacted(Err(error))
            | HistoryResult::Received(Err(error)) => {
                Some(Err(format!("cannot save the history: {error}")))
            }
            HistoryResult::Received(Ok(None)) | HistoryResult::Removed => None,
        }
    }

    fn may_replace_file(result: &StoreResult) -> bool {
        matches!(result, StoreResult::History(_))
    }

    fn log_not_taken(last: LogId, cause: &StoreResult) {
        if let StoreResult::LacksValues(lost) = cause {
            warn!(%last, values = lost.items.len(), "a snapshot needs damaged values; asking the other nodes for them: {lost}");
        }
    }

    fn knows_its_files(&self) -> bool {
        self.history().listed_files().is_some()
    }

    fn expected(&self) -> Archive {
        self.archive().clone()
    }

    fn check_names<F: Files>(data: &DataFiles<F>, archive: &Archive) {
        data.check_names();
        archive.check_names(&data.files);
    }

    fn check_files<F: Files>(data: &DataFiles<F>, archive: &Archive, progress: &mut dyn Progress) {
        data.check(progress);
        archive.check_files(&data.files, progress);
    }

    fn damaged_files(&self) -> Vec<FoundDamage> {
        let data = self.catalog().damaged_files();
        let history = self.history().damaged_files().unwrap_or_default();
        found_damage(FileKind::Data, data)
            .chain(found_damage(FileKind::History, history))
            .collect()
    }

    fn is_repaired(&self, found: &FoundDamage) -> bool {
        match found.kind {
            FileKind::Data => !self.catalog().has_file(&found.name),
            // The new file may have the name of the damaged one.
            FileKind::History => {
                let is_found = |(path, _): &(PathBuf, String)| path.ends_with(&found.name);
                let damaged = self.history().damaged_files();
                damaged.is_some_and(|damaged| !damaged.iter().any(is_found))
            }
            _ => false,
        }
    }

    fn file_problem(&self) -> Option<String> {
        self.history().missing_changes()
    }

    fn verify(dir: &Path, names: &[String], log: Option<&IntactLog<ItemIds>>) -> StorageFindings {
        verify::verify(dir, names, log)
    }
}

fn failure(operation: &'static str, dir: &Path, source: io::Error) -> Failure {
    Failure {
        operation,
        file: dir.to_path_buf(),
        source,
    }
}
