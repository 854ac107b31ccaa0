//! Fetches evicted values whose data file is damaged. They stay in memory until the checkpoint that
//! replaces the file has written them.

use std::collections::VecDeque;

use super::PATIENCE_TIMEOUTS;
use crate::node::ReplicaState;
use crate::node::data::decode_item;
use crate::node::fetch::Download;
use crate::node::objects::{Object, item_block};
use crate::node::replica::{Action, Notice, Replica};
use crate::store::Item;

#[derive(Debug)]
pub(super) struct ValueRepair {
    pub(super) download: Download,
    /// The items of the blocks that the download has not accepted yet.
    wanted: VecDeque<Item>,
    /// The items that no node has supplied.
    not_found: Vec<Item>,
    /// The number of values that have arrived.
    repaired: usize,
}

impl ValueRepair {
    /// Goes on as long as the next value has arrived, or no node has it.
    fn advance(&mut self, patience_ticks: u64) {
        while let Some(item) = self.wanted.front() {
            let arrived = self.download.arrived().next();
            if let Some(block) = arrived {
                // The copy must match the digest of the lost value, so a wrong one is never used.
                if !decode_item(&block).is_some_and(|copy| item.repair_value(&copy)) {
                    self.download.reject();
                    continue;
                }
                self.repaired += 1;
            } else if self.download.not_found(patience_ticks).is_some() {
                self.not_found.push(item.clone());
            } else {
                return;
            }

            self.wanted.pop_front();
            self.download.accept(1);
        }
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// Begins to fetch these values. Does nothing while others are being fetched: the checkpoint or
    /// the command that needs them tries again.
    pub(in super::super) fn fetch_values(&mut self, lost: Vec<Item>) {
        if self.repair.values.is_some() {
            return;
        }

        let object = Object::Items {
            in_memory_too: true,
        };
        let blocks: Vec<_> = lost.iter().map(|item| item_block(item.id())).collect();
        self.repair.values = Some(ValueRepair {
            download: Download::new(object.name(), blocks.into_iter(), &self.sources()),
            wanted: lost.into(),
            not_found: Vec::new(),
            repaired: 0,
        });
    }

    pub(super) fn poll_value_repair(&mut self) {
        let patience = self.timeouts(PATIENCE_TIMEOUTS);
        let ended = self.repair.values.take_if(|values| {
            values.advance(patience);
            values.download.is_complete()
        });
        let Some(values) = ended else { return };

        if values.repaired > 0 {
            let count = values.repaired;
            self.actions
                .push_back(Action::Notice(Notice::ValuesRepaired { count }));
        }
        self.on_values_fetched(values.not_found, values.download.applied_max());
    }
}
