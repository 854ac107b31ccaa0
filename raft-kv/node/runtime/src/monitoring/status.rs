//! The status of a node, for clients and for HTTP.

use raft_core::{PeerStatus, RoleName, Status};
use raft_log::Counters;

use super::replica::{Replica, View, standbys};
use super::ticks::millis;
use super::{ReplicaState, Sessions, StateMachine};
use crate::access::Rules;
use crate::api::{Activity, Header, LeaderHint, MemberStatus, NodeStatus};
use crate::convert;
use crate::store::Store;
use crate::wire::Encoded;

/// What a node knows of its cluster. See
/// [`NodeHandle::watch_cluster`](super::NodeHandle::watch_cluster).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The leader, if this node knows one.
    pub leader: Option<LeaderHint>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// The addresses of the members, from the last committed membership.
    pub members: Vec<String>,
    /// The version of commands and state that is in force.
    pub version: u16,
}

/// The state of the node for a status report.
pub struct Inspection<'a, S: ReplicaState, W, R> {
    pub replica: &'a Replica<S, W, R>,
    pub counters: Counters,
    /// Problems with this node and with others, in words.
    pub problems: Vec<String>,
    /// How busy the clients keep the node.
    pub activity: Activity,
    /// Days until the node's certificate ends.
    pub certificate_days: Option<u64>,
    /// Whether connections without TLS are possible.
    pub takes_plain: bool,
    /// As in [`NodeStatus`](crate::api::NodeStatus). Finding it out visits all users.
    pub share_percent: u64,
}

/// The header of every response. Without a store, the node runs another state machine.
pub fn header(view: &View, store: Option<&Store>) -> Header {
    Header {
        cluster: view.cluster.0,
        node: view.node.0,
        revision: store.map_or(0, Store::revision),
        applied: view.applied.0,
        term: view.term.0,
    }
}

/// Whether access is open or closed, in a word.
pub(crate) fn access_state(rules: &Rules) -> &'static str {
    if rules.is_closed() { "closed" } else { "open" }
}

/// The status of a node, without the parts for its state machine and its data directory.
pub(crate) fn of_node<S: ReplicaState, W, R>(inspection: &Inspection<'_, S, W, R>) -> NodeStatus {
    let replica = inspection.replica;
    let view = replica.view();
    let identity = replica.identity();
    let mut node = NodeStatus {
        id: identity.member.node.0,
        incarnation: identity.member.incarnation.0,
        boot: identity.boot.0,
        leader: replica.leader().map(|(node, address)| LeaderHint {
            node: node.0,
            address: address.to_owned(),
        }),
        term: view.term.0,
        applied: view.applied.0,
        syncs: inspection.counters.syncs,
        version: replica.release().name.clone(),
        cluster_version: replica.machine().version(),
        cluster_version_max: replica.release().version_max,
        held_back: replica.holds_version_back().unwrap_or_default(),
        election_timeout_ms: millis(replica.election_timeout_ticks().into()),
        activity: inspection.activity,
        certificate_days: inspection.certificate_days,
        takes_plain: inspection.takes_plain,
        share_percent: inspection.share_percent,
        ..NodeStatus::default()
    };
    let problems = &inspection.problems;
    match replica.status() {
        Some(status) => {
            // The core knows only the memberships in the log.
            let is_voter =
                status.role == RoleName::Learner && replica.is_voter_by_lost_membership();
            let shown = if is_voter {
                RoleName::Follower
            } else {
                status.role
            };
            node.role = role(shown).into();
            node.commit = status.commit.0;
            node.first = status.first.0;
            node.last = status.last.index.0;
            node.members = members(&status);
            node.replacements = replica.replacement_notes(&status).join("\n");
            node.error = problems.join("\n");
        }
        None => {
            node.role = "forming".into();
            let waits_for = replica.waits_for().unwrap_or_default();
            // Without a cluster, the problems explain what the node waits for.
            node.error = if problems.is_empty() {
                waits_for
            } else {
                format!("{waits_for} ({})", problems.join("; "))
            };
        }
    }
    node
}

/// The answer to a status request. `sessions` are those of the node's state machine, and `store` is
/// this machine, if it is the key-value store.
pub fn of_machine<S: ReplicaState, W, R, M: StateMachine<Output = Encoded> + ?Sized>(
    inspection: &Inspection<'_, S, W, R>,
    sessions: &Sessions<M>,
    store: Option<&Store>,
    disk_bytes: u64,
    state_max: u64,
) -> (Header, NodeStatus) {
    let header = header(&inspection.replica.view(), store);
    let mut node = NodeStatus {
        disk_bytes,
        ..of_node(inspection)
    };
    add_machine(&mut node, sessions, store, state_max);
    (header, node)
}

/// Adds the state machine's part to the status.
pub(crate) fn add_machine<M: StateMachine<Output = Encoded> + ?Sized>(
    node: &mut NodeStatus,
    sessions: &Sessions<M>,
    store: Option<&Store>,
    state_max: u64,
) {
    node.hashes = sessions.hashes().map(|(at, hash)| (at.0, hash)).collect();
    let Some(store) = store else {
        return;
    };
    node.keys = Some(store.key_count() as u64);
    node.state_bytes = store.used_bytes(state_max);
    node.state_max = state_max;
    let rules = store.rules();
    // Version 0 means that nobody has set an access document.
    if rules.version() > 0 {
        node.access = access_state(rules).into();
    }
    node.alarms = store.alarms().collect();
    let alarm = store.alarms().map(|alarm| alarm.kind).max();
    let alarm = alarm.map(|kind| kind.to_string());
    for problem in node.state_warning().into_iter().chain(alarm) {
        let others = std::mem::take(&mut node.error);
        let all = [others, problem].into_iter();
        node.error = all
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("\n");
    }
}

fn role(role: RoleName) -> &'static str {
    match role {
        // Operators only need to know that the node asks for votes.
        RoleName::PreCandidate => RoleName::Candidate.as_str(),
        role => role.as_str(),
    }
}

pub(crate) fn members(status: &Status) -> Vec<MemberStatus> {
    let me = status.identity.member;
    let standbys: Vec<_> = standbys(&status.membership).collect();
    status
        .membership
        .members()
        .map(|(member, context)| {
            let peer: Option<&PeerStatus> = status.peers.iter().find(|peer| peer.member == member);
            let (match_index, silent_ms) = match peer {
                Some(peer) => (peer.match_index.0, peer.silent_ticks.map(millis)),
                // A leader sends no messages to itself.
                None if member == me && status.role == RoleName::Leader => {
                    (status.durable.0, Some(0))
                }
                // Only the leader knows how far the members are.
                None => (0, None),
            };
            MemberStatus {
                id: member.node.0,
                incarnation: member.incarnation.0,
                address: convert::address(context).unwrap_or_default(),
                voter: status.membership.is_voter(member),
                promotable: status
                    .membership
                    .member(member.node)
                    .is_some_and(|member| member.promote),
                standby: standbys.contains(&member),
                match_index,
                silent_ms,
            }
        })
        .collect()
}
