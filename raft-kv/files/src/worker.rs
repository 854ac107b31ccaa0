//! The work on the files of the store that waits for the disk. Threads of the node run it.

use std::io;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::Revision;
use raft_kv_store::{Item, ItemIds, Store};
use raft_log::{Files, FinishedSnapshot, Snapshots};
use raft_node_disk::snapshot::write_draft;
use raft_node_disk::{PartReceiver, StorageWorker, TakeError};
use raft_node_machine::wire::SnapshotHead;
use raft_node_replica::fetch::{Block, pack};
use raft_node_replica::wire::{BlockId, FetchRequest};
use raft_node_replica::{Garbage, WorkerResult};

use crate::data::{DataFiles, HeldFiles, ItemReader, ItemReceiver, LostValues, SnapshotForm};
use crate::history::{Archive, ChangeReader, HistoryResult, HistoryTask, HistoryWorker};
use crate::objects::{block_item, item_block};
use crate::{HoldsStore, StoreImage, StoreStorage, trailer};

/// Work on the files of the store.
#[derive(Debug)]
pub enum StoreJob {
    History(HistoryTask),
    /// Remove the data files that only earlier snapshots need.
    RemoveRetired {
        /// The last entry of the snapshot that the log refers to.
        recorded: Index,
    },
    /// Load the evicted values that the next command reads.
    LoadValues {
        /// Their items.
        items: Vec<Item>,
    },
    /// Mark the damaged data files, so that the next start does not use the snapshot, and stop.
    GiveUpValues {
        /// The damage, in words.
        why: String,
    },
    /// Remove the items that incomplete transfers have left.
    RemoveStaged,
}

/// The result of a job.
#[derive(Debug)]
pub enum StoreResult {
    History(HistoryResult),
    /// The values for a command are in memory, or cannot be read.
    ValuesLoaded(Result<(), LostValues>),
    /// A snapshot was not taken, because evicted values cannot be read.
    LacksValues(LostValues),
}

/// An object to read for a request, with what a thread needs for that.
#[derive(Debug)]
pub enum StoreObjectToRead {
    /// With a copy of the store, items in memory count too.
    Items { store: Option<Box<Store>> },
    History {
        archive: Archive,
        compacted: Revision,
    },
}

/// Runs the jobs of one thread.
pub struct StoreWorker<F: Files> {
    data: DataFiles<F>,
    history: HistoryWorker<F>,
}

impl<M: HoldsStore, F: Files> StorageWorker<StoreStorage<M>, F> for StoreWorker<F> {
    type Held = HeldFiles;

    fn new(data: DataFiles<F>) -> Self {
        Self {
            history: HistoryWorker::new(data.files.clone(), &data.dir),
            data,
        }
    }

    fn run(
        &mut self,
        job: StoreJob,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<StoreStorage<M>>> {
        match job {
            StoreJob::History(task) => {
                let result = self.history.run(task, is_cancelled)?;
                Some(WorkerResult::Storage(StoreResult::History(result)))
            }
            StoreJob::RemoveRetired { recorded } => {
                self.data.remove_retired(recorded);
                None
            }
            StoreJob::LoadValues { items } => {
                let loaded = items.iter().try_for_each(Item::load_value);
                // Loading stops at the first failure. The result names the other unreadable values
                // too, so that one repair fetches them together.
                let loaded = loaded.map_err(|error| self.data.lost_values(&items, &error));
                Some(WorkerResult::Storage(StoreResult::ValuesLoaded(loaded)))
            }
            StoreJob::GiveUpValues { why } => Some(WorkerResult::PartsLost(why)),
            StoreJob::RemoveStaged => {
                self.data.remove_staged();
                None
            }
        }
    }

    fn take(
        &self,
        snapshots: &Snapshots<F>,
        head: &SnapshotHead,
        image: StoreImage,
        garbage: Garbage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeError<StoreResult>> {
        let taken = take_snapshot(snapshots, &self.data, head, image, garbage, is_cancelled);
        // Lost values get their own result, because the node can fetch them from other nodes.
        taken.map_err(|error| match error.downcast::<LostValues>() {
            Ok(lost) => TakeError::Storage(StoreResult::LacksValues(lost)),
            Err(error) => TakeError::Io(error),
        })
    }

    fn hold(&self) -> HeldFiles {
        self.data.catalog.hold()
    }

    fn read<'a>(
        &self,
        request: &FetchRequest,
        object: StoreObjectToRead,
        held: impl Iterator<Item = &'a HeldFiles>,
    ) -> Bytes {
        match object {
            StoreObjectToRead::Items { store } => {
                let ids = request.blocks.iter().copied().map(block_item);
                let mut items = ItemReader::new(&self.data.catalog, held, store.as_deref(), ids);
                pack(request, |block, out| items.read(block_item(block), out))
            }
            StoreObjectToRead::History { archive, compacted } => {
                let mut changes = ChangeReader::new(&archive, compacted);
                pack(request, |block, out| changes.read(block, out))
            }
        }
    }

    fn receive(
        &self,
        ids: &ItemIds,
        store: Option<&Box<Store>>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<(Box<dyn PartReceiver>, Vec<BlockId>)> {
        let data = self.data.clone();
        let store = store.map(Box::as_ref);
        let (items, missing) = ItemReceiver::begin(ids, &data, store, is_cancelled)?;

        let missing = missing.into_iter().map(item_block).collect();
        Ok((Box::new(Transfer { items, data }), missing))
    }
}

/// Writes a checkpoint, or a snapshot with all keys if the store is small.
pub fn take_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    data: &DataFiles<F>,
    head: &SnapshotHead,
    image: StoreImage,
    garbage: Garbage,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<FinishedSnapshot> {
    let last = head.snapshot.last;
    let required = data.catalog.required_form(last.index);
    let plan = data.plan(image.store(), garbage, required)?;
    let form = required.unwrap_or(match plan {
        Some(_) => SnapshotForm::Checkpoint,
        None => SnapshotForm::Whole,
    });

    // On a disk that is nearly full, the checkpoint must get its space before copies of items do.
    let checkpoint = plan.as_ref().filter(|_| form == SnapshotForm::Checkpoint);
    let draft = write_draft(snapshots, last, is_cancelled, |out| {
        // This drops the image. The store must copy what it changes as long as that exists.
        trailer::write_payload(out, head, checkpoint.map(|plan| &plan.ids), image)
    })?;

    let finish = || {
        let finished = draft.finish()?;
        data.catalog.note_snapshot(last.index, form);
        Ok(finished)
    };
    match plan {
        Some(plan) => data.carry_out(plan, last.index, finish, is_cancelled),
        None => finish(),
    }
}

/// The items of a checkpoint that this node fetches, and the files that they go to.
struct Transfer<F> {
    items: ItemReceiver,
    data: DataFiles<F>,
}

impl<F: Files> PartReceiver for Transfer<F> {
    fn add(&mut self, blocks: &[Block], is_cancelled: &dyn Fn() -> bool) -> io::Result<usize> {
        self.items.add(blocks, &self.data, is_cancelled)
    }

    fn is_complete(&self) -> bool {
        self.items.is_complete()
    }

    fn finish(self: Box<Self>, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        self.items.finish(&self.data, is_cancelled)
    }

    fn save(mut self: Box<Self>, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        self.items.save(&self.data, is_cancelled)
    }
}
