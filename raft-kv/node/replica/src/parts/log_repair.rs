//! Fetches the snapshot and the entries that a node with a claim has lost, while it has no leader.
//!
//! An attempt fetches the inventories of all nodes, and then follows the best
//! [route](crate::route). If that does not reach the claim, the node still takes what there is.
//!
//! Entries and blocks of snapshots are [objects](crate::objects). So a node can take each block
//! from whichever node can still read it, also from that node's damaged files.

use std::collections::BTreeMap;

use bytes::Buf;
use raft_core::{Entry, LogId, MemberId, NodeId, Raft};
use raft_node_machine::wire::decode_payload;

use super::snapshot_transfer::Receiver;
use super::snapshots::Snapshots;
use super::{LocalNode, Outbox};
use crate::NotReceived;
use crate::fetch::{Block, Download};
use crate::objects::Object;
use crate::route::{Inventories, OwnLog, Route};
use crate::wire::{BlockId, Inventory, decode_inventory};

/// How long a node waits for a leader before its first attempt, and between two attempts, in
/// election timeouts.
const PAUSE_TIMEOUTS: u64 = 2;
/// How long it waits before it repeats an attempt with the same inventories. That may read all
/// data.
const REPEAT_TIMEOUTS: u64 = 15;

/// What a node still lacks after it has asked all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotFound {
    /// A sentence that names it.
    pub what: String,
    /// The nodes that have not answered, and may have a copy.
    pub silent: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(crate) struct LogRepair {
    stage: Stage,
    /// The earliest time for the next attempt, in ticks since the start.
    not_before: u64,
    last_attempt: Option<LastAttempt>,
    not_found: Option<NotFound>,
}

#[derive(Debug)]
struct LastAttempt {
    inventories: BTreeMap<NodeId, Inventory>,
    /// The earliest time for an attempt with the same inventories, in ticks since the start.
    repeat_at: u64,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    /// Waits for the inventory of each member.
    Listing(Vec<(MemberId, Download)>),
    /// Waits for the snapshot of the route.
    Snapshot(Attempt, Route),
    /// Waits for the entries of the route's next term.
    Entries(Attempt, Route, Download),
}

#[derive(Debug)]
struct Attempt {
    inventories: Inventories,
    /// The members that respond, including this one.
    sources: Vec<MemberId>,
    /// The first reason why the attempt could not follow a route.
    obstacle: Option<String>,
}

impl LogRepair {
    pub(crate) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        let (inventories, entries) = match &mut self.stage {
            Stage::Listing(inventories) => (&mut inventories[..], None),
            Stage::Entries(_, _, download) => (&mut [][..], Some(download)),
            Stage::Idle | Stage::Snapshot(..) => (&mut [][..], None),
        };
        let inventories = inventories.iter_mut().map(|(_, download)| download);
        inventories.chain(entries)
    }

    pub(crate) fn waits_for_snapshot(&self) -> bool {
        matches!(self.stage, Stage::Snapshot(..))
    }

    /// Leaves silent members out of an attempt.
    fn drop_sources(&mut self, attempt: &mut Attempt, silent: &[NodeId]) {
        if !silent.is_empty() {
            attempt.sources.retain(|it| !silent.contains(&it.node));
            // With them, the same attempt may succeed next time.
            self.last_attempt = None;
        }
    }

    /// What the last attempt to repair the log could not find. None while there is a leader.
    pub(crate) fn not_found(&self) -> Option<&NotFound> {
        self.not_found.as_ref()
    }

    pub(crate) fn tick(
        &mut self,
        local: &LocalNode,
        receiver: &mut Receiver,
        out: &mut impl Outbox,
    ) {
        if !needs_repair(local) {
            *self = Self::default();
            if receiver.is_receiving_for_repair() {
                receiver.end_receiving(out);
            }
            return;
        }

        match self.stage {
            Stage::Idle if self.not_before <= local.ticks => self.fetch_inventories(local),
            // The announcement of a leader has replaced the transfer.
            Stage::Snapshot(..) if !receiver.is_receiving_for_repair() => {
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
        self.stage = Stage::Listing(local.sources().into_iter().map(fetch).collect());
    }

    pub(crate) fn poll(
        &mut self,
        is_log_busy: bool,
        local: &mut LocalNode,
        receiver: &mut Receiver,
        out: &mut impl Outbox,
    ) {
        let timeout = local.repair_timeout_ticks();
        let has_ended = |download: &Download| {
            download.arrived().next().is_some() || download.not_found(timeout).is_some()
        };

        match std::mem::take(&mut self.stage) {
            Stage::Listing(downloads) if downloads.iter().all(|(_, it)| has_ended(it)) => {
                self.begin_attempt(&downloads, local, receiver, out);
            }
            // Entries could arrive faster than the disk writes them, and would pile up in memory.
            Stage::Entries(attempt, route, download) if !is_log_busy => {
                self.append_arrived(attempt, route, download, local);
            }
            stage => self.stage = stage,
        }
    }

    fn begin_attempt(
        &mut self,
        downloads: &[(MemberId, Download)],
        local: &LocalNode,
        receiver: &mut Receiver,
        out: &mut impl Outbox,
    ) {
        let mut inventories = BTreeMap::new();
        let mut sources = Vec::new();
        for (member, download) in downloads {
            let block = download.arrived().next();
            if let Some(Ok(inventory)) = block.map(|it| decode_inventory(&it.content)) {
                inventories.insert(member.node, inventory);
                sources.push(*member);
            }
        }

        // The same inventories would probably fail again, possibly after reading all data.
        if let Some(last) = &self.last_attempt
            && last.inventories == inventories
            && local.ticks < last.repeat_at
        {
            self.not_before = local.ticks + local.timeouts(PAUSE_TIMEOUTS);
            return;
        }

        let attempt = Attempt {
            inventories: Inventories::of(&inventories),
            sources,
            obstacle: None,
        };
        let repeat_at = local.ticks + local.timeouts(REPEAT_TIMEOUTS);
        self.last_attempt = Some(LastAttempt {
            inventories,
            repeat_at,
        });
        self.follow_best_route(attempt, local, receiver, out);
    }

    fn follow_best_route(
        &mut self,
        attempt: Attempt,
        local: &LocalNode,
        receiver: &mut Receiver,
        out: &mut impl Outbox,
    ) {
        let own = OwnLog::of(local.core());
        let Some(route) = attempt.inventories.best_route(&own) else {
            return self.end_attempt(attempt, local);
        };

        match route.snapshot {
            Some(file) => {
                receiver.receive_for_repair(file, &attempt.sources, local, out);
                self.stage = Stage::Snapshot(attempt, route);
            }
            None => self.fetch_entries(attempt, route, local),
        }
    }

    /// The snapshot of the route has arrived, or was given up.
    pub(crate) fn on_snapshot(
        &mut self,
        received: Result<(), NotReceived>,
        snapshots: &mut Snapshots,
        local: &mut LocalNode,
        receiver: &mut Receiver,
        out: &mut impl Outbox,
    ) {
        let Stage::Snapshot(mut attempt, mut route) = std::mem::take(&mut self.stage) else {
            panic!("a repair that stops waiting for a snapshot ends its transfer");
        };
        let file = route.snapshot.take().expect("the route has a snapshot");

        match received {
            Ok(()) if snapshots.install_repaired(local) => {
                self.fetch_entries(attempt, route, local);
            }
            Ok(()) => self.end_attempt(attempt, local),
            // An older snapshot, or a shorter log, may do.
            Err(NotReceived { why, silent, .. }) => {
                self.drop_sources(&mut attempt, &silent);
                attempt.inventories.exclude(file);

                // The first obstacle concerns the best route, so it is the one to report.
                let lacks = format!("the snapshot at {} cannot be completed: {why}", file.last);
                attempt.obstacle.get_or_insert(lacks);
                self.follow_best_route(attempt, local, receiver, out);
            }
        }
    }

    /// Begins to fetch the entries of the route's next term.
    fn fetch_entries(&mut self, attempt: Attempt, mut route: Route, local: &LocalNode) {
        route.ends.pop_if(|end| *end == route.prev);
        if !needs_repair(local) {
            return self.end_attempt(attempt, local);
        }
        let Some(end) = route.ends.last() else {
            return self.end_attempt(attempt, local);
        };

        let object = Object::Entries { term: end.term.0 };
        let indexes = route.prev.index.next().0..=end.index.0;
        let blocks = indexes.map(|major| BlockId { major, minor: 0 });
        let download = Download::new(object.name(), blocks, &attempt.sources);
        self.stage = Stage::Entries(attempt, route, download);
    }

    fn append_arrived(
        &mut self,
        mut attempt: Attempt,
        mut route: Route,
        mut download: Download,
        local: &mut LocalNode,
    ) {
        let term = route.ends.last().expect("a term is being fetched").term.0;
        let arrived = download.arrived().count();
        let entries = download.arrived().map_while(|block| entry(term, block));
        let entries: Vec<Entry> = entries.collect();

        download.accept(entries.len());
        if entries.len() < arrived {
            download.reject();
        }

        if let Some(last) = entries.last().map(|entry| entry.id) {
            let prev = std::mem::replace(&mut route.prev, last);
            // The core also refuses the entries if a leader has appeared. Then no reason is shown.
            if !local.core_mut().repair_entries(prev, entries.into()) {
                let why = "it cannot append the copies of the other nodes; its disk may be full";
                attempt.obstacle = Some(why.into());
                return self.end_attempt(attempt, local);
            }
        }

        if download.is_complete() {
            self.fetch_entries(attempt, route, local);
        } else if let Some(not_found) = download.not_found(local.repair_timeout_ticks()) {
            self.drop_sources(&mut attempt, &not_found.silent);
            self.end_attempt(attempt, local);
        } else {
            self.stage = Stage::Entries(attempt, route, download);
        }
    }

    /// Records what is missing, unless the claim has ended.
    fn end_attempt(&mut self, attempt: Attempt, local: &LocalNode) {
        self.not_before = local.ticks + local.timeouts(PAUSE_TIMEOUTS);
        let raft = local.core();
        if raft.claim().is_none() {
            self.not_found = None;
            return;
        }

        let what = attempt.obstacle.unwrap_or_else(|| {
            if local.other_members().next().is_none() {
                return "it knows no other member that it could ask".into();
            }
            let next = raft.last().index.next();
            format!("no node has sent a readable copy of entry {next}")
        });

        let silent = local
            .other_members()
            .filter(|it| !attempt.sources.contains(it));
        let silent = silent.map(|member| member.node).collect();
        self.not_found = Some(NotFound { what, silent });
    }
}

fn needs_repair(local: &LocalNode) -> bool {
    let has_claim = local.raft().and_then(Raft::claim).is_some();
    has_claim && local.is_leaderless_for(PAUSE_TIMEOUTS as u32)
}

/// Decodes a block of [`Object::Entries`].
fn entry(term: u64, Block { id, mut content }: Block) -> Option<Entry> {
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
    use crate::fetch::{Requester, pack};
    use crate::parts::testing::{Actions, TIMEOUT, damaged_node, pass_time};
    use crate::wire::{EntryRun, FetchResponse, encode_inventory};

    /// Runs a repair of entries 2 and 3, of which each node has those up to `last`.
    fn repair(last: u64) -> (LogRepair, LocalNode) {
        let mut local = damaged_node(LogId::new(3, 2));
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
        let mut receiver = Receiver::default();
        let mut repair = LogRepair::default();
        let mut out = Actions::new();

        repair.tick(&local, &mut receiver, &mut out);
        assert_eq!(repair.downloads().count(), 0, "a leader may still come");

        pass_time(&mut local, PAUSE_TIMEOUTS as u32 * TIMEOUT);
        for _ in 0..10 {
            requester.tick(1);
            repair.tick(&local, &mut receiver, &mut out);
            for download in repair.downloads() {
                serve(download, &mut requester, &inventory);
            }
            repair.poll(false, &mut local, &mut receiver, &mut out);
        }
        (repair, local)
    }

    fn serve(download: &mut Download, requester: &mut Requester, inventory: &Inventory) {
        while let Some((from, request)) = requester.next_request(download) {
            let blocks = pack(&request, |_, content| {
                match Object::with_name(&request.object) {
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
    fn a_node_fetches_its_lost_entries() {
        let (_, local) = repair(3);
        assert_eq!(local.raft().unwrap().last(), LogId::new(3, 2));
    }

    #[test]
    fn a_node_takes_what_there_is_and_names_the_entry_that_nobody_has() {
        let (repair, local) = repair(2);
        assert_eq!(local.raft().unwrap().last(), LogId::new(2, 2));

        let what = "no node has sent a readable copy of entry 3".into();
        assert_eq!(
            repair.not_found(),
            Some(&NotFound {
                what,
                silent: Vec::new()
            })
        );
    }
}
