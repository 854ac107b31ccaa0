//! Fetches the items of a checkpoint that this node lacks.

use std::io;

use bytes::Bytes;
use raft_kv_store::Store;
use raft_node_disk::is_full;
use raft_node_replica::fetch::{Block, Download};
use raft_node_replica::{IncomingSnapshot, NotReceived, StateOfSnapshot};

use super::Context;
use crate::objects::{StoreObject, item_block};
use crate::{HoldsStore, ItemsStored, StoreJob};

#[derive(Debug)]
pub(super) struct ItemTransfer {
    /// The number of the snapshot transfer. See [`IncomingSnapshot::transfer`].
    pub(super) number: u64,
    object: StoreObject,
    stage: Stage,
    /// A progress counter. It rises when the missing items are known, and with each stored item.
    steps: u64,
}

#[derive(Debug)]
enum Stage {
    /// A thread finds out which items are missing.
    Comparing,
    Fetching {
        download: Box<Download>,
        /// The number of blocks that a thread is adding.
        writing: Option<usize>,
    },
    Durable,
    Failed(NotReceived),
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
        let job = StoreJob::BeginItems {
            transfer: snapshot.transfer,
            list,
            store: Box::new(store.clone()),
        };
        job.start(context);

        // A leader has all items of its checkpoint in files. A repair needs every copy.
        let in_memory_too = snapshot.leader.is_none();
        Self {
            number: snapshot.transfer,
            object: StoreObject::Items { in_memory_too },
            stage: Stage::Comparing,
            steps: 0,
        }
    }

    pub(super) fn download(&mut self) -> Option<&mut Download> {
        match &mut self.stage {
            Stage::Fetching { download, .. } => Some(download),
            Stage::Comparing | Stage::Durable | Stage::Failed(_) => None,
        }
    }

    /// Passes the items that have arrived to a worker thread, and returns the state of the
    /// transfer.
    pub(super) fn poll(
        &mut self,
        snapshot: &IncomingSnapshot,
        context: &mut Context<'_, impl HoldsStore>,
    ) -> StateOfSnapshot {
        let (download, writing) = match &mut self.stage {
            Stage::Fetching { download, writing } if writing.is_none() => (download, writing),
            Stage::Fetching { .. } | Stage::Comparing => {
                return StateOfSnapshot::Coming(self.steps);
            }
            Stage::Durable => return StateOfSnapshot::Present,
            Stage::Failed(why) => return StateOfSnapshot::Unavailable(why.clone()),
        };

        // Each announcement may name more sources.
        for &source in &snapshot.sources {
            download.add_source(source);
        }

        let blocks: Vec<Block> = download.arrived().collect();
        if !blocks.is_empty() {
            *writing = Some(blocks.len());
            let transfer = self.number;
            StoreJob::AddItems { transfer, blocks }.start(context);
        } else if let Some(not_found) = snapshot.not_found(download) {
            let revision = not_found.block.major;
            let what = format!("a key that was written at revision {revision}");
            return StateOfSnapshot::Unavailable(NotReceived::not_found(&what, not_found));
        }
        StateOfSnapshot::Coming(self.steps)
    }

    pub(super) fn on_stored(&mut self, stored: io::Result<ItemsStored>) {
        match stored {
            Ok(ItemsStored::Missing(ids)) => {
                self.steps += 1;
                let blocks = ids.into_iter().map(item_block);
                self.stage = Stage::Fetching {
                    download: Box::new(Download::new(self.object.name(), blocks, &[])),
                    writing: None,
                };
            }
            Ok(ItemsStored::Added(intact)) => self.on_added(intact),
            Ok(ItemsStored::Durable) => self.stage = Stage::Durable,
            Err(error) => {
                let why = NotReceived::not_stored(error.to_string(), is_full(&error));
                self.stage = Stage::Failed(why);
            }
        }
    }

    fn on_added(&mut self, intact: usize) {
        let Stage::Fetching { download, writing } = &mut self.stage else {
            panic!("only items that were fetched are added");
        };
        let count = writing.take().expect("each result belongs to one job");

        self.steps += intact as u64;
        download.accept(intact);
        if intact < count {
            download.reject();
        }
    }
}
