//! Fetches evicted values whose data file is corrupt from other members. The values stay in memory
//! until the checkpoint that replaces the file has written them.

use std::collections::VecDeque;

use raft_core::MemberId;
use raft_kv_state::Item;
use raft_node_replica::fetch::Download;

use crate::data::decode_item;
use crate::fetch_objects::{StoreObject, block_id_of_item};

#[derive(Debug)]
pub(super) struct ValueRepair {
    pub(super) download: Download,
    /// The items of the blocks that the download has not accepted yet.
    pending_items: VecDeque<Item>,
    /// The items that no node has supplied.
    pub(super) not_found: Vec<Item>,
    /// The number of values that have arrived.
    pub(super) repaired_count: usize,
}

impl ValueRepair {
    pub(super) fn new(lost: Vec<Item>, sources: &[MemberId]) -> Self {
        let object = StoreObject::Items {
            includes_memory: true,
        };
        let blocks: Vec<_> = lost
            .iter()
            .map(|item| block_id_of_item(item.id()))
            .collect();
        Self {
            download: Download::new(object.name(), blocks.into_iter(), sources),
            pending_items: lost.into(),
            not_found: Vec::new(),
            repaired_count: 0,
        }
    }

    /// Processes the wanted items in order, as long as the next value has arrived or no node has
    /// it.
    pub(super) fn repair_arrived_values(&mut self, timeout_ticks: u64) {
        while let Some(item) = self.pending_items.front() {
            let arrived = self.download.arrived().next();
            if let Some(block) = arrived {
                // The copy must match the digest of the lost value, so a wrong one is never used.
                if !decode_item(&block).is_some_and(|copy| item.repair_value(&copy)) {
                    self.download.reject();
                    continue;
                }
                self.repaired_count += 1;
            } else if self.download.missing_block(timeout_ticks).is_some() {
                self.not_found.push(item.clone());
            } else {
                return;
            }

            self.pending_items.pop_front();
            self.download.accept(1);
        }
    }
}
