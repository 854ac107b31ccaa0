//! Publishes the cluster view and the applied index from the node loop to the node's handles.

use raft_core::{Index, RoleName};
use raft_node_machine::cluster_creation_time;
use raft_node_replica::{Backend, Replica};
use tokio::sync::watch;

use crate::monitoring::status::ClusterView;

/// The watch channels that a node's handles subscribe to. They wake a subscriber only if a value
/// changes.
#[derive(Default)]
pub(crate) struct ViewPublisher {
    pub(crate) view: watch::Sender<ClusterView>,
    /// The applied index. It is kept up to date only while it has a subscriber.
    pub(crate) applied: watch::Sender<Index>,
}

impl ViewPublisher {
    /// Publishes the cluster view and the applied index at the end of a round of the node loop.
    pub(super) fn publish<B: Backend, W, R>(&self, replica: &Replica<B, W, R>) {
        let current = replica.view();
        let version = replica.cluster_version();
        // The entries of earlier terms precede the leader's no-op, so the state has all
        // acknowledged commands once an entry of this term is applied (paper §8).
        let is_leader = current.role == RoleName::Leader && current.applied_term == current.term;
        let (leader, address) = replica.leader().unzip();

        self.view.send_if_modified(|view| {
            let is_same = view.leader == leader
                && view.leader_address.as_deref() == address
                && view.is_leader == is_leader
                && view.term == current.term
                && view.version == version
                && view.divergence.as_ref() == replica.divergence();
            if is_same {
                return false;
            }

            view.leader = leader;
            view.leader_address = address.map(str::to_owned);
            view.is_leader = is_leader;
            view.term = current.term;
            view.version = version;
            view.divergence = replica.divergence().cloned();
            if is_leader && let Some(members) = replica.initial_membership() {
                view.created_at = cluster_creation_time::cluster_created_micros(members);
            }
            true
        });

        if !self.applied.is_closed() && *self.applied.borrow() != current.applied {
            self.applied.send_replace(current.applied);
        }
    }
}

/// Clears the published leader when the node stops, including after a panic or a shutdown of the
/// runtime.
impl Drop for ViewPublisher {
    fn drop(&mut self) {
        self.view.send_modify(|view| {
            view.leader = None;
            view.leader_address = None;
            view.is_leader = false;
        });
    }
}
