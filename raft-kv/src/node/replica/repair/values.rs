//! Fetches evicted values whose data file is damaged. They stay in memory until the checkpoint that
//! replaces the file has written them.

use std::collections::VecDeque;

use raft_core::{Index, NodeId};

use super::Search;
use crate::node::ReplicaState;
use crate::node::data::{WANTED_MAX, take_item};
use crate::node::replica::{Action, Notice, Replica};
use crate::store::Item;
use crate::wire::{ItemIds, RepairContent, RepairRequest};

#[derive(Debug, Default)]
pub(super) struct ValueRepair {
    /// In the order of their ids.
    wanted: VecDeque<Item>,
    /// The items that no node has supplied in this search.
    not_found: Vec<Item>,
    /// The highest applied index of the nodes that lacked one.
    applied_max: Index,
    /// The number of values that have arrived in this search.
    repaired: usize,
    search: Option<Search>,
}

impl ValueRepair {
    pub(super) fn awaits(&self, from: NodeId, request: &RepairRequest) -> bool {
        (self.search.as_ref()).is_some_and(|search| search.awaits(from, request))
    }

    fn request(&self) -> RepairRequest {
        let ids: ItemIds = self.wanted.iter().take(WANTED_MAX).map(Item::id).collect();
        RepairRequest::Items(ids.encoded().clone())
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// Begins to fetch these values, whose ids must ascend. Does nothing while others are being
    /// fetched: the checkpoint or the command that needs them tries again.
    pub(in super::super) fn fetch_values(&mut self, lost: Vec<Item>) {
        if self.repair.values.search.is_none() {
            self.repair.values.wanted = lost.into();
            let nodes = self.repair_peers().into_iter().collect();
            self.ask_for_values(Search::new(self.repair.values.request(), nodes));
        }
    }

    fn ask_for_values(&mut self, mut search: Search) {
        let values = &mut self.repair.values;
        // The later values may still have copies. Silent nodes are no longer in the search.
        while search.is_exhausted()
            && let Some(item) = values.wanted.pop_front()
        {
            values.not_found.push(item);
            if !search.nodes.is_empty() {
                search = search.next_request(values.request());
            }
        }
        if !values.wanted.is_empty() {
            self.repair.values.search = self.ask(search);
            return;
        }
        let ValueRepair {
            repaired: count,
            not_found,
            applied_max,
            ..
        } = std::mem::take(values);
        if count > 0 {
            let notice = Notice::ValuesRepaired { count };
            self.actions.push_back(Action::Notice(notice));
        }
        self.on_values_fetched(not_found, applied_max);
    }

    pub(super) fn on_values(&mut self, content: &RepairContent) {
        let values = &mut self.repair.values;
        let Some(search) = values.search.take() else {
            return;
        };
        let (mut bytes, before) = (&[][..], values.repaired);
        match content {
            RepairContent::Bytes(items) => bytes = items,
            RepairContent::NoItems { applied } => {
                values.applied_max = values.applied_max.max(Index(*applied));
            }
            _ => {}
        }
        // The copies arrive in the order of the request. Each must match the digest of its lost
        // value, so a wrong copy is never used.
        while let Some(copy) = take_item(&mut bytes)
            && values
                .wanted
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
