//! The messages between hosts and clients, encoded with postcard.

use std::collections::BTreeMap;

use raft_core::{Envelope, LogId, MemberId, NodeId};
use raft_net_tcp::{Incoming, Local, ProcessIdentity, Versions};
use serde::{Deserialize, Serialize};

/// The number of a Raft group, from 1.
pub type GroupId = u64;
/// The addresses of all hosts. A host has the same node id in every group.
pub type Hosts = BTreeMap<NodeId, String>;

// The kinds of frames.
pub(crate) const BATCH: u8 = 1;
pub(crate) const REQUEST: u8 = 2;
const RESPONSE: u8 = 3;

/// The messages of all groups from one host to another. An empty batch is a heartbeat of the host.
#[derive(Serialize, Deserialize)]
pub(crate) struct Batch {
    pub from: NodeId,
    /// A random number for each start of the sender.
    pub process: u64,
    /// Pairs of a [`GroupId`] and a [`GroupMessage`]. They are encoded one by one, so that the
    /// receiver can skip a message of a newer raft-core.
    pub messages: Vec<Vec<u8>>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum GroupMessage {
    Raft(Envelope),
    /// An envelope with a snapshot, and the state of that snapshot.
    Snapshot(Envelope, Vec<u8>),
    /// The leader sleeps, and its log ends with this entry.
    Sleep(LogId),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Bootstrap a group with this host as its only voter.
    Create(GroupId),
    /// Start an empty replica, which waits until the group adds it.
    Join(GroupId),
    /// Name the replica of a group, if the host has one.
    Find(GroupId),
    /// Delete this replica. Its group must have committed its removal.
    Delete(GroupId, MemberId),
    Group(GroupId, GroupRequest),
    Status,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum GroupRequest {
    Increment,
    Get,
    AddVoter(MemberId),
    RemoveHost(NodeId),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Count(u64),
    Member(Option<MemberId>),
    Status(HostStatus),
    /// Ask again, or ask another host. Contains the reason.
    Retry(String),
    /// The request may or may not have been carried out.
    Unknown,
    Rejected(String),
}

/// How many replicas a host has, how many of them lead, and how many are awake.
#[derive(Debug, Serialize, Deserialize)]
pub struct HostStatus {
    pub replicas: usize,
    pub leaders: usize,
    pub awake: usize,
}

impl Response {
    pub fn retry(reason: impl ToString) -> Self {
        Self::Retry(reason.to_string())
    }

    pub fn send_to(self, client: &Incoming) {
        // This fails only if the client has left, or does not read.
        let _ = client.reply(RESPONSE, encode(&self));
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("postcard supports all these types")
}

/// The identity that a host sends in the handshake. A client has the id 0.
pub(crate) fn handshake(me: NodeId) -> Local {
    let mut local = Local::new(Versions::only(1), ProcessIdentity::default());
    local.identity.node = me.0;
    local
}
