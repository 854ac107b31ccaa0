//! Checkpoints and data files on a simulated disk. Each node is compared with a store that keeps
//! everything in memory.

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
use raft_kv_files::objects::{StoreObject, item_block};
use raft_kv_files::{
    HoldsStore, ItemsStored, StoreBackend, StoreFiles, StoreJob, StoreObjectToRead, StoreResult,
};
use raft_kv_store::large_value::{LARGE_VALUE_BYTES, without_evicted};
use raft_kv_store::{Item, Settings, Store};
use raft_log::{Batch, FinishedSnapshot, Log, Options, SnapshotId};
use raft_log_sim::{Fault, Keep, SimDisk};
use raft_node_disk::{LoadError, Worker, is_full, snapshot};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead, cluster_id};
use raft_node_replica::fetch::{Block, Download, FetchConfig, Requester};
use raft_node_replica::objects::{Object, snapshot_blocks};
use raft_node_replica::wire::FetchResponse;
use raft_node_replica::{
    Garbage, Lane, ObjectToRead, SnapshotRequest, WorkerJob, WorkerResult, Written,
};

type Backend = StoreBackend<Store>;
type OpenFiles = StoreFiles<SimDisk, Store>;

/// The number of every transfer. Only a replica tells them apart.
const TRANSFER: u64 = 1;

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

fn empty() -> Store {
    Store::new(Settings {
        history_revisions_max: 3,
        ..Settings::default()
    })
}

fn head(index: u64) -> SnapshotHead {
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

fn all() -> Query {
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
        options.background = false;
        let (log, _) = Log::open_with(disk.clone(), dir(), options).unwrap();
        let mut data = DataFiles::open(disk.clone(), dir(), Incarnation(1))?;
        data.config = CONFIG;
        data.recover()?;
        let files = OpenFiles::from(data.clone());

        let mut store = empty();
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

    fn run_in_store(&mut self, job: StoreJob) -> Option<WorkerResult<Backend>> {
        // One worker does the jobs of all lanes here.
        let lane = Lane::Receive;
        self.run(WorkerJob::Backend { lane, job })
    }

    /// Takes a checkpoint, records it, and removes the garbage. None after a failure.
    fn checkpoint(&mut self) -> Option<SnapshotFile> {
        self.checkpoint_with(Garbage::Limit)
    }

    fn checkpoint_with(&mut self, garbage: Garbage) -> Option<SnapshotFile> {
        self.applied += 1;
        let head = Box::new(head(self.applied));
        let image = self.store.store_image();
        match self.run(WorkerJob::Take {
            request: SnapshotRequest { head, garbage },
            image,
        })? {
            WorkerResult::Taken { finished, .. } => self.record(&finished.ok()?),
            _ => None,
        }
    }

    fn record(&mut self, finished: &FinishedSnapshot) -> Option<SnapshotFile> {
        self.log
            .commit(Batch::new().install_snapshot(finished))
            .ok()?;
        let recorded = Index(finished.id().index);
        self.run_in_store(StoreJob::RemoveRetired { recorded });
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

        let job = WorkerJob::Read {
            to,
            request,
            object,
        };
        let Some(WorkerResult::Read { id, blocks, .. }) = self.run(job) else {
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
    fn write(&mut self, job: WorkerJob<Backend>) -> Option<Written> {
        let Some(WorkerResult::Written { written, .. }) = self.run(job) else {
            panic!("nothing was written");
        };
        match written {
            Written::Failed { is_full: true, .. } => None,
            Written::Failed { why, .. } => panic!("{why}"),
            written => Some(written),
        }
    }

    /// Runs a job on the items of a checkpoint. None if the disk is full.
    fn store_items(&mut self, job: StoreJob) -> Option<ItemsStored> {
        let Some(WorkerResult::Backend(StoreResult::Items(_, stored))) = self.run_in_store(job)
        else {
            panic!("nothing was stored");
        };
        match stored {
            Err(error) if is_full(&error) => None,
            stored => Some(stored.unwrap()),
        }
    }

    /// Fetches the file of a checkpoint, and looks for its items. None if the disk is full.
    fn begin_transfer(&mut self, from: &mut Node, file: SnapshotFile) -> Option<ItemsStored> {
        let blocks = snapshot_blocks(file);
        let mut download = Download::new(Object::snapshot(file).name(), blocks, &[MEMBER]);
        let log_end = None;
        let written = self.write(WorkerJob::Write {
            file,
            transfer: TRANSFER,
            cluster: head(1).cluster,
            blocks: from.respond(&mut download, ObjectToRead::Snapshot { file, log_end }),
        })?;

        match written {
            Written::Complete { parts: None } => Some(ItemsStored::Durable),
            Written::Complete { parts: Some(list) } => self.store_items(StoreJob::BeginItems {
                transfer: TRANSFER,
                list,
                store: Box::new(self.store.clone()),
            }),
            other => panic!("{other:?}"),
        }
    }

    /// Installs the checkpoint if all its items are stored, and returns whether it has.
    fn end_transfer(&mut self, file: SnapshotFile, stored: Option<&ItemsStored>) -> bool {
        let finish = WorkerJob::Finish {
            file,
            transfer: TRANSFER,
        };
        if let Some(ItemsStored::Durable) = stored
            && let Some(Written::Durable(_, finished)) = self.write(finish)
        {
            self.install(&finished);
            return true;
        }

        self.run(WorkerJob::Discard);
        self.run_in_store(StoreJob::SaveItems);
        false
    }

    fn install(&mut self, finished: &FinishedSnapshot) {
        let file = self.record(finished).unwrap();
        self.store = empty();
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
    fn fetch(
        &mut self,
        from: &mut Node,
        file: SnapshotFile,
        responses: usize,
        mut meanwhile: impl FnMut(&mut Node, &mut Node),
    ) -> (usize, bool) {
        from.run(WorkerJob::Hold { file });
        let mut stored = self.begin_transfer(from, file);

        let missing = match &stored {
            Some(ItemsStored::Missing(ids)) => ids.clone(),
            _ => Vec::new(),
        };
        let object = StoreObject::Items {
            in_memory_too: false,
        };
        let blocks = missing.into_iter().map(item_block);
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
            item_bytes += blocks.iter().map(|it| it.content.len()).sum::<usize>();
            stored = self.store_items(StoreJob::AddItems {
                transfer: TRANSFER,
                blocks,
            });
        }

        from.run(WorkerJob::Release { file });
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
            let query = Query { revision, ..all() };
            assert!(
                self.store.query(&query, usize::MAX) == expected.query(&query, usize::MAX),
                "revision {revision}"
            );
        }
    }
}

/// A store with the same state, and all values in memory.
fn copy_of(store: &Store) -> Store {
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    Store::read_from(&mut &bytes[..]).unwrap()
}

/// A node with garbage in several files, and with changes that are in none.
fn busy_node(rng: &mut Rng) -> Node {
    let mut node = Node::new();
    for _ in 0..6 {
        node.apply((0..25).map(|_| random_operation(rng)));
        node.checkpoint().unwrap();
    }
    node.apply((0..25).map(|_| random_operation(rng)));
    node
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn results_do_not_depend_on_checkpoints_restarts_and_evictions() {
    for seed in xtask_testing::seeds(0..5) {
        let mut rng = Rng::with_seed(seed);
        let mut node = Node::new();
        let mut expected = empty();
        for round in 0..40 {
            for _ in 0..rng.usize(0..20) {
                let operation = random_operation(&mut rng);
                let index = Index(node.applied + 1);
                let command = command(operation.clone());
                while let Some(item) = node.store.evicted_for(&command).first() {
                    item.load_value().unwrap();
                }
                let reads = node.disk.reads();
                assert!(
                    node.store.execute(index, &operation) == expected.execute(index, &operation)
                );
                assert_eq!(
                    node.disk.reads(),
                    reads,
                    "applying has read the disk: {operation:?}"
                );
                node.applied += 1;
            }
            node.checkpoint().unwrap();
            if round % 7 == 0 {
                node = node.restart(Keep::Random(seed)).unwrap();
            }
            node.assert_equals(&expected);
        }
    }
}

/// Otherwise, a command would wait for the disk once for each of a thousand values.
#[test]
fn the_values_of_all_conditions_are_found_at_once() {
    let mut node = Node::new();
    node.apply((0..50).map(|key| put(key, 700)));
    node.checkpoint().unwrap();
    let conditions = vec![Condition::new(
        all().keys,
        Relation::Greater,
        Field::Value("".into()),
    )];
    let transaction = Transaction {
        conditions,
        ..Transaction::default()
    };
    assert_eq!(
        node.store
            .evicted_for(&command(Operation::Transaction(transaction)))
            .len(),
        50
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_checkpoint_survives_a_power_loss_at_every_operation() {
    for keep in [Keep::Nothing, Keep::All, Keep::Random(1), Keep::Random(2)] {
        for operation in 1.. {
            let mut node = busy_node(&mut Rng::with_seed(3));
            let old = Node::start(node.copy_of_disk()).unwrap().store;
            let new = copy_of(&node.store);
            let files = node.data_files();
            let at = node.disk.operations() + operation;
            node.disk.fail(at, Fault::PowerLoss);
            let is_recorded = node.checkpoint().is_some();
            if node.disk.operations() < at {
                assert!(
                    files.iter().any(|file| !node.data_files().contains(file)),
                    "no garbage"
                );
                break;
            }
            let node = node.restart(keep).unwrap();
            let is_new = is_recorded || node.store.revision() == new.revision();
            node.assert_equals(if is_new { &new } else { &old });
        }
    }
}

#[test]
fn a_checkpoint_writes_only_new_items_and_garbage_stays_limited() {
    let mut node = Node::new();
    let mut rng = Rng::with_seed(1);
    node.apply((0..200).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    let (_, whole) = node.data.catalog.size();
    node.apply([put(7, 1000)]);
    assert!(node.checkpoint().unwrap().bytes < 6000 + TRAILER_BYTES);
    assert!(node.data.catalog.size().1 < whole + 1200);

    let mut written = 0;
    let mut seen = node.data_files();
    for _ in 0..200 {
        node.apply((0..6).map(|_| put(rng.usize(0..200), 1000)));
        node.checkpoint().unwrap();
        let files = node.data_files();
        let new = files.iter().filter(|file| !seen.contains(file));
        written += new
            .map(|file| node.disk.content(file).unwrap().len())
            .sum::<usize>();
        seen = files;
        assert!(node.data.catalog.size().1 < 2 * whole + 2 * CONFIG.file_bytes);
    }
    assert!(written < 200 * 6 * 1000 * 3 / 2, "{written}");

    let delete = Delete {
        keys: all().keys,
        want_previous: false,
    };
    node.apply([Operation::Delete(delete, vec![])]);
    // The history needs the deleted values, but the checkpoint does not contain them.
    assert!(node.checkpoint().unwrap().bytes < 10_000 + TRAILER_BYTES);
    let mut node = node.restart(Keep::Nothing).unwrap();
    let before = Query {
        revision: node.store.revision() - 1,
        ..all()
    };
    let copy = node.store.clone();
    let (_, evicted) = without_evicted(|fetch| node.store.query_with(&before, usize::MAX, fetch));
    assert_eq!(evicted.len(), 200);
    node.apply([put(1, 1), put(1, 1), put(1, 1)]);
    node.checkpoint().unwrap();
    assert_eq!(node.data_files().len(), 1);
    // A backup or a long read may still use the removed files.
    assert_eq!(
        copy.query(&before, usize::MAX).unwrap().kvs[199].value,
        vec![199; 1000]
    );
}

/// With many keys, a node takes checkpoints less often, so each writes many files.
#[test]
fn garbage_stays_limited_with_rare_checkpoints() {
    let mut node = Node::new();
    // A fifth of the keys in each file stays, between keys that are overwritten.
    let key = |round: usize, nth: usize| {
        if nth.is_multiple_of(5) {
            1000 * round + nth
        } else {
            nth
        }
    };
    for round in 1..9 {
        node.apply((0..300).map(|nth| put(key(round, nth), 1000)));
        node.checkpoint().unwrap();
        let current = node.store.key_count() as u64 * 1100;
        let (_, bytes) = node.data.catalog.size();
        assert!(bytes < 2 * current + CONFIG.file_bytes, "round {round}");
    }
}

#[test]
fn small_files_are_merged() {
    let mut node = Node::new();
    for key in 0..100 {
        node.apply([put(key, 600)]);
        node.checkpoint().unwrap();
        assert!(node.data_files().len() < 30);
    }
}

#[test]
fn only_the_newest_large_values_stay_in_memory() {
    let mut node = Node::new();
    node.apply([put(1, 550), put(2, 10), put(3, 550), put(0, 550)]);
    node.checkpoint().unwrap();
    for _ in 0..2 {
        let (_, evicted) =
            without_evicted(|fetch| node.store.query_with(&all(), usize::MAX, fetch));
        let keys: Vec<_> = evicted.iter().map(Item::key).collect();
        assert_eq!(keys, [b"k0001", b"k0003"]);
        node = node.restart(Keep::Nothing).unwrap();
    }
}

#[test]
fn a_follower_receives_only_the_items_that_it_lacks() {
    let mut leader = Node::new();
    let mut follower = Node::new();
    for node in [&mut leader, &mut follower] {
        node.apply((0..200).map(|key| put(key, 1000)));
        node.checkpoint().unwrap();
    }
    let delete = Delete {
        keys: KeyRange::Prefix("k001".into()),
        want_previous: false,
    };
    leader.apply([
        put(3, 1000),
        put(4, 999),
        Operation::Delete(delete, vec![]),
        put(3, 998),
    ]);
    let file = leader.checkpoint().unwrap();
    let (bytes, is_installed) = follower.fetch(&mut leader, file, usize::MAX, |_, _| {});
    // The history has one more.
    assert!(is_installed && (2997..3100).contains(&bytes), "{bytes}");
    follower
        .restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&leader.store);
}

#[test]
fn a_transfer_reports_a_full_disk_and_continues_later() {
    let mut leader = Node::new();
    leader.apply((0..80).map(|key| put(key, 1000)));
    let file = leader.checkpoint().unwrap();
    let mut follower = Node::new();
    // No space for the checkpoint, and then for only some of its items.
    for capacity in [0, 70_000] {
        follower.disk.set_capacity(Some(capacity));
        assert!(!follower.fetch(&mut leader, file, 999, |_, _| {}).1);
    }
    follower.disk.set_capacity(None);
    let (received, is_installed) = follower.fetch(&mut leader, file, 999, |_, _| {});
    assert!(is_installed && received < 70_000, "{received}");
    follower.assert_equals(&leader.store);
}

#[test]
fn another_node_continues_a_transfer_with_a_newer_checkpoint() {
    let mut rng = Rng::with_seed(2);
    let mut leaders = [Node::new(), Node::new()];
    let mut follower = Node::new();
    for leader in &mut leaders {
        leader.apply((0..100).map(|key| put(key, 1000)));
    }
    let mut received = 0;
    for round in 0..100 {
        let operation = random_operation(&mut rng);
        let files = leaders.each_mut().map(|leader| {
            leader.apply([operation.clone()]);
            leader.checkpoint().unwrap()
        });
        let leader = &mut leaders[round % 2];
        let (bytes, is_installed) = follower.fetch(leader, files[round % 2], 3, |_, _| {});
        received += bytes;
        follower = follower.restart(Keep::Nothing).unwrap();
        if is_installed {
            assert!(round > 5 && received < 130_000, "{round}, {received}");
            return follower.assert_equals(&leader.store);
        }
    }
    panic!("the transfer makes no progress");
}

/// Clients overwrite most keys between two attempts, but each attempt leaves some items that stay.
#[test]
fn broken_transfers_leave_no_garbage() {
    let mut rng = Rng::with_seed(1);
    let mut leader = Node::new();
    let mut follower = Node::new();
    leader.apply((0..100).map(|key| put(key, 1000)));

    for round in 0..30 {
        let keys: Vec<usize> = (0..100).filter(|_| rng.u8(0..10) > 0).collect();
        leader.apply(keys.into_iter().map(|key| put(key, 1000)));
        let file = leader.checkpoint().unwrap();

        assert!(!follower.fetch(&mut leader, file, 30, |_, _| {}).1);
        let (_, bytes) = follower.data.catalog.size();
        assert!((30_000..90_000).contains(&bytes), "round {round}: {bytes}");
        if rng.bool() {
            follower = follower.restart(Keep::Nothing).unwrap();
        }
    }

    // Space for the state, a quarter more, and the snapshot.
    let length = |file: &PathBuf| follower.disk.content(file).unwrap().len() as u64;
    let used: u64 = follower.disk.files().iter().map(length).sum();
    let others = used - follower.data.catalog.size().1;
    follower.disk.set_capacity(Some(others + 140_000));

    let file = leader.checkpoint().unwrap();
    assert!(follower.fetch(&mut leader, file, usize::MAX, |_, _| {}).1);
    assert_eq!(follower.data.catalog.staged_revision(), None);
    let follower = follower.restart(Keep::Nothing).unwrap();
    follower.assert_equals(&leader.store);
}

#[test]
fn no_checkpoint_relies_on_the_items_of_an_incomplete_transfer() {
    let mut leader = Node::new();
    let mut follower = Node::new();
    leader.apply((0..40).map(|key| put(key, 1000)));
    let file = leader.checkpoint().unwrap();
    assert!(!follower.fetch(&mut leader, file, 10, |_, _| {}).1);

    // The follower catches up by the log instead.
    let mut follower = follower.restart(Keep::Nothing).unwrap();
    assert!(follower.data.catalog.staged_revision().is_some());
    follower.apply((0..40).map(|key| put(key, 1000)));
    follower.checkpoint().unwrap();
    follower.run_in_store(StoreJob::RemoveStaged);

    let follower = follower.restart(Keep::All).unwrap();
    assert_eq!(follower.data_files().len(), leader.data_files().len());
    follower.assert_equals(&leader.store);
}

/// A new leader may have an older checkpoint than the last one.
#[test]
fn a_transfer_of_an_older_checkpoint_keeps_newer_items() {
    let [mut old, mut new, mut follower] = [Node::new(), Node::new(), Node::new()];
    old.apply((0..30).map(|key| put(key, 1000)));
    new.apply((0..60).map(|key| put(key % 30, 1000)));
    let old_file = old.checkpoint().unwrap();
    let new_file = new.checkpoint().unwrap();

    let (before, _) = follower.fetch(&mut new, new_file, 12, |_, _| {});
    follower.fetch(&mut old, old_file, 1, |_, _| {});
    let (after, is_installed) = follower.fetch(&mut new, new_file, usize::MAX, |_, _| {});
    assert!(
        is_installed && before > 12_000 && before + after < 35_000,
        "{before}, {after}"
    );
}

#[test]
fn garbage_collection_on_both_sides_does_not_disturb_a_transfer() {
    let mut leader = busy_node(&mut Rng::with_seed(4));
    let mut follower = busy_node(&mut Rng::with_seed(4));
    leader.apply((20..100).map(|key| put(key, 700)));
    let file = leader.checkpoint().unwrap();
    let expected = copy_of(&leader.store);

    let mut has_collected = [false; 2];
    let (_, is_installed) = follower.fetch(&mut leader, file, usize::MAX, |follower, leader| {
        leader.apply((0..100).map(|key| put(key, 600)));
        for (side, node) in [leader, follower].into_iter().enumerate() {
            let files = node.data_files();
            node.checkpoint().unwrap();
            has_collected[side] |= files.iter().any(|file| !node.data_files().contains(file));
        }
    });

    assert_eq!(has_collected, [true; 2], "a side has removed no file");
    assert!(is_installed);
    follower
        .restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&expected);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn no_damaged_byte_causes_a_wrong_value() {
    let mut node = Node::new();
    node.apply([put(1, 10), put(2, 520), put(3, 520)]);
    node.checkpoint().unwrap();
    let [file] = &node.data_files()[..] else {
        panic!("several files")
    };
    let expected = copy_of(&node.store);
    for at in 0..node.disk.content(file).unwrap().len() {
        let disk = node.copy_of_disk();
        disk.rot(file, |bytes| bytes[at] ^= 1 << (at % 8));
        let node = match Node::start(disk) {
            Ok(node) => node,
            Err(error) => {
                let LoadError::MissingParts(missing) = error else {
                    panic!("{error}");
                };
                assert!(missing.absent_file.is_none() && missing.why.contains("data-"));
                continue;
            }
        };
        for (item, expected) in node.store.items().zip(expected.items()) {
            assert!(
                item.read_value()
                    .map_or(true, |value| *value == *expected.read_value().unwrap())
            );
        }
        node.data.verify(|_| true);
        assert!(node.data.catalog.damage().is_some(), "byte {at}");
    }
}

#[test]
fn a_checkpoint_replaces_a_damaged_file_from_memory() {
    let mut node = Node::new();
    node.apply((0..100).map(|key| put(key, 10)));
    node.checkpoint().unwrap();
    node.disk.rot(&node.data_files()[0], |bytes| bytes[50] ^= 1);
    node.data.verify(|_| true);
    assert!(node.data.catalog.damage().is_some());
    node.checkpoint().unwrap();
    assert_eq!(node.data.catalog.damage(), None);
    let expected = node.store.clone();
    node.restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&expected);
}

/// The log refers to the checksum of the damaged file, and accepts no other one for that entry.
#[test]
fn a_snapshot_that_is_taken_again_keeps_its_form() {
    let small = DataConfig {
        value_memory: 0,
        ..CONFIG
    };
    let mut node = Node::new();
    node.apply([put(0, 10)]);
    let whole = node.checkpoint().unwrap();

    // From now on, the node prefers checkpoints.
    let mut node = node.restart(Keep::All).unwrap();
    node.data.config = small;
    let snapshots = node.log.snapshots();
    let disk = node.disk.clone();
    node.worker = Worker::new(snapshots, node.data.clone().into(), disk, dir());

    let taken = node.run(WorkerJob::Take {
        request: SnapshotRequest {
            head: Box::new(head(node.applied)),
            garbage: Garbage::Limit,
        },
        image: node.store.store_image(),
    });
    let Some(WorkerResult::Taken { finished, .. }) = taken else {
        panic!("no snapshot was taken");
    };
    assert_eq!(snapshot_file(finished.unwrap().id()), whole);
}

#[test]
fn a_damaged_table_costs_no_item() {
    let mut node = Node::new();
    node.apply((0..6).map(|key| put(key, [10, 1000][key % 2])));
    node.checkpoint().unwrap();
    let expected = copy_of(&node.store);
    node.disk.rot(&node.data_files()[0], |bytes| {
        bytes.truncate(bytes.len() - 20);
    });
    let node = node.restart(Keep::All).unwrap();
    assert!(node.data.catalog.damage().is_some());
    node.assert_equals(&expected);
}

#[test]
fn a_follower_fetches_only_damaged_items_and_none_that_it_has_applied() {
    let [mut leader, mut follower] = [Node::new(), Node::new()];
    for node in [&mut leader, &mut follower] {
        node.apply((0..20).map(|key| put(key, 1000)));
        node.checkpoint().unwrap();
        node.apply((20..40).map(|key| put(key, 1000)));
    }
    follower
        .disk
        .rot(&follower.data_files()[0], |bytes| bytes[500] ^= 1);
    follower.data.verify(|_| true);
    leader.apply([put(40, 1000)]);
    let file = leader.checkpoint().unwrap();
    let (bytes, is_installed) = follower.fetch(&mut leader, file, usize::MAX, |_, _| {});
    assert!(is_installed && (2000..2100).contains(&bytes), "{bytes}");
    follower.assert_equals(&leader.store);
}

#[test]
fn new_values_are_evicted_while_an_old_one_is_lost() {
    let mut node = Node::new();
    node.apply([put(0, 1000)]);
    node.checkpoint().unwrap();
    node.disk
        .rot(&node.data_files()[0], |bytes| bytes[500] ^= 1);
    node.data.verify(|_| true);
    node.apply((1..20).map(|key| put(key, 1000)));
    assert!(node.checkpoint().is_none());
    let is_in_memory = |item: &Item| item.value_location().unwrap().is_in_memory;
    assert!(!node.store.items().any(is_in_memory));
}

#[test]
fn a_start_refuses_a_damaged_value_only_after_the_node_has_given_up() {
    let mut node = Node::new();
    node.apply((0..3).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    node.disk
        .rot(&node.data_files()[0], |bytes| bytes[500] ^= 1);
    let mut node = node.restart(Keep::All).unwrap();
    let items = node.store.items().cloned().collect();
    let loaded = node.run_in_store(StoreJob::LoadValues { items });
    let Some(WorkerResult::Backend(StoreResult::ValuesLoaded(Err(lost)))) = loaded else {
        panic!("no value is lost");
    };
    assert_eq!(lost.items.len(), 1);
    let mut node = node.restart(Keep::All).unwrap();
    node.data.verify(|_| true);
    node.run_in_store(StoreJob::GiveUpValues { why: String::new() });
    let error = node.restart(Keep::All).err().unwrap();
    assert!(
        error.to_string().contains("lack 1 of the snapshot's keys"),
        "{error}"
    );
}

#[test]
fn on_a_full_disk_a_checkpoint_copies_nothing_and_still_frees_space() {
    let mut node = Node::new();
    node.apply((0..80).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    // The first files have only garbage, and the others one key each.
    let deleted = (0..80).filter(|key| *key < 40 || key % 8 > 0);
    let keys = deleted.map(|key| KeyRange::Key(format!("k{key:04}").into()));
    node.apply(keys.map(|keys| {
        Operation::Delete(
            Delete {
                keys,
                want_previous: false,
            },
            vec![],
        )
    }));
    node.apply([put(99, 5), put(99, 5), put(99, 5000)]);
    let used = |node: &Node| {
        let length = |file: &PathBuf| node.disk.content(file).unwrap().len() as u64;
        node.disk.files().iter().map(length).sum::<u64>()
    };
    let before = used(&node);
    // The new item fits, and so would the copies instead of it.
    node.disk.set_capacity(Some(before + 7000 + TRAILER_BYTES));
    node.checkpoint().unwrap();
    assert!(used(&node) < before - 25_000);
    let expected = copy_of(&node.store);
    let node = node.restart(Keep::Nothing).unwrap();
    node.assert_equals(&expected);
}

#[test]
fn a_data_file_has_these_bytes() {
    let mut node = Node::new();
    node.apply([put(1, 2), put(2, LARGE_VALUE_BYTES)]);
    node.checkpoint().unwrap();
    let file = dir().join("data-0000000000000001-0000000001");
    let bytes = node.disk.content(&file).unwrap();
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let blocks = [
        "2800000000000000 0f053f4c",
        "020201000000056b3030303100020101 030301000000056b30303032018004b3d5f3d7b7ea9ba434 f1830830",
        &"02".repeat(LARGE_VALUE_BYTES),
        "954fdef1",
        "01 010c2c00 020402 94590a94",
        "3c02000000000000 9fa03227",
    ];
    assert_eq!(hex, blocks.concat().replace(' ', ""));
}

#[test]
fn a_defragmentation_removes_the_garbage_that_other_checkpoints_leave() {
    let mut node = Node::new();
    node.apply((0..8).map(|key| put(key, 900)));
    node.checkpoint().unwrap();
    node.apply((0..5).map(|_| put(1, 0)));
    let has_old_value = |node: &Node| {
        let files = node.data_files().into_iter();
        let mut contents = files.map(|file| node.disk.content(&file).unwrap());
        contents.any(|bytes| bytes.windows(900).any(|window| window == [1; 900]))
    };

    node.checkpoint().unwrap();
    assert!(has_old_value(&node));
    node.checkpoint_with(Garbage::Remove).unwrap();
    assert!(!has_old_value(&node));

    let hash = node.store.state_hash();
    assert_eq!(
        node.restart(Keep::Nothing).unwrap().store.state_hash(),
        hash
    );
}
