//! Responds to the members that [fetch](crate::fetch) blocks from this node.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft_core::{Index, LogId, MemberId, NodeId};
use raft_node_machine::wire::SnapshotFile;

use super::{LocalNode, Outbox};
use crate::fetch_objects::Object;
use crate::wire::{BlockId, FetchRequest, FetchRequestId, FetchResponse};
use crate::{Backend, WorkerJob};

/// The maximum number of fetch requests per member that wait for the disk: two full windows.
/// Further requests are dropped, and the member retries them.
const QUEUED_REQUESTS_MAX: usize = 128;

/// The object that a fetch request names, with the data that a worker thread needs to read it.
#[derive(Debug)]
pub enum ObjectToRead<O> {
    /// A snapshot file. If `log_end` is set, corrupt files are searched for its blocks too.
    Snapshot {
        file: SnapshotFile,
        log_end: Option<LogEnd>,
    },
    /// The log entries of one term.
    Entries { term: u64, log_end: LogEnd },
    /// The list of the entries and snapshots that this node has.
    Inventory { log_end: LogEnd },
    /// An object that the backend defines and reads.
    Backend(O),
    /// This node has no such object.
    Unknown,
}

/// The position at which the log ends. While it is unchanged, the log's files need no new scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    last: LogId,
    durable: Index,
}

/// Serves the fetch requests of members, and limits how many wait for the disk.
#[derive(Debug, Default)]
pub(crate) struct FetchServer {
    /// The fetch requests of each member that wait for the disk, oldest first.
    queued: BTreeMap<NodeId, VecDeque<RequestKey>>,
}

/// The object name and the first block of a fetch request, by which a retry is recognized.
type RequestKey = (Bytes, Option<BlockId>);

impl FetchServer {
    /// Starts a worker job that reads the blocks that member `to` requests. `to` may be this node.
    pub(crate) fn respond<B: Backend>(
        &mut self,
        to: MemberId,
        request: FetchRequest,
        backend: &mut B,
        local: &LocalNode,
        out: &mut impl Outbox<Backend = B>,
    ) {
        // Drop the retry of a slow request. The member still accepts the response to the original.
        let key = (request.object.clone(), request.blocks.first().copied());
        let is_busy = |queued: &VecDeque<RequestKey>| {
            queued.len() >= QUEUED_REQUESTS_MAX || queued.contains(&key)
        };
        if self.queued.get(&to.node).is_some_and(is_busy) {
            return;
        }
        let Some(object) = object_to_read(&request.object, backend, local) else {
            return;
        };

        self.queued.entry(to.node).or_default().push_back(key);
        out.start_job(WorkerJob::ReadBlocks {
            to,
            request,
            object,
        });
    }

    /// Turns the result of a [`WorkerJob::ReadBlocks`] into the response.
    pub(crate) fn on_blocks_read(
        &mut self,
        to: MemberId,
        id: FetchRequestId,
        blocks: Bytes,
        local: &LocalNode,
    ) -> Option<FetchResponse> {
        if local.is_stopped {
            return None;
        }

        let queued = self
            .queued
            .get_mut(&to.node)
            .expect("each result belongs to a queued request");
        queued.pop_front();
        if queued.is_empty() {
            self.queued.remove(&to.node);
        }

        Some(FetchResponse {
            id,
            applied: local.applied.0,
            blocks,
        })
    }
}

/// Resolves an object's name. Returns `None` if the node cannot tell now whether it has blocks of
/// the object.
fn object_to_read<B: Backend>(
    name: &[u8],
    backend: &mut B,
    local: &LocalNode,
) -> Option<ObjectToRead<B::Object>> {
    let raft = local.raft()?;
    let Some(object) = Object::from_name(name) else {
        // A follower whose state has diverged from the majority serves no backend data, so that it
        // cannot overwrite a correct replica.
        if local.is_outvoted && raft.leader() != Some(local.me().node) {
            return Some(ObjectToRead::Unknown);
        }
        return backend.object_to_read(name);
    };

    // Scan the log only for repairs without a leader. Repair by a leader disturbs clients less.
    let log_end = raft.leader().is_none().then(|| LogEnd {
        last: raft.last(),
        durable: raft.status().durable,
    });

    Some(match object {
        Object::Snapshot { .. } => ObjectToRead::Snapshot {
            file: object.snapshot_file().expect("the object is a snapshot"),
            log_end,
        },
        Object::Entries { term } => ObjectToRead::Entries {
            term,
            log_end: log_end?,
        },
        Object::Inventory { node } if node == local.me().node.0 => {
            ObjectToRead::Inventory { log_end: log_end? }
        }
        Object::Inventory { .. } => ObjectToRead::Unknown,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{Actions, Cluster, TickRecorder, member, node, snapshot_file};

    const REQUEST_ID: FetchRequestId = FetchRequestId { boot: 1, number: 0 };

    /// Requests a block as node 3. Returns whether the server starts a job to read it.
    fn request_block(
        server: &mut FetchServer,
        object: Object,
        major: u64,
        local: &LocalNode,
    ) -> bool {
        let request = FetchRequest {
            id: REQUEST_ID,
            object: object.name(),
            blocks: vec![BlockId { major, minor: 0 }],
            bytes_max: 100,
        };
        let mut out = Actions::new();
        server.respond(
            member(3),
            request,
            &mut TickRecorder::backend(),
            local,
            &mut out,
        );
        !out.is_empty()
    }

    #[test]
    fn queued_fetch_requests_are_limited_and_deduplicated() {
        let local = node(1);
        let mut server = FetchServer::default();
        let object = Object::snapshot(snapshot_file(9));
        assert!(request_block(&mut server, object, 0, &local));
        assert!(!request_block(&mut server, object, 0, &local));

        let read = (1..999).filter(|&block| request_block(&mut server, object, block, &local));
        assert_eq!(read.count(), QUEUED_REQUESTS_MAX - 1);

        assert!(
            server
                .on_blocks_read(member(3), REQUEST_ID, Bytes::new(), &local)
                .is_some()
        );
        assert!(request_block(&mut server, object, 0, &local));
    }

    #[test]
    fn entry_fetches_are_served_only_without_a_leader() {
        let entries = Object::Entries { term: 1 };
        let mut server = FetchServer::default();

        assert!(!request_block(
            &mut server,
            entries,
            1,
            Cluster::new().follower()
        ));
        assert!(request_block(&mut server, entries, 1, &node(2)));
    }
}
