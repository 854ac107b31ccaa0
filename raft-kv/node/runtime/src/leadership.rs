//! `Leadership`: tells an application when its node gains and loses leadership.

use raft_core::Term;
use tokio::sync::watch;

use crate::monitoring::status::ClusterView;

/// One term in which this node is the leader.
///
/// A leader that is partitioned or paused learns of its successor only later, so two nodes may both
/// believe for a while that they are the leader. Send leader-only commands through a handle from
/// `as_leader`, which ties them to this term. Pass the [fencing token](Self::fencing_token) to
/// external systems, so that they can reject a stale leader.
#[derive(Clone, Debug)]
#[must_use = "without it, the caller does not notice the loss of leadership"]
pub struct Leadership {
    term: Term,
    view: watch::Receiver<ClusterView>,
    is_stopping: watch::Receiver<bool>,
}

impl Leadership {
    /// Waits until the node is the leader. Returns `None` if it is stopping by then, or has
    /// stopped.
    pub(crate) async fn wait_until_leader(
        mut view: watch::Receiver<ClusterView>,
        is_stopping: watch::Receiver<bool>,
    ) -> Option<Self> {
        let term = view.wait_for(|view| view.is_leader).await.ok()?.term;
        if *is_stopping.borrow() {
            return None;
        }

        Some(Self {
            term,
            view,
            is_stopping,
        })
    }

    /// Returns the term of this leadership. Each later leader of this cluster has a higher term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// Returns a fencing token: a number that is higher for each later leader. The token is the
    /// term plus the cluster's creation time, so it also rises in a restored or new cluster, whose
    /// terms restart at 1. That requires most nodes to have a correct clock when the cluster forms.
    #[must_use]
    pub fn fencing_token(&self) -> u64 {
        self.view.borrow().created_at.saturating_add(self.term.0)
    }

    /// Waits until the node no longer leads in this term, or is told to stop.
    pub async fn lost(&self) {
        let mut view = self.view.clone();
        let mut is_stopping = self.is_stopping.clone();
        tokio::select! {
            _ = view.wait_for(|view| !view.is_leader || view.term != self.term) => {}
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
    }
}
