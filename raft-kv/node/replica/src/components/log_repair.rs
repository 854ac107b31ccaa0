//! Repairs a corrupt log while there is no leader: fetches the lost snapshot and entries from other
//! members, up to the node's claim (the old end of its log).
//!
//! An attempt fetches the inventories of all nodes, and then follows the best
//! [route](crate::repair_route). If that route does not reach the claim, the node still takes the
//! entries that are available.
//!
//! Entries and blocks of snapshots are [objects](crate::fetch_objects). So a node can take each
//! block from whichever node can still read it, even from that node's corrupt files.

use std::collections::BTreeMap;

use bytes::Buf;
use raft_core::{Entry, LogId, MemberId, NodeId, repair};
use raft_node_machine::wire::decode_payload;

use super::snapshot_transfer::SnapshotReceiver;
use super::snapshots::Snapshots;
use super::{LocalNode, Outbox};
use crate::SnapshotReceiveError;
use crate::fetch::{Block, Download};
use crate::fetch_objects::Object;
use crate::repair_route::{Inventories, LocalLog, RepairRoute};
use crate::wire::{BlockId, Inventory, decode_inventory};

/// How long a node waits for a leader before its first repair attempt, and between two attempts, in
/// election timeouts.
const REPAIR_DELAY_ELECTION_TIMEOUTS: u64 = 2;
/// How long a node waits before it retries a repair with unchanged inventories, in election
/// timeouts. Each retry may read all data.
const SAME_INVENTORY_RETRY_TIMEOUTS: u64 = 15;

/// The data that a log repair could not fetch from any member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingLogData {
    /// A sentence that describes the missing data.
    pub description: String,
    /// The nodes that have not responded, and may have a copy of the missing data.
    pub silent_nodes: Vec<NodeId>,
}

/// Fetches lost entries and snapshots from other members while there is no leader.
#[derive(Debug, Default)]
pub(crate) struct LogRepair {
    stage: RepairStage,
    /// The earliest time for the next repair attempt, in ticks since the start.
    next_attempt_at_ticks: u64,
    last_attempt: Option<LastAttempt>,
    missing_data: Option<MissingLogData>,
}

#[derive(Debug)]
struct LastAttempt {
    inventories: BTreeMap<NodeId, Inventory>,
    /// The earliest time for an attempt with the same inventories, in ticks since the start.
    retry_at_ticks: u64,
}

#[derive(Debug, Default)]
enum RepairStage {
    #[default]
    Idle,
    /// The repair waits for each member's inventory of entries and snapshots.
    FetchingInventories(Vec<(MemberId, Download)>),
    /// The repair waits for the snapshot that precedes the entries to fetch.
    FetchingSnapshot(RepairAttempt, RepairRoute),
    /// The repair waits for the entries of the next term to fetch.
    FetchingEntries(RepairAttempt, RepairRoute, Download),
}

#[derive(Debug)]
struct RepairAttempt {
    inventories: Inventories,
    /// The members that respond to the repair's requests, including this node.
    sources: Vec<MemberId>,
    /// The first reason why the attempt could not fetch the planned snapshot or entries.
    failure_reason: Option<String>,
}

impl LogRepair {
    pub(crate) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        let (inventories, entries) = match &mut self.stage {
            RepairStage::FetchingInventories(inventories) => (&mut inventories[..], None),
            RepairStage::FetchingEntries(_, _, download) => (&mut [][..], Some(download)),
            RepairStage::Idle | RepairStage::FetchingSnapshot(..) => (&mut [][..], None),
        };
        let inventories = inventories.iter_mut().map(|(_, download)| download);
        inventories.chain(entries)
    }

    pub(crate) fn waits_for_snapshot(&self) -> bool {
        matches!(self.stage, RepairStage::FetchingSnapshot(..))
    }

    /// Excludes silent members from the sources of a repair attempt.
    fn drop_silent_sources(&mut self, attempt: &mut RepairAttempt, silent: &[NodeId]) {
        if !silent.is_empty() {
            attempt
                .sources
                .retain(|source| !silent.contains(&source.node));
            // Allow an early retry: the same attempt may succeed once these members respond.
            self.last_attempt = None;
        }
    }

    /// The data that the last repair attempt could not find. `None` while there is a leader.
    pub(crate) fn missing_data(&self) -> Option<&MissingLogData> {
        self.missing_data.as_ref()
    }

    pub(crate) fn tick(
        &mut self,
        local: &LocalNode,
        receiver: &mut SnapshotReceiver,
        out: &mut impl Outbox,
    ) {
        if !needs_repair(local) {
            *self = Self::default();
            if receiver.is_receiving_for_repair() {
                receiver.abort_transfer(out);
            }
            return;
        }

        match self.stage {
            RepairStage::Idle if self.next_attempt_at_ticks <= local.now_ticks => {
                self.fetch_inventories(local);
            }
            // Abandon the repair, because the transfer of a leader's snapshot has replaced its own
            // transfer.
            RepairStage::FetchingSnapshot(..) if !receiver.is_receiving_for_repair() => {
                *self = Self::default();
            }
            _ => {}
        }
    }

    fn fetch_inventories(&mut self, local: &LocalNode) {
        let fetch = |member: MemberId| {
            let object = Object::Inventory {
                node: member.node.0,
            };
            let blocks = std::iter::once(BlockId { major: 0, minor: 0 });
            (member, Download::new(object.name(), blocks, &[member]))
        };
        self.stage = RepairStage::FetchingInventories(
            local.fetch_sources().into_iter().map(fetch).collect(),
        );
    }

    pub(crate) fn poll(
        &mut self,
        is_log_busy: bool,
        local: &mut LocalNode,
        receiver: &mut SnapshotReceiver,
        out: &mut impl Outbox,
    ) {
        let timeout = local.repair_timeout_ticks();
        let has_ended = |download: &Download| {
            download.arrived().next().is_some() || download.missing_block(timeout).is_some()
        };

        match std::mem::take(&mut self.stage) {
            RepairStage::FetchingInventories(downloads)
                if downloads.iter().all(|(_, download)| has_ended(download)) =>
            {
                self.begin_attempt(&downloads, local, receiver, out);
            }
            // Wait while the log is busy: entries could arrive faster than the disk writes them,
            // and would pile up in memory.
            RepairStage::FetchingEntries(attempt, route, download) if !is_log_busy => {
                self.append_arrived_entries(attempt, route, download, local);
            }
            stage => self.stage = stage,
        }
    }

    fn begin_attempt(
        &mut self,
        downloads: &[(MemberId, Download)],
        local: &LocalNode,
        receiver: &mut SnapshotReceiver,
        out: &mut impl Outbox,
    ) {
        let mut inventories = BTreeMap::new();
        let mut sources = Vec::new();
        for (member, download) in downloads {
            let block = download.arrived().next();
            if let Some(Ok(inventory)) = block.map(|block| decode_inventory(&block.content)) {
                inventories.insert(member.node, inventory);
                sources.push(*member);
            }
        }

        // Postpone the attempt if no inventory has changed. It would probably fail again, possibly
        // after reading all data.
        if let Some(last) = &self.last_attempt
            && last.inventories == inventories
            && local.now_ticks < last.retry_at_ticks
        {
            self.next_attempt_at_ticks =
                local.now_ticks + local.timeouts_to_ticks(REPAIR_DELAY_ELECTION_TIMEOUTS);
            return;
        }

        let attempt = RepairAttempt {
            inventories: Inventories::merge(&inventories),
            sources,
            failure_reason: None,
        };
        let retry_at_ticks =
            local.now_ticks + local.timeouts_to_ticks(SAME_INVENTORY_RETRY_TIMEOUTS);
        self.last_attempt = Some(LastAttempt {
            inventories,
            retry_at_ticks,
        });
        self.follow_best_route(attempt, local, receiver, out);
    }

    fn follow_best_route(
        &mut self,
        attempt: RepairAttempt,
        local: &LocalNode,
        receiver: &mut SnapshotReceiver,
        out: &mut impl Outbox,
    ) {
        let own_log = LocalLog::from_raft(local.core());
        let Some(route) = attempt.inventories.best_route(&own_log) else {
            return self.end_attempt(attempt, local);
        };

        match route.snapshot {
            Some(file) => {
                receiver.receive_for_repair(file, &attempt.sources, local, out);
                self.stage = RepairStage::FetchingSnapshot(attempt, route);
            }
            None => self.fetch_entries(attempt, route, local),
        }
    }

    /// Continues the repair after the route's snapshot has arrived, or its transfer has failed.
    pub(crate) fn on_snapshot_transfer_ended(
        &mut self,
        received: Result<(), SnapshotReceiveError>,
        snapshots: &mut Snapshots,
        local: &mut LocalNode,
        receiver: &mut SnapshotReceiver,
        out: &mut impl Outbox,
    ) {
        let RepairStage::FetchingSnapshot(mut attempt, mut route) = std::mem::take(&mut self.stage)
        else {
            panic!("a repair that stops waiting for a snapshot ends its transfer");
        };
        let file = route.snapshot.take().expect("the route has a snapshot");

        match received {
            Ok(()) if snapshots.install_for_repair(local) => {
                self.fetch_entries(attempt, route, local);
            }
            Ok(()) => self.end_attempt(attempt, local),
            // Try another route: an older snapshot, or a shorter log, may be enough.
            Err(SnapshotReceiveError {
                reason: cause,
                silent_sources,
                ..
            }) => {
                self.drop_silent_sources(&mut attempt, &silent_sources);
                attempt.inventories.exclude_snapshot(file);

                // Keep only the first failure reason, because it concerns the most up-to-date log.
                let reason = format!("the snapshot at {} cannot be completed: {cause}", file.last);
                attempt.failure_reason.get_or_insert(reason);
                self.follow_best_route(attempt, local, receiver, out);
            }
        }
    }

    /// Begins to fetch the entries of the route's next term.
    fn fetch_entries(&mut self, attempt: RepairAttempt, mut route: RepairRoute, local: &LocalNode) {
        route.term_ends.pop_if(|end| *end == route.prev);
        if !needs_repair(local) {
            return self.end_attempt(attempt, local);
        }
        let Some(end) = route.term_ends.last() else {
            return self.end_attempt(attempt, local);
        };

        let object = Object::Entries { term: end.term.0 };
        let indexes = route.prev.index.next().0..=end.index.0;
        let blocks = indexes.map(|major| BlockId { major, minor: 0 });
        let download = Download::new(object.name(), blocks, &attempt.sources);
        self.stage = RepairStage::FetchingEntries(attempt, route, download);
    }

    fn append_arrived_entries(
        &mut self,
        mut attempt: RepairAttempt,
        mut route: RepairRoute,
        mut download: Download,
        local: &mut LocalNode,
    ) {
        let term = route
            .term_ends
            .last()
            .expect("a term is being fetched")
            .term
            .0;
        let arrived = download.arrived().count();
        let entries: Vec<Entry> = download
            .arrived()
            .map_while(|block| decode_entry(term, block))
            .collect();

        download.accept(entries.len());
        if entries.len() < arrived {
            download.reject();
        }

        if let Some(last) = entries.last().map(|entry| entry.id) {
            let prev = std::mem::replace(&mut route.prev, last);
            // End the attempt if the core rejects the entries. The core also does so if a leader
            // has appeared, but then the failure reason is not shown.
            if !repair::repair_entries(local.core_mut(), prev, entries.into()) {
                let why = "it cannot append the copies of the other nodes; its disk may be full";
                attempt.failure_reason = Some(why.into());
                return self.end_attempt(attempt, local);
            }
        }

        if download.is_complete() {
            self.fetch_entries(attempt, route, local);
        } else if let Some(not_found) = download.missing_block(local.repair_timeout_ticks()) {
            self.drop_silent_sources(&mut attempt, &not_found.silent_sources);
            self.end_attempt(attempt, local);
        } else {
            self.stage = RepairStage::FetchingEntries(attempt, route, download);
        }
    }

    /// Ends a repair attempt, and records the missing data if the node still has a claim.
    fn end_attempt(&mut self, attempt: RepairAttempt, local: &LocalNode) {
        self.next_attempt_at_ticks =
            local.now_ticks + local.timeouts_to_ticks(REPAIR_DELAY_ELECTION_TIMEOUTS);
        let raft = local.core();
        if repair::claim(raft).is_none() {
            self.missing_data = None;
            return;
        }

        let description = attempt.failure_reason.unwrap_or_else(|| {
            if local.other_members().next().is_none() {
                return "it knows no other member that it could ask".into();
            }
            let next = raft.last().index.next();
            format!("no node has sent a readable copy of entry {next}")
        });

        let silent_nodes = local
            .other_members()
            .filter(|member| !attempt.sources.contains(member))
            .map(|member| member.node)
            .collect();
        self.missing_data = Some(MissingLogData {
            description,
            silent_nodes,
        });
    }
}

fn needs_repair(local: &LocalNode) -> bool {
    let has_claim = local.raft().and_then(repair::claim).is_some();
    has_claim && local.is_leaderless_for(REPAIR_DELAY_ELECTION_TIMEOUTS as u32)
}

/// Decodes a block of [`Object::Entries`].
fn decode_entry(term: u64, Block { id, mut content }: Block) -> Option<Entry> {
    let kind = content.try_get_u8().ok()?;
    Some(Entry {
        id: LogId::new(id.major, term),
        payload: decode_payload(kind, content).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use raft_node_machine::wire::PAYLOAD_NOOP;

    use super::*;
    use crate::components::testing::{
        Actions, ELECTION_TIMEOUT_TICKS, advance_ticks, corrupt_node,
    };
    use crate::fetch::{Requester, pack_blocks};
    use crate::wire::{EntryRun, FetchResponse, encode_inventory};

    /// Runs a repair of the lost entries 2 and 3. Each node has the entries up to index `last`.
    fn run_repair(last: u64) -> (LogRepair, LocalNode) {
        let mut local = corrupt_node(LogId::new(3, 2));
        let term_before = Some(local.raft().unwrap().last().term.0);
        let inventory = Inventory {
            runs: vec![EntryRun {
                term: 2,
                first: 2,
                last,
                term_before,
            }],
            snapshots: Vec::new(),
        };
        let mut requester = Requester::new(local.config.fetch, local.identity.boot);
        let mut receiver = SnapshotReceiver::default();
        let mut repair = LogRepair::default();
        let mut out = Actions::new();

        repair.tick(&local, &mut receiver, &mut out);
        assert_eq!(repair.downloads().count(), 0, "a leader may still come");

        advance_ticks(
            &mut local,
            REPAIR_DELAY_ELECTION_TIMEOUTS as u32 * ELECTION_TIMEOUT_TICKS,
        );
        for _ in 0..10 {
            requester.tick(1);
            repair.tick(&local, &mut receiver, &mut out);
            for download in repair.downloads() {
                serve_download(download, &mut requester, &inventory);
            }
            repair.poll(false, &mut local, &mut receiver, &mut out);
        }
        (repair, local)
    }

    fn serve_download(download: &mut Download, requester: &mut Requester, inventory: &Inventory) {
        while let Some((from, request)) = requester.next_request(download) {
            let blocks = pack_blocks(&request, |_, content| {
                match Object::from_name(&request.object) {
                    Some(Object::Inventory { .. }) => content.extend(encode_inventory(inventory)),
                    _ => content.push(PAYLOAD_NOOP),
                }
                true
            });
            let response = FetchResponse {
                id: request.id,
                applied: 0,
                blocks,
            };
            requester.receive(download, from, &response);
        }
    }

    #[test]
    fn log_repair_fetches_the_lost_entries() {
        let (_, local) = run_repair(3);
        assert_eq!(local.raft().unwrap().last(), LogId::new(3, 2));
    }

    #[test]
    fn partial_log_repair_keeps_available_entries_and_reports_the_first_missing() {
        let (repair, local) = run_repair(2);
        assert_eq!(local.raft().unwrap().last(), LogId::new(2, 2));

        let description = "no node has sent a readable copy of entry 3".into();
        assert_eq!(
            repair.missing_data(),
            Some(&MissingLogData {
                description,
                silent_nodes: Vec::new()
            })
        );
    }
}
