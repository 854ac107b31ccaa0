//! The methods that `NodeHandle`, `Replicated` and `DatabaseHandle` have in common.

/// Defines the methods that do not depend on the state, for a type with a method `handle`.
macro_rules! common_methods {
    () => {
        /// Controls the node and its cluster: membership changes, leadership transfer, and more.
        #[must_use]
        pub fn control(&self) -> &$crate::NodeControl {
            self.handle().control()
        }

        /// Waits until the node belongs to a cluster that has a leader, and has applied everything
        /// that was acknowledged before. That may take as long as it takes to start the other
        /// nodes. A node that is not a member waits until it is added.
        ///
        /// # Errors
        /// Returns the reason if the node has stopped.
        pub async fn ready(&self) -> Result<(), $crate::Exit> {
            self.handle().ready().await
        }

        /// Waits until this node is the leader, without a timeout. See
        /// [`as_leader`](Self::as_leader).
        ///
        /// # Errors
        /// Returns the reason if the node has stopped.
        pub async fn leadership(&self) -> Result<$crate::Leadership, $crate::Exit> {
            self.control().leadership().await
        }

        /// Tells the node to [stop](crate::NodeControl::stop).
        pub fn stop(&self) {
            self.control().stop();
        }

        /// Waits until the node has [ended](crate::NodeControl::ended), and says why.
        pub async fn ended(&self) -> $crate::Exit {
            self.control().ended().await
        }

        /// Reports liveness. If this returns `false`, the node needs a restart.
        #[must_use]
        pub fn is_live(&self) -> bool {
            self.control().is_live()
        }

        /// The status of this node.
        ///
        /// # Errors
        /// See [`NodeError`].
        pub async fn status(&self) -> Result<$crate::NodeInfo, $crate::NodeError> {
            self.control().status().await
        }

        /// Watches the leader, the term, the members and the version.
        #[must_use]
        pub fn watch_cluster(&self) -> tokio::sync::watch::Receiver<$crate::ClusterView> {
            self.control().watch_cluster()
        }

        /// [Compares](crate::NodeControl::compare_states) the states of all members, to detect
        /// replica divergence.
        ///
        /// # Errors
        /// See [`NodeError`].
        pub async fn compare_states(&self) -> Result<$crate::DivergenceReport, $crate::NodeError> {
            self.control().compare_states().await
        }
    };
}

pub(crate) use common_methods;
