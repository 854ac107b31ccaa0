//! A running node, as the program that started it sees it.

use std::any::Any;
use std::convert::Infallible;
use std::fmt;
use std::io::Write;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::Index;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::config::reachable;
use super::inbox::{Inbox, LocalEvent};
use super::launch::{Running, launch};
use super::monitoring::{Liveness, MonitorRequest, NodeState};
use super::replica::{Freshness, NotDone, ReadRequest, panic_message};
use super::security::NodeSecurity;
use super::server::requests::LoopRequest;
use super::server::{ClientRead, Service};
use super::status::ClusterView;
use super::watched_files::WatchedFiles;
use super::{Exit, NodeConfig, NodeMachine, SessionSettings, Sessions, StartError, StateMachine};
use crate::access::ADMIN;
use crate::api::{Admin, AdminReply, Custom, MemberStatus, NodeStatus, Readability, RequestError};
use crate::client::backup_file::{BackupWriter, Summary};
use crate::client::{AdminError, Client, Comparison, Options, Overview, WriteError, WriteRefusal};
use crate::store::{AppliedCommand, Settings, Store};
use crate::wire::Encoded;

/// How long a request may take by default, all attempts together. An election takes one to two
/// seconds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a read is tried again.
const PAUSE: Duration = Duration::from_millis(20);
/// How long a stopped node waits until its last responses are sent.
const LAST_RESPONSES_MAX: Duration = Duration::from_millis(300);

/// Starts nodes, see [`Node::start`].
#[derive(Clone, Copy, Debug)]
pub struct Node;

/// A running node. Clones refer to the same node. It stops when the last one is dropped. Before you
/// start a node on the same directory again, call [`stop`](Self::stop), and wait for
/// [`ended`](Self::ended).
///
/// Every node accepts every request. Commands and requests of operators go to the leader, and reads
/// are answered from the state of this node. All of them are repeated until they succeed or their
/// [time](Self::timeout) is over, 10 s by default. That is safe: a command is applied at most once.
pub struct NodeHandle<M> {
    node: Arc<Shared>,
    timeout: Duration,
    machine: PhantomData<fn(&M)>,
}

struct Shared {
    inbox: Inbox,
    liveness: Arc<Liveness>,
    local_addr: SocketAddr,
    security: Arc<NodeSecurity>,
    files: WatchedFiles,
    view: watch::Receiver<ClusterView>,
    readability: watch::Receiver<Readability>,
    /// None while the node runs.
    exit: watch::Receiver<Option<Exit>>,
    /// A client of the cluster that this node belongs to.
    client: Client,
}

/// Why a request to a node failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The request is not possible. Nothing was changed, and trying again does not help.
    #[error("{0}")]
    Refused(RequestError),
    /// The request timed out. Nothing was changed, and nothing will be.
    #[error("not done: {0}")]
    NotDone(String),
    /// The request timed out, or the result was lost. A command may have been applied, or may be
    /// applied later, but only once.
    #[error("outcome unknown, it may have been done: {0}")]
    Unknown(String),
    /// This node has stopped. A command that was in progress may have been applied.
    #[error("the node has stopped: {0}")]
    Stopped(Exit),
}

impl Node {
    /// Starts a node that replicates `machine` with the other nodes in `config.cluster`. `machine`
    /// must not have applied anything, because the node applies the whole log to it.
    ///
    /// This returns when the node runs. [`NodeHandle::ready`] waits for the cluster. Must be called
    /// in a tokio runtime with its time and I/O drivers enabled.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start<M: StateMachine<Output = Encoded>>(
        config: NodeConfig,
        machine: M,
    ) -> Result<NodeHandle<M>, StartError> {
        let mut options = Options::default();
        // A program may do everything with its own node. While the cluster changes to TLS, there
        // are connections without it, and they have no users.
        if config.tls_dir.is_some() && !config.tls_migrate {
            options.machine.user = ADMIN.into();
        }
        // `closing` ends the connections. `connections` ends when all of them have sent their last
        // responses.
        let (closing, closing_seen) = watch::channel(false);
        let (alive, connections) = mpsc::channel(1);
        let unreachable_after = config.election_timeout * 2;
        let service = Service::new(&config, unreachable_after, &machine, closing_seen, alive);
        let machine = Sessions::of_any(machine, SessionSettings::default());
        let Running {
            inbox,
            liveness,
            exit,
            local_addr,
            clients,
            files,
            member,
        } = launch(config, machine, Arc::new(service)).await?;
        tracing::info!(%member, listen = %local_addr, version = crate::release::RELEASE, "node started");
        let (ended, exit_seen) = watch::channel(None);
        tokio::spawn(async move {
            let exit = wait_for_end(exit, &closing, connections).await;
            let _ = ended.send(Some(exit));
        });
        // The node tells its clients the addresses of the others.
        let own = clients.address.clone();
        let client = clients.connect(vec![own], options);
        let client = client.expect("the address has a port");
        Ok(NodeHandle {
            node: Arc::new(Shared {
                inbox,
                liveness,
                local_addr,
                security: clients.security,
                files,
                view: clients.view,
                readability: clients.readability,
                exit: exit_seen,
                client,
            }),
            timeout: TIMEOUT,
            machine: PhantomData,
        })
    }
}

/// A running node of the key-value store.
pub type Server = NodeHandle<Store>;

impl NodeHandle<Store> {
    /// Starts a node of the key-value store. Must be called in a tokio runtime.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        Node::start(config, Store::new(Settings::default())).await
    }
}

/// Waits until the node loop has ended, and then until the last responses are sent.
async fn wait_for_end(
    node: JoinHandle<Exit>,
    closing: &watch::Sender<bool>,
    mut connections: mpsc::Receiver<Infallible>,
) -> Exit {
    let exit = node.await.unwrap_or_else(Exit::of);
    if exit == Exit::Stopped {
        let _ = closing.send(true);
        // Nothing is ever sent on this channel. It closes when the last connection has ended.
        let _ = timeout(LAST_RESPONSES_MAX, connections.recv()).await;
    }
    exit
}

impl Exit {
    fn of(error: JoinError) -> Self {
        match error.try_into_panic() {
            Ok(panic) => Self::Panicked(panic_message(&*panic)),
            Err(_) => Self::RuntimeEnded,
        }
    }
}

impl<M> Clone for NodeHandle<M> {
    fn clone(&self) -> Self {
        Self {
            node: self.node.clone(),
            timeout: self.timeout,
            machine: PhantomData,
        }
    }
}

impl<M> fmt::Debug for NodeHandle<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeHandle")
            .field("local_addr", &self.node.local_addr)
            .finish_non_exhaustive()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let _ = self.inbox.local.send(LocalEvent::Stop);
    }
}

/// Commands and reads.
impl<M: StateMachine> NodeHandle<M> {
    /// Returns a handle whose requests may take this long, all attempts together.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            node: self.node.clone(),
            timeout,
            machine: PhantomData,
        }
    }

    /// Replicates a command and returns the output of the state machine.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, NodeError> {
        self.propose_for(1, command.into()).await
    }

    /// Like [`propose`](Self::propose), for a command that the state machine knows since this
    /// version. Waits until the version is in force.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        let deadline = Instant::now() + self.timeout;
        if self.node.view.borrow().version < version {
            self.wait_for_version(version, deadline).await?;
        }
        let client = self.node.client.until(deadline);
        tokio::select! {
            // A response counts, even if the node has stopped at the same time.
            biased;
            reply = client.custom(Custom { version, command }) => Ok(reply?),
            exit = self.ended() => Err(NodeError::Stopped(exit)),
        }
    }

    /// Waits until this version is in force.
    async fn wait_for_version(&self, version: u16, deadline: Instant) -> Result<(), NodeError> {
        let mut view = self.node.view.clone();
        let raised = view.wait_for(|view| view.version >= version);
        if timeout_at(deadline, raised).await.is_ok() {
            return Ok(());
        }
        // The time is over. Find out which member holds the version back.
        let mut why = format!("the command needs version {version}");
        let overview = self.overview().await;
        if let Some(leader) = overview.leader() {
            why += &format!(", and {} is in force", leader.cluster_version);
        }
        if let Some((_, reason)) = overview.held_back() {
            why += &format!(": {reason}");
        }
        Err(NodeError::NotDone(why))
    }

    /// Reads the state. The read is linearizable: `inspect` sees all commands that were
    /// acknowledged on any node before this call. It runs in the node loop, so it should take less
    /// than a millisecond.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn read<T, F>(&self, inspect: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        let inspect = |machine: &NodeMachine| inspect(state_of(machine));
        self.read_with(Freshness::LinearizableHere, inspect).await
    }

    /// Reads the state that this node has now. It may lack the newest commands. This asks no other
    /// node, so it also works without a leader. After a start, it waits until the node has applied
    /// its log, and has caught up with the leader if there is one. It fails on a removed node.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn read_local<T, F>(&self, inspect: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        let inspect = |machine: &NodeMachine| inspect(state_of(machine));
        self.read_with(Freshness::Stale, inspect).await
    }

    /// Reads the state of this node like [`read`](Self::read), and returns it with all commands
    /// that this node applies afterwards. So a program can react to changes, or keep a view of the
    /// state up to date.
    ///
    /// # Errors
    /// See [`NodeError`].
    ///
    /// # Panics
    /// If `inspect` panics. The node continues.
    pub async fn follow<T, F>(&self, inspect: F) -> Result<(T, Changes), NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        let readability = self.node.readability.clone();
        let inspect = |machine: &NodeMachine| {
            let changes = Changes {
                commands: Some(machine.follow()),
                readability,
            };
            (inspect(state_of(machine)), changes)
        };
        self.read_with(Freshness::LinearizableHere, inspect).await
    }

    /// Reads, and tries again until it succeeds or the time is over.
    async fn read_with<T, F>(&self, freshness: Freshness, mut inspect: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&NodeMachine) -> T + Send + 'static,
    {
        let deadline = Instant::now() + self.timeout;
        loop {
            let answer = timeout_at(deadline, self.try_read(freshness, inspect)).await;
            match answer {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(Some((unused, why)))) => {
                    // There is no time for another attempt, and this reason says more than a
                    // timeout would.
                    if Instant::now() + PAUSE >= deadline {
                        return Err(NodeError::NotDone(why.to_string()));
                    }
                    inspect = unused;
                    sleep(PAUSE).await;
                }
                Ok(Err(None)) => return Err(NodeError::Stopped(self.ended().await)),
                Err(_) => return Err(NodeError::NotDone("no answer in time".into())),
            }
        }
    }

    /// One attempt. On failure, returns `inspect` and the reason, or none if the node has stopped.
    async fn try_read<T, F>(
        &self,
        freshness: Freshness,
        inspect: F,
    ) -> Result<T, Option<(F, NotDone)>>
    where
        T: Send + 'static,
        F: FnOnce(&NodeMachine) -> T + Send + 'static,
    {
        let (sender, answer) = oneshot::channel();
        let waiter = ClientRead::Process(Box::new(move |machine| {
            // A panic in `inspect` belongs to the caller, and must not end the node.
            let _ = sender.send(match machine {
                Ok(machine) => Ok(catch_unwind(AssertUnwindSafe(|| inspect(machine)))),
                Err(why) => Err((inspect, why)),
            });
        }));
        let batch = LoopRequest::Batch {
            writes: Vec::new(),
            reads: vec![ReadRequest {
                freshness,
                min_applied: Index::ZERO,
                waiter,
            }],
        };
        let requests = &self.node.inbox.requests;
        requests.send(batch).await.map_err(|_| None)?;
        let result: Result<Result<T, Box<dyn Any + Send>>, (F, NotDone)> =
            answer.await.map_err(|_| None)?;
        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(panic)) => resume_unwind(panic),
            Err((_, NotDone::Stopping)) => Err(None),
            Err(failed) => Err(Some(failed)),
        }
    }
}

fn state_of<M: StateMachine>(machine: &NodeMachine) -> &M {
    machine.downcast_ref().expect("the node runs an `M`")
}

/// The commands that a node applies after a read, see [`NodeHandle::follow`].
#[derive(Debug)]
pub struct Changes {
    /// None after the end.
    commands: Option<broadcast::Receiver<AppliedCommand>>,
    readability: watch::Receiver<Readability>,
}

impl Changes {
    /// Waits for the next command. Returns none if there may be a gap: the caller took too long for
    /// the last 256 commands, a snapshot has replaced the state, or the node has stopped or was
    /// removed. Then call [`NodeHandle::follow`] again.
    pub async fn next(&mut self) -> Option<AppliedCommand> {
        let commands = self.commands.as_mut()?;
        let change = tokio::select! {
            biased;
            change = commands.recv() => change.ok(),
            Ok(_) = self.readability.wait_for(|now| *now == Readability::Removed) => None,
        };

        if change.is_none() {
            self.commands = None;
        }
        change
    }
}

/// Start and end of the node.
impl<M: StateMachine> NodeHandle<M> {
    /// Waits until the node belongs to a cluster that has a leader, and has applied everything that
    /// was acknowledged before. That may take as long as it takes to start the other nodes.
    ///
    /// # Errors
    /// Why the node has stopped.
    pub async fn ready(&self) -> Result<(), Exit> {
        // This is the limit of one attempt. All of them together have none.
        let node = self.timeout(TIMEOUT);
        loop {
            match node.read(|_| ()).await {
                Ok(()) => return Ok(()),
                Err(NodeError::Stopped(exit)) => return Err(exit),
                Err(_) => {}
            }
        }
    }

    /// Tells the node to stop. It accepts no further requests, answers open ones, and closes its
    /// log. [`ended`](Self::ended) waits for the end.
    pub fn stop(&self) {
        let _ = self.node.inbox.local.send(LocalEvent::Stop);
    }

    /// Waits until the node has stopped, and says why. Without a call of [`stop`](Self::stop), a
    /// node stops only after an error, so end the process then.
    pub async fn ended(&self) -> Exit {
        let mut exit = self.node.exit.clone();
        let ended = exit.wait_for(Option::is_some).await;
        let exit = ended.ok().and_then(|exit| exit.clone());
        exit.unwrap_or(Exit::RuntimeEnded)
    }

    /// The address on which the node listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.node.local_addr
    }

    /// Looks for new certificates in [`NodeConfig::tls_dir`] now. The node also does it every ten
    /// seconds.
    pub async fn reload_certificates(&self) {
        self.node.security.clone().reload().await;
    }

    /// Reports that the program cannot write a file of its own, such as an audit log. For 15 s, the
    /// status shows `why`, and `/health` fails. The metrics count a failure of the task `files`.
    pub fn report_file_failure(&self, why: String) {
        self.node.files.report_failure(why);
    }

    /// Whether the node loop works, as at `/livez`. If not, only a restart helps.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.node.liveness.is_live()
    }

    /// The state of the node in a few words, such as `follows node 2`. None if it has stopped.
    pub async fn summary(&self) -> Option<String> {
        let (answer, state) = oneshot::channel();
        let ask = LocalEvent::Monitor(MonitorRequest::State(answer));
        self.node.inbox.local.send(ask).ok()?;
        let NodeState { node, .. } = state.await.ok()?;
        Some(match &node.leader {
            _ if node.is_forming() => node.error,
            _ if node.is_leader() => format!("leader in term {}", node.term),
            Some(leader) => format!("follows node {}", leader.node),
            None => format!("no leader in term {}", node.term),
        })
    }
}

/// The cluster. `raft-cli` can do all this, too.
impl<M: StateMachine> NodeHandle<M> {
    /// The status of this node. It is the same as in `raft-cli status`.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn status(&self) -> Result<NodeStatus, NodeError> {
        let address = reachable(self.node.local_addr).to_string();
        let status = self.client().status(&address).await;
        status.map_err(|why| self.not_done(&why))
    }

    /// The status of all members that answer.
    pub async fn overview(&self) -> Overview {
        self.client().overview().await
    }

    /// Watches the leader, the members and the version. The receiver always has the newest view,
    /// and `changed` waits for the next one.
    #[must_use]
    pub fn watch_cluster(&self) -> watch::Receiver<ClusterView> {
        self.node.view.clone()
    }

    /// Adds the node that runs at `address` with [`NodeConfig::joining`], now or later. It votes as
    /// soon as it has caught up. If a member with this id lost its disk, the node replaces it, and
    /// must run already. Returns all members.
    ///
    /// # Errors
    /// See [`NodeError`]. It is refused if a member with this id still answers.
    pub async fn add_member(
        &self,
        id: u64,
        address: impl Into<String>,
    ) -> Result<Vec<MemberStatus>, NodeError> {
        let address = address.into();
        let voter = true;
        let add = Admin::AddMember {
            id,
            address,
            voter,
            standby: false,
            force: false,
        };
        self.change_members(add).await
    }

    /// Removes a member. Returns the others.
    ///
    /// # Errors
    /// See [`NodeError`]. It is refused if the remaining voters had no majority that answers.
    pub async fn remove_member(&self, id: u64) -> Result<Vec<MemberStatus>, NodeError> {
        let remove = Admin::RemoveMember { id, force: false };
        self.change_members(remove).await
    }

    /// Changes the address of a member, which must already answer there. Returns all members.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn move_member(
        &self,
        id: u64,
        address: impl Into<String>,
    ) -> Result<Vec<MemberStatus>, NodeError> {
        let address = address.into();
        let force = false;
        let update = Admin::UpdateMember { id, address, force };
        self.change_members(update).await
    }

    async fn change_members(&self, admin: Admin) -> Result<Vec<MemberStatus>, NodeError> {
        match self.admin(admin).await? {
            AdminReply::Members { members, .. } => Ok(members),
            other => Err(NodeError::Unknown(format!("unexpected answer: {other:?}"))),
        }
    }

    /// Transfers leadership to a member, or to the most suitable one. Returns its id. It leads a
    /// moment later.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, NodeError> {
        // In the request, 0 lets the leader choose.
        if to == Some(0) {
            let why = "there is no node 0".to_owned();
            return Err(NodeError::Refused(RequestError::Invalid(why)));
        }

        let to = to.unwrap_or(0);
        match self.admin(Admin::TransferLeadership { to }).await? {
            AdminReply::Transferring { to } => Ok(to),
            other => Err(NodeError::Unknown(format!("unexpected answer: {other:?}"))),
        }
    }

    /// Sends any request of an operator to the leader.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn admin(&self, admin: Admin) -> Result<AdminReply, NodeError> {
        let done = self.client().admin(admin).await;
        done.map_err(|error| self.exit().map_or(error.into(), NodeError::Stopped))
    }

    /// Compares the states of all members after the same log entry. They differ only if `apply` is
    /// not deterministic, or after a hardware error.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn compare_states(&self) -> Result<Comparison, NodeError> {
        let compared = self.client().compare_states().await;
        compared.map_err(|error| self.not_done(&error))
    }

    /// Saves a backup of the state to a new file. It contains all commands that were acknowledged
    /// before this call. `raft-kv restore` creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. Then there is no file.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        let file = file.as_ref().to_owned();
        // Created first, so that a wrong path is reported before the cluster does any work.
        let mut writer = self
            .on_disk(move || BackupWriter::create(&file, false))
            .await?;
        let stream = self.client().backup().await;
        let mut stream = stream.map_err(|error| self.not_done(&error))?;
        while let Some(bytes) = stream.next().await.map_err(|error| self.not_done(&error))? {
            writer = self
                .on_disk(move || writer.write_all(&bytes).map(|()| writer))
                .await?;
        }
        let backup = self.on_disk(move || writer.finish()).await?;
        Ok(backup.summary())
    }

    /// Runs `work` on another thread. A disk that hangs must not block the node loop, which may run
    /// on this one.
    async fn on_disk<T, E>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, NodeError>
    where
        T: Send + 'static,
        E: fmt::Display + Send + 'static,
    {
        let done = spawn_blocking(work).await;
        let done = done.map_err(|error| self.not_done(&error))?;
        done.map_err(|error| self.not_done(&error))
    }

    /// The error for a request that changes nothing.
    fn not_done(&self, why: &dyn fmt::Display) -> NodeError {
        let why = NodeError::NotDone(why.to_string());
        self.exit().map_or(why, NodeError::Stopped)
    }

    /// Why the node has stopped, if it has.
    fn exit(&self) -> Option<Exit> {
        self.node.exit.borrow().clone()
    }

    fn client(&self) -> Client {
        self.node.client.timeout(self.timeout)
    }
}

impl From<WriteError> for NodeError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Refused(WriteRefusal::Request(why)) => Self::Refused(why),
            WriteError::NotApplied(why) => Self::NotDone(why.to_string()),
            WriteError::Unknown(why) => Self::Unknown(why.to_string()),
            // Only the store refuses commands in these ways.
            other => Self::NotDone(other.to_string()),
        }
    }
}

impl From<AdminError> for NodeError {
    fn from(error: AdminError) -> Self {
        match error {
            AdminError::Refused(why) => Self::Refused(why),
            AdminError::NotApplied(why) => Self::NotDone(why.to_string()),
            AdminError::Unknown(why) => Self::Unknown(why.to_string()),
        }
    }
}
