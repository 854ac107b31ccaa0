//! Fetches evicted values whose data file is corrupt from other members. The values stay in memory
//! until the checkpoint that replaces the file has written them.

use std::collections::VecDeque;

use raft_core::MemberId;
use raft_kv_store::Item;
use raft_node_replica::fetch::Download;

use crate::data::decode_item;
use crate::objects::{StoreObject, item_block};

#[derive(Debug)]
pub(super) struct ValueRepair {
    pub(super) download: Download,
    /// The items of the blocks that the download has not accepted yet.
    wanted: VecDeque<Item>,
    /// The items that no node has supplied.
    pub(super) not_found: Vec<Item>,
    /// The number of values that have arrived.
    pub(super) repaired: usize,
}

impl ValueRepair {
    pub(super) fn new(lost: Vec<Item>, sources: &[MemberId]) -> Self {
        let object = StoreObject::Items {
            in_memory_too: true,
        };
        let blocks: Vec<_> = lost.iter().map(|item| item_block(item.id())).collect();
        Self {
            download: Download::new(object.name(), blocks.into_iter(), sources),
            wanted: lost.into(),
            not_found: Vec::new(),
            repaired: 0,
        }
    }

    /// Processes the wanted items in order, as long as the next value has arrived or no node has
    /// it.
    pub(super) fn advance(&mut self, timeout_ticks: u64) {
        while let Some(item) = self.wanted.front() {
            let arrived = self.download.arrived().next();
            if let Some(block) = arrived {
                // The copy must match the digest of the lost value, so a wrong one is never used.
                if !decode_item(&block).is_some_and(|copy| item.repair_value(&copy)) {
                    self.download.reject();
                    continue;
                }
                self.repaired += 1;
            } else if self.download.not_found(timeout_ticks).is_some() {
                self.not_found.push(item.clone());
            } else {
                return;
            }

            self.wanted.pop_front();
            self.download.accept(1);
        }
    }
}
