//! State machines on disk. They keep their state across restarts, and may be larger than memory.
//!
//! Implement [`Database`] for an engine, and start it with [`DatabaseHandle::start`].
//! `examples/redb.rs` does that for redb.
//!
//! # Other documents
//!
//! [docs/guide/databases.md] in the repository says what a node does with the database, and what
//! operators should know.
//!
//! [docs/guide/databases.md]: #other-documents

use std::fmt;
use std::marker::PhantomData;
use std::panic::resume_unwind;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_node_database::{DatabaseBackend, DatabaseFiles, DatabaseHost, ReadAccess};
use raft_node_disk::WatchedFiles;
use raft_node_machine::CommandValidator;
use raft_node_machine::backup_file::{EncodedState, Summary};
use raft_node_machine::hash::{BuildInfo, hash_type_in_build};
use raft_node_replica::{Exit, Freshness};
use raft_node_runtime::{AnyService, Handle, NodeConfig, NodeControl, NodeError, StartError};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Term;
use crate::common_handle_methods::common_methods;

pub use crate::database_import::{Import, ImportSource, unpack};
pub use raft_log::FileHandle;
pub use raft_node_database::DATABASE_DIR;
pub use raft_node_database::offline_backup::last_applied;
pub use raft_node_database::{Batch, Command, Database, Fault, Image, Record, Scan};

/// The maximum number of concurrent database reads on a node. Further reads wait.
const CONCURRENT_READS_MAX: usize = 16;
/// The pause before a read is tried again.
const READ_RETRY_DELAY: Duration = Duration::from_millis(20);

type Service = AnyService<DatabaseFiles<WatchedFiles>>;

type StartFuture = Pin<Box<dyn Future<Output = Result<Handle<Service>, StartError>> + Send>>;

/// Starts a node with a type-erased database. The function is neither generic nor inlined, so that
/// the node is compiled with this crate, and not again with each application.
#[inline(never)]
fn start_type_erased(
    config: NodeConfig,
    host: Arc<DatabaseHost>,
    validator: CommandValidator,
    build: BuildInfo,
) -> StartFuture {
    let backend = DatabaseBackend::new(host);
    let application = Service::with_backend(backend, validator, build);
    #[cfg(feature = "http")]
    let application = raft_node_runtime::Application {
        http: Some(Box::new(raft_node_http::serve)),
        ..application
    };
    Box::pin(Handle::start(config, application))
}

/// A running node with a database. Clones refer to the same node. It stops when the last one is
/// dropped. Before you start a node on the same directory again, call [`stop`](NodeControl::stop),
/// and wait for [`ended`](NodeControl::ended).
///
/// Every node accepts every request. Commands go to the leader, and reads are served from the
/// database of this node. Requests are retried until they succeed or their [timeout](Self::timeout)
/// expires, after 10 s by default. Retries are safe: a command is applied at most once.
///
/// [`control`](Self::control) provides administration, such as membership changes.
#[must_use = "the node stops as soon as its last handle is dropped"]
pub struct DatabaseHandle<D> {
    handle: Handle<Service>,
    read_permits: Arc<Semaphore>,
    database: PhantomData<fn(&D)>,
}

/// Why a read of a database has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError<E> {
    /// The node could not start the read, so the caller's function has not run.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The caller's read function has returned this error.
    #[error("{0}")]
    Database(E),
}

impl<D: Database> DatabaseHandle<D> {
    /// Starts this node, and waits until the cluster is [ready](Self::ready). If the future is
    /// dropped, the node stops. See [`start_without_waiting`](Self::start_without_waiting) for
    /// `open`.
    ///
    /// A node whose start was cancelled stops in the background, and holds its directory until
    /// then. For a timeout, use [`start_without_waiting`](Self::start_without_waiting) and
    /// [`ready`](Self::ready) instead, so that you can wait for [`ended`](Self::ended).
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(
        config: NodeConfig,
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let node = Self::start_without_waiting(config, open).await?;
        node.ready().await?;
        Ok(node)
    }

    /// Starts a node that replicates a database with the other nodes in `config.cluster`.
    ///
    /// `open` opens the database in a directory, or creates it if that is empty. The node calls it
    /// for `database` in its data directory, for copies that it has received, and for the copy of
    /// each backup, while the database is open. It must not change the content,
    /// apart from creating empty tables.
    ///
    /// This returns when the node runs. [`DatabaseHandle::ready`] waits for the cluster. Must be
    /// called in a tokio runtime with timers.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`]. It rejects a database that belongs to another
    /// cluster, or that no node has created. It also rejects a new build whose replay of the log
    /// has [other outputs](StartError::ChangedOutputs).
    pub async fn start_without_waiting(
        config: NodeConfig,
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Result<Self, StartError> {
        let host = DatabaseHost::new(open);
        let build = BuildInfo {
            id: hash_type_in_build::<D>() ^ u64::from(D::release().version_max),
            // Outputs are bytes, so their shape never changes.
            output_shape: Vec::new(),
        };
        Ok(Self {
            handle: start_type_erased(config, host, Arc::new(D::validate), build).await?,
            read_permits: Arc::new(Semaphore::new(CONCURRENT_READS_MAX)),
            database: PhantomData,
        })
    }

    /// Returns a handle with this timeout for each request, including its retries.
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            handle: self.handle.timeout(timeout),
            ..self.clone()
        }
    }

    /// Returns a handle whose commands reach the log only while this node is the leader in `term`.
    /// They are therefore never applied after a command of a later leader.
    /// [`leadership`](Self::leadership) returns the term.
    ///
    /// If this node is not the leader in `term`, they fail with [`NodeError::NotLeader`]. A request
    /// that is already in the log when the node loses its leadership fails with
    /// [`NodeError::Unknown`].
    pub fn as_leader(&self, term: Term) -> Self {
        Self {
            handle: self.handle.as_leader(term),
            ..self.clone()
        }
    }

    /// Replicates a command and returns its output.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, NodeError> {
        self.propose_for(1, command.into()).await
    }

    /// Like [`propose`](Self::propose), for a command that was introduced in `version`. Waits until
    /// the cluster has switched to that version.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        self.handle.propose_for(version, command).await
    }

    /// Reads the database of this node. The read is linearizable: it sees all commands that were
    /// acknowledged on any node before this call.
    ///
    /// `read` runs on a thread that may block, concurrently with commands and up to 15 other reads.
    /// The timeout covers only the wait before `read` begins. It must not retain any part of the
    /// reader. If its error is [`Fault::Corrupt`], the node replaces the database.
    ///
    /// # Errors
    /// See [`ReadError`].
    ///
    /// # Panics
    /// If `read` panics. The node continues.
    pub async fn read<T, F>(&self, read: F) -> Result<T, ReadError<D::Error>>
    where
        T: Send + 'static,
        F: FnOnce(&D::Reader) -> Result<T, D::Error> + Send + 'static,
    {
        self.read_with(Freshness::LinearizableHere, read).await
    }

    /// Like [`read`](Self::read), but the result may be stale. This contacts no other node and
    /// waits for no command, so it also works without a leader. After a start, it waits until the
    /// node has caught up with a leader. It fails on a removed or outvoted node.
    ///
    /// On a follower, even a command that this handle has just completed may be missing.
    ///
    /// # Errors
    /// See [`ReadError`].
    ///
    /// # Panics
    /// If `read` panics. The node continues.
    pub async fn read_local<T, F>(&self, read: F) -> Result<T, ReadError<D::Error>>
    where
        T: Send + 'static,
        F: FnOnce(&D::Reader) -> Result<T, D::Error> + Send + 'static,
    {
        self.read_with(Freshness::Stale, read).await
    }

    /// Waits until the state of this node meets a condition. `condition` runs like a
    /// [`read`](Self::read), and again whenever the node has applied commands. It may miss a state
    /// that lasts only for a moment. Checks pause for 1 ms for every ten waiters on this node.
    ///
    /// # Errors
    /// [`NodeError::ConditionNotMet`] if the [timeout](Self::timeout) expires. Use
    /// `timeout(Duration::MAX)` to wait forever. Other errors are the same as for
    /// [`read`](Self::read), which needs a quorum.
    ///
    /// # Panics
    /// If `condition` panics. The node continues.
    pub async fn wait_until(
        &self,
        condition: impl Fn(&D::Reader) -> Result<bool, D::Error> + Send + Sync + 'static,
    ) -> Result<(), ReadError<D::Error>> {
        let condition = Arc::new(condition);
        let check = |freshness| {
            let condition = condition.clone();
            async move {
                // Pause before each repeated check, so that the checks leave permits for other
                // reads under a write load.
                if freshness == Freshness::Stale {
                    sleep(READ_RETRY_DELAY).await;
                }
                self.read_with(freshness, move |reader| condition(reader))
                    .await
            }
        };
        self.handle.wait_until(check).await
    }

    /// Saves a backup of the database to a new file. It contains all commands that were
    /// acknowledged before this call. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. No file is created on failure.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        self.handle.backup_as::<EncodedState>(file).await
    }

    common_methods!();

    fn handle(&self) -> &Handle<Service> {
        &self.handle
    }

    async fn read_with<T, F>(&self, freshness: Freshness, read: F) -> Result<T, ReadError<D::Error>>
    where
        T: Send + 'static,
        F: FnOnce(&D::Reader) -> Result<T, D::Error> + Send + 'static,
    {
        let deadline = self.handle.deadline();
        let mut pending_read = Some(read);

        loop {
            let access = wait_for_read_access(&self.handle, freshness, deadline).await?;
            let permit = timeout_at(deadline, self.read_permits.clone().acquire_owned())
                .await
                .map_err(|_| NodeError::NotApplied("too many reads are running".into()))?;

            let read_task = spawn_blocking(move || {
                let read = |reader: &D::Reader| {
                    pending_read.take().expect("a read runs at most once")(reader)
                };
                let result = access.read::<D, T>(read);
                drop(permit);
                (result, pending_read)
            });
            match read_task
                .await
                .map_err(tokio::task::JoinError::try_into_panic)
            {
                Ok((Some(result), _)) => return result.map_err(ReadError::Database),
                Ok((None, read)) => pending_read = read,
                Err(Ok(panic)) => resume_unwind(panic),
                Err(Err(_)) => return Err(NodeError::Stopped(Exit::RuntimeEnded).into()),
            }
            wait_before_retry(deadline).await?;
        }
    }
}

/// Waits until the database is as up to date as `freshness` requires, and returns access for one
/// read.
async fn wait_for_read_access(
    handle: &Handle<Service>,
    freshness: Freshness,
    deadline: Instant,
) -> Result<ReadAccess, NodeError> {
    loop {
        let handle = handle.timeout(deadline.saturating_duration_since(Instant::now()));
        match handle
            .read_with(freshness, DatabaseBackend::read_access)
            .await?
        {
            Some(access) => return Ok(access),
            None => wait_before_retry(deadline).await?,
        }
    }
}

/// Waits before the next attempt, because the database is being replaced.
async fn wait_before_retry(deadline: Instant) -> Result<(), NodeError> {
    if Instant::now() + READ_RETRY_DELAY >= deadline {
        let reason =
            "the database of this node is being replaced; ask another node, or try again later";
        return Err(NodeError::NotApplied(reason.into()));
    }
    sleep(READ_RETRY_DELAY).await;
    Ok(())
}

impl<D> Clone for DatabaseHandle<D> {
    fn clone(&self) -> Self {
        Self {
            handle: self.handle.clone(),
            read_permits: self.read_permits.clone(),
            database: PhantomData,
        }
    }
}

impl<D: Database> AsRef<NodeControl> for DatabaseHandle<D> {
    fn as_ref(&self) -> &NodeControl {
        self.control()
    }
}

impl<D> fmt::Debug for DatabaseHandle<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseHandle")
            .field("local_addr", &self.handle.control().local_addr())
            .finish_non_exhaustive()
    }
}
