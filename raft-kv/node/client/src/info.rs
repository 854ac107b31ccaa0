//! The status of nodes and clusters, as programs get it.
//!
//! The messages of the protocol have more details, which raft-cli shows. These types are separate,
//! so that a change of a message breaks no program.
//!
//! `Id` is the type of a node's id: `NodeId` in raft-node, and `u64` in the store's client, which
//! does not depend on raft-core.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use raft_node_protocol::{Advisor, AppError, MemberStatus, NodeRole, NodeStatus, Problem};
use serde::Serialize;

use crate::Overview;

/// What a node says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct NodeInfo<Id> {
    /// The id of the node.
    pub id: Id,
    /// Its role.
    pub role: NodeRole,
    /// The leader, if the node knows one.
    pub leader: Option<Id>,
    /// The address of that leader.
    pub leader_address: Option<String>,
    /// The current term.
    pub term: u64,
    /// The commit index.
    pub commit: u64,
    /// The applied index.
    pub applied: u64,
    /// The first index in its log. A snapshot has replaced the entries before it.
    pub first: u64,
    /// The last index in its log.
    pub last: u64,
    /// The index after which it has last hashed its state, to compare it with the others.
    pub hashed: Option<u64>,
    /// The shortest election timeout. The leader does not count on a member that is silent for longer.
    pub election_timeout: Duration,
    /// The name of its release.
    pub release: String,
    /// The version of commands and state that is in force.
    pub cluster_version: u16,
    /// The newest version that it supports.
    pub cluster_version_max: u16,
    /// The version of the toolkit's own formats that is in force.
    pub toolkit_version: u8,
    /// On the leader: why a version in force is lower than the newest that it supports.
    pub held_back: Option<String>,
    /// The approximate size of the data. 0 if the node does not know it, or the client may not.
    pub state_bytes: u64,
    /// The limit on that size while this node leads.
    pub state_bytes_max: Option<u64>,
    /// Whether it refuses new data, or would if it led. This is etcd's alarm NOSPACE.
    pub has_no_space: bool,
    /// When the last backup was fetched from it since its start.
    pub last_backup: Option<SystemTime>,
    /// The members in its newest membership.
    pub members: Vec<MemberInfo<Id>>,
    /// What is wrong with it. Without a cluster, the first is what it waits for.
    pub problems: Vec<Problem>,
}

/// A member, as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemberInfo<Id> {
    /// The id of the member.
    pub id: Id,
    /// The address at which the other nodes reach it.
    pub address: String,
    /// Whether it votes, or will.
    pub kind: MemberKind,
    /// Voters with a higher priority are preferred as the leader.
    pub priority: u8,
    /// Identifies its data directory. None if the leader has not reached the node yet.
    pub incarnation: Option<u64>,
    /// The last index that it is known to have. Only the leader knows one.
    pub match_index: Option<u64>,
    /// The time since its last answer. Only a leader that it has answered knows this.
    pub silent_for: Option<Duration>,
}

/// The part that a member has in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[serde(rename_all = "lowercase")]
pub enum MemberKind {
    /// It counts towards a majority.
    Voter,
    /// A learner that becomes a voter when it has caught up.
    Promotable,
    /// A learner that may replace a dead voter.
    Standby,
    /// It receives the log, and has no vote.
    Learner,
}

/// What all nodes have said at about the same time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ClusterInfo<Id> {
    /// The leader, if it has answered. Of several, it is the one with the highest term.
    pub leader: Option<Id>,
    /// The nodes that have answered, without those that the leader does not count as members.
    pub nodes: BTreeMap<Id, NodeInfo<Id>>,
    /// The addresses at which no node has answered.
    pub unreachable: Vec<String>,
    /// Why the cluster does not serve requests, or its members do not agree. Empty if they do.
    pub failures: Vec<String>,
    /// Everything that an operator should know, also while the cluster works.
    pub notes: Vec<String>,
}

impl<Id> NodeInfo<Id> {
    /// Whether the node is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role == NodeRole::Leader
    }

    /// All problems on one line, for people. Empty if there are none.
    #[must_use]
    pub fn problems_text(&self) -> String {
        Problem::join(&self.problems)
    }
}

/// Converts the answer of a node.
pub fn node_info<Id: From<u64>>(status: &NodeStatus) -> NodeInfo<Id> {
    let time = |seconds| SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));

    NodeInfo {
        id: status.id.into(),
        role: status.role,
        leader: status.leader.as_ref().map(|leader| leader.node.into()),
        leader_address: status.leader.as_ref().map(|leader| leader.address.clone()),
        term: status.term,
        commit: status.commit,
        applied: status.applied,
        first: status.first,
        last: status.last,
        hashed: status.hashes.last().map(|(index, _)| *index),
        election_timeout: Duration::from_millis(status.election_timeout_ms),
        release: status.version.clone(),
        cluster_version: status.cluster_version,
        cluster_version_max: status.cluster_version_max,
        toolkit_version: status.toolkit_version.unwrap_or(1),
        held_back: Some(status.held_back.clone()).filter(|why| !why.is_empty()),
        state_bytes: status.state_bytes,
        state_bytes_max: Some(status.state_max).filter(|max| *max > 0),
        has_no_space: status.has_no_space(),
        last_backup: status.activity.last_backup_seconds.and_then(time),
        members: member_infos(&status.members),
        problems: status.problems.clone(),
    }
}

/// Converts the members in an answer.
pub fn member_infos<Id: From<u64>>(members: &[MemberStatus]) -> Vec<MemberInfo<Id>> {
    members.iter().map(member_info).collect()
}

pub(crate) fn member_info<Id: From<u64>>(member: &MemberStatus) -> MemberInfo<Id> {
    MemberInfo {
        id: member.id.into(),
        address: member.address.clone(),
        kind: kind_of(member),
        priority: member.priority,
        incarnation: (!member.is_unstarted()).then_some(member.incarnation),
        match_index: Some(member.match_index).filter(|index| *index > 0),
        silent_for: member.silent_ms.map(Duration::from_millis),
    }
}

fn kind_of(member: &MemberStatus) -> MemberKind {
    if member.voter {
        MemberKind::Voter
    } else if member.promotable {
        MemberKind::Promotable
    } else if member.standby {
        MemberKind::Standby
    } else {
        MemberKind::Learner
    }
}

impl<E: AppError> Overview<E> {
    /// Converts the answers of all nodes.
    pub fn info<Id: From<u64> + Ord>(&self) -> ClusterInfo<Id> {
        let mut nodes = BTreeMap::new();
        let mut unreachable = Vec::new();
        for member in &self.members {
            let is_stranger = member.id.is_none() || self.is_member(member) == Some(false);
            match &member.status {
                Ok(_) if is_stranger => {}
                Ok(status) => {
                    nodes.insert(status.id.into(), node_info(status));
                }
                Err(_) => unreachable.push(member.address.clone()),
            }
        }

        ClusterInfo {
            leader: self.leader().map(|leader| leader.id.into()),
            nodes,
            unreachable,
            failures: self.health().failures,
            notes: self.notes(Advisor::default()),
        }
    }
}
