//! The trace of a run. It has a record for each step that changed something, and a hash of all
//! records.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};

use raft_core::{Entries, Envelope, HardState, Index, LogId, MemberId, Membership, RoleName, Term};

use crate::event_queue::Time;

/// The number of records that are kept for reports of violations.
const RECORDS_KEPT_MAX: usize = 10_000;

/// The state of a node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct NodeState {
    /// The node and its incarnation.
    pub member: MemberId,
    /// The role of the node.
    pub role: RoleName,
    /// The current term, and the vote in it.
    pub hard_state: HardState,
    /// The last entry of the log.
    pub last: LogId,
    /// The last index that is durable.
    pub durable: Index,
    /// The commit index.
    pub commit: Index,
    /// The applied index.
    pub applied: Index,
    /// The membership in force.
    pub membership: Membership,
}

/// An event in the trace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum TraceEvent {
    /// A node has started.
    Started {
        /// The boot number.
        boot: u64,
        /// The first entry of each term on the disk, and the last entry.
        log: Vec<LogId>,
    },
    /// A node could not start.
    Refused {
        /// The error message.
        why: String,
    },
    /// The process of a node has ended.
    Ended {
        /// The reason.
        how: String,
    },
    /// A node has sent a message.
    Sent(Envelope),
    /// A node has received a message.
    Received(Envelope),
    /// A node has requested a write to its log.
    Ordered {
        /// The number of the write.
        job: u64,
        /// The term and vote to write.
        hard_state: Option<HardState>,
        /// The last entry of a snapshot that becomes valid.
        snapshot: Option<LogId>,
        /// The index from which the log is truncated.
        cut: Option<Index>,
        /// The entries to append.
        entries: Entries,
    },
    /// Writes up to this number are durable.
    Durable {
        /// The number of the write.
        job: u64,
    },
    /// The role or term of a node has changed.
    Role {
        /// The new role.
        role: RoleName,
        /// The new term.
        term: Term,
    },
    /// The commit index of a node has advanced.
    Committed {
        /// The new index.
        index: Index,
    },
    /// A node has applied entries.
    Applied {
        /// The new index.
        index: Index,
    },
    /// A node has installed a snapshot.
    Installed {
        /// The last entry that the snapshot covers.
        last: LogId,
    },
    /// A fault has started or ended.
    Fault(String),
    /// A client has started an operation.
    Asked {
        /// The number of the client.
        client: usize,
        /// The number of the operation. All clients share the numbers.
        operation: usize,
        /// The request.
        what: String,
    },
    /// A client has sent a request to a node, possibly again.
    Tried {
        /// The number of the client.
        client: usize,
        /// The number of the operation. `None` for requests that the client library sends by
        /// itself, for example to open a session.
        operation: Option<usize>,
        /// The node, if the connection still exists.
        to: Option<u64>,
        /// For a write: its session, and its number in the session.
        write: Option<(u64, u64)>,
    },
    /// A client operation has ended.
    Answered {
        /// The number of the client.
        client: usize,
        /// The number of the operation.
        operation: usize,
        /// The outcome.
        outcome: Outcome,
        /// The request and its reply, as text.
        what: String,
    },
}

/// The outcome of a client operation, from the view of the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The operation was executed, and the client has its reply.
    Answered,
    /// The operation was not executed, and never will be.
    NotApplied,
    /// The operation may have been executed, or may still be.
    Unknown,
}

/// A record of the trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The number of the record, from 1 on.
    pub step: u64,
    /// The simulated time.
    pub at: Time,
    /// The node, if the event belongs to one.
    pub node: Option<u64>,
    /// The event.
    pub what: TraceEvent,
    /// The state of the node after the event. Only complete traces have it.
    pub state: Option<NodeState>,
    /// The state before a message was received. Only complete traces have it.
    pub before: Option<NodeState>,
}

/// Collects the records of a run.
pub(crate) struct Trace {
    steps: u64,
    hasher: DefaultHasher,
    recent_records: VecDeque<Record>,
    /// Whether to keep all records, with the states of the nodes.
    pub(crate) keeps_all_records: bool,
}

impl Trace {
    pub(crate) fn new(keeps_all_records: bool) -> Self {
        Self {
            steps: 0,
            hasher: DefaultHasher::new(),
            recent_records: VecDeque::new(),
            keeps_all_records,
        }
    }

    pub(crate) fn add(
        &mut self,
        at: Time,
        node: Option<u64>,
        what: TraceEvent,
        state: Option<NodeState>,
    ) {
        self.steps += 1;
        // Hash the records that are not kept too, because equal hashes have to mean equal runs.
        (self.steps, at, node, &what).hash(&mut self.hasher);

        if !self.keeps_all_records && self.recent_records.len() >= RECORDS_KEPT_MAX {
            self.recent_records.pop_front();
        }
        self.recent_records.push_back(Record {
            step: self.steps,
            at,
            node,
            what,
            state,
            before: None,
        });
    }

    /// Adds to the newest record the state before its event.
    pub(crate) fn set_before(&mut self, before: Option<NodeState>) {
        if let Some(record) = self.recent_records.back_mut() {
            record.before = before;
        }
    }

    /// Returns the hash of all records.
    pub(crate) fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    pub(crate) fn steps(&self) -> u64 {
        self.steps
    }

    pub(crate) fn take(&mut self) -> Vec<Record> {
        std::mem::take(&mut self.recent_records).into()
    }
}
