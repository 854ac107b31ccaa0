//! Controls a running node and its cluster, whatever state it replicates.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{NodeId, Term};
use raft_node_client::{
    AdminError, Client, ClusterInfo, Comparison, JoinAs, MemberChange, MemberInfo, Members,
    NodeInfo, node_info, with_ids,
};
use raft_node_disk::WatchedFiles;
use raft_node_protocol::{AppError, FileCheck, Never, Opaque, Protocol, RequestError};
use raft_node_replica::{Divergence, Exit};
use tokio::sync::{oneshot, watch};
use tokio::task::yield_now;

use crate::leadership::Leadership;
use crate::lifecycle::Lifecycle;
use crate::monitoring::status::ClusterView;
use crate::monitoring::{Liveness, MonitorRequest, NodeState, SendRequest};
use crate::port::security::NodeSecurity;

/// Controls a running node and its cluster: status, members, leadership, and the end of the node.
///
/// Every node accepts every request. Those of operators go to the leader. They are repeated until
/// they succeed or their time is over, 10 s by default.
#[derive(Clone)]
pub struct NodeControl<P: Protocol = Opaque> {
    pub(crate) node: Arc<Shared<P>>,
    pub(crate) timeout: Duration,
}

/// What all handles of a node share. The node stops when it is dropped.
pub(crate) struct Shared<P: Protocol> {
    pub(crate) lifecycle: Lifecycle,
    pub(crate) monitor: SendRequest,
    pub(crate) liveness: Arc<Liveness>,
    pub(crate) local_addr: SocketAddr,
    /// The address at which this process reaches the node.
    pub(crate) address: String,
    pub(crate) security: Arc<NodeSecurity>,
    pub(crate) files: WatchedFiles,
    pub(crate) view: watch::Receiver<ClusterView>,
    /// A client of the cluster that this node belongs to.
    pub(crate) client: Client<P>,
}

impl<P: Protocol> fmt::Debug for NodeControl<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeControl")
            .field("local_addr", &self.node.local_addr)
            .finish_non_exhaustive()
    }
}

/// Why a request to a node failed. Only after [`Unknown`](Self::Unknown) may it have had an effect.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError<E: AppError = Never> {
    /// The request is not possible. Nothing was changed, and trying again does not help.
    #[error("{0}")]
    Refused(RequestError<E>),
    /// The request timed out, or the node stops. Nothing was changed, and nothing will be.
    #[error("not applied: {0}")]
    NotApplied(String),
    /// The request timed out, the node has stopped, or the result was lost. A command may have been
    /// applied, or may be applied later, but only once.
    #[error("outcome unknown, it may have been done: {0}")]
    Unknown(String),
    /// The command was only for this term, and this node does not lead in it. Nothing was changed,
    /// and nothing will be.
    #[error("not applied: this node does not lead in term {}", .0.0)]
    NotLeader(Term),
    /// This node has stopped, so it cannot read or wait. A command reports its outcome instead.
    #[error("{}", describe_end(.0))]
    Stopped(Exit),
    /// The state has not met the condition of `wait_until` within this time.
    #[error("the condition was not met within {0:?}; `timeout` sets this limit")]
    ConditionNotMet(Duration),
}

fn describe_end(exit: &Exit) -> String {
    match exit {
        Exit::Stopped => "the node has stopped".into(),
        failure => format!("the node has stopped: {failure}"),
    }
}

/// The node itself.
impl<P: Protocol> NodeControl<P> {
    /// Tells the node to stop. [`ended`](Self::ended) waits for the end.
    ///
    /// From now on, its handles refuse new commands with [`NodeError::NotApplied`]. Open ones get 3
    /// s to finish. Then a leader transfers its leadership, and the node closes its log. A command
    /// that is still open fails, with [`NodeError::Unknown`] if it may have reached a log. With the
    /// default settings, all this takes at most 9 s.
    ///
    /// `/readyz` fails at once. The node still serves others while it waits for open commands.
    pub fn stop(&self) {
        self.node.lifecycle.stop();
    }

    /// Waits until the node has stopped, and says why. Without a call of [`stop`](Self::stop), a
    /// node stops only after an error, so end the process then.
    pub async fn ended(&self) -> Exit {
        self.node.lifecycle.ended().await
    }

    /// Why the node has stopped, if it has.
    #[must_use]
    pub fn exit(&self) -> Option<Exit> {
        self.node.lifecycle.exit()
    }

    /// Waits until this node leads, without a time limit.
    ///
    /// # Errors
    /// Why the node has stopped.
    pub async fn leadership(&self) -> Result<Leadership, Exit> {
        let is_stopping = self.node.lifecycle.watch_stop();
        match Leadership::wait(self.watch_cluster(), is_stopping).await {
            Some(leadership) => Ok(leadership),
            None => Err(self.ended().await),
        }
    }

    /// The address on which the node listens. It is `0.0.0.0:0` with a
    /// [`transport`](crate::NodeConfig::transport) of the program.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.node.local_addr
    }

    /// Looks for new certificates in [`tls_dir`](crate::NodeConfig::tls_dir) now. The node also
    /// does it every ten seconds.
    pub async fn reload_certificates(&self) {
        self.node.security.reload().await;
    }

    /// Reports that the program cannot write a file of its own, such as an audit log. For 15 s, the
    /// status shows `why`, and `/health` fails. The metrics count a failure of the task `files`.
    pub fn report_file_failure(&self, why: String) {
        self.node.files.report_failure(why);
    }

    /// Whether the node loop works, as at `/livez`. If not, only a restart helps.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.exit().is_none() && self.node.liveness.is_live()
    }

    /// The state of the node in a few words, such as `follows node 2`. None if it has stopped.
    pub async fn summary(&self) -> Option<String> {
        let (answer, state) = oneshot::channel();
        (self.node.monitor)(MonitorRequest::State(answer));
        let NodeState { node, stopping, .. } = state.await.ok()?;
        Some(match &node.leader {
            _ if stopping => "stopping".into(),
            _ if node.is_forming() => node.problems_text(),
            _ if node.is_leader() => format!("leader in term {}", node.term),
            Some(leader) => format!("follows node {}", leader.node),
            None => format!("no leader in term {}", node.term),
        })
    }
}

/// The cluster. `raft-cli` can do all this, too.
impl<P: Protocol> NodeControl<P> {
    /// The status of this node.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn status(&self) -> Result<NodeInfo<NodeId>, NodeError<P::Error>> {
        let status = self.client().status(&self.node.address).await;
        let status = status.map_err(|why| self.not_applied(&why))?;
        Ok(node_info(&status))
    }

    /// The status of all members that answer.
    ///
    /// # Errors
    /// The node has stopped.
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

    /// Adds the node that runs at `address` with [`joining`](crate::NodeConfig::joining), now or
    /// later. It votes as soon as it has caught up. If a member with this id lost its disk, the
    /// node replaces it, and must run already. Returns all members.
    ///
    /// # Errors
    /// See [`NodeError`]. It is refused if a member with this id still answers.
    pub async fn add_member(
        &self,
        id: impl Into<NodeId>,
        address: impl Into<String>,
    ) -> Result<Vec<MemberInfo<NodeId>>, NodeError<P::Error>> {
        let add = MemberChange::add(id.into(), address, JoinAs::Voter);
        Ok(self.change_members(add).await?.members)
    }

    /// Removes a member. Returns the others.
    ///
    /// # Errors
    /// See [`NodeError`]. It is refused if the remaining voters had no majority that answers.
    pub async fn remove_member(
        &self,
        id: impl Into<NodeId>,
    ) -> Result<Vec<MemberInfo<NodeId>>, NodeError<P::Error>> {
        let remove = MemberChange::remove(id.into());
        Ok(self.change_members(remove).await?.members)
    }

    /// Changes the address of a member, which must already answer there. Returns all members.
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

    /// Changes the membership. It is safe to repeat a change, because it does nothing if it is
    /// already in force.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn change_members(
        &self,
        change: MemberChange<NodeId>,
    ) -> Result<Members<NodeId>, NodeError<P::Error>> {
        self.admin(self.client().change_members(change)).await
    }

    /// Transfers leadership to a member, or to the most suitable one. Returns its id. It leads a
    /// moment later.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn transfer_leadership(
        &self,
        to: Option<NodeId>,
    ) -> Result<NodeId, NodeError<P::Error>> {
        let client = self.client();
        let transfer = client.transfer_leadership(to.map(|node| node.0));
        self.admin(transfer).await.map(NodeId)
    }

    /// Reports on the last check of this node's files that was asked for. With `start`, the node
    /// starts a check first, unless one is in progress.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn check_files(&self, start: bool) -> Result<Option<FileCheck>, NodeError<P::Error>> {
        let check = self.client().check_files(&self.node.address, start).await;
        check.map_err(|why| self.not_applied(&why))
    }

    /// Waits for the outcome of an operator's request.
    async fn admin<T>(
        &self,
        request: impl Future<Output = Result<T, AdminError<P::Error>>>,
    ) -> Result<T, NodeError<P::Error>> {
        let Some(_open) = self.node.lifecycle.begin_command() else {
            return Err(self.refuse_command().await);
        };

        match request.await {
            Ok(reply) => Ok(reply),
            Err(error) => Err(self.fail_command(error.into()).await),
        }
    }

    /// Waits until this node finds that its outputs or its state differ from those of another
    /// member. The node goes on working. Returns none if it ends without a difference.
    pub async fn diverged(&self) -> Option<Divergence> {
        let mut view = self.watch_cluster();
        let view = view.wait_for(|view| view.divergence.is_some()).await.ok()?;
        view.divergence.clone()
    }

    /// Compares the states of all members after the same log entry. They differ only if `apply` is
    /// not deterministic, or after a hardware error.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn compare_states(&self) -> Result<Comparison<NodeId>, NodeError<P::Error>> {
        self.query(self.client().compare_states())
            .await
            .map(with_ids)
    }

    /// Runs a request that changes nothing, at most until the node ends.
    pub(crate) async fn query<T, E: fmt::Display>(
        &self,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, NodeError<P::Error>> {
        tokio::select! {
            biased;
            exit = self.ended() => Err(NodeError::Stopped(exit)),
            result = request => result.map_err(|why| self.not_applied(&why)),
        }
    }

    /// The error for a command that is not sent, because the node stops.
    pub(crate) async fn refuse_command(&self) -> NodeError<P::Error> {
        let refusal = NodeError::NotApplied("the node is stopping".into());
        self.fail_command(refusal).await
    }

    /// The error for a command. If the node has ended, that is the reason, and the outcome stays.
    pub(crate) async fn fail_command(&self, mut error: NodeError<P::Error>) -> NodeError<P::Error> {
        // A caller that tries again in a loop must not keep the other tasks from running.
        yield_now().await;

        if let NodeError::NotApplied(why) | NodeError::Unknown(why) = &mut error
            && let Some(exit) = self.exit()
        {
            *why = describe_end(&exit);
        }
        error
    }

    /// The error for a request that changes nothing.
    pub(crate) fn not_applied(&self, why: &dyn fmt::Display) -> NodeError<P::Error> {
        let why = NodeError::NotApplied(why.to_string());
        self.exit().map_or(why, NodeError::Stopped)
    }

    pub(crate) fn client(&self) -> Client<P> {
        self.node.client.timeout(self.timeout)
    }
}

/// An error that leaves `main` is printed with `{:?}`, and people need its message.
impl<E: AppError> fmt::Debug for NodeError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<E: AppError> From<AdminError<E>> for NodeError<E> {
    fn from(error: AdminError<E>) -> Self {
        match error {
            AdminError::Refused(why) => Self::Refused(why),
            AdminError::NotApplied(why) => Self::NotApplied(why.to_string()),
            AdminError::Unknown(why) => Self::Unknown(why.to_string()),
        }
    }
}
