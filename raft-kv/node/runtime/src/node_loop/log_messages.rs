//! Writes log messages for the notices of the replica and the events of `raft-core`.

use std::collections::BTreeSet;

use raft_core::{Event, MemberId, NodeId, RoleName, VoteRejection};
use raft_node_protocol::Advisor;
use raft_node_protocol::access::AUDIT_TARGET;
use raft_node_replica::Notice;
use raft_node_replica::ticks::{ticks_to_duration, ticks_to_millis};
use raft_node_replica::unstarted_members::UNSTARTED;
use tracing::{debug, info, warn};

use super::problems::describe_slow_member;

/// Limit on the size of [`RejectedVotes`], because non-members can send `RequestVote` too.
const LOGGED_VOTE_REJECTIONS_MAX: usize = 256;

/// The vote rejections that were logged since this node last learned of a leader.
#[derive(Debug, Default)]
pub(super) struct RejectedVotes(BTreeSet<(NodeId, VoteRejection)>);

impl RejectedVotes {
    /// Logs why this node rejects a candidate, once for each candidate and reason.
    pub(super) fn observe(&mut self, notice: &Notice) {
        match notice {
            Notice::Core(Event::RoleChanged {
                leader: Some(_), ..
            }) => self.0.clear(),
            Notice::Core(Event::VoteRejected { candidate, reason }) => {
                let node = candidate.node;
                if self.0.len() < LOGGED_VOTE_REJECTIONS_MAX && self.0.insert((node, *reason)) {
                    info!("rejected the vote request of node {node}: {reason}");
                }
            }
            _ => {}
        }
    }
}

/// Writes the log message for a notice of the replica.
pub(super) fn log_notice(notice: &Notice, advisor: Advisor) {
    match notice {
        Notice::Core(event) => log_core_event(event),
        Notice::MessageRejected { from, reason } => {
            debug!(%from, why = %reason, "ignored a peer's message");
        }
        Notice::LeaderSilent { node, silent_ms } => warn!(
            "the leader, node {node}, has been silent for {silent_ms} ms, and does not answer a new connection; presuming that it is dead"
        ),
        Notice::ClusterFormed { cluster } => info!(%cluster, "cluster ready"),
        Notice::PartsRepaired { count } => {
            info!(
                count,
                "repaired corrupt values with copies from other nodes"
            );
        }
        Notice::SnapshotNotStored { last, reason } => {
            warn!(%last, error = %reason, "cannot receive a snapshot");
        }
        Notice::Warning(problem) => warn!("{}", advisor.advise(*problem.clone())),
        // The worker thread that saves the state logs the result itself.
        Notice::StateSaved | Notice::StateNotSaved { .. } => {}
        Notice::VersionUpgraded { versions } => info!(
            version = versions.cluster,
            toolkit_version = versions.toolkit,
            "the version in force has risen"
        ),
        Notice::ReplacingVoter { voter, standby } => {
            let node = voter.node.0;
            let standby = standby.node.0;
            warn!("voter {node} is dead, so standby {standby} replaces it");
            info!(target: AUDIT_TARGET, action = "replace voter", node, standby);
        }
        Notice::VoterNotReplaced { voter, reason } => {
            warn!("node {} is not replaced yet: {reason}", voter.node);
        }
        Notice::StandbyRejoins { standby } => {
            let node = standby.node.0;
            warn!("standby {node} has a new data directory; adding it again");
            info!(target: AUDIT_TARGET, action = "add standby again", node);
        }
        Notice::ReadmittingMember { new, .. } => {
            let node = new.node.0;
            warn!("node {node} has a new data directory; readmitting it as a learner");
            info!(target: AUDIT_TARGET, action = "readmit member", node);
        }
        Notice::ReturningLeadership { to } => {
            let node = to.0;
            info!("transferring leadership to node {node}, which has a higher priority");
            info!(target: AUDIT_TARGET, action = "move leadership", node);
        }
        Notice::MemberStarted { member } => {
            let node = member.node.0;
            info!("node {node} has started, and joins the cluster");
            info!(target: AUDIT_TARGET, action = "bind member", node);
        }
        Notice::ReplacementPauseEnded => {
            info!("the pause has ended; standbys replace dead voters again");
        }
        Notice::MemberWiped { member, now } => log_wiped_member(*member, *now),
        Notice::SnapshotNotSent { to, reason } => {
            warn!(%to, "cannot send a snapshot: {reason}; trying again");
        }
        // A later version of the replica may add kinds of notices.
        #[allow(unreachable_patterns)]
        other => info!(?other, "notice"),
    }
}

fn log_core_event(event: &Event) {
    match event {
        Event::RoleChanged { term, role, leader } => {
            let leader = leader.map_or_else(|| "unknown".into(), |NodeId(node)| format!("n{node}"));
            info!(%term, role = role.as_str(), leader, "role");
            if *role == RoleName::Leader {
                info!(target: AUDIT_TARGET, action = "become leader", node = leader, %term);
            }
        }
        Event::QuorumLost { term } => {
            warn!(%term, "lost the quorum; stepping down as leader");
        }
        Event::ReplicationStalled { term } => warn!(
            %term,
            "heartbeats arrive, but entries reach no quorum; stepping down as leader. Check the network, especially the MTU"
        ),
        Event::DiskStalled {
            ticks,
            stepped_down,
        } => {
            let then = if *stepped_down {
                "stepping down as leader"
            } else {
                "still leading, because no healthier voter can take over"
            };
            let waited = ticks_to_duration(*ticks);
            warn!("the disk has held up requests for {waited:.1?} without any progress; {then}");
        }
        Event::MemberSlow { node, why } => warn!("{}", describe_slow_member(*node, *why)),
        Event::MemberNoLongerSlow { node } => info!("node {node} no longer counts as slow"),
        Event::PeerReplaced { member, now } => log_wiped_member(*member, *now),
        // `Problems` and `RejectedVotes` log these events, without duplicates.
        Event::ProtocolViolation { .. } | Event::VoteRejected { .. } => {}
        Event::EntriesLost { member } => warn!(
            "node {} has lost entries to corruption or a rollback; sending them again",
            member.node
        ),
        Event::EntriesForgotten { claim } => warn!(
            %claim,
            "this node lacks entries that it had acknowledged, and fetches them again. Its data directory is an old copy, or its disk has lost a write"
        ),
        Event::VoterSilent { member } => warn!(
            "node {} has not answered since this node started; continuing without it. If this node runs on an old copy of its data directory, acknowledged writes may be lost",
            member.node
        ),
        Event::BestLogAbandoned { last } => warn!(
            %last,
            "the voter with the newest entries was not elected in time; voting for others too"
        ),
        Event::ClaimEnded { last } => {
            info!(%last, "this node has received what it had lost; removing any corrupt files");
        }
        Event::Paused { elapsed_ticks } => {
            let paused_ms = ticks_to_millis(u64::from(*elapsed_ticks));
            debug!(paused_ms, "this process was paused");
        }
        Event::MembershipCommitted { at } => info!(%at, "membership committed"),
        Event::Removed { at } => warn!(%at, "this node was removed from the cluster"),
        Event::TransferStarted { to } => info!(%to, "transferring leadership"),
        Event::TransferAborted { to, why } => warn!(%to, ?why, "leadership transfer failed"),
        other => info!(?other, "event"),
    }
}

fn log_wiped_member(member: MemberId, now: MemberId) {
    // Do not warn about a member's first start, whose incarnation this node has not learned yet.
    if member.incarnation == UNSTARTED {
        return;
    }
    warn!(%member, %now, "node rejoined with a different data directory; ignoring its votes");
}
