//! Checkpoints and data files on a simulated disk. Each node is compared with a store that keeps
//! everything in memory.

mod checkpoints;
mod corruption;
mod eviction;
mod garbage_collection;
mod transfers;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{Boot, Incarnation, Index, LogId, MemberId, Membership, NodeId, Snapshot};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{
    Command, Condition, Delete, Field, KeyRange, Operation, Put, Query, Relation, SortBy, Step,
    Transaction,
};
use raft_kv_files::data::{DataConfig, DataFiles};
use raft_kv_files::fetch_objects::{StoreObject, block_id_of_item};
use raft_kv_files::{
    HoldsStore, ItemsStored, StoreBackend, StoreFiles, StoreJob, StoreObjectToRead, StoreResult,
};
use raft_kv_state::large_value::{LARGE_VALUE_BYTES, read_skipping_evicted};
use raft_kv_state::{Item, Settings, Store};
use raft_log::{Batch, FinishedSnapshot, Log, Options, SnapshotId};
use raft_log_sim::{Fault, Keep, SimDisk};
use raft_node_disk::{LoadError, Worker, is_disk_full, snapshot};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead, cluster_id};
use raft_node_replica::fetch::{Block, Download, FetchConfig, Requester};
use raft_node_replica::fetch_objects::{Object, snapshot_blocks};
use raft_node_replica::wire::FetchResponse;
use raft_node_replica::{
    BlockWriteResult, GarbagePolicy, Lane, ObjectToRead, SnapshotRequest, WorkerJob, WorkerResult,
};

type Backend = StoreBackend<Store>;
type OpenFiles = StoreFiles<SimDisk, Store>;

/// The number of every transfer. Only a replica tells them apart.
const TRANSFER_NUMBER: u64 = 1;

const CONFIG: DataConfig = DataConfig {
    file_bytes: 8_000,
    value_memory: 600,
};

const MEMBER: MemberId = MemberId {
    node: NodeId(1),
    incarnation: Incarnation(1),
};

fn dir() -> &'static Path {
    Path::new("data")
}

fn empty_store() -> Store {
    Store::new(Settings {
        history_revisions_max: 3,
        ..Settings::default()
    })
}

fn snapshot_head(index: u64) -> SnapshotHead {
    let membership = Membership::of_voters([(MEMBER, "a:1".into())]).unwrap();
    SnapshotHead {
        cluster: cluster_id(&membership),
        initial_membership: membership.clone(),
        snapshot: Snapshot {
            last: LogId::new(index, 1),
            membership,
            membership_at: LogId::new(1, 1),
        },
    }
}

fn snapshot_file(id: SnapshotId) -> SnapshotFile {
    SnapshotFile {
        last: LogId::new(id.index, id.term),
        bytes: id.bytes,
        checksum: id.checksum,
    }
}

fn query_all_keys() -> Query {
    Query::new(KeyRange::Prefix("".into()))
}

fn put(key: usize, bytes: usize) -> Operation {
    Operation::Put(
        Put::new(format!("k{key:04}"), vec![key as u8; bytes]),
        vec![],
    )
}

fn command(operation: Operation) -> Bytes {
    let operation = Some(operation);
    encode_command(&Command {
        operation,
        ..Command::register_session()
    })
}

/// Any command, for 40 keys. Many of them read values.
fn random_operation(rng: &mut Rng) -> Operation {
    let key = |rng: &mut Rng| format!("k{:04}", rng.usize(0..40));
    let value = |rng: &mut Rng| vec![rng.u8(0..2); [5, LARGE_VALUE_BYTES, 900][rng.usize(0..3)]];
    let put = |rng: &mut Rng| Put {
        want_previous: rng.bool(),
        keep_value: rng.u8(0..8) == 0,
        ..Put::new(key(rng), value(rng))
    };
    let range = |rng: &mut Rng| KeyRange::Prefix(format!("k00{}", rng.u8(0..4)).into());
    let delete = |rng: &mut Rng| Delete {
        keys: if rng.u8(0..8) == 0 {
            range(rng)
        } else {
            KeyRange::Key(key(rng).into())
        },
        want_previous: rng.bool(),
    };
    let relation = [Relation::Equal, Relation::NotEqual, Relation::Less][rng.usize(0..3)];
    let condition = Condition::new(
        KeyRange::Key(key(rng).into()),
        relation,
        Field::Value(value(rng).into()),
    );
    let get = Query {
        sort_by: [SortBy::Key, SortBy::Value][rng.usize(0..2)],
        limit: rng.u64(0..3),
        ..Query::new(range(rng))
    };
    match rng.u8(0..8) {
        0 => Operation::Delete(delete(rng), vec![]),
        1 => Operation::Put(put(rng), vec![condition]),
        2 | 3 => Operation::Transaction(Transaction {
            conditions: vec![condition],
            then: vec![
                Step::Put(put(rng)),
                Step::Delete(delete(rng)),
                Step::Put(put(rng)),
                Step::Get(get.clone()),
            ],
            otherwise: vec![Step::Get(get)],
        }),
        _ => Operation::Put(put(rng), vec![]),
    }
}

/// About the size of the trailer of a small snapshot.
const TRAILER_BYTES: u64 = 8300;

struct Node {
    disk: SimDisk,
    log: Log<SimDisk>,
    data: DataFiles<SimDisk>,
    worker: Worker<OpenFiles, SimDisk>,
    store: Store,
    applied: u64,
}

impl Node {
    fn new() -> Self {
        Self::start(SimDisk::new()).unwrap()
    }

    fn start(disk: SimDisk) -> Result<Self, LoadError> {
        let mut options = Options::default();
        options.segment_bytes = 4096;
        options.record_bytes_max = 1024;
        options.advanced.background = false;
        let (log, _) = Log::open_with(disk.clone(), dir(), options).unwrap();
        let mut data = DataFiles::open(disk.clone(), dir(), Incarnation(1))?;
        data.config = CONFIG;
        data.recover()?;
        let files = OpenFiles::from(data.clone());

        let mut store = empty_store();
        let file = log.snapshot().map(snapshot_file);
        if let Some(file) = file {
            snapshot::restore(&log.snapshots(), &files, file, &mut store, &|| false)?;
        }
        Ok(Self {
            worker: Worker::new(log.snapshots(), files, disk.clone(), dir()),
            applied: file.map_or(0, |file| file.last.index.0),
            disk,
            log,
            data,
            store,
        })
    }

    fn restart(self, keep: Keep) -> Result<Self, LoadError> {
        let disk = self.disk.clone();
        disk.kill();
        drop(self);
        disk.restart(keep);
        Self::start(disk)
    }

    fn copy_of_disk(&self) -> SimDisk {
        let disk = self.disk.fork();
        // This releases the lock.
        disk.kill();
        disk
    }

    fn apply(&mut self, operations: impl IntoIterator<Item = Operation>) {
        for operation in operations {
            self.applied += 1;
            self.store.execute(Index(self.applied), &operation);
        }
    }

    fn run(&mut self, job: WorkerJob<Backend>) -> Option<WorkerResult<Backend>> {
        self.worker.run(job, &|| false)
    }

    fn run_store_job(&mut self, job: StoreJob) -> Option<WorkerResult<Backend>> {
        // One worker does the jobs of all lanes here.
        let lane = Lane::SnapshotReceive;
        self.run(WorkerJob::Backend { lane, job })
    }

    /// Takes a checkpoint, records it, and removes the garbage. None after a failure.
    fn checkpoint(&mut self) -> Option<SnapshotFile> {
        self.checkpoint_with(GarbagePolicy::RemoveSome)
    }

    fn checkpoint_with(&mut self, garbage: GarbagePolicy) -> Option<SnapshotFile> {
        self.applied += 1;
        let head = Box::new(snapshot_head(self.applied));
        let image = self.store.store_image();
        match self.run(WorkerJob::TakeSnapshot {
            request: SnapshotRequest { head, garbage },
            image,
        })? {
            WorkerResult::SnapshotTaken { finished, .. } => self.record_snapshot(&finished.ok()?),
            _ => None,
        }
    }

    fn record_snapshot(&mut self, finished: &FinishedSnapshot) -> Option<SnapshotFile> {
        self.log
            .commit(Batch::new().install_snapshot(finished))
            .ok()?;
        let recorded = Index(finished.id().index);
        self.run_store_job(StoreJob::RemoveRetired { recorded });
        Some(snapshot_file(finished.id()))
    }

    /// Responds to the next request of a download, and returns its blocks.
    fn respond(
        &mut self,
        download: &mut Download,
        object: ObjectToRead<StoreObjectToRead>,
    ) -> Vec<Block> {
        let response_bytes = match object {
            ObjectToRead::Snapshot { .. } => u32::MAX,
            _ => 2000,
        };
        let config = FetchConfig {
            response_bytes,
            window: 1,
            ..FetchConfig::new(1)
        };
        let mut requester = Requester::new(config, Boot(1));
        let (to, request) = requester.next_request(download).unwrap();

        let job = WorkerJob::ReadBlocks {
            to,
            request,
            object,
        };
        let Some(WorkerResult::BlocksRead { id, blocks, .. }) = self.run(job) else {
            panic!("no response");
        };
        let response = FetchResponse {
            id,
            applied: 0,
            blocks,
        };
        requester.receive(download, MEMBER, &response);

        let blocks: Vec<Block> = download.arrived().collect();
        download.accept(blocks.len());
        blocks
    }

    /// Runs a job on the file of a snapshot. None if the disk is full.
    fn run_write_job(&mut self, job: WorkerJob<Backend>) -> Option<BlockWriteResult> {
        let Some(WorkerResult::BlockWriteResult { written, .. }) = self.run(job) else {
            panic!("nothing was written");
        };
        match written {
            BlockWriteResult::Failed { is_full: true, .. } => None,
            BlockWriteResult::Failed { reason, .. } => panic!("{reason}"),
            written => Some(written),
        }
    }

    /// Runs a job on the items of a checkpoint. None if the disk is full.
    fn store_items(&mut self, job: StoreJob) -> Option<ItemsStored> {
        let Some(WorkerResult::Backend(StoreResult::ItemsStored(_, stored))) =
            self.run_store_job(job)
        else {
            panic!("nothing was stored");
        };
        match stored {
            Err(error) if is_disk_full(&error) => None,
            stored => Some(stored.unwrap()),
        }
    }

    /// Fetches the file of a checkpoint, and looks for its items. None if the disk is full.
    fn begin_transfer(&mut self, from: &mut Node, file: SnapshotFile) -> Option<ItemsStored> {
        let blocks = snapshot_blocks(file);
        let mut download = Download::new(Object::snapshot(file).name(), blocks, &[MEMBER]);
        let log_end = None;
        let written = self.run_write_job(WorkerJob::WriteBlocks {
            file,
            transfer_id: TRANSFER_NUMBER,
            cluster: snapshot_head(1).cluster,
            blocks: from.respond(&mut download, ObjectToRead::Snapshot { file, log_end }),
        })?;

        match written {
            BlockWriteResult::Complete { parts: None } => Some(ItemsStored::Durable),
            BlockWriteResult::Complete { parts: Some(list) } => {
                self.store_items(StoreJob::FindMissingItems {
                    transfer: TRANSFER_NUMBER,
                    list,
                    store: Box::new(self.store.clone()),
                })
            }
            other => panic!("{other:?}"),
        }
    }

    /// Installs the checkpoint if all its items are stored, and returns whether it has.
    fn end_transfer(&mut self, file: SnapshotFile, stored: Option<&ItemsStored>) -> bool {
        let finish = WorkerJob::FinishSnapshot {
            file,
            transfer_id: TRANSFER_NUMBER,
        };
        if let Some(ItemsStored::Durable) = stored
            && let Some(BlockWriteResult::Durable(_, finished)) = self.run_write_job(finish)
        {
            self.install(&finished);
            return true;
        }

        self.run(WorkerJob::DiscardPartialSnapshot);
        self.run_store_job(StoreJob::StageFetchedItems);
        false
    }

    fn install(&mut self, finished: &FinishedSnapshot) {
        let file = self.record_snapshot(finished).unwrap();
        self.store = empty_store();
        self.applied = file.last.index.0;
        snapshot::restore(
            &self.log.snapshots(),
            &OpenFiles::from(self.data.clone()),
            file,
            &mut self.store,
            &|| false,
        )
        .unwrap();
    }

    /// Fetches a checkpoint, with at most this number of responses with items. `meanwhile` runs
    /// before each. Returns the bytes of the items, and whether the checkpoint is installed.
    fn fetch_checkpoint(
        &mut self,
        from: &mut Node,
        file: SnapshotFile,
        responses: usize,
        mut meanwhile: impl FnMut(&mut Node, &mut Node),
    ) -> (usize, bool) {
        from.run(WorkerJob::PinSnapshot { file });
        let mut stored = self.begin_transfer(from, file);

        let missing = match &stored {
            Some(ItemsStored::Missing(ids)) => ids.clone(),
            _ => Vec::new(),
        };
        let object = StoreObject::Items {
            includes_memory: false,
        };
        let blocks = missing.into_iter().map(block_id_of_item);
        let mut download = Download::new(object.name(), blocks, &[MEMBER]);

        let mut item_bytes = 0;
        for _ in 0..responses {
            match stored {
                Some(ItemsStored::Added(0)) => panic!("no item was added"),
                Some(ItemsStored::Missing(_) | ItemsStored::Added(_)) => {}
                Some(ItemsStored::Durable) | None => break,
            }

            meanwhile(self, from);
            let items = ObjectToRead::Backend(StoreObjectToRead::Items { store: None });
            let blocks = from.respond(&mut download, items);
            item_bytes += blocks
                .iter()
                .map(|block| block.content.len())
                .sum::<usize>();
            stored = self.store_items(StoreJob::StoreFetchedItems {
                transfer: TRANSFER_NUMBER,
                blocks,
            });
        }

        from.run(WorkerJob::UnpinSnapshot { file });
        (item_bytes, self.end_transfer(file, stored.as_ref()))
    }

    fn data_files(&self) -> Vec<PathBuf> {
        let mut files = self.disk.files();
        files.retain(|file| file.starts_with(dir()) && file.to_string_lossy().contains("data-"));
        files
    }

    /// Compares the keys at every revision that is in memory.
    #[track_caller]
    fn assert_equals(&self, expected: &Store) {
        assert_eq!(self.store.state_hash(), expected.state_hash());
        for revision in expected.oldest_revision()..=expected.revision() {
            let query = Query {
                revision,
                ..query_all_keys()
            };
            assert!(
                self.store.query(&query, usize::MAX) == expected.query(&query, usize::MAX),
                "revision {revision}"
            );
        }
    }
}

/// A store with the same state, and all values in memory.
fn in_memory_copy(store: &Store) -> Store {
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    Store::read_from(&mut &bytes[..]).unwrap()
}

/// A node with garbage in several files, and with changes that are in none.
fn node_with_garbage(rng: &mut Rng) -> Node {
    let mut node = Node::new();
    for _ in 0..6 {
        node.apply((0..25).map(|_| random_operation(rng)));
        node.checkpoint().unwrap();
    }
    node.apply((0..25).map(|_| random_operation(rng)));
    node
}
