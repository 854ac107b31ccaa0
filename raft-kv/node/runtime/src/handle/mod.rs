//! `Handle`: starts a node, and reads, waits for and backs up its state from the same process.

mod change_stream;
mod commands;
mod wait_until;

use std::any::Any;
use std::fmt;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{Index, Term};
use raft_node_client::{Options, deadline_after};
use raft_node_machine::backup_file::{BackupContent, BackupWriter};
use raft_node_protocol::access::ADMIN;
use raft_node_protocol::release::RELEASE;
use raft_node_protocol::{Protocol, RequestError};
use raft_node_replica::{Exit, Freshness, NotApplied};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::any_service::AnyService;
use crate::clients::in_process::LocalClients;
use crate::clients::node_loop_requests::{LoopRequest, ReadCallback, RequestQueue, internal_read};
use crate::config::NodeConfig;
use crate::inbox::LocalEvent;
use crate::launch::{Application, RunningNode, StartError, launch};
use crate::lifecycle::Lifecycle;
use crate::monitoring::{LogTail, MonitorRequest};
use crate::node_control::{NodeControl, NodeError, SharedNode};
use crate::service::{BackendOf, ProtocolOf, Service};
use crate::threads::node_thread::NodeThread;

pub use change_stream::Changes;

/// The timeout of each read with which [`Handle::ready`] probes the cluster.
const READINESS_PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a failed request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The error of a request through a [`Handle`].
type HandleError<S> = NodeError<<ProtocolOf<S> as Protocol>::Error>;

/// A handle to a running node. Clones refer to the same node, which stops when the last clone is
/// dropped.
pub struct Handle<S: Service> {
    control: NodeControl<ProtocolOf<S>>,
    channels: Arc<LoopChannels<S>>,
    /// The only term in which the commands of this handle may reach the log.
    leader_term: Option<Term>,
    /// Whether the caller has chosen the timeout with [`timeout`](Self::timeout).
    has_own_timeout: bool,
}

/// The channels that connect a node's handles with its node loop.
struct LoopChannels<S: Service> {
    requests: RequestQueue<S>,
    clients: LocalClients<S>,
    /// The channel of the applied index. Handles keep the sender and subscribe on demand, because
    /// the node loop skips updates while there is no receiver.
    applied: watch::Sender<Index>,
}

impl<S: Service> Handle<S> {
    /// Starts a node, and returns when it runs. Must be called in a tokio runtime with timers. The
    /// node has a thread of its own, but ends with that runtime.
    ///
    /// # Errors
    /// Fails if the node cannot start. See [`StartError`].
    pub async fn start(
        mut config: NodeConfig,
        application: Application<S>,
    ) -> Result<Self, StartError> {
        if let Some(transport) = &mut config.transport {
            transport.open_in_current_runtime();
        }

        let thread = NodeThread::start().map_err(StartError::Thread)?;
        let starting = Box::pin(Self::start_in_current_runtime(config, application));
        let handle = thread.run(starting).await?;
        thread.keep_until(handle.control.node.lifecycle.wait_for_end());
        Ok(handle)
    }

    async fn start_in_current_runtime(
        config: NodeConfig,
        application: Application<S>,
    ) -> Result<Self, StartError> {
        let mut options = Options::default();
        // Connect as the administrator, except during a migration to TLS, in which plaintext
        // connections have no users.
        if config.has_authenticated_connections() && !config.tls_migrate {
            options.machine.user = ADMIN.into();
        }

        let timeout = config.request_timeout;
        let mut others = config.cluster.clone();
        others.remove(&config.id);
        let RunningNode {
            applied,
            inbox,
            liveness,
            draining,
            exit,
            local_addr,
            clients,
            files,
            member,
        } = launch(config, application).await?;
        tracing::info!(%member, listen = %local_addr, version = RELEASE, "node started");

        // Give the client only this node's address. The node announces the addresses of the others.
        let client = clients
            .connect(vec![clients.address.clone()], options.clone())
            .expect("the address has a port");
        let connector = clients.clone();
        let connect_to_others = move || {
            let endpoints = others.values().cloned().collect();
            connector.connect(endpoints, options.clone()).ok()
        };

        let local = inbox.local.clone();
        let notify_loop = move |step| {
            let _ = local.send(LocalEvent::Stop(step));
        };
        let node = Arc::new(SharedNode {
            lifecycle: Lifecycle::supervise(exit, notify_loop, client.clone(), draining),
            send_monitor_request: inbox.monitor_sender(),
            liveness,
            local_addr,
            address: clients.address.clone(),
            security: clients.security.clone(),
            files,
            view: clients.view.clone(),
            client,
            connect_to_others: Box::new(connect_to_others),
        });

        let link = LoopChannels {
            requests: inbox.requests,
            clients,
            applied,
        };
        Ok(Self {
            control: NodeControl { node, timeout },
            channels: Arc::new(link),
            leader_term: None,
            has_own_timeout: false,
        })
    }

    #[must_use]
    pub fn control(&self) -> &NodeControl<ProtocolOf<S>> {
        &self.control
    }

    /// Returns a handle whose requests time out after `timeout`, including all retries.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        let mut handle = self.clone();
        handle.control.timeout = timeout;
        handle.has_own_timeout = true;
        handle
    }

    /// The deadline of a request that starts now.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        deadline_after(self.control.timeout)
    }

    /// Waits until the node belongs to a cluster that has a leader, and has applied all previously
    /// acknowledged commands. There is no timeout, because the other nodes may start much later.
    ///
    /// # Errors
    /// Returns the exit reason if the node stops first.
    pub async fn ready(&self) -> Result<(), Exit> {
        let node = self.timeout(READINESS_PROBE_TIMEOUT);
        loop {
            match node.read(|_| ()).await {
                Ok(()) if self.control.node.lifecycle.is_stopping() => {
                    return Err(self.control.ended().await);
                }
                Ok(()) => return Ok(()),
                Err(NodeError::Stopped(exit)) => return Err(exit),
                Err(_) => {}
            }
        }
    }

    /// Returns a reader that tails this node's log, or `None` if the node has stopped.
    pub async fn log_tail(&self) -> Option<LogTail> {
        let (reply_to, tail) = oneshot::channel();
        (self.control.node.send_monitor_request)(MonitorRequest::LogTail(reply_to));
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

    /// Reads the state with the given freshness, and retries until the handle's timeout.
    pub async fn read_with<T, F>(
        &self,
        freshness: Freshness,
        inspect: F,
    ) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        let request = |read| LoopRequest::Batch {
            writes: Vec::new(),
            reads: vec![internal_read(freshness, read)],
        };
        self.retry_read(request, inspect).await
    }

    /// Makes a stale read, which also works if the node has found no leader since its start.
    pub async fn read_replayed<T, F>(&self, inspect: F) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        self.retry_read(LoopRequest::ReadReplayed, inspect).await
    }

    /// Sends the read that `request` builds, until it is served or the handle's timeout has passed.
    async fn retry_read<T, F>(
        &self,
        request: impl Fn(ReadCallback<S>) -> LoopRequest<S> + Copy,
        mut inspect: F,
    ) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        let deadline = self.deadline();
        loop {
            let attempt = timeout_at(deadline, self.try_read(request, inspect)).await;
            match attempt {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(Some((unused_inspect, reason)))) => {
                    // If no time is left for another attempt, return the reason, which says more
                    // than a timeout.
                    if Instant::now() + RETRY_DELAY >= deadline {
                        return Err(NodeError::NotApplied(reason.to_string()));
                    }
                    inspect = unused_inspect;
                    sleep(RETRY_DELAY).await;
                }
                Ok(Err(None)) => return Err(NodeError::Stopped(self.control.ended().await)),
                Err(_) => return Err(NodeError::NotApplied("no answer in time".into())),
            }
        }
    }

    /// Makes one attempt to read. The error returns `inspect` with the reason, or is `None` if the
    /// node has stopped.
    async fn try_read<T, F>(
        &self,
        request: impl Fn(ReadCallback<S>) -> LoopRequest<S>,
        inspect: F,
    ) -> Result<T, Option<(F, NotApplied)>>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<S>) -> T + Send + 'static,
    {
        let (sender, reply) = oneshot::channel();
        let request = request(Box::new(move |backend| {
            // Catch a panic in `inspect` and pass it to the caller, so that it does not end the
            // node.
            let _ = sender.send(match backend {
                Ok(backend) => Ok(catch_unwind(AssertUnwindSafe(|| inspect(backend)))),
                Err(reason) => Err((inspect, reason)),
            });
        }));

        self.channels
            .requests
            .send(request)
            .await
            .map_err(|_| None)?;
        let result: Result<Result<T, Box<dyn Any + Send>>, (F, NotApplied)> =
            reply.await.map_err(|_| None)?;

        match result {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(panic)) => resume_unwind(panic),
            Err((_, NotApplied::Stopping)) => Err(None),
            Err(failed) => Err(Some(failed)),
        }
    }

    /// Repeats `check` whenever this node has applied entries, until it returns true. `check` must
    /// read with the freshness that it is given, so that it sees no state from before this call.
    pub async fn wait_until<F, E>(&self, check: impl Fn(Freshness) -> F) -> Result<(), E>
    where
        F: Future<Output = Result<bool, E>>,
        E: From<HandleError<S>>,
    {
        let deadline = self.deadline();
        let condition_met = wait_until::wait_for_condition(&self.channels.applied, deadline, check);

        let error: HandleError<S> = tokio::select! {
            biased;
            result = condition_met => return result,
            exit = self.control.ended() => NodeError::Stopped(exit),
            error = self.excluded() => error,
            () = sleep_until(deadline) => NodeError::ConditionNotMet(self.control.timeout),
        };
        Err(error.into())
    }

    /// Waits until the node is removed or outvoted, and returns the error for a waiting caller.
    async fn excluded(&self) -> HandleError<S> {
        let mut availability = self.channels.clients.availability.clone();
        let excluded = availability.wait_for(|now| now.exclusion().is_some()).await;
        let exclusion = excluded.ok().and_then(|now| now.exclusion());
        match exclusion {
            Some(exclusion) => NodeError::Rejected(RequestError::Invalid(format!(
                "{exclusion}; ask another node"
            ))),
            None => NodeError::Stopped(self.control.ended().await),
        }
    }

    /// Saves a backup of the state to a new file. It contains all commands that were acknowledged
    /// before this call. The file is read back as a `C`, to verify it.
    ///
    /// # Errors
    /// See [`NodeError`]. After an error, no backup file exists.
    pub async fn backup_as<C>(&self, file: impl AsRef<Path>) -> Result<C::Summary, HandleError<S>>
    where
        C: BackupContent + Send + 'static,
    {
        let file = file.as_ref().to_owned();
        // Create the file first, so that a wrong path is reported before the cluster does any work.
        let mut writer = self
            .run_blocking_io(move || BackupWriter::create(&file, false))
            .await?;

        let control = &self.control;
        let mut stream = control.run_query(control.client().backup()).await?;
        while let Some(bytes) = control.run_query(stream.next()).await? {
            writer = self
                .run_blocking_io(move || writer.write_all(&bytes).map(|()| writer))
                .await?;
        }

        let backup = self.run_blocking_io(move || writer.finish::<C>()).await?;
        Ok(backup.summary())
    }

    /// Runs blocking disk I/O on another thread, so that a hanging disk does not block the caller's.
    async fn run_blocking_io<T, E>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, HandleError<S>>
    where
        T: Send + 'static,
        E: fmt::Display + Send + 'static,
    {
        spawn_blocking(work)
            .await
            .map_err(|error| self.control.query_error(&error))?
            .map_err(|error| self.control.query_error(&error))
    }
}

impl Handle<AnyService> {
    /// Like [`read`](Self::read), but also returns a stream of all commands that this node applies
    /// afterwards. It waits through an outage, unless the caller has set a timeout.
    pub async fn follow<T, F>(&self, inspect: F) -> Result<(T, Changes), NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&BackendOf<AnyService>) -> T + Send + 'static,
    {
        let availability = self.channels.clients.availability.clone();
        let inspect = |backend: &BackendOf<AnyService>| {
            let changes = Changes::new(backend.machine.subscribe(), availability);
            (inspect(backend), changes)
        };
        let timeout = if self.has_own_timeout {
            self.control.timeout
        } else {
            Duration::MAX
        };

        let node = self.timeout(timeout);
        tokio::select! {
            biased;
            result = node.read(inspect) => result,
            error = self.excluded() => Err(error),
        }
    }
}

impl<S: Service> Clone for Handle<S> {
    fn clone(&self) -> Self {
        Self {
            control: self.control.clone(),
            channels: self.channels.clone(),
            leader_term: self.leader_term,
            has_own_timeout: self.has_own_timeout,
        }
    }
}

impl<S: Service> fmt::Debug for Handle<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.control.fmt(f)
    }
}
