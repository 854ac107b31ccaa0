//! Passes the writes of the core to the log, and tells the core when they are durable.

use raft_core::{
    ClusterId, HardState, Identity, Index, JobId, Membership, Payload, PersistJob, tuning,
};
use raft_log::writer::OwnedBatch;

use super::Replica;
use crate::components::Outbox;
use crate::components::local_node::ClusterPhase;
use crate::components::membership_announcer::publish_committed_membership;
use crate::wire::{self, FallbackMetadata, Metadata};
use crate::{Action, Backend, Notice, type_conversions};

impl<B: Backend, W, R> Replica<B, W, R> {
    pub(super) fn on_persist(&mut self, job: PersistJob) {
        // Count any truncation as a membership change, because removing an entry undoes its
        // membership (thesis §4.1).
        let membership_changed = job.truncate_from.is_some()
            || job.snapshot.is_some()
            || job
                .entries
                .iter()
                .any(|entry| matches!(entry.payload, Payload::Membership(_)));

        // A node that was added receives the first membership with the log.
        if let ClusterPhase::Formed(member) = &mut self.local.phase
            && member.initial_membership.is_none()
        {
            member.initial_membership = initial_membership(&job);
        }

        self.backlog.add(&job);
        if self.backend.status().applies_on_thread {
            self.apply_lag.add(&job, &self.local);
        }
        self.actions.push_back(Action::Persist(job));
        if membership_changed {
            self.addresses
                .on_membership_appended(&self.local, &mut self.actions);
        }
    }

    /// Encodes a persist job of the core as a batch for the log.
    pub fn log_batch(&mut self, job: PersistJob) -> OwnedBatch {
        let last = job.snapshot.as_ref().map(|snapshot| snapshot.last);
        let mark = last.and_then(|last| self.snapshots.take_unrecorded_snapshot(last));

        let Identity {
            cluster, member, ..
        } = self.local.identity;
        let state = job.hard_state;
        // Do not record a sole voter while the log lacks lost entries (it has a claim), because
        // those entries may have added voters.
        let is_only_voter = state.is_some_and(|state| state.claim.is_none())
            && (self.local.raft()).is_some_and(|raft| raft.membership().is_only_voter(member));

        // Remove corrupt files only when the repair is over and there is a leader. They may have
        // the only copy of an entry, and only a leader is certain to have all committed entries.
        if let Some(state) = state {
            self.is_hard_state_without_claim = state.claim.is_none();
        }
        let has_leader = self
            .local
            .raft()
            .is_some_and(|raft| raft.leader().is_some());

        // No other node could return a write that a sole voter takes for torn after corruption, so
        // its log must prove each write durable before the write counts. Begin during joint
        // consensus: the entry that ends it lets this node commit its earlier entries alone.
        let commits_alone =
            (self.local.raft()).is_some_and(|raft| raft.membership().voters() == [member.node]);

        let mut batch = type_conversions::log_batch(cluster, job, mark);
        batch.update_watermark = commits_alone;
        batch.keep_obsolete_files = self.corruption.has_corrupt_values();
        batch.fallback = state.map(|state| encode_fallback(cluster, state, is_only_voter));
        batch.remove_corrupt_files = self.is_hard_state_without_claim && has_leader;
        batch
    }

    /// Tells the core that all persist jobs up to `job` are durable.
    pub fn persisted(&mut self, job: JobId) {
        self.backlog.on_durable(job);
        let Some(core) = self.local.raft_mut() else {
            return;
        };
        core.persisted(job)
            .expect("the log completes the jobs of the core in order, and each once");

        // The first job records that the node belongs to the cluster.
        if let ClusterPhase::Formed(member) = &mut self.local.phase
            && !member.is_durable
        {
            member.is_durable = true;
            let cluster = self.local.identity.cluster;
            self.actions.notify(Notice::ClusterFormed { cluster });

            // Publish the first membership now, because a restored cluster has no log entry whose
            // application would publish it.
            if let Some(first) = tuning::snapshot_at(&member.core, self.local.applied) {
                let at = first.membership_at.index;
                publish_committed_membership(at, &first.membership, &mut self.actions);
            }
        }
    }
}

/// The first membership of the cluster, if this job contains it.
fn initial_membership(job: &PersistJob) -> Option<Membership> {
    let first = job.entries.iter().next()?;
    match &first.payload {
        Payload::Membership(membership) if first.id.index == Index(1) => Some(membership.clone()),
        _ => None,
    }
}

/// Encodes the fallback metadata that the log must store before it stores `hard_state`.
pub fn encode_fallback(
    cluster: ClusterId,
    hard_state: HardState,
    is_only_voter: bool,
) -> Box<[u8]> {
    let hard_state = hard_state.fallback();
    let bytes = wire::encode_fallback(&FallbackMetadata {
        metadata: Metadata {
            cluster,
            hard_state,
        },
        is_only_voter,
    });
    bytes[..].into()
}
