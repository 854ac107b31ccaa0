//! Fetches the items of a checkpoint that this node lacks.

use std::io;

use bytes::Bytes;
use raft_kv_state::Store;
use raft_node_disk::is_disk_full;
use raft_node_replica::fetch::{Block, Download};
use raft_node_replica::{IncomingSnapshot, SnapshotReceiveError, SnapshotStateStatus};

use super::Context;
use crate::fetch_objects::{StoreObject, block_id_of_item};
use crate::{HoldsStore, ItemsStored, StoreJob};

#[derive(Debug)]
pub(super) struct ItemTransfer {
    /// The [id](IncomingSnapshot::transfer_id) of the snapshot transfer that needs these items.
    pub(super) number: u64,
    object: StoreObject,
    stage: TransferStage,
    /// A progress counter. It rises when the missing items are known, and with each stored item.
    progress_count: u64,
}

#[derive(Debug)]
enum TransferStage {
    /// A worker thread is determining which items of the checkpoint this node lacks.
    FindingMissing,
    Fetching {
        download: Box<Download>,
        /// The number of fetched blocks that a worker thread is storing. None if no such job runs.
        blocks_being_written: Option<usize>,
    },
    Durable,
    Failed(SnapshotReceiveError),
}

impl ItemTransfer {
    /// Starts a job that finds the items that this node lacks. `list` has the ids of the
    /// checkpoint's items.
    pub(super) fn begin(
        snapshot: &IncomingSnapshot,
        list: Bytes,
        store: &Store,
        context: &mut Context<'_, impl HoldsStore>,
    ) -> Self {
        let job = StoreJob::FindMissingItems {
            transfer: snapshot.transfer_id,
            list,
            store: Box::new(store.clone()),
        };
        job.start(context);

        // Ask for items that are only in memory only in a repair, which needs every copy. A leader
        // has all items of its checkpoint in files.
        let includes_memory = snapshot.leader.is_none();
        Self {
            number: snapshot.transfer_id,
            object: StoreObject::Items { includes_memory },
            stage: TransferStage::FindingMissing,
            progress_count: 0,
        }
    }

    pub(super) fn download_in_progress(&mut self) -> Option<&mut Download> {
        match &mut self.stage {
            TransferStage::Fetching { download, .. } => Some(download),
            TransferStage::FindingMissing | TransferStage::Durable | TransferStage::Failed(_) => {
                None
            }
        }
    }

    /// Passes the items that have arrived to a worker thread, and returns the state of the
    /// transfer.
    pub(super) fn poll(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, impl HoldsStore>,
    ) -> SnapshotStateStatus {
        let (download, blocks_being_written) = match &mut self.stage {
            TransferStage::Fetching {
                download,
                blocks_being_written,
            } if blocks_being_written.is_none() => (download, blocks_being_written),
            TransferStage::Fetching { .. } | TransferStage::FindingMissing => {
                return SnapshotStateStatus::Fetching(self.progress_count);
            }
            TransferStage::Durable => return SnapshotStateStatus::Present,
            TransferStage::Failed(reason) => {
                return SnapshotStateStatus::Unavailable(reason.clone());
            }
        };

        // Add the snapshot's sources on each poll, because a later announcement may name more.
        for &source in &snapshot.sources {
            download.add_source(source);
        }

        let blocks: Vec<Block> = download.arrived().collect();
        if !blocks.is_empty() {
            *blocks_being_written = Some(blocks.len());
            let transfer = self.number;
            StoreJob::StoreFetchedItems { transfer, blocks }.start(context);
        } else if let Some(not_found) = snapshot.missing_block(download) {
            let revision = not_found.block.major;
            let description = format!("a key that was written at revision {revision}");
            return SnapshotStateStatus::Unavailable(SnapshotReceiveError::block_not_found(
                &description,
                not_found,
            ));
        }
        SnapshotStateStatus::Fetching(self.progress_count)
    }

    pub(super) fn on_store_job_result(&mut self, stored: io::Result<ItemsStored>) {
        match stored {
            Ok(ItemsStored::Missing(ids)) => {
                self.progress_count += 1;
                let blocks = ids.into_iter().map(block_id_of_item);
                self.stage = TransferStage::Fetching {
                    download: Box::new(Download::new(self.object.name(), blocks, &[])),
                    blocks_being_written: None,
                };
            }
            Ok(ItemsStored::Added(stored_count)) => self.on_blocks_stored(stored_count),
            Ok(ItemsStored::Durable) => self.stage = TransferStage::Durable,
            Err(error) => {
                let reason =
                    SnapshotReceiveError::not_stored(error.to_string(), is_disk_full(&error));
                self.stage = TransferStage::Failed(reason);
            }
        }
    }

    fn on_blocks_stored(&mut self, stored_count: usize) {
        let TransferStage::Fetching {
            download,
            blocks_being_written,
        } = &mut self.stage
        else {
            panic!("only items that were fetched are added");
        };
        let count = blocks_being_written
            .take()
            .expect("each result belongs to one job");

        self.progress_count += stored_count as u64;
        download.accept(stored_count);
        if stored_count < count {
            download.reject();
        }
    }
}
