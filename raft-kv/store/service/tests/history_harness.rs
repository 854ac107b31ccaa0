//! Nodes that consist of a store and its history files, on simulated disks.

use std::collections::VecDeque;
use std::path::Path;

use bytes::Bytes;
use raft_core::{Boot, ClusterId, Incarnation, Index, MemberId, NodeId};
use raft_kv_api::access::Caller;
use raft_kv_api::{
    Change, Delete, IntoValue, KeyRange, Operation, Put, Query, QueryReply, RequestError, Revision,
    RevisionError, Watch, WatchReply,
};
use raft_kv_files::fetch_objects::StoreObject;
use raft_kv_files::history::{
    ChangeReader, HistoryConfig, HistoryKeeper, HistoryTask, HistoryWorker,
};
use raft_kv_service::watchers::{WatchLimits, Watchers};
use raft_kv_state::{Settings, Store};
use raft_log::Files;
use raft_log_sim::{Keep, SimDisk};
use raft_node_disk::ScrubProgress;
use raft_node_replica::fetch::{self, FetchConfig, Requester};
use raft_node_replica::wire::{FetchRequest, FetchResponse};

pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
pub(crate) const SMALL_FILES: HistoryConfig = HistoryConfig {
    bytes_max: u64::MAX,
    file_bytes: 8000,
    unsaved_bytes_max: u64::MAX,
};

const FETCH_CONFIG: FetchConfig = FetchConfig {
    response_bytes: 300,
    window: 2,
    bytes_per_tick: u64::MAX,
    timeout_ticks: 20,
};

fn member(node: usize) -> MemberId {
    MemberId {
        node: NodeId(node as u64),
        incarnation: Incarnation(1),
    }
}

pub(crate) fn dir() -> &'static Path {
    Path::new("/data")
}

pub(crate) fn all_keys() -> KeyRange {
    KeyRange::Prefix(Bytes::new())
}

pub(crate) fn put(key: impl AsRef<[u8]>, value: impl IntoValue) -> Operation {
    Operation::Put(Put::new(key, value), vec![])
}

pub(crate) fn delete(keys: KeyRange) -> Delete {
    Delete {
        keys,
        want_previous: false,
    }
}

pub(crate) fn query_at(revision: Revision, keys: KeyRange) -> Query {
    Query {
        revision,
        ..Query::new(keys)
    }
}

pub(crate) fn empty_store(history_revisions_max: u64) -> Store {
    Store::new(Settings {
        history_revisions_max,
        ..Settings::default()
    })
}

struct UnthrottledScrub;

impl ScrubProgress for UnthrottledScrub {
    fn add_bytes(&mut self, _: u64) -> bool {
        true
    }

    fn add_files(&mut self, _: u64) {}
}

pub(crate) struct Node {
    pub(crate) disk: SimDisk,
    pub(crate) config: HistoryConfig,
    pub(crate) cluster: ClusterId,
    pub(crate) store: Store,
    pub(crate) keeper: HistoryKeeper,
    requester: Requester,
    pub(crate) worker: HistoryWorker<SimDisk>,
    pub(crate) tasks: VecDeque<HistoryTask>,
    /// Whether the disk hangs, so that no task runs.
    pub(crate) is_disk_hung: bool,
}

impl Node {
    pub(crate) fn start(disk: SimDisk, config: HistoryConfig, snapshot: &Store) -> Self {
        disk.create_dir(dir()).unwrap();
        let mut requester = Requester::new(FETCH_CONFIG, Boot(1));
        requester.tick(1);
        let mut node = Self {
            config,
            cluster: CLUSTER,
            store: empty_store(1),
            keeper: HistoryKeeper::new(config),
            requester,
            worker: HistoryWorker::new(disk.clone(), dir()),
            tasks: VecDeque::new(),
            is_disk_hung: false,
            disk,
        };
        node.install(snapshot);
        node
    }

    pub(crate) fn install(&mut self, snapshot: &Store) {
        let mut bytes = Vec::new();
        snapshot.write_to(&mut bytes).unwrap();
        self.store = Store::read_from(&mut &bytes[..]).unwrap();
        self.store.retain_history();
    }

    pub(crate) fn restart(&mut self) {
        self.disk.restart(Keep::Nothing);
        *self = Self::start(self.disk.clone(), self.config, &self.store);
    }

    /// None while its disk hangs, or it has not listed its files.
    fn respond(&self, request: &FetchRequest) -> Option<FetchResponse> {
        let Some(StoreObject::History { compacted }) = StoreObject::from_name(&request.object)
        else {
            panic!("{request:?}");
        };
        let archive = self.keeper.listed_files().filter(|_| !self.is_disk_hung)?;

        let mut changes = ChangeReader::new(archive, compacted);
        Some(FetchResponse {
            id: request.id,
            applied: 0,
            blocks: fetch::pack_blocks(request, |block, out| changes.read(block, out)),
        })
    }

    /// Scrubs all files, and returns the number of corrupt ones.
    pub(crate) fn scrub(&self) -> usize {
        self.keeper
            .archive()
            .scrub(&self.disk, &mut UnthrottledScrub);
        self.keeper.corrupt_files().len()
    }

    pub(crate) fn oldest_revision(&self) -> Revision {
        self.keeper.archive().oldest_revision(self.store.history())
    }

    pub(crate) fn query(&self, query: &Query) -> Result<QueryReply, RequestError> {
        self.keeper
            .archive()
            .query(&self.store, query, usize::MAX, &mut |_| unreachable!())
    }

    /// All messages for a watcher, until the node has no more.
    pub(crate) fn watch(
        &self,
        keys: KeyRange,
        from: Revision,
    ) -> Result<Vec<WatchReply>, RequestError> {
        self.resume_watch(keys, from, None)
    }

    /// Like [`watch`](Self::watch), but the client may have a part of the first revision.
    pub(crate) fn resume_watch(
        &self,
        keys: KeyRange,
        from: Revision,
        last_key: Option<&Bytes>,
    ) -> Result<Vec<WatchReply>, RequestError> {
        let mut watchers = Watchers::new(WatchLimits {
            chunk_bytes: self.config.file_bytes / 8,
            ..WatchLimits::default()
        });
        let watch = Watch {
            keys,
            from,
            want_previous: true,
        };
        watchers.start_watch((1, 1), &Caller::default(), watch, &self.store)?;
        if let Some(key) = last_key {
            watchers.set_resume_key((1, 1), key);
        }

        let mut replies = Vec::new();
        loop {
            let (sent, more) = watchers.poll(&self.store, self.keeper.archive(), 0);
            for (_, message) in sent {
                watchers.on_message_sent(1, message.bytes);
                replies.push(message.body?);
            }
            match watchers.take_background_read() {
                Some(read) => watchers.finish_background_read(read.run()),
                None if !more => return Ok(replies),
                None => {}
            }
        }
    }
}

/// Joins the parts of revisions, as a client does.
pub(crate) fn join_changes(replies: Vec<WatchReply>) -> Vec<Change> {
    let mut all = Vec::<Change>::new();
    let mut is_open = false;
    for reply in replies {
        let WatchReply::Changes {
            changes,
            unfinished,
        } = reply
        else {
            assert!(!is_open, "{reply:?} within a revision");
            continue;
        };
        for change in changes {
            match all.last_mut().filter(|_| std::mem::take(&mut is_open)) {
                Some(last) => {
                    assert_eq!(last.revision, change.revision);
                    last.events.extend(change.events);
                }
                None => all.push(change),
            }
        }
        is_open = unfinished;
    }
    all
}

/// Nodes that apply the same operations.
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    /// A store that has all changes in memory.
    pub(crate) reference: Store,
    pub(crate) now_ms: u64,
    pub(crate) sent_bytes: usize,
}

impl Cluster {
    /// The replicated state has three revisions.
    pub(crate) fn new(nodes: usize, config: HistoryConfig) -> Self {
        let node = |_| Node::start(SimDisk::new(), config, &empty_store(3));
        let mut cluster = Self {
            nodes: (0..nodes).map(node).collect(),
            reference: Store::new(Settings {
                history_revisions_max: u64::MAX,
                history_bytes_max: u64::MAX,
                ..Settings::default()
            }),
            now_ms: 0,
            sent_bytes: 0,
        };
        cluster.settle();
        cluster
    }

    /// Creates a cluster that has applied `count` puts on five keys.
    pub(crate) fn with_puts(nodes: usize, config: HistoryConfig, count: u64) -> Self {
        let mut cluster = Self::new(nodes, config);
        cluster.put_many(count);
        cluster
    }

    pub(crate) fn put_many(&mut self, count: u64) {
        for _ in 0..count {
            let number = self.reference.revision();
            self.apply(&put(format!("k{}", number % 5), number.to_string()));
            self.settle();
        }
    }

    pub(crate) fn apply(&mut self, operation: &Operation) {
        let reply = self.reference.execute(Index(1), operation);
        for node in &mut self.nodes {
            assert_eq!(node.store.execute(Index(1), operation), reply);
        }
    }

    /// Adds a node that begins with a snapshot.
    pub(crate) fn add_node(&mut self) -> usize {
        let first = &self.nodes[0];
        let node = Node::start(SimDisk::new(), first.config, &first.store);
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Polls each keeper, and runs one task of each node. Returns whether anything has happened.
    pub(crate) fn step(&mut self) -> bool {
        let mut is_busy = false;
        for me in 0..self.nodes.len() {
            let others = (0..self.nodes.len()).filter(|other| *other != me);
            let sources = [me].into_iter().chain(others).map(member).collect();
            let node = &mut self.nodes[me];
            let tasks =
                (node.keeper).poll(&mut node.store, node.cluster, || Some(sources), self.now_ms);
            is_busy |= !tasks.is_empty();
            node.tasks.extend(tasks);
            is_busy |= self.fetch(me);

            let node = &mut self.nodes[me];
            if let Some(task) = node.tasks.pop_front_if(|_| !node.is_disk_hung) {
                is_busy = true;
                if let Some(result) = node.worker.run(task, &|| false) {
                    node.keeper.on_result(result);
                }
            }
        }
        is_busy
    }

    /// Sends the requests of a node, and passes the responses. Returns whether there were any.
    fn fetch(&mut self, me: usize) -> bool {
        let node = &mut self.nodes[me];
        let mut requests = Vec::new();
        for download in node.keeper.downloads() {
            requests.extend(std::iter::from_fn(|| node.requester.next_request(download)));
        }

        for (to, request) in &requests {
            let source = self.nodes.get(to.node.0 as usize);
            let Some(response) = source.and_then(|source| source.respond(request)) else {
                continue;
            };
            if *to != member(me) {
                self.sent_bytes += response.blocks.len();
            }

            let node = &mut self.nodes[me];
            for download in node.keeper.downloads() {
                node.requester.receive(download, *to, &response);
            }
        }
        !requests.is_empty()
    }

    pub(crate) fn settle(&mut self) {
        while self.step() {}
    }

    pub(crate) fn advance_seconds(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.now_ms += 1000;
            self.nodes
                .iter_mut()
                .for_each(|node| node.requester.tick(100));
            self.settle();
        }
    }

    pub(crate) fn expected_reply(&self, query: &Query) -> Result<QueryReply, RequestError> {
        Ok(self.reference.query(query, usize::MAX)?)
    }

    pub(crate) fn expected_changes(&self, keys: &KeyRange, from: Revision) -> Vec<Change> {
        let changes =
            self.reference
                .history()
                .changes(from, Some(keys), true, u64::MAX, usize::MAX);
        changes.unwrap().changes
    }

    /// Checks that a node has everything from a revision on, and nothing before.
    pub(crate) fn assert_history(&self, node: usize, oldest: Revision) {
        let node = &self.nodes[node];
        assert_eq!(node.oldest_revision(), oldest);
        for revision in oldest..=self.reference.revision() {
            let query = query_at(revision, all_keys());
            assert_eq!(
                node.query(&query),
                self.expected_reply(&query),
                "{revision}"
            );
        }
        let changes = join_changes(node.watch(all_keys(), oldest).unwrap());
        assert_eq!(changes, self.expected_changes(&all_keys(), oldest));
        if oldest > 1 {
            let gone = RequestError::from(RevisionError::Compacted { oldest });
            assert_eq!(
                node.query(&query_at(oldest - 1, all_keys())),
                Err(gone.clone())
            );
            assert_eq!(node.watch(all_keys(), oldest - 1), Err(gone));
        }
    }
}
