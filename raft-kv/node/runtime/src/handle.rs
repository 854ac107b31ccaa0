//! A running node, as the crate that started it sees it.

use std::any::Any;
use std::fmt;
use std::io::Write;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_core::Index;
use raft_node_client::machine::{Ask, End};
use raft_node_client::{Cause, Failure, Options};
use raft_node_machine::AppliedCommand;
use raft_node_machine::backup_file::{BackupContent, BackupWriter};
use raft_node_protocol::access::ADMIN;
use raft_node_protocol::release::RELEASE;
use raft_node_protocol::{Custom, Never, Opaque, Protocol, Readability, Reply};
use raft_node_replica::{Exit, Freshness, NotApplied, ReadRequest};
use tokio::sync::{broadcast, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::any_service::AnyService;
use crate::clients::requests::{ClientRead, LoopRequest, RequestQueue};
use crate::config::NodeConfig;
use crate::control::{NodeControl, NodeError, Shared};
use crate::launch::{Application, Running, StartError, launch};
use crate::monitoring::{LogTail, MonitorRequest};
use crate::node_loop::inbox::LocalEvent;
use crate::service::{Admit, BackendOf, ProtocolOf, Service};

/// How long a request may take by default, all attempts together. An election takes one to two
/// seconds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause before a read is tried again.
const PAUSE: Duration = Duration::from_millis(20);

/// Why a request to a node has failed.
type HandleError<S> = NodeError<<ProtocolOf<S> as Protocol>::Error>;

/// A running node. Clones refer to the same node. It stops when the last one is dropped.
pub struct Handle<S: Service> {
    control: NodeControl<ProtocolOf<S>>,
    requests: RequestQueue<S>,
    readability: watch::Receiver<Readability>,
}

impl<S: Service> Handle<S> {
    /// Starts a node, and returns when it runs. Must be called in a tokio runtime with its time and
    /// I/O drivers enabled.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(
        config: NodeConfig,
        application: Application<S>,
    ) -> Result<Self, StartError> {
        let mut options = Options::default();
        // A program may do everything with its own node. While the cluster changes to TLS, there
        // are connections without it, and they have no users.
        if config.authenticates() && !config.tls_migrate {
            options.machine.user = ADMIN.into();
        }

        let Running {
            inbox,
            liveness,
            exit,
            local_addr,
            clients,
            files,
            member,
        } = launch(config, application).await?;
        tracing::info!(%member, listen = %local_addr, version = RELEASE, "node started");

        let (ended, exit_seen) = watch::channel(None);
        tokio::spawn(async move { ended.send(Some(exit.await.unwrap_or(Exit::RuntimeEnded))) });

        // The node tells its clients the addresses of the others.
        let client = clients.connect(vec![clients.address.clone()], options);
        let local = inbox.local.clone();
        let node = Arc::new(Shared {
            stop: Box::new(move || drop(local.send(LocalEvent::Stop))),
            monitor: inbox.monitor(),
            liveness,
            local_addr,
            address: clients.address,
            security: clients.security,
            files,
            view: clients.view,
            exit: exit_seen,
            client: client.expect("the address has a port"),
        });

        Ok(Self {
            control: NodeControl {
                node,
                timeout: TIMEOUT,
            },
            requests: inbox.requests,
            readability: clients.readability,
        })
    }

    /// Returns a handle whose requests may take this long, all attempts together.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        let node = self.control.node.clone();
        Self {
            control: NodeControl { node, timeout },
            requests: self.requests.clone(),
            readability: self.readability.clone(),
        }
    }

    /// How long a request may take, all attempts together.
    #[must_use]
    pub fn time_limit(&self) -> Duration {
        self.control.timeout
    }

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

    /// Starts to follow the end of this node's log. None if the node has stopped.
    pub async fn log_tail(&self) -> Option<LogTail> {
        let (answer, tail) = oneshot::channel();
        (self.node.monitor)(MonitorRequest::LogTail(answer));
        tail.await.ok()
    }

    /// Reads the state in the node loop. The read is linearizable.
    pub async fn read<T, F>(&self, inspect: F) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        self.read_with(Freshness::LinearizableHere, inspect).await
    }

    /// Reads the state that this node has now. It may lack the newest commands.
    pub async fn read_local<T, F>(&self, inspect: F) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        self.read_with(Freshness::Stale, inspect).await
    }

    /// Reads, and tries again until it succeeds or the time is over.
    async fn read_with<T, F>(
        &self,
        freshness: Freshness,
        mut inspect: F,
    ) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        let deadline = Instant::now() + self.control.timeout;
        loop {
            let answer = timeout_at(deadline, self.try_read(freshness, inspect)).await;
            match answer {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(Some((unused, why)))) => {
                    // There is no time for another attempt, and this reason says more than a
                    // timeout would.
                    if Instant::now() + PAUSE >= deadline {
                        return Err(NodeError::NotApplied(why.to_string()));
                    }
                    inspect = unused;
                    sleep(PAUSE).await;
                }
                Ok(Err(None)) => return Err(NodeError::Stopped(self.ended().await)),
                Err(_) => return Err(NodeError::NotApplied("no answer in time".into())),
            }
        }
    }

    /// One attempt. On failure, returns `inspect` and the reason, or none if the node has stopped.
    async fn try_read<T, F>(
        &self,
        freshness: Freshness,
        inspect: F,
    ) -> Result<T, Option<(F, NotApplied)>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        let (sender, answer) = oneshot::channel();
        let waiter = ClientRead::<S>::Process(Box::new(move |backend| {
            // A panic in `inspect` belongs to the caller, and must not end the node.
            let _ = sender.send(match backend {
                Ok(backend) => Ok(catch_unwind(AssertUnwindSafe(|| inspect(backend)))),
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

        self.requests.send(batch).await.map_err(|_| None)?;
        let result: Result<Result<T, Box<dyn Any + Send>>, (F, NotApplied)> =
            answer.await.map_err(|_| None)?;

        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(panic)) => resume_unwind(panic),
            Err((_, NotApplied::Stopping)) => Err(None),
            Err(failed) => Err(Some(failed)),
        }
    }

    /// Saves a backup of the state to a new file. It contains all commands that were acknowledged
    /// before this call. The file is read back as a `C`, to verify it.
    ///
    /// # Errors
    /// See [`NodeError`]. Then there is no file.
    pub async fn backup_as<C>(&self, file: impl AsRef<Path>) -> Result<C::Summary, HandleError<S>>
    where
        C: BackupContent + Send + 'static,
    {
        let file = file.as_ref().to_owned();
        // Created first, so that a wrong path is reported before the cluster does any work.
        let mut writer = self
            .on_disk(move || BackupWriter::create(&file, false))
            .await?;

        let stream = self.client().backup().await;
        let mut stream = stream.map_err(|error| self.not_applied(&error))?;
        while let Some(bytes) = stream
            .next()
            .await
            .map_err(|error| self.not_applied(&error))?
        {
            writer = self
                .on_disk(move || writer.write_all(&bytes).map(|()| writer))
                .await?;
        }

        let backup = self.on_disk(move || writer.finish::<C>()).await?;
        Ok(backup.summary())
    }

    /// Runs `work` on another thread. A disk that hangs must not block the node loop, which may run
    /// on this one.
    async fn on_disk<T, E>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        E: fmt::Display + Send + 'static,
    {
        let done = spawn_blocking(work).await;
        let done = done.map_err(|error| self.not_applied(&error))?;
        done.map_err(|error| self.not_applied(&error))
    }
}

impl Handle<AnyService> {
    /// Like [`read`](Self::read), and returns all commands that this node applies afterwards.
    pub async fn follow<T, F>(&self, inspect: F) -> Result<(T, Changes), NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<AnyService>) -> T + Send + 'static,
    {
        let readability = self.readability.clone();
        let inspect = |backend: &BackendOf<AnyService>| {
            let changes = Changes {
                commands: Some(backend.machine.follow()),
                readability,
            };
            (inspect(backend), changes)
        };
        self.read(inspect).await
    }
}

impl<S: Service<Rules: Admit<Protocol = Opaque>>> Handle<S> {
    /// Replicates a command that the state machine knows since this version, and returns its
    /// output. Waits until the version is in force.
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        let deadline = Instant::now() + self.control.timeout;
        if self.node.view.borrow().version < version {
            self.wait_for_version(version, deadline).await?;
        }

        let client = self.node.client.until(deadline);
        tokio::select! {
            // A response counts, even if the node has stopped at the same time.
            biased;
            end = client.ask(Ask::Write(Custom { version, command })) => output_of(end),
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
        Err(NodeError::NotApplied(why))
    }
}

fn output_of(end: End<Opaque>) -> Result<Bytes, NodeError> {
    match end {
        End::Replied {
            reply: Reply::Command(output),
            ..
        } => Ok(output),
        End::Replied { .. } => Err(NodeError::Unknown(Cause::<Never>::Protocol.to_string())),
        End::NotApplied(Failure {
            cause: Cause::Refused(why),
            ..
        }) => Err(NodeError::Refused(why)),
        End::NotApplied(why) => Err(NodeError::NotApplied(why.to_string())),
        End::Unknown(why) => Err(NodeError::Unknown(why.to_string())),
    }
}

impl<S: Service> Clone for Handle<S> {
    fn clone(&self) -> Self {
        self.timeout(self.control.timeout)
    }
}

impl<S: Service> Deref for Handle<S> {
    type Target = NodeControl<ProtocolOf<S>>;

    fn deref(&self) -> &Self::Target {
        &self.control
    }
}

impl<S: Service> fmt::Debug for Handle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.control.fmt(f)
    }
}

/// The commands that a node applies after the read of `follow`.
#[derive(Debug)]
pub struct Changes {
    /// None after the end.
    commands: Option<broadcast::Receiver<AppliedCommand>>,
    readability: watch::Receiver<Readability>,
}

impl Changes {
    /// Waits for the next command. Returns none if there may be a gap: the caller took too long for
    /// the last 256 commands, a snapshot has replaced the state, or the node has stopped or was
    /// removed. Then call `follow` again.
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
