//! Writes the directories of a cluster as its nodes would, and records the state after each entry.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::data::DataConfig;
use crate::history::{HISTORY_BYTES_MAX, HistoryConfig, HistoryTask, HistoryWorker};
use crate::{HoldsStore, StoreBackend, StoreFiles, take_snapshot};
use bytes::Bytes;
use raft_core::{
    Entry, HardState, Incarnation, Index, LogId, MemberId, Membership, NodeId, Payload, Snapshot,
    Term,
};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, Operation};
use raft_kv_state::backup::Summary;
use raft_kv_state::{self as store, Item, Settings, Store};
use raft_log::advanced;
use raft_log::{Batch, Options, Record};
use raft_log_sim::SimDisk;
use raft_node_disk::{self as disk, Directory, members_file};
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_machine::{Sessions, StateMachine};
use raft_node_replica::wire::{Metadata, encode_metadata};
use raft_node_replica::{GarbagePolicy, encode_fallback};

use super::super::{RecoverError, Recovered, recover_with};

/// Snapshots contain their keys.
pub(super) const FULL_SNAPSHOTS: DataConfig = DataConfig::new(1 << 30);
/// Snapshots are checkpoints.
pub(super) const CHECKPOINTS: DataConfig = DataConfig {
    file_bytes: 32 << 10,
    value_memory: 0,
};

/// The index of the entry that registers the only session.
const SESSION_ID: u64 = 2;

pub(super) fn node_dir(node: usize) -> PathBuf {
    format!("/{node}").into()
}

fn member(node: usize) -> MemberId {
    MemberId {
        node: NodeId(node as u64 + 1),
        incarnation: Incarnation(node as u64 + 100),
    }
}

pub(super) fn log_options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 8192;
    options.record_bytes_max = 4096;
    options.advanced.background = false;
    options
}

fn empty_store() -> Sessions<Store> {
    store::with_sessions(Settings::default())
}

fn backend(data: DataConfig) -> StoreBackend {
    StoreBackend::new(empty_store(), HistoryConfig::new(HISTORY_BYTES_MAX), data)
}

/// Replaces the summary of a backup that is not written.
fn placeholder_summary(head: &SnapshotHead) -> Summary {
    Summary {
        cluster: head.cluster,
        last: head.snapshot.last,
        revision: None,
        keys: None,
        bytes: 0,
        checksum: 0,
        state_hash: 0,
    }
}

fn apply(state: &mut Sessions<Store>, entry: &Entry) {
    match &entry.payload {
        Payload::Command(command) => {
            state.apply(entry.id, command).unwrap();
        }
        _ => state.skip(entry.id),
    }
}

/// How the start of a node has ended.
#[derive(Debug, PartialEq)]
pub(super) enum StartOutcome {
    Ordinary,
    Repaired,
    Rejected,
}

pub(super) struct Node {
    directory: Directory<StoreFiles<SimDisk>, SimDisk>,
    /// It has its own items, because they know their files.
    state: Sessions<Store>,
    /// The first revision that is in no history file.
    first_unsaved_revision: u64,
}

pub(super) struct Cluster {
    pub(super) disk: SimDisk,
    /// None if it is stopped.
    pub(super) nodes: Vec<Option<Node>>,
    membership: Membership,
    /// The true log.
    pub(super) log: Vec<Entry>,
    pub(super) term: u64,
    /// The state after each entry, also of other branches.
    pub(super) states: BTreeMap<LogId, Sessions<Store>>,
    /// The entry before each one.
    parents: BTreeMap<LogId, LogId>,
    sequence: u64,
}

impl Cluster {
    pub(super) fn new(size: usize, data: DataConfig) -> Self {
        let disk = SimDisk::new();
        let voters = (0..size).map(|node| (member(node), Bytes::from("a:1")));
        let membership = Membership::of_voters(voters).unwrap();
        let backend = backend(data);
        let node = |node| {
            let MemberId {
                node: id,
                incarnation,
            } = member(node);
            let opened = disk::open_with(
                disk.clone(),
                &node_dir(node),
                id.0,
                log_options(),
                &backend,
                || incarnation,
            );
            let directory = opened.unwrap();
            members_file::write(&disk, &node_dir(node), Index(1), &membership).unwrap();

            let mut state = store::with_sessions(Settings::default());
            state.retain_history();
            Some(Node {
                directory,
                state,
                first_unsaved_revision: 2,
            })
        };

        let mut cluster = Self {
            nodes: (0..size).map(node).collect(),
            disk,
            membership: membership.clone(),
            log: Vec::new(),
            term: 1,
            states: [(LogId::ZERO, store::with_sessions(Settings::default()))].into(),
            parents: BTreeMap::new(),
            sequence: 0,
        };
        cluster.append(Payload::Membership(membership));
        let register = encode_command(&Command::register_session());
        cluster.append(Payload::Command(register));
        cluster.replicate(0..size, true);
        cluster
    }

    pub(super) fn last(&self) -> LogId {
        self.log.last().map_or(LogId::ZERO, |entry| entry.id)
    }

    pub(super) fn command(&mut self, operation: Operation) -> Payload {
        self.command_of("", operation)
    }

    pub(super) fn command_of(&mut self, user: &'static str, operation: Operation) -> Payload {
        self.sequence += 1;
        Payload::Command(encode_command(&Command {
            session: SESSION_ID,
            sequence: self.sequence,
            first_outstanding: self.sequence.saturating_sub(3).max(1),
            principal: user.into(),
            operation: Some(operation),
        }))
    }

    /// Makes an entry of the current term, and records the state after it.
    pub(super) fn entry_after(&mut self, before: LogId, payload: Payload) -> Entry {
        let id = LogId::new(before.index.0 + 1, self.term);
        let entry = Entry { id, payload };

        let mut state = self.states[&before].clone();
        apply(&mut state, &entry);
        self.states.insert(id, state);
        self.parents.insert(id, before);
        entry
    }

    pub(super) fn append(&mut self, payload: Payload) {
        let entry = self.entry_after(self.last(), payload);
        self.log.push(entry);
    }

    pub(super) fn execute(&mut self, operation: Operation) {
        let command = self.command(operation);
        self.append(command);
    }

    /// Writes entries to the log of a running node, in place of those that it has there.
    pub(super) fn write_entries(&mut self, node: usize, entries: &[Entry], commit: Index) {
        let cluster = wire::cluster_id(&self.membership);
        let hard_state = HardState {
            term: Term(self.term),
            commit,
            ..HardState::default()
        };
        let metadata = encode_metadata(&Metadata {
            cluster,
            hard_state,
        });
        let fallback = encode_fallback(cluster, hard_state, self.nodes.len() == 1);
        let Some(Node { directory, .. }) = &mut self.nodes[node] else {
            return;
        };

        for Entry { id, payload } in entries {
            let (kind, payload) = wire::encode_payload(payload);
            let mut batch = Batch::new();
            if id.index.0 <= directory.log.last_index() {
                batch.truncate_from(id.index.0);
            }
            batch.append(Record {
                index: id.index.0,
                term: id.term.0,
                kind,
                payload: &payload,
            });
            directory.log.commit(&batch).unwrap();
        }
        let mut batch = Batch::new();
        advanced::set_fallback(&mut batch, &fallback).metadata(&metadata);
        directory.log.commit(&batch).unwrap();
    }

    /// Sends the true log to the running ones among these nodes, which apply it.
    pub(super) fn replicate(&mut self, nodes: impl IntoIterator<Item = usize>, commits: bool) {
        for number in nodes {
            let Some(node) = &mut self.nodes[number] else {
                continue;
            };
            let applied = node.state.applied();
            let entries = self.log[applied.0 as usize..].to_vec();
            entries
                .iter()
                .for_each(|entry| apply(&mut node.state, entry));

            let commit = if commits { self.last().index } else { Index(1) };
            self.write_entries(number, &entries, commit);
        }
    }

    /// Lets a node take a snapshot, and compact all entries except the last `tail`.
    pub(super) fn snapshot_and_compact(&mut self, node: usize, tail: u64) {
        let Some(Node {
            directory, state, ..
        }) = &mut self.nodes[node]
        else {
            return;
        };
        let last = self.log[state.applied().0 as usize - 1].id;
        let head = SnapshotHead {
            cluster: wire::cluster_id(&self.membership),
            initial_membership: self.membership.clone(),
            snapshot: Snapshot {
                last,
                membership: self.membership.clone(),
                membership_at: LogId::new(1, 1),
            },
        };

        let Directory {
            log, backend_files, ..
        } = directory;
        let data_files = &backend_files.data;
        let snapshots = log.snapshots();
        let image = state.store_image();
        let taken = take_snapshot(
            &snapshots,
            data_files,
            &head,
            image,
            GarbagePolicy::RemoveSome,
            &|| false,
        );
        log.commit(Batch::new().snapshot(&taken.unwrap())).unwrap();
        data_files.remove_retired(last.index);

        let compacted = last.index.0.saturating_sub(tail);
        if compacted >= log.first_index() {
            log.compact(compacted).unwrap();
        }
    }

    /// Lets a node write its new changes to a history file.
    pub(super) fn save_history(&mut self, number: usize) {
        let Some(node) = &mut self.nodes[number] else {
            return;
        };
        let first = node.first_unsaved_revision;
        let last = node.state.revision();
        if first > last {
            return;
        }
        node.first_unsaved_revision = last + 1;

        let mut worker = HistoryWorker::new(self.disk.clone(), &node_dir(number));
        let write = HistoryTask::Write {
            history: node.state.history().clone(),
            revisions: first..=last,
            file_bytes: 256 << 10,
        };
        for task in [HistoryTask::Open(wire::cluster_id(&self.membership)), write] {
            worker.run(task, &|| false);
        }
    }

    pub(super) fn stop(&mut self, node: usize) {
        if let Some(node) = self.nodes[node].take() {
            node.directory.log.close().unwrap();
        }
    }

    pub(super) fn stop_all(&mut self) {
        (0..self.nodes.len()).for_each(|node| self.stop(node));
    }

    /// Does with a directory what the start of its node does.
    pub(super) fn start(disk: &SimDisk, node: usize) -> StartOutcome {
        let MemberId {
            node: id,
            incarnation,
        } = member(node);
        let loaded = disk::load::<StoreFiles<SimDisk>, _>(
            disk,
            &node_dir(node),
            id.0,
            log_options(),
            incarnation,
            &mut backend(CHECKPOINTS),
        );
        let Ok((directory, _)) = loaded else {
            return StartOutcome::Rejected;
        };

        directory.log.close().unwrap();
        if directory.was_repaired {
            StartOutcome::Repaired
        } else {
            StartOutcome::Ordinary
        }
    }

    /// Recovers from the directories that have files, and checks that the result has nothing wrong
    /// and reports all that it lacks.
    pub(super) fn recover_and_check(
        &self,
        disk: &SimDisk,
    ) -> Result<(Recovered, Store), RecoverError> {
        let mut dirs: Vec<PathBuf> = (0..self.nodes.len()).map(node_dir).collect();
        dirs.retain(|dir| disk.files().iter().any(|file| file.starts_with(dir)));
        let mut saved = store::with_sessions(Settings::default());

        let recovered = recover_with(disk, &dirs, |head, state| {
            let mut bytes = Vec::new();
            state.write_to(&mut bytes).unwrap();
            saved.restore(head.snapshot.last, &mut &bytes[..]).unwrap();
            Ok(placeholder_summary(head))
        })?;

        self.check_against_model(&recovered, &saved);
        Ok((recovered, Store::clone(&saved)))
    }

    fn check_against_model(&self, recovered: &Recovered, saved: &Store) {
        let Recovered { lost, backup, .. } = recovered;
        let model = &self.states[&backup.last];

        for item in saved.items() {
            let key = item.key().escape_ascii();
            let expected = model
                .item(item.key())
                .unwrap_or_else(|| panic!("{key} is back: {recovered:?}"));
            let value = |item: &Item| item.read_value().unwrap().to_vec();
            assert_eq!((item.id(), value(item)), (expected.id(), value(expected)));

            let is_renumbered = lost
                .renumbered
                .iter()
                .any(|renumbered| renumbered == item.key());
            assert!(is_renumbered || item.metadata() == expected.metadata());
        }

        let named: BTreeSet<&[u8]> = lost.named.iter().map(|key| &key[..]).collect();
        let lacking = model.items().map(Item::key);
        let lacking: BTreeSet<&[u8]> = lacking.filter(|key| saved.item(key).is_none()).collect();
        assert!(named.is_subset(&lacking), "{recovered:?}");
        let mut unnamed = &lacking - &named;
        unnamed.retain(|key| !lost.maybe_ended.iter().any(|ended| ended == key));
        for key in &unnamed {
            assert!(lost.ranges.iter().any(|range| range.contains(key)));
        }

        if lost.lacks_users {
            assert!(saved.rules().is_auth_enabled());
        } else {
            assert!(unnamed.len() as u64 <= lost.unnamed);
            assert_eq!(saved.revision(), model.revision());
            assert!(saved.leases(0).eq(model.leases(0)));
        }

        // It never calls a replaced entry committed.
        let mut branch = std::iter::successors(Some(&backup.last), |id| self.parents.get(id));
        let commit = branch
            .find(|id| id.index == recovered.report.commit)
            .unwrap();
        assert!(self.log.iter().any(|entry| entry.id == *commit));

        // It has replaced entries only if it knows of no later term.
        if !self.log.iter().any(|entry| entry.id == backup.last) {
            let newest = recovered
                .report
                .unapplied
                .map_or(backup.last, |entries| entries.newest);
            assert_eq!(newest.term, backup.last.term, "replaced: {recovered:?}");
        }
        if let Some(entries) = recovered.report.unapplied {
            assert_eq!(entries.first, backup.last.index.next());
        }

        if recovered.is_complete() {
            assert_eq!(backup.last, self.last(), "{recovered:?}");
        }
    }
}
