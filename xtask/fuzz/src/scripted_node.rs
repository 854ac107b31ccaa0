//! Nodes on simulated disks, in one thread. Equal inputs give equal runs.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Config, Incarnation, NodeId, SnapshotPolicy};
use raft_kv_api::Query;
use raft_kv_files::data::DataConfig;
use raft_kv_files::history::{
    HISTORY_BYTES_MAX, HistoryConfig, Position, WatchRead, read_with_evicted,
};
use raft_kv_files::{StoreBackend, StoreFiles};
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_sim::{Chain, DatabaseWorkload};
use raft_log::Options;
use raft_log_sim::SimDisk;
use raft_node_database::{DatabaseBackend, DatabaseFiles, DatabaseHost};
use raft_node_disk::{BackendFiles, DirectoryError, load};
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand};
use raft_node_replica::{ClusterOrigin, ReplicaConfig};

use crate::store;

/// The time between two heartbeats.
pub(crate) const STEP: Duration = Duration::from_millis(100);

pub(crate) type OfStore = StoreFiles<SimDisk>;
pub(crate) type OfDatabase = DatabaseFiles<SimDisk>;

/// A kind of state.
pub(crate) trait Kind: BackendFiles<SimDisk> {
    fn backend(disk: &SimDisk, id: u64) -> Self::Backend;

    /// Enough commands for a snapshot.
    fn commands() -> Vec<Bytes>;
}

impl Kind for OfStore {
    fn backend(_: &SimDisk, _: u64) -> Self::Backend {
        let history = HistoryConfig {
            file_bytes: 64 << 10,
            ..HistoryConfig::new(HISTORY_BYTES_MAX)
        };
        let data = DataConfig {
            file_bytes: 1000,
            value_memory: 0,
        };
        StoreBackend::new(store::empty(), history, data)
    }

    fn commands() -> Vec<Bytes> {
        store::commands().iter().map(encode_command).collect()
    }
}

impl Kind for OfDatabase {
    fn backend(disk: &SimDisk, id: u64) -> DatabaseBackend {
        let disk = disk.clone();
        DatabaseBackend::new(DatabaseHost::new(move |dir| Chain::open(&disk, dir, id)))
    }

    fn commands() -> Vec<Bytes> {
        vec![encode_command(&Command::<OpaqueCommand>::register_session()); 12]
    }
}

pub(crate) fn dir() -> &'static Path {
    Path::new("/data")
}

/// Starts a node of a cluster with this number of members. None if it rejects its directory.
pub(crate) fn start<K: Kind>(disk: &SimDisk, id: u64, members: u64) -> Option<ScriptedNode<K>> {
    let mut backend = K::backend(disk, id);
    let (directory, _) = load(
        disk,
        dir(),
        id,
        log_options(),
        Incarnation(id),
        &mut backend,
    )
    .ok()?;

    let addresses = (1..=members).map(|id| (NodeId(id), format!("node:{id}")));
    let origin = ClusterOrigin::Bootstrap(addresses.collect());
    let mut node = ScriptedNode::start(directory, origin, config(id), backend).ok()?;
    node.start_worker(disk.clone(), dir());
    Some(node)
}

/// Only reads the directory of node 1, as its start does.
pub(crate) fn load_store(disk: &SimDisk) -> Result<(), DirectoryError> {
    let mut backend = OfStore::backend(disk, 1);
    load::<OfStore, _>(disk, dir(), 1, log_options(), Incarnation(1), &mut backend).map(drop)
}

pub(crate) fn log_options() -> Options {
    let mut options = Options::default();
    options.segment_bytes = 16 << 10;
    options.record_bytes_max = 8 << 10;
    options.advanced.background = false;
    options
}

fn config(id: u64) -> ReplicaConfig {
    let mut snapshots = SnapshotPolicy::new();
    snapshots.entries_max = 10;
    snapshots.retained_entries = 0;

    let mut core = Config::new(id);
    core.heartbeat_ticks = 10;
    core.election_timeout_ticks = 50;
    core.snapshots = Some(snapshots);
    ReplicaConfig {
        divergence_check_ticks: Some(100),
        ..ReplicaConfig::new(core)
    }
}

/// Reads the history of a store with queries and watches. None if one of them fails.
pub(crate) fn read_history(node: &ScriptedNode<OfStore>) -> Option<()> {
    let backend = node.replica.backend();
    let store = backend.store();
    let archive = backend.archive();
    let oldest = archive.oldest_revision(store.history());

    let mut results = Vec::new();
    for keys in [store::all_keys(), "a".into()] {
        for (revision, limit) in (oldest..=store.revision()).zip([0, 1].repeat(6)) {
            let query = Query {
                revision,
                limit,
                ..Query::new(keys.clone())
            };
            let reply = read_with_evicted(|fetch| archive.query(store, &query, 1 << 20, fetch));
            results.push(reply.ok().map(drop));
        }

        let watch = WatchRead {
            archive: archive.clone(),
            keys,
            want_previous: true,
            compacted: store.history().compacted_revision(),
            from: Position {
                revision: oldest,
                change_index: 0,
            },
            resume_key: None,
            last: store.history().first_in_memory() - 1,
            bytes_max: 1 << 20,
        };
        if oldest > watch.last {
            return None;
        }
        results.push(watch.run().ok().map(drop));
    }
    results.into_iter().collect()
}
