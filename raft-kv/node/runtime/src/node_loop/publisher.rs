//! Shows the program that runs a node what the node loop knows.

use raft_core::{Index, RoleName};
use raft_node_machine::creation_time;
use raft_node_replica::{Backend, Replica};
use tokio::sync::watch;

use crate::monitoring::status::ClusterView;

/// The channels that the handles of a node watch. They wake a task only for a change.
#[derive(Default)]
pub(crate) struct Publisher {
    pub(crate) view: watch::Sender<ClusterView>,
    /// The last applied entry. It is kept up to date only while a task watches it.
    pub(crate) applied: watch::Sender<Index>,
}

impl Publisher {
    /// Publishes the state at the end of a round.
    pub(super) fn publish<B: Backend, W, R>(&self, replica: &Replica<B, W, R>) {
        let now = replica.view();
        let version = replica.version();
        let is_leader = now.role == RoleName::Leader;
        let (leader, address) = replica.leader().unzip();

        self.view.send_if_modified(|view| {
            let is_same = view.leader == leader
                && view.leader_address.as_deref() == address
                && view.is_leader == is_leader
                && view.term == now.term
                && view.version == version
                && view.divergence.as_ref() == replica.divergence();
            if is_same {
                return false;
            }

            view.leader = leader;
            view.leader_address = address.map(str::to_owned);
            view.is_leader = is_leader;
            view.term = now.term;
            view.version = version;
            view.divergence = replica.divergence().cloned();
            if is_leader && let Some(members) = replica.initial_membership() {
                view.created_at = creation_time::of_cluster(members);
            }
            true
        });

        if !self.applied.is_closed() && *self.applied.borrow() != now.applied {
            self.applied.send_replace(now.applied);
        }
    }
}

/// A node that has ended knows no leader. This also runs after a panic, and at the end of the
/// runtime.
impl Drop for Publisher {
    fn drop(&mut self) {
        self.view.send_modify(|view| {
            view.leader = None;
            view.leader_address = None;
            view.is_leader = false;
        });
    }
}
