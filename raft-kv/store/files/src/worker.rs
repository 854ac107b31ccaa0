//! The blocking disk I/O on the store's files, which runs on the node's worker threads.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::Revision;
use raft_kv_state::{Item, ItemId, ItemIds, Store};
use raft_log::{Files, FinishedSnapshot, Snapshots};
use raft_node_disk::snapshot::write_draft;
use raft_node_disk::{BackendWorker, TakeSnapshotError};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};
use raft_node_replica::fetch::{Block, pack_blocks};
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{Context, GarbagePolicy, Lane, SnapshotRequest, WorkerResult};
use tracing::warn;

use crate::data::{DataFiles, HeldFiles, ItemReader, ItemReceiver, LostValues, SnapshotForm};
use crate::fetch_objects::item_id_of_block;
use crate::history::{Archive, ChangeReader, HistoryResult, HistoryTask, HistoryWorker};
use crate::{HoldsStore, StoreBackend, StoreImage, snapshot_trailer};

/// A job on the store's files, for a worker thread.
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
        /// The items whose values to load.
        items: Vec<Item>,
    },
    /// Mark the corrupt data files, so that the next start does not use the snapshot, and stop the
    /// node.
    AbandonCorruptValues {
        /// A description of the corruption.
        reason: String,
    },
    /// Remove the items that incomplete transfers have left.
    RemoveStaged,
    /// Start the transfer of a checkpoint: find the items that neither the files nor `store` have.
    FindMissingItems {
        transfer: u64,
        list: Bytes,
        store: Box<Store>,
    },
    /// Store the next fetched items of the checkpoint.
    StoreFetchedItems {
        transfer: u64,
        blocks: Vec<Block>,
    },
    /// Keep the items of an incomplete transfer for the next one.
    StageFetchedItems,
}

impl StoreJob {
    pub(crate) fn start<M: HoldsStore>(self, context: &mut Context<'_, StoreBackend<M>>) {
        let lane = match self {
            Self::RemoveRetired { .. } => Lane::SnapshotTake,
            Self::LoadValues { .. } | Self::AbandonCorruptValues { .. } => Lane::StateRead,
            Self::RemoveStaged
            | Self::FindMissingItems { .. }
            | Self::StoreFetchedItems { .. }
            | Self::StageFetchedItems
            | Self::History(HistoryTask::FreeMemory(_)) => Lane::SnapshotReceive,
            Self::History(_) => Lane::StateWrite,
        };
        context.start_job(lane, self);
    }
}

/// The result of a [`StoreJob`].
#[derive(Debug)]
pub enum StoreResult {
    History(HistoryResult),
    /// The values for a command are in memory, or cannot be read.
    ValuesLoaded(Result<(), LostValues>),
    /// A snapshot was not taken, because evicted values cannot be read.
    SnapshotLacksValues(LostValues),
    /// The result of storing fetched items, with the number of their transfer.
    ItemsStored(u64, io::Result<ItemsStored>),
}

/// The progress of storing the items of a fetched checkpoint.
#[derive(Debug)]
pub enum ItemsStored {
    /// This node lacks these items, and has to fetch them.
    Missing(Vec<ItemId>),
    /// This many blocks were stored. If the job had more, the next one had invalid content.
    Added(usize),
    /// All items of the checkpoint are in durable files.
    Durable,
}

/// The object that a peer's fetch request names, with the state that a thread needs to read it.
#[derive(Debug)]
pub enum StoreObjectToRead {
    /// Items from the data files. With a copy of the store, also items that are only in memory.
    Items { store: Option<Box<Store>> },
    History {
        archive: Archive,
        compacted: Revision,
    },
}

/// Runs [`StoreJob`]s on one worker thread, writes snapshots, and serves fetch requests.
pub struct StoreWorker<F: Files> {
    data: DataFiles<F>,
    history: HistoryWorker<F>,
    /// The data files of each announced snapshot, which stay readable for followers.
    held_files: BTreeMap<SnapshotFile, HeldFiles>,
    /// Stores the items of the checkpoint that this node is fetching.
    receiver: Option<ItemReceiver>,
}

impl<F: Files> StoreWorker<F> {
    pub(crate) fn new(data: DataFiles<F>) -> Self {
        Self {
            history: HistoryWorker::new(data.files.clone(), &data.dir),
            data,
            held_files: BTreeMap::new(),
            receiver: None,
        }
    }

    fn find_missing_items(
        &mut self,
        list: Bytes,
        store: &Store,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<ItemsStored> {
        let ids = ItemIds::decode(list)?;
        let (receiver, missing) = ItemReceiver::begin(&ids, &self.data, store, is_cancelled)?;
        self.finish_if_complete(receiver, ItemsStored::Missing(missing), is_cancelled)
    }

    fn store_fetched_items(
        &mut self,
        blocks: &[Block],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<ItemsStored> {
        let mut receiver = self.receiver.take().expect("items are missing");
        let count = receiver.add_fetched_blocks(blocks, &self.data, is_cancelled)?;
        self.finish_if_complete(receiver, ItemsStored::Added(count), is_cancelled)
    }

    fn finish_if_complete(
        &mut self,
        receiver: ItemReceiver,
        if_incomplete: ItemsStored,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<ItemsStored> {
        if receiver.is_complete() {
            receiver.finish(&self.data, is_cancelled)?;
            return Ok(ItemsStored::Durable);
        }
        self.receiver = Some(receiver);
        Ok(if_incomplete)
    }
}

impl<M: HoldsStore, F: Files> BackendWorker<StoreBackend<M>, F> for StoreWorker<F> {
    fn run(
        &mut self,
        job: StoreJob,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<StoreBackend<M>>> {
        match job {
            StoreJob::History(task) => {
                let result = self.history.run(task, is_cancelled)?;
                Some(WorkerResult::Backend(StoreResult::History(result)))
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
                Some(WorkerResult::Backend(StoreResult::ValuesLoaded(loaded)))
            }
            StoreJob::AbandonCorruptValues { reason } => {
                // If marking fails, the next start finds the corruption again.
                let _ = self.data.write_corruption_markers();
                Some(WorkerResult::PartsLost(reason))
            }
            StoreJob::FindMissingItems {
                transfer,
                list,
                store,
            } => {
                let stored = self.find_missing_items(list, &store, is_cancelled);
                Some(WorkerResult::Backend(StoreResult::ItemsStored(
                    transfer, stored,
                )))
            }
            StoreJob::StoreFetchedItems { transfer, blocks } => {
                let stored = self.store_fetched_items(&blocks, is_cancelled);
                Some(WorkerResult::Backend(StoreResult::ItemsStored(
                    transfer, stored,
                )))
            }
            StoreJob::StageFetchedItems => {
                // If this fails, the next transfer fetches these items again.
                let _ = self
                    .receiver
                    .take()?
                    .write_staged_file(&self.data, is_cancelled);
                None
            }
            StoreJob::RemoveStaged => {
                self.data.remove_staged();
                None
            }
        }
    }

    fn write_snapshot(
        &self,
        snapshots: &Snapshots<F>,
        SnapshotRequest { head, garbage }: &SnapshotRequest,
        image: StoreImage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeSnapshotError<StoreResult>> {
        let taken = take_snapshot(snapshots, &self.data, head, image, *garbage, is_cancelled);
        // Lost values get their own result, because the node can fetch them from other nodes.
        taken.map_err(|error| match error.downcast::<LostValues>() {
            Ok(lost) => {
                let last = head.snapshot.last;
                warn!(%last, values = lost.items.len(), "a snapshot needs corrupt values; asking the other nodes for them: {lost}");
                TakeSnapshotError::Backend(StoreResult::SnapshotLacksValues(lost))
            }
            Err(error) => TakeSnapshotError::Io(error),
        })
    }

    fn keep_snapshots_readable(&mut self, snapshots: &BTreeSet<SnapshotFile>) {
        self.held_files.retain(|file, _| snapshots.contains(file));
        for &file in snapshots {
            self.held_files
                .entry(file)
                .or_insert_with(|| self.data.catalog.keep_files_readable());
        }
    }

    fn read_blocks(&self, request: &FetchRequest, object: StoreObjectToRead) -> Bytes {
        match object {
            StoreObjectToRead::Items { store } => {
                let ids = request.blocks.iter().copied().map(item_id_of_block);
                let held = self.held_files.values();
                let mut items = ItemReader::new(&self.data.catalog, held, store.as_deref(), ids);
                pack_blocks(request, |block, out| {
                    items.read(item_id_of_block(block), out)
                })
            }
            StoreObjectToRead::History { archive, compacted } => {
                let mut changes = ChangeReader::new(&archive, compacted);
                pack_blocks(request, |block, out| changes.read(block, out))
            }
        }
    }
}

/// Writes a checkpoint, or a snapshot with all keys if the store is small.
pub fn take_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    data: &DataFiles<F>,
    head: &SnapshotHead,
    image: StoreImage,
    garbage: GarbagePolicy,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<FinishedSnapshot> {
    let last = head.snapshot.last;
    let required = data.catalog.required_snapshot_form(last.index);
    let plan = data.plan_checkpoint(image.store(), garbage, required)?;
    let form = required.unwrap_or(match plan {
        Some(_) => SnapshotForm::Checkpoint,
        None => SnapshotForm::Whole,
    });

    // Write the draft before the plan is executed: on a disk that is nearly full, the checkpoint
    // must get its space before copies of items do.
    let checkpoint = plan.as_ref().filter(|_| form == SnapshotForm::Checkpoint);
    let draft = write_draft(snapshots, last, is_cancelled, |out| {
        // Writing consumes the image. While an image exists, the store must copy whatever it
        // changes.
        snapshot_trailer::write_payload(out, head, checkpoint.map(|plan| &plan.ids), image)
    })?;

    let finish = || {
        let finished = draft.finish()?;
        data.catalog.record_snapshot(last.index, form);
        Ok(finished)
    };
    match plan {
        Some(plan) => data.execute_plan(plan, last.index, finish, is_cancelled),
        None => finish(),
    }
}
