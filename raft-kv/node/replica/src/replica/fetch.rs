//! Connects the [protocol that moves data](crate::fetch) to the replica: responds to other
//! members, and drives this node's downloads.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft_core::{Boot, Index, LogId, MemberId, Membership, NodeId, Raft};

use super::{Action, Replica, WorkerJob};
use crate::Storage;
use crate::api::Revision;
use crate::fetch::{Download, FetchConfig, Requester};
use crate::history::Archive;
use crate::objects::Object;
use crate::store::Store;
use crate::unstarted::started_members;
use crate::wire::{
    BlockId, FetchMessage, FetchRequest, FetchRequestId, FetchResponse, SnapshotFile,
};

/// The most requests of one member that wait for the disk. It repeats those beyond.
const QUEUED_MAX: usize = 32;

/// The connection for the responses to a member is closed after this number of election timeouts
/// without one.
const IDLE_TIMEOUTS: u64 = 10;

/// An object to read for a request, with what a thread needs for that.
#[derive(Debug)]
pub enum ObjectToRead<O> {
    /// With `log_end`, damaged files count too.
    Snapshot {
        file: SnapshotFile,
        log_end: Option<LogEnd>,
    },
    Entries {
        term: u64,
        log_end: LogEnd,
    },
    Inventory {
        log_end: LogEnd,
    },
    /// An object of the storage.
    Storage(O),
    /// This node has no such object.
    Unknown,
}

/// Where the log ends. While that stays the same, its files need not be scanned again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    last: LogId,
    durable: Index,
}

#[derive(Debug)]
pub(super) struct Fetching {
    requester: Requester,
    /// The members that have asked for blocks lately.
    served: BTreeMap<NodeId, Served>,
}

#[derive(Debug, Default)]
struct Served {
    /// Its requests that wait for the disk, the oldest first: the object and the first block of
    /// each.
    queued: VecDeque<(Bytes, Option<BlockId>)>,
    /// When it got its last response, in ticks since the start.
    responded_at: u64,
}

impl Fetching {
    pub(super) fn new(config: FetchConfig, boot: Boot) -> Self {
        Self {
            requester: Requester::new(config, boot),
            served: BTreeMap::new(),
        }
    }
}

/// The members to ask for something that this node lacks. Its own damaged files come first, because
/// they need no network. The leader comes last, because the clients need it.
pub(super) fn sources(me: MemberId, members: &Membership, leader: Option<NodeId>) -> Vec<MemberId> {
    let mut sources: Vec<MemberId> = started_members(members).filter(|it| *it != me).collect();
    sources.sort_by_key(|member| Some(member.node) == leader);
    sources.insert(0, me);
    sources
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The membership, also if damage has removed it from the log.
    fn known_membership(&self) -> Option<&Membership> {
        self.lost_membership().or(self.raft().map(Raft::membership))
    }

    /// The other members. Only they may read this node's data.
    pub(super) fn other_members(&self) -> impl Iterator<Item = MemberId> {
        let members = self
            .known_membership()
            .into_iter()
            .flat_map(started_members);
        members.filter(|member| *member != self.identity.member)
    }

    /// See [`sources`].
    pub(super) fn sources(&self) -> Vec<MemberId> {
        let leader = self.raft().and_then(Raft::leader);
        let of_members = |members| sources(self.identity.member, members, leader);
        self.known_membership().map(of_members).unwrap_or_default()
    }

    /// Passes a message about blocks. `from` is the node that the handshake of the connection
    /// named.
    pub(super) fn receive_fetch(&mut self, from: MemberId, message: FetchMessage) {
        if self.stopped {
            return;
        }

        match message {
            FetchMessage::Request(request) if self.other_members().any(|it| it == from) => {
                self.respond(from, request);
            }
            // A download ignores the members that it has not asked. One that it has asked may have
            // been removed since.
            FetchMessage::Response(response) if self.listens_to(from.node) => {
                self.on_response(from, &response);
            }
            FetchMessage::Request(_) | FetchMessage::Response(_) => {}
        }
    }

    fn respond(&mut self, to: MemberId, request: FetchRequest) {
        // A member repeats a request that takes long. The response to the first one still counts.
        let subject = (request.object.clone(), request.blocks.first().copied());
        let is_busy =
            |served: &Served| served.queued.len() >= QUEUED_MAX || served.queued.contains(&subject);
        if self.fetching.served.get(&to.node).is_some_and(is_busy) {
            return;
        }
        let Some(object) = self.object_to_read(&request.object) else {
            return;
        };

        let served = self.fetching.served.entry(to.node).or_default();
        served.queued.push_back(subject);
        self.start_job(WorkerJob::Read {
            to,
            request,
            object,
        });
    }

    /// None if the node cannot tell now whether it has blocks of the object.
    fn object_to_read(&mut self, name: &[u8]) -> Option<ObjectToRead> {
        let raft = self.raft()?;
        // A scan of the log is only for repairs without a leader. A leader disturbs clients less.
        let log_end = raft.leader().is_none().then(|| LogEnd {
            last: raft.last(),
            durable: raft.status().durable,
        });

        let Some(object) = Object::with_name(name) else {
            return Some(ObjectToRead::Unknown);
        };
        Some(match object {
            Object::Snapshot { .. } => ObjectToRead::Snapshot {
                file: object.snapshot_file()?,
                log_end,
            },
            Object::Entries { term } => ObjectToRead::Entries {
                term,
                log_end: log_end?,
            },
            Object::Inventory { node } if node == self.identity.member.node.0 => {
                ObjectToRead::Inventory { log_end: log_end? }
            }
            Object::Inventory { .. } => ObjectToRead::Unknown,
            Object::Items { in_memory_too } => {
                let store = self.machine.store_mut().filter(|_| in_memory_too);
                ObjectToRead::Items {
                    store: store.map(|store| Box::new(store.clone())),
                }
            }
            Object::History { compacted } => ObjectToRead::History {
                archive: self.history.listed_files()?.clone(),
                compacted,
            },
        })
    }

    /// Passes the result of a [`WorkerJob::Read`].
    pub(super) fn on_blocks_read(&mut self, to: MemberId, id: FetchRequestId, blocks: Bytes) {
        let Some(served) = self
            .fetching
            .served
            .get_mut(&to.node)
            .filter(|_| !self.stopped)
        else {
            return;
        };
        served.queued.pop_front();
        served.responded_at = self.ticks;

        let response = FetchResponse {
            id,
            applied: self.applied.0,
            blocks,
        };
        if to == self.identity.member {
            return self.on_response(to, &response);
        }
        self.actions.push_back(Action::SendFetch {
            to: to.node,
            message: FetchMessage::Response(response),
        });
    }

    /// All downloads of this node, the most urgent first.
    fn downloads(&mut self) -> (&mut Requester, impl Iterator<Item = &mut Download>) {
        let snapshot = self.snapshots.receiving.iter_mut();
        let downloads = (self.repair.downloads())
            .chain(snapshot.map(|receiving| &mut receiving.download))
            .chain(self.history.downloads());
        (&mut self.fetching.requester, downloads)
    }

    fn on_response(&mut self, from: MemberId, response: &FetchResponse) {
        let (requester, downloads) = self.downloads();
        for download in downloads {
            requester.receive(download, from, response);
        }
    }

    /// Uses the blocks that have arrived, and requests more. Returns whether there are downloads.
    pub(super) fn poll_downloads(&mut self) -> bool {
        // Fast path: most nodes lack nothing.
        if self.stopped || self.downloads().1.next().is_none() {
            return false;
        }
        self.poll_repair();
        self.poll_receiving();

        let mut requests = Vec::new();
        let (requester, downloads) = self.downloads();
        for download in downloads {
            requests.extend(std::iter::from_fn(|| requester.next_request(download)));
        }

        for (to, request) in requests {
            if to == self.identity.member {
                self.respond(to, request);
            } else {
                self.actions.push_back(Action::SendFetch {
                    to: to.node,
                    message: FetchMessage::Request(request),
                });
            }
        }
        true
    }

    pub(super) fn tick_fetching(&mut self, elapsed_ticks: u32) {
        self.fetching.requester.tick(elapsed_ticks);

        let idle_max = self.timeouts(IDLE_TIMEOUTS);
        let is_idle = |_: &NodeId, served: &mut Served| {
            served.queued.is_empty() && self.ticks >= served.responded_at + idle_max
        };
        for (to, _) in self.fetching.served.extract_if(.., is_idle) {
            self.actions.push_back(Action::CloseBulk { to });
        }
    }

    /// Ticks until the rate may permit the next request.
    pub(super) fn ticks_until_request(&self) -> u32 {
        if self.fetching.requester.is_throttled() {
            1
        } else {
            u32::MAX
        }
    }
}
