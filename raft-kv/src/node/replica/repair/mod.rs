//! Lets damaged nodes complete each other's files, without a leader.
//!
//! Entries, blocks of snapshots and items all have identities that are the same on every node. So a
//! node can take each from whichever node can still read it, also from that node's damaged files.
//!
//! `log.rs` asks for the snapshot and the entries that [`route`] has chosen, and `values.rs` for
//! evicted values. `snapshot/repair.rs` reads and writes the files.

mod log;
pub mod route;
mod values;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use raft_core::{Index, LogId, MemberId, Membership, NodeId, Raft};

use super::events::RepairResult;
use super::{Chunk, Replica, SnapshotAction, WorkerJob};
use crate::node::ReplicaState;
use crate::store::Store;
use crate::wire::{RepairContent, RepairMessage, RepairRequest, SnapshotFile};
use log::LogRepair;
use values::ValueRepair;

/// How long a node waits for a response, in election timeouts. The other node may have to read its
/// whole log first.
const PATIENCE_TIMEOUTS: u64 = 3;

/// Work for a repair, which may wait for the disk.
#[derive(Debug)]
pub enum RepairJob {
    /// Read what a node asks for. That may be this node.
    Respond {
        to: NodeId,
        request: RepairRequest,
        /// The last entry of the log, and the last durable one. While they stay, the files need not
        /// be scanned again.
        last: (LogId, Index),
        /// For a request for items: a copy of the store.
        store: Option<Box<Store>>,
    },
    /// Write the next chunk of a snapshot file.
    Write(Chunk),
    /// Write the next items of that snapshot.
    WriteItems(Bytes),
    /// Remove what was received of the file.
    Discard(SnapshotFile),
    /// Write the file `members`.
    RecordMembers { at: Index, membership: Membership },
}

/// What a node still lacks after it has asked all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotFound {
    /// A sentence that names it.
    pub what: String,
    /// The nodes that have not answered, and may have a copy.
    pub silent: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The content of the file `members` at the start.
    pub(super) recorded_members: Option<(Index, Membership)>,
    /// The job that writes this file again after a failure, and its time in ticks since the start.
    record_again: Option<(RepairJob, u64)>,
    /// The nodes for which a response is being read. Each gets one at a time.
    responding: BTreeSet<NodeId>,
    log: LogRepair,
    values: ValueRepair,
}

/// Sends a request to one node after another, until one of them has a copy.
#[derive(Debug)]
struct Search {
    request: RepairRequest,
    /// The first node is the one that was asked last.
    nodes: VecDeque<NodeId>,
    /// How many of them have had no copy.
    without_copy: usize,
    /// When that node counts as silent, in ticks since the start.
    until: u64,
}

impl Search {
    fn new(request: RepairRequest, nodes: VecDeque<NodeId>) -> Self {
        Self {
            request,
            nodes,
            without_copy: 0,
            until: 0,
        }
    }

    /// Continues with the same node, because it probably has the next part too.
    fn next_request(self, request: RepairRequest) -> Self {
        Self::new(request, self.nodes)
    }

    fn awaits(&self, from: NodeId, request: &RepairRequest) -> bool {
        self.nodes.front() == Some(&from) && self.request == *request
    }

    /// Whether all nodes that answer have had no copy.
    fn is_exhausted(&self) -> bool {
        self.without_copy >= self.nodes.len()
    }

    /// The node has no copy.
    fn next_node(mut self) -> Self {
        self.nodes.rotate_left(1);
        self.without_copy += 1;
        self
    }

    /// The node has not answered, and is not asked again.
    fn drop_node(&mut self) -> Option<NodeId> {
        self.nodes.pop_front()
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// The newest committed membership, while damage has removed it from the log.
    pub(super) fn lost_membership(&self) -> Option<&Membership> {
        let (raft, (at, recorded)) = (self.raft()?, self.repair.recorded_members.as_ref()?);
        let is_lost = raft.claim().is_some() && raft.status().membership_at.index < *at;
        is_lost.then_some(recorded)
    }

    /// The index of the lost membership, if that says that a node was removed and this one was not.
    pub(super) fn lost_removal(&self, node: NodeId) -> Option<Index> {
        let (lost, (at, _)) = (
            self.lost_membership()?,
            self.repair.recorded_members.as_ref()?,
        );
        (lost.removed().contains(&node) && lost.contains(self.identity.member)).then_some(*at)
    }

    /// The other members. Only they may read this node's data, and supply any.
    fn repair_members(&self) -> impl Iterator<Item = MemberId> {
        let membership = self.lost_membership().or(self.raft().map(Raft::membership));
        let members = membership.into_iter().flat_map(Membership::members);
        members
            .map(|(member, _)| member)
            .filter(|member| *member != self.identity.member)
    }

    /// The nodes to ask.
    pub(super) fn repair_peers(&self) -> BTreeSet<NodeId> {
        self.repair_members().map(|member| member.node).collect()
    }

    /// Passes a message about a repair. `from` is the node that the handshake of the connection
    /// named.
    pub(super) fn receive_repair(&mut self, from: MemberId, message: RepairMessage) {
        if self.stopped || self.repair_members().all(|member| member != from) {
            return;
        }
        match message {
            RepairMessage::Request(request) => self.respond(from.node, request),
            RepairMessage::Response(request, content) => {
                self.on_response(from.node, &request, content);
            }
        }
    }

    fn respond(&mut self, to: NodeId, request: RepairRequest) {
        let Some(raft) = self.raft() else { return };
        let last = (raft.last(), raft.status().durable);
        let is_for_items = matches!(request, RepairRequest::Items(_));
        // The leader sends entries and snapshots, which disturbs the clients less.
        if raft.leader().is_some() && !is_for_items {
            return;
        }
        if !self.repair.responding.insert(to) {
            return;
        }
        // Only a request for items reads the store, so the others avoid the copy.
        let store = self.machine.store_mut().filter(|_| is_for_items);
        let store = store.map(|store| Box::new(store.clone()));
        self.do_repair_job(RepairJob::Respond {
            to,
            request,
            last,
            store,
        });
    }

    pub(super) fn on_repair_result(&mut self, result: RepairResult) {
        match result {
            _ if self.stopped => {}
            RepairResult::Response {
                to,
                request,
                mut content,
            } => {
                self.repair.responding.remove(&to);
                if let (RepairRequest::Items(_), RepairContent::Bytes(items)) = (&request, &content)
                    && items.is_empty()
                {
                    let applied = self.applied.0;
                    content = RepairContent::NoItems { applied };
                }
                if to == self.identity.member.node {
                    return self.on_response(to, &request, content);
                }
                let message = RepairMessage::Response(request, content);
                self.order(SnapshotAction::SendRepair { to, message });
            }
            RepairResult::Written(written) => self.on_repair_written(written),
            RepairResult::MembersNotRecorded { at, membership, .. } => {
                let job = RepairJob::RecordMembers { at, membership };
                self.repair.record_again = Some((job, self.in_timeouts(PATIENCE_TIMEOUTS)));
            }
        }
    }

    fn on_response(&mut self, from: NodeId, request: &RepairRequest, content: RepairContent) {
        match self.repair.values.awaits(from, request) {
            true => self.on_values(&content),
            false => self.on_log_response(from, request, content),
        }
    }

    pub(super) fn tick_repair(&mut self) {
        self.tick_log_repair();
        self.tick_value_repair();
        if let Some((job, _)) = self
            .repair
            .record_again
            .take_if(|(_, at)| *at <= self.ticks)
        {
            self.do_repair_job(job);
        }
    }

    /// Sends the request to the next node. Returns none if no node is left.
    fn ask(&mut self, mut search: Search) -> Option<Search> {
        let to = *(search.nodes.front()).filter(|_| !search.is_exhausted())?;
        search.until = self.in_timeouts(PATIENCE_TIMEOUTS);
        self.send_request(to, search.request.clone());
        Some(search)
    }

    fn send_request(&mut self, to: NodeId, request: RepairRequest) {
        // Its own damaged files are a source like any other.
        if to == self.identity.member.node {
            return self.respond(to, request);
        }
        let message = RepairMessage::Request(request);
        self.order(SnapshotAction::SendRepair { to, message });
    }

    pub(super) fn do_repair_job(&mut self, job: RepairJob) {
        self.start_job(WorkerJob::Repair(job));
    }

    /// The time after this number of election timeouts, in ticks since the start.
    fn in_timeouts(&self, timeouts: u64) -> u64 {
        self.ticks + timeouts * u64::from(self.config.core.election_timeout_ticks)
    }
}
