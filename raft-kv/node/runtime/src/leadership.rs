//! Tells a program while its node leads.

use raft_core::Term;
use tokio::sync::watch;

use crate::monitoring::status::ClusterView;

/// One term in which this node is the leader.
///
/// A leader that is partitioned or paused learns of its successor only later, so two nodes may
/// believe for a while that they lead. Send the leader's commands through a handle from
/// `as_leader`, and give the [fencing token](Self::fencing_token) to other systems.
#[derive(Clone, Debug)]
pub struct Leadership {
    term: Term,
    view: watch::Receiver<ClusterView>,
    is_stopping: watch::Receiver<bool>,
}

impl Leadership {
    /// Waits until the node leads. None if it is stopping by then, or has ended.
    pub(crate) async fn wait(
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

    /// The term. Each later leader of this cluster has a higher one.
    #[must_use]
    pub fn term(&self) -> Term {
        self.term
    }

    /// A number that is higher for each later leader, also in a restored or a new cluster, whose
    /// terms begin at 1 again. For that, most nodes need a correct clock when they are set up.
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
