//! Fetches the snapshot and the entries that a node with a claim has lost, while it has no leader.
//!
//! An attempt fetches the inventories of all nodes, and then follows the best
//! [route](super::route). If that does not reach the claim, the node still takes what there is.

use std::collections::BTreeMap;

use bytes::Buf;
use raft_core::{Entry, LogId, MemberId, NodeId, Raft};

use super::route::{Inventories, OwnLog, Route};
use super::{NotFound, PATIENCE_TIMEOUTS};
use crate::Storage;
use crate::fetch::{Block, Download};
use crate::objects::Object;
use crate::replica::Replica;
use crate::replica::snapshot_transfer::NotReceived;
use crate::wire::{self, BlockId, Inventory};

/// How long a node waits for a leader before its first attempt, and between two attempts, in
/// election timeouts.
const PAUSE_TIMEOUTS: u64 = 2;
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
    pub(super) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        let (inventories, entries) = match &mut self.stage {
            Stage::Listing(inventories) => (&mut inventories[..], None),
            Stage::Entries(_, _, download) => (&mut [][..], Some(download)),
            Stage::Idle | Stage::Snapshot(..) => (&mut [][..], None),
        };
        let inventories = inventories.iter_mut().map(|(_, download)| download);
        inventories.chain(entries)
    }

    /// Leaves silent members out of an attempt.
    fn drop_sources(&mut self, attempt: &mut Attempt, silent: &[NodeId]) {
        if !silent.is_empty() {
            attempt.sources.retain(|it| !silent.contains(&it.node));
            // With them, the same attempt may succeed next time.
            self.last_attempt = None;
        }
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// What the last attempt to repair the log could not find. None while there is a leader.
    #[must_use]
    pub fn not_found(&self) -> Option<&NotFound> {
        self.repair.log.not_found.as_ref()
    }

    fn needs_repair(&self) -> bool {
        let has_claim = self.raft().and_then(Raft::claim).is_some();
        has_claim && self.is_leaderless_for(PAUSE_TIMEOUTS as u32)
    }

    pub(super) fn tick_log_repair(&mut self) {
        if !self.needs_repair() {
            self.repair.log = LogRepair::default();
            if self.is_receiving_for_repair() {
                self.end_receiving();
            }
            return;
        }

        match self.repair.log.stage {
            Stage::Idle if self.repair.log.not_before <= self.ticks => self.fetch_inventories(),
            // The announcement of a leader has replaced the transfer.
            Stage::Snapshot(..) if !self.is_receiving_for_repair() => {
                self.repair.log = LogRepair::default();
            }
            _ => {}
        }
    }

    fn fetch_inventories(&mut self) {
        let fetch = |member: MemberId| {
            let object = Object::Inventory {
                node: member.node.0,
            };
            let blocks = std::iter::once(BlockId { major: 0, minor: 0 });
            (member, Download::new(object.name(), blocks, &[member]))
        };
        self.repair.log.stage = Stage::Listing(self.sources().into_iter().map(fetch).collect());
    }

    pub(super) fn poll_log_repair(&mut self) {
        let patience = self.timeouts(PATIENCE_TIMEOUTS);
        let has_ended = |download: &Download| {
            download.arrived().next().is_some() || download.not_found(patience).is_some()
        };

        match std::mem::take(&mut self.repair.log.stage) {
            Stage::Listing(downloads) if downloads.iter().all(|(_, it)| has_ended(it)) => {
                self.begin_attempt(&downloads);
            }
            // Entries could arrive faster than the disk writes them, and would pile up in memory.
            Stage::Entries(attempt, route, download) if !self.is_log_busy() => {
                self.append_arrived(attempt, route, download);
            }
            stage => self.repair.log.stage = stage,
        }
    }

    fn begin_attempt(&mut self, downloads: &[(MemberId, Download)]) {
        let mut inventories = BTreeMap::new();
        let mut sources = Vec::new();
        for (member, download) in downloads {
            let block = download.arrived().next();
            if let Some(Ok(inventory)) = block.map(|it| wire::decode_inventory(&it.content)) {
                inventories.insert(member.node, inventory);
                sources.push(*member);
            }
        }

        // The same inventories would probably fail again, possibly after reading all data.
        if let Some((last, until)) = &self.repair.log.last_attempt
            && *last == inventories
            && self.ticks < *until
        {
            self.repair.log.not_before = self.ticks + self.timeouts(PAUSE_TIMEOUTS);
            return;
        }

        let attempt = Attempt {
            inventories: Inventories::of(&inventories),
            sources,
            obstacle: None,
        };
        let repeat_at = self.ticks + self.timeouts(REPEAT_TIMEOUTS);
        self.repair.log.last_attempt = Some((inventories, repeat_at));
        self.follow_best_route(attempt);
    }

    fn follow_best_route(&mut self, attempt: Attempt) {
        let best_route = |raft| attempt.inventories.best_route(&OwnLog::of(raft));
        let Some(route) = self.raft().and_then(best_route) else {
            return self.end_attempt(attempt);
        };

        match route.snapshot {
            Some(file) => {
                self.receive_for_repair(file, &attempt.sources);
                self.repair.log.stage = Stage::Snapshot(attempt, route);
            }
            None => self.fetch_entries(attempt, route),
        }
    }

    /// The snapshot of the route has arrived, or was given up.
    pub(in super::super) fn on_repair_snapshot(&mut self, received: Result<(), NotReceived>) {
        let Stage::Snapshot(mut attempt, mut route) = std::mem::take(&mut self.repair.log.stage)
        else {
            return;
        };
        let Some(file) = route.snapshot.take() else {
            return;
        };

        match received {
            Ok(()) if self.install_repaired() => self.fetch_entries(attempt, route),
            Ok(()) => self.end_attempt(attempt),
            // An older snapshot, or a shorter log, may do.
            Err(NotReceived { why, silent, .. }) => {
                self.repair.log.drop_sources(&mut attempt, &silent);
                attempt.inventories.exclude(file);

                // The first obstacle concerns the best route, so it is the one to report.
                let lacks = format!("the snapshot at {} cannot be completed: {why}", file.last);
                attempt.obstacle.get_or_insert(lacks);
                self.follow_best_route(attempt);
            }
        }
    }

    /// Passes the received snapshot to the core. Returns whether it has replaced the log.
    fn install_repaired(&mut self) -> bool {
        let Some((file, head)) = self.snapshots.received.clone() else {
            return false;
        };

        let is_installed =
            (self.raft_mut()).is_some_and(|core| core.repair_snapshot(head.snapshot));
        if is_installed {
            self.adopt_snapshot(file, head.initial_membership);
        }
        is_installed
    }

    /// Begins to fetch the entries of the route's next term.
    fn fetch_entries(&mut self, attempt: Attempt, mut route: Route) {
        route.ends.pop_if(|end| *end == route.prev);
        let Some(end) = route.ends.last().filter(|_| self.needs_repair()) else {
            return self.end_attempt(attempt);
        };

        let object = Object::Entries { term: end.term.0 };
        let indexes = route.prev.index.next().0..=end.index.0;
        let blocks = indexes.map(|major| BlockId { major, minor: 0 });
        let download = Download::new(object.name(), blocks, &attempt.sources);
        self.repair.log.stage = Stage::Entries(attempt, route, download);
    }

    fn append_arrived(&mut self, mut attempt: Attempt, mut route: Route, mut download: Download) {
        let term = route.ends.last().map_or(0, |end| end.term.0);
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
            if !(self.raft_mut()).is_some_and(|core| core.repair_entries(prev, entries.into())) {
                let why = "it cannot append the copies of the other nodes; its disk may be full";
                attempt.obstacle = Some(why.into());
                return self.end_attempt(attempt);
            }
        }

        if download.is_complete() {
            self.fetch_entries(attempt, route);
        } else if let Some(not_found) = download.not_found(self.timeouts(PATIENCE_TIMEOUTS)) {
            self.repair
                .log
                .drop_sources(&mut attempt, &not_found.silent);
            self.end_attempt(attempt);
        } else {
            self.repair.log.stage = Stage::Entries(attempt, route, download);
        }
    }

    /// Records what is missing, unless the claim has ended.
    fn end_attempt(&mut self, attempt: Attempt) {
        self.repair.log.not_before = self.ticks + self.timeouts(PAUSE_TIMEOUTS);
        let Some(raft) = self.raft().filter(|raft| raft.claim().is_some()) else {
            self.repair.log.not_found = None;
            return;
        };

        let what = attempt.obstacle.unwrap_or_else(|| {
            if self.other_members().next().is_none() {
                return "it knows no other member that it could ask".into();
            }
            let next = raft.last().index.next();
            format!("no node has sent a readable copy of entry {next}")
        });
        let silent = self
            .other_members()
            .filter(|it| !attempt.sources.contains(it));
        let silent = silent.map(|member| member.node).collect();
        self.repair.log.not_found = Some(NotFound { what, silent });
    }
}

/// Decodes a block of [`Object::Entries`].
fn entry(term: u64, Block { id, mut content }: Block) -> Option<Entry> {
    let kind = content.try_get_u8().ok()?;
    Some(Entry {
        id: LogId::new(id.major, term),
        payload: wire::decode_payload(kind, content).ok()?,
    })
}
