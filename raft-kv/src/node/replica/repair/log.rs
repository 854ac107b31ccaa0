//! Fetches the snapshot and the entries that a node with a claim has lost, while it has no leader.
//!
//! An attempt asks all nodes for their inventories, and then follows the best
//! [route](super::route). If that does not reach the claim, the node still takes what
//! there is, so that `raft-kv recover` finds it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_core::{Entry, LogId, NodeId};
use raft_log::FinishedSnapshot;
use raft_log::writer::SnapshotMark;

use super::route::{Inventories, OwnLog, Route};
use super::{NotFound, PATIENCE_TIMEOUTS, RepairJob, Search};
use crate::node::ReplicaState;
use crate::node::replica::events::Written;
use crate::node::replica::{Chunk, Replica};
use crate::wire::{self, Inventory, RepairContent, RepairRequest, SnapshotHead, StoredPayload};

/// How long a node waits for a leader before its first attempt, and between two attempts, in
/// election timeouts.
const PAUSE_TIMEOUTS: u32 = 2;
/// How long it waits before it repeats an attempt with the same inventories. That may read all
/// data.
const REPEAT_TIMEOUTS: u64 = 15;

#[derive(Debug, Default)]
pub(super) struct LogRepair {
    stage: Stage,
    /// The earliest time for the next attempt, in ticks since the start.
    not_before: u64,
    /// The inventories of the last attempt, and when it may be repeated.
    last_attempt: Option<(BTreeMap<NodeId, Inventory>, u64)>,
    not_found: Option<NotFound>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// Waits for the inventories, until this time.
    Listing(BTreeMap<NodeId, Inventory>, u64),
    /// Waits for the response of a node.
    Asking(Attempt, Route, Search),
    /// Waits for the thread that writes the snapshot.
    Writing(Attempt, Route, Search),
    /// Waits for the log, which has too much to write.
    Appending(Attempt, Route, Search),
}

#[derive(Debug)]
struct Attempt {
    inventories: Inventories,
    /// The nodes that answer, including this one.
    nodes: BTreeSet<NodeId>,
    /// The first reason why the attempt could not follow a route.
    obstacle: Option<String>,
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// What the last attempt to repair the log could not find. None while there is a leader.
    #[must_use]
    pub fn not_found(&self) -> Option<&NotFound> {
        self.repair.log.not_found.as_ref()
    }

    fn needs_repair(&self) -> bool {
        let pause = PAUSE_TIMEOUTS * self.config.core.election_timeout_ticks;
        let is_lacking = |raft: &raft_core::Raft| raft.claim().is_some() && raft.leader().is_none();
        self.leaderless_ticks >= pause && self.raft().is_some_and(is_lacking)
    }

    pub(super) fn tick_log_repair(&mut self) {
        let is_needed = self.needs_repair();
        match std::mem::take(&mut self.repair.log.stage) {
            // The result of the job must not be taken for that of a later one.
            stage @ Stage::Writing(..) => self.repair.log.stage = stage,
            stage if !is_needed => {
                if let Stage::Asking(
                    _,
                    Route {
                        snapshot: Some(file),
                        ..
                    },
                    _,
                ) = stage
                {
                    self.do_repair_job(RepairJob::Discard(file));
                }
                self.repair.log = LogRepair::default();
            }
            Stage::Idle if self.repair.log.not_before <= self.ticks => {
                let until = self.in_timeouts(PATIENCE_TIMEOUTS);
                self.repair.log.stage = Stage::Listing(BTreeMap::new(), until);
                for node in self
                    .repair_peers()
                    .into_iter()
                    .chain([self.identity.member.node])
                {
                    self.send_request(node, RepairRequest::Inventory);
                }
            }
            Stage::Listing(inventories, until) if until <= self.ticks => self.begin(inventories),
            Stage::Asking(mut attempt, route, mut search) if search.until <= self.ticks => {
                let silent = search.drop_node();
                attempt.nodes.retain(|node| Some(*node) != silent);
                // Perhaps only a message was lost, so the same attempt may succeed next time.
                self.repair.log.last_attempt = None;
                self.ask_for_log(attempt, route, search);
            }
            Stage::Appending(attempt, route, search) => {
                // The log was busy. `fetch_entries` checks again, and returns to this stage if it
                // still is.
                self.fetch_entries(attempt, route, search.nodes);
            }
            stage => self.repair.log.stage = stage,
        }
    }

    fn begin(&mut self, inventories: BTreeMap<NodeId, Inventory>) {
        let last_attempt = self.repair.log.last_attempt.as_ref();
        // The same inventories would probably fail again, possibly after reading all data.
        if last_attempt.is_some_and(|(last_attempt, until)| {
            *last_attempt == inventories && self.ticks < *until
        }) {
            self.repair.log.not_before = self.in_timeouts(PAUSE_TIMEOUTS.into());
            return;
        }
        let attempt = Attempt {
            inventories: Inventories::of(&inventories),
            nodes: inventories.keys().copied().collect(),
            obstacle: None,
        };
        self.repair.log.last_attempt = Some((inventories, self.in_timeouts(REPEAT_TIMEOUTS)));
        self.follow_best_route(attempt);
    }

    fn follow_best_route(&mut self, attempt: Attempt) {
        let Some(route) = self
            .raft()
            .and_then(|raft| attempt.inventories.best_route(&OwnLog::of(raft)))
        else {
            return self.end_attempt(attempt);
        };
        let Some(file) = route.snapshot else {
            let nodes = self.own_node_first(&attempt);
            return self.fetch_entries(attempt, route, nodes);
        };
        let mut nodes = self.own_node_first(&attempt);
        nodes.retain(|node| !attempt.inventories.has_other_file(*node, file));
        self.ask_for_log(
            attempt,
            route,
            Search::new(chunk_request(file.last, 0), nodes),
        );
    }

    /// The nodes to ask. This node's own files need no network.
    fn own_node_first(&self, attempt: &Attempt) -> VecDeque<NodeId> {
        let mut nodes: Vec<NodeId> = attempt.nodes.iter().copied().collect();
        nodes.sort_by_key(|node| *node != self.identity.member.node);
        nodes.into()
    }

    /// Records what is missing, unless the claim has ended.
    fn end_attempt(&mut self, attempt: Attempt) {
        self.repair.log.not_before = self.in_timeouts(PAUSE_TIMEOUTS.into());
        let raft = self.raft().filter(|raft| raft.claim().is_some());
        self.repair.log.not_found = raft.map(|raft| NotFound {
            what: attempt.obstacle.unwrap_or_else(|| {
                let next = raft.last().index.next();
                match self.repair_peers().is_empty() {
                    true => "it knows no other member that it could ask".into(),
                    false => format!("no node has sent a readable copy of entry {next}"),
                }
            }),
            silent: (&self.repair_peers() - &attempt.nodes)
                .into_iter()
                .collect(),
        });
    }

    fn ask_for_log(&mut self, attempt: Attempt, route: Route, search: Search) {
        let request = search.request.clone();
        let lacks = match (self.ask(search), request) {
            (Some(search), _) => {
                self.repair.log.stage = Stage::Asking(attempt, route, search);
                return;
            }
            (None, RepairRequest::Snapshot { offset, .. }) => {
                format!("no node has sent a readable copy of its block at byte {offset}")
            }
            (None, RepairRequest::Items(ids)) => {
                let first = wire::ItemIds::decode(ids)
                    .ok()
                    .and_then(|ids| ids.iter().next());
                let revision = first.unwrap_or_default().revision;
                format!("no node has sent a readable copy of its key of revision {revision}")
            }
            (None, _) => return self.end_attempt(attempt),
        };
        self.give_up_snapshot(attempt, &route, &lacks);
    }

    /// Tries an older snapshot, or a shorter log.
    fn give_up_snapshot(&mut self, mut attempt: Attempt, route: &Route, why: &str) {
        let Some(file) = route.snapshot else { return };
        self.do_repair_job(RepairJob::Discard(file));
        attempt.inventories.exclude(file);
        let lacks = format!("the snapshot at {} cannot be completed: {why}", file.last);
        // The first obstacle concerns the best route, so it is the one to report.
        attempt.obstacle.get_or_insert(lacks);
        self.follow_best_route(attempt);
    }

    fn fetch_entries(&mut self, attempt: Attempt, mut route: Route, nodes: VecDeque<NodeId>) {
        // All entries of this term have arrived, so continue with the next term.
        route.ends.pop_if(|end| *end == route.prev);
        let Some(end) = route.ends.last().filter(|_| self.needs_repair()) else {
            return self.end_attempt(attempt);
        };
        let (index, term) = (route.prev.index.next().0, end.term.0);
        let search = Search::new(RepairRequest::Entries { index, term }, nodes);
        // Entries could arrive faster than the disk writes them, and would pile up in memory.
        match self.is_log_busy() {
            true => self.repair.log.stage = Stage::Appending(attempt, route, search),
            false => self.ask_for_log(attempt, route, search),
        }
    }

    pub(super) fn on_log_response(
        &mut self,
        from: NodeId,
        request: &RepairRequest,
        content: RepairContent,
    ) {
        match (std::mem::take(&mut self.repair.log.stage), content) {
            (Stage::Listing(mut inventories, until), RepairContent::Inventory(inventory)) => {
                inventories.insert(from, inventory);
                // This node lists its own files too, so there is one more inventory than there are
                // peers.
                match inventories.len() > self.repair_peers().len() {
                    true => self.begin(inventories),
                    false => self.repair.log.stage = Stage::Listing(inventories, until),
                }
            }
            (Stage::Asking(attempt, route, search), content) if search.awaits(from, request) => {
                self.on_content(attempt, route, search, content);
            }
            // The response is late or a duplicate.
            (stage, _) => self.repair.log.stage = stage,
        }
    }

    fn on_content(
        &mut self,
        attempt: Attempt,
        route: Route,
        search: Search,
        content: RepairContent,
    ) {
        let job = match (&search.request, content, route.snapshot) {
            (_, RepairContent::Entries(payloads), None) if !payloads.is_empty() => {
                return self.append_repaired(attempt, route, search, payloads);
            }
            (_, RepairContent::Bytes(bytes), _) if bytes.is_empty() => None,
            (&RepairRequest::Snapshot { offset, .. }, RepairContent::Bytes(bytes), Some(file)) => {
                Some(RepairJob::Write(Chunk {
                    // Unlike a leader's snapshot, this file may be damaged. The receiver keeps the
                    // valid blocks, and the next node supplies the rest.
                    may_be_damaged: true,
                    ..self.chunk(file, offset, bytes)
                }))
            }
            (RepairRequest::Items(_), RepairContent::Bytes(bytes), _) => {
                Some(RepairJob::WriteItems(bytes))
            }
            _ => None,
        };
        let Some(job) = job else {
            return self.ask_for_log(attempt, route, search.next_node());
        };
        self.do_repair_job(job);
        self.repair.log.stage = Stage::Writing(attempt, route, search);
    }

    fn append_repaired(
        &mut self,
        attempt: Attempt,
        mut route: Route,
        search: Search,
        payloads: Vec<StoredPayload>,
    ) {
        let end = route.ends.last().copied().unwrap_or_default();
        // The sender may have more entries of this term, which the next leader did not keep.
        let ids = (route.prev.index.next().0..=end.index.0).map(|it| LogId::new(it, end.term.0));
        let entries = ids
            .zip(payloads)
            .map_while(|(id, StoredPayload(kind, bytes))| {
                let payload = wire::decode_payload(kind, bytes).ok()?;
                Some(Entry { id, payload })
            });
        let entries: Vec<Entry> = entries.collect();
        let Some(last) = entries.last().map(|entry| entry.id) else {
            return self.ask_for_log(attempt, route, search.next_node());
        };
        let prev = std::mem::replace(&mut route.prev, last);
        match self
            .raft_mut()
            .is_some_and(|core| core.repair_entries(prev, entries.into()))
        {
            true => self.fetch_entries(attempt, route, search.nodes),
            // The core also refuses the entries if a leader has appeared. In that case, no reason
            // is shown.
            false => {
                let obstacle = Some(
                    "it cannot append the copies of the other nodes; its disk may be full".into(),
                );
                self.end_attempt(Attempt {
                    obstacle,
                    ..attempt
                });
            }
        }
    }

    pub(super) fn on_repair_written(&mut self, written: Written) {
        let Stage::Writing(attempt, mut route, mut search) =
            std::mem::take(&mut self.repair.log.stage)
        else {
            return;
        };
        let request = match written {
            Written::Part(offset) => chunk_request(route.prev, offset),
            // Nodes with another snapshot file have the same items.
            Written::Lacks { ids, .. } => {
                if let RepairRequest::Snapshot { .. } = search.request {
                    search.nodes = self.own_node_first(&attempt);
                }
                RepairRequest::Items(ids.encoded().clone())
            }
            Written::Whole(head, finished) => {
                route.snapshot = None;
                return match self.install_repaired(*head, finished) {
                    true => {
                        let nodes = self.own_node_first(&attempt);
                        self.fetch_entries(attempt, route, nodes);
                    }
                    false => self.end_attempt(attempt),
                };
            }
            Written::Failed { why, is_full } => {
                self.history.note_full(is_full);
                return self.give_up_snapshot(attempt, &route, &why);
            }
        };
        // If the request stays the same, the node's copy of the next block is damaged.
        let search = match request == search.request {
            true => search.next_node(),
            false => search.next_request(request),
        };
        self.ask_for_log(attempt, route, search);
    }

    /// Passes a complete snapshot to the core. Returns whether it has replaced the log.
    fn install_repaired(&mut self, head: SnapshotHead, finished: FinishedSnapshot) -> bool {
        let snapshot = head.snapshot.clone();
        if !self
            .raft_mut()
            .is_some_and(|core| core.repair_snapshot(snapshot))
        {
            return false;
        }
        let file = crate::convert::snapshot_file(finished.id());
        let mark = SnapshotMark::Installed(finished);
        self.snapshots.unrecorded.insert(file.last, mark);
        self.adopt_snapshot(file, head.initial_membership);
        true
    }
}

fn chunk_request(last: LogId, offset: u64) -> RepairRequest {
    RepairRequest::Snapshot {
        index: last.index.0,
        term: last.term.0,
        offset,
    }
}
