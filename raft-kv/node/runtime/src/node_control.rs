//! `NodeControl`: the administrative API of a running node, independent of its state machine.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{NodeId, Term};
use raft_node_client::{
    AdminError, Client, ClusterInfo, DivergenceReport, JoinAs, MemberChange, MemberInfo, Members,
    NodeInfo, convert_report_ids, node_info,
};
use raft_node_disk::WatchedFiles;
use raft_node_protocol::{
    AppError, Never, Opaque, ProblemKind, Protocol, RequestError, ScrubReport,
};
use raft_node_replica::{Divergence, Exit};
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;

use crate::leadership::Leadership;
use crate::lifecycle::Lifecycle;
use crate::monitoring::status::ClusterView;
use crate::monitoring::{Liveness, MonitorRequest, NodeState, SendMonitorRequest};
use crate::port::security::NodeSecurity;

/// Controls a running node and its cluster: status, membership changes, leadership and shutdown.
///
/// You can call every method on any member, because administrative requests are sent on to the
/// leader. They are retried until they succeed or time out, after 10 s by default.
#[derive(Clone)]
pub struct NodeControl<P: Protocol = Opaque> {
    pub(crate) node: Arc<SharedNode<P>>,
    pub(crate) timeout: Duration,
}

/// The state that all handles of a node share. Dropping it stops the node.
pub(crate) struct SharedNode<P: Protocol> {
    pub(crate) lifecycle: Lifecycle,
    pub(crate) send_monitor_request: SendMonitorRequest,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) local_addr: SocketAddr,
    /// The address at which this process reaches the node.
    pub(crate) address: String,
    pub(crate) security: Arc<NodeSecurity>,
    pub(crate) files: WatchedFiles,
    pub(crate) view: watch::Receiver<ClusterView>,
    /// A client of the cluster that this node belongs to.
    pub(crate) client: Client<P>,
    /// Creates a client of the other nodes in `NodeConfig::cluster`, if it lists any.
    pub(crate) connect_to_others: Box<dyn Fn() -> Option<Client<P>> + Send + Sync>,
}

impl<P: Protocol> fmt::Debug for NodeControl<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeControl")
            .field("local_addr", &self.node.local_addr)
            .finish_non_exhaustive()
    }
}

/// Why a request to a node failed. The request had no effect, unless the error is
/// [`Unknown`](Self::Unknown), in which case it may have had one.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError<E: AppError = Never> {
    /// The request was rejected. It had no effect, and retrying does not help.
    #[error("{0}")]
    Rejected(RequestError<E>),
    /// The request timed out, or the node is shutting down. The request had no effect and never
    /// will, so it is safe to retry.
    #[error("not applied: {0}")]
    NotApplied(String),
    /// The outcome is unknown: the request timed out, the node has stopped, or the result was lost.
    /// A command may have been applied, or may be applied later, but at most once.
    #[error("outcome unknown, it may have been done: {0}")]
    Unknown(String),
    /// `as_leader` tied the command to this term, and this node is not the leader in that term. The
    /// command had no effect and never will.
    #[error("not applied: this node does not lead in term {}", .0.0)]
    NotLeader(Term),
    /// A read or a wait failed because this node has stopped. A command fails with
    /// [`NotApplied`](Self::NotApplied) or [`Unknown`](Self::Unknown) instead.
    #[error("{}", describe_exit(.0))]
    Stopped(Exit),
    /// The state has not met the condition of `wait_until` within this time.
    #[error("the condition was not met within {0:?}; `timeout` sets this limit")]
    ConditionNotMet(Duration),
}

fn describe_exit(exit: &Exit) -> String {
    match exit {
        Exit::Stopped => "the node has stopped".into(),
        failure => format!("the node has stopped: {failure}"),
    }
}

/// Lifecycle and health of the local node.
impl<P: Protocol> NodeControl<P> {
    /// Begins a graceful shutdown. Call [`ended`](Self::ended) to wait until it is complete.
    ///
    /// From now on, the node's handles reject new commands with [`NodeError::NotApplied`].
    /// In-flight commands get 3 s to finish. Then a leader transfers its leadership, and the node
    /// closes its log. A command that is still in flight fails, with [`NodeError::Unknown`] if it
    /// may have reached a log. With the default settings, the shutdown takes at most 9 s.
    ///
    /// The readiness probe `/readyz` fails immediately. The node still serves peers and clients
    /// while it waits for in-flight commands.
    pub fn stop(&self) {
        self.node.lifecycle.stop();
    }

    /// Waits until the node has stopped, and returns the reason. Unless you called
    /// [`stop`](Self::stop), the reason is an error, and your process should exit.
    pub async fn ended(&self) -> Exit {
        self.node.lifecycle.ended().await
    }

    /// Returns the reason why the node has stopped, or `None` while it runs.
    #[must_use]
    pub fn exit(&self) -> Option<Exit> {
        self.node.lifecycle.exit()
    }

    /// Waits until this node leads, and its state has all commands that earlier leaders have
    /// acknowledged. There is no time limit.
    ///
    /// # Errors
    /// Returns the reason for the exit if the node stops before it becomes the leader.
    pub async fn leadership(&self) -> Result<Leadership, Exit> {
        let is_stopping = self.node.lifecycle.watch_stop();
        match Leadership::wait_until_leader(self.watch_cluster(), is_stopping).await {
            Some(leadership) => Ok(leadership),
            None => Err(self.ended().await),
        }
    }

    /// Returns the address on which the node listens, or `0.0.0.0:0` with a custom
    /// [`transport`](crate::NodeConfig::transport).
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.node.local_addr
    }

    /// Reloads the certificates in [`tls_dir`](crate::NodeConfig::tls_dir) if they have changed.
    /// The node also checks for changes every ten seconds.
    ///
    /// # Errors
    /// If the files cannot be used. The node then keeps its previous certificates.
    pub async fn reload_certificates(&self) -> std::io::Result<()> {
        self.node.security.reload_certificates().await
    }

    /// Reports that your application cannot write one of its own files, such as an audit log. For
    /// 15 s, the status shows `reason`, and `/health` fails. The metrics count a failure of the
    /// task `files`.
    pub fn report_file_failure(&self, reason: String) {
        self.node.files.report_failure(reason);
    }

    /// Returns whether the node's event loop is running, like the liveness probe `/livez`. If it is
    /// not, only a restart helps.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.exit().is_none() && self.node.liveness.is_live()
    }

    /// Returns whether the node has restarted, and still waits for the other voters to respond to
    /// its survey. Until then, it does not count towards a quorum.
    pub async fn awaits_voters(&self) -> bool {
        let (reply_to, state) = oneshot::channel();
        (self.node.send_monitor_request)(MonitorRequest::State(reply_to));
        let awaits = |state: NodeState| state.node.problem(&ProblemKind::AwaitsVoters).is_some();
        state.await.is_ok_and(awaits)
    }

    /// Describes the node in a few words, such as `follows node 2`. Returns `None` if it has
    /// stopped.
    pub async fn summary(&self) -> Option<String> {
        let (reply_to, state) = oneshot::channel();
        (self.node.send_monitor_request)(MonitorRequest::State(reply_to));
        let NodeState {
            node, is_stopping, ..
        } = state.await.ok()?;
        Some(match &node.leader {
            _ if is_stopping => "stopping".into(),
            _ if node.is_forming() => node.problems_text(),
            _ if node.is_leader() => format!("leader in term {}", node.term),
            Some(leader) => format!("follows node {}", leader.node),
            None => format!("no leader in term {}", node.term),
        })
    }
}

/// Cluster administration. `raft-cli` offers the same operations.
impl<P: Protocol> NodeControl<P> {
    /// Returns the status of this node.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn status(&self) -> Result<NodeInfo<NodeId>, NodeError<P::Error>> {
        let status = self
            .client()
            .status(&self.node.address)
            .await
            .map_err(|reason| self.query_error(&reason))?;
        Ok(node_info(&status))
    }

    /// Returns the status of every member that responds.
    ///
    /// # Errors
    /// Fails if the node has stopped.
    pub async fn overview(&self) -> Result<ClusterInfo<NodeId>, NodeError<P::Error>> {
        let overview = self.client().overview().await;
        match self.exit() {
            Some(exit) => Err(NodeError::Stopped(exit)),
            None => Ok(overview.info()),
        }
    }

    /// Watches the leader, the members and the version. The receiver always has the newest view,
    /// and `changed` waits for the next one.
    #[must_use]
    pub fn watch_cluster(&self) -> watch::Receiver<ClusterView> {
        self.node.view.clone()
    }

    /// Adds a member. Start the new node at `address` with [`joining`](crate::NodeConfig::joining),
    /// before or after this call. It becomes a voter as soon as it has caught up. To replace a
    /// member that lost its disk, use the same id, and start the new node first. Returns all
    /// members.
    ///
    /// A new node can add itself if its [`cluster`](crate::NodeConfig::cluster) lists a member.
    /// Start it with `start_without_waiting`. If connections are authenticated, as with TLS and in
    /// the test cluster, it has the permission only if it replaces a member with the same id.
    ///
    /// # Errors
    /// See [`NodeError`]. The request is rejected if a member with this id still responds.
    pub async fn add_member(
        &self,
        id: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Result<Vec<MemberInfo<NodeId>>, NodeError<P::Error>> {
        let add = MemberChange::add(id.into(), address, JoinAs::Voter);
        Ok(self.change_members(add).await?.members)
    }

    /// Removes a member, and returns the remaining members.
    ///
    /// # Errors
    /// See [`NodeError`]. The request is rejected if too few of the remaining voters respond to
    /// form a quorum.
    pub async fn remove_member(
        &self,
        id: impl Into<NodeId>,
    ) -> Result<Vec<MemberInfo<NodeId>>, NodeError<P::Error>> {
        let remove = MemberChange::remove(id.into());
        Ok(self.change_members(remove).await?.members)
    }

    /// Changes the address of a member, like `etcdctl member update`. The member must already
    /// respond at the new address. Returns all members.
    ///
    /// Call this method on another node than the moved one, because the members ignore a node at an
    /// unknown address.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn move_member(
        &self,
        id: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Result<Vec<MemberInfo<NodeId>>, NodeError<P::Error>> {
        let update = MemberChange::set_address(id.into(), address);
        Ok(self.change_members(update).await?.members)
    }

    /// Changes the membership. The call is idempotent: repeating a change that has already taken
    /// effect does nothing.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn change_members(
        &self,
        change: MemberChange<NodeId>,
    ) -> Result<Members<NodeId>, NodeError<P::Error>> {
        let Some(client) = self.client_for_joining().await else {
            return self
                .run_admin_request(self.client().change_members(change))
                .await;
        };

        match self.run_admin_request(client.change_members(change)).await {
            // The members only close the connections of such a node, so its client times out.
            Err(NodeError::NotApplied(reason)) if self.node.security.can_authenticate() => {
                Err(NodeError::NotApplied(format!(
                    "{reason}; a node whose id is not a member's has no permission, so make the change on a member"
                )))
            }
            result => result,
        }
    }

    /// Returns a client of the configured nodes, if this node belongs to no cluster yet. A member
    /// never uses these addresses, where another cluster may run by now.
    async fn client_for_joining(&self) -> Option<Client<P>> {
        let status = self.client().status(&self.node.address).await.ok()?;
        if !status.is_forming() {
            return None;
        }
        Some((self.node.connect_to_others)()?.timeout(self.timeout))
    }

    /// Transfers leadership to the member `to`, or to the most suitable member if `to` is `None`.
    /// Returns the id of the target when it leads.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> Result<NodeId, NodeError<P::Error>> {
        let client = self.client();
        let transfer = client.transfer_leadership(to.map(|node| node.0));
        self.run_admin_request(transfer).await.map(NodeId)
    }

    /// Reports on the last requested scrub, which checks this node's files for corruption. If
    /// `start` is true, the node first starts a scrub, unless one is in progress.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn scrub(&self, start: bool) -> Result<Option<ScrubReport>, NodeError<P::Error>> {
        self.client()
            .scrub(&self.node.address, start)
            .await
            .map_err(|reason| self.query_error(&reason))
    }

    /// Runs an administrative request as an in-flight command. Rejects it if the node is stopping.
    async fn run_admin_request<T>(
        &self,
        request: impl Future<Output = Result<T, AdminError<P::Error>>>,
    ) -> Result<T, NodeError<P::Error>> {
        let Some(_in_flight) = self.node.lifecycle.begin_command() else {
            return Err(self.stopping_error().await);
        };

        match request.await {
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.with_exit_reason(error.into()).await),
        }
    }

    /// Waits until this node detects replica divergence: its outputs or its state differ from
    /// another member's. Returns `None` if the node stops without having detected divergence.
    ///
    /// The node keeps running. If its outputs differ from a majority's, it rejects reads. If outputs
    /// differ and no majority agrees, the cluster rejects commands.
    pub async fn diverged(&self) -> Option<Divergence> {
        let mut views = self.watch_cluster();
        let view = views
            .wait_for(|view| view.divergence.is_some())
            .await
            .ok()?;
        view.divergence.clone()
    }

    /// Compares the states of all members after the same log entry. They differ only if `apply` is
    /// not deterministic, or after a hardware error.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn compare_states(&self) -> Result<DivergenceReport<NodeId>, NodeError<P::Error>> {
        self.run_query(self.client().compare_states())
            .await
            .map(convert_report_ids)
    }

    /// Lets the cluster accept commands again although outputs differ and no majority agrees. This
    /// lasts until the members that differ now agree again, and repairs nothing.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn accept_divergence(&self) -> Result<(), NodeError<P::Error>> {
        self.run_admin_request(self.client().accept_divergence())
            .await
    }

    /// Runs a read-only request, and cancels it if the node stops.
    pub(crate) async fn run_query<T, E: fmt::Display>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, NodeError<P::Error>> {
        tokio::select! {
            biased;
            exit = self.ended() => Err(NodeError::Stopped(exit)),
            result = request => result.map_err(|reason| self.query_error(&reason)),
        }
    }

    /// Returns the error for a command that is not sent because the node is stopping.
    pub(crate) async fn stopping_error(&self) -> NodeError<P::Error> {
        let rejection = NodeError::NotApplied("the node is stopping".into());
        self.with_exit_reason(rejection).await
    }

    /// Finalizes the error of a failed command. If the node has stopped, its exit reason replaces
    /// the message, and the variant stays.
    pub(crate) async fn with_exit_reason(
        &self,
        mut error: NodeError<P::Error>,
    ) -> NodeError<P::Error> {
        // Yield, so that a caller that retries in a loop does not starve the other tasks.
        yield_now().await;

        if let NodeError::NotApplied(reason) | NodeError::Unknown(reason) = &mut error
            && let Some(exit) = self.exit()
        {
            *reason = describe_exit(&exit);
        }
        error
    }

    /// Returns the error for a failed read-only request: `Stopped` if the node has stopped, or else
    /// `NotApplied`.
    pub(crate) fn query_error(&self, reason: &dyn fmt::Display) -> NodeError<P::Error> {
        let error = NodeError::NotApplied(reason.to_string());
        self.exit().map_or(error, NodeError::Stopped)
    }

    pub(crate) fn client(&self) -> Client<P> {
        self.node.client.timeout(self.timeout)
    }
}

/// Prints the error's message, because an error returned from `main` is shown with `{:?}`.
impl<E: AppError> fmt::Debug for NodeError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<E: AppError> From<AdminError<E>> for NodeError<E> {
    fn from(error: AdminError<E>) -> Self {
        match error {
            AdminError::Rejected(reason) => Self::Rejected(reason),
            AdminError::NotApplied(reason) => Self::NotApplied(reason.to_string()),
            AdminError::Unknown(reason) => Self::Unknown(reason.to_string()),
        }
    }
}
