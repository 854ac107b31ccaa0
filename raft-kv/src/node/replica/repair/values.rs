//! Fetches evicted values whose data file is damaged. They stay in memory until the checkpoint that
//! replaces the file has written them.

use std::collections::VecDeque;

use raft_core::NodeId;

use super::Search;
use crate::node::StateMachine;
use crate::node::data::{WANTED_MAX, take_item};
use crate::node::replica::{Action, Notice, Replica};
use crate::store::Item;
use crate::wire::{ItemIds, RepairContent, RepairRequest};

#[derive(Debug, Default)]
pub(super) struct ValueRepair {
    /// In the order of their ids.
    lost: VecDeque<Item>,
    /// The number of values that have arrived in this search.
    repaired: usize,
    search: Option<Search>,
}

impl ValueRepair {
    pub(super) fn awaits(&self, from: NodeId, request: &RepairRequest) -> bool {
        (self.search.as_ref()).is_some_and(|search| search.awaits(from, request))
    }

    fn request(&self) -> RepairRequest {
        let ids: ItemIds = self.lost.iter().take(WANTED_MAX).map(Item::id).collect();
        RepairRequest::Items(ids.encoded().clone())
    }
}

impl<S: StateMachine, W, R> Replica<S, W, R> {
    /// Begins to fetch these values, whose ids must ascend. Does nothing while others are being
    /// fetched: the checkpoint or the command that needs them tries again.
    pub(in super::super) fn fetch_values(&mut self, lost: Vec<Item>) {
        if self.repair.values.search.is_none() {
            self.repair.values.lost = lost.into();
            let nodes = self.repair_peers().into_iter().collect();
            self.ask_for_values(Search::new(self.repair.values.request(), nodes));
        }
    }

    fn ask_for_values(&mut self, search: Search) {
        let first_lost = self.repair.values.lost.front().cloned();
        self.repair.values.search = first_lost.as_ref().and_then(|_| self.ask(search));
        if self.repair.values.search.is_some() {
            return;
        }
        let count = std::mem::take(&mut self.repair.values).repaired;
        self.on_values_fetched(first_lost.is_none());
        let repaired = (count > 0).then_some(Notice::ValuesRepaired { count });
        let not_found = first_lost.map(|item| Notice::ValueNotFound {
            key: item.key().to_vec().into(),
        });
        let notices = repaired.into_iter().chain(not_found);
        self.actions.extend(notices.map(Action::Notice));
    }

    pub(super) fn on_values(&mut self, content: &RepairContent) {
        let values = &mut self.repair.values;
        let Some(search) = values.search.take() else {
            return;
        };
        let (mut bytes, before) = match content {
            RepairContent::Bytes(bytes) => (&bytes[..], values.repaired),
            _ => (&[][..], values.repaired),
        };
        // The copies arrive in the order of the request. Each must match the digest of its lost
        // value, so a wrong copy is never used.
        while let Some(copy) = take_item(&mut bytes)
            && values
                .lost
                .pop_front_if(|item| item.repair_value(&copy))
                .is_some()
        {
            values.repaired += 1;
        }
        // A response has a limited size. A node that has supplied some values may have the rest
        // too.
        let search = match values.repaired > before {
            true => search.next_request(values.request()),
            false => search.next_node(),
        };
        self.ask_for_values(search);
    }

    pub(super) fn tick_value_repair(&mut self) {
        let search = &mut self.repair.values.search;
        if let Some(mut search) = search.take_if(|search| search.until <= self.ticks) {
            search.drop_node();
            self.ask_for_values(search);
        }
    }
}
