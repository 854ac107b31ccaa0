//! State machines on disk. They continue after a restart, and may be larger than the memory.
//!
//! Implement [`Database`] for an engine, and start it with [`Node::start_database`].
//! `examples/redb.rs` does that for redb. For SQLite, the crate `raft-sqlite` has done it.
//!
//! `docs/databases.md` says what a node does with the database, and what operators should know.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::panic::resume_unwind;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_node_database::{DatabaseBackend, DatabaseFiles, Host, ReadAccess};
use raft_node_disk::WatchedFiles;
use raft_node_machine::Validator;
use raft_node_machine::backup_file::{EncodedState, Summary};
use raft_node_replica::Exit;
use raft_node_runtime::{AnyService, Handle, NodeConfig, NodeControl, NodeError, StartError};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Node;

pub use raft_log::FileHandle;
pub use raft_node_database::{Batch, Command, Database, Fault, Image, Record, Scan};

/// The most reads of a node that run at a time. Further ones wait.
const READS_MAX: usize = 16;
/// The pause before a read is tried again.
const PAUSE: Duration = Duration::from_millis(20);

type Service = AnyService<DatabaseFiles<WatchedFiles>>;

impl Node {
    /// Starts a node that replicates a database with the other nodes in `config.cluster`.
    ///
    /// `open` opens the database in a directory, or creates it if that is empty. The node calls it
    /// for `database` in its data directory, and for copies that it has received. It must not change
    /// the content, apart from creating empty tables.
    ///
    /// This returns when the node runs. [`DatabaseHandle::ready`] waits for the cluster. Must be
    /// called in a tokio runtime with its time and I/O drivers enabled.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`]. It refuses a database that belongs to another
    /// cluster, or that no node has created.
    pub async fn start_database<D: Database>(
        config: NodeConfig,
        open: impl Fn(&Path) -> Result<D, D::Error> + Send + Sync + 'static,
    ) -> Result<DatabaseHandle<D>, StartError> {
        Ok(DatabaseHandle {
            handle: start_any(config, Host::new(open), D::validate).await?,
            reads: Arc::new(Semaphore::new(READS_MAX)),
            database: PhantomData,
        })
    }
}

type Starting = Pin<Box<dyn Future<Output = Result<Handle<Service>, StartError>> + Send>>;

/// Neither generic nor inlined, so that the node is compiled with this crate, and not again with
/// each program.
#[inline(never)]
fn start_any(config: NodeConfig, host: Arc<Host>, validator: Validator) -> Starting {
    let backend = DatabaseBackend::new(host);
    let application = Service::with_backend(backend, validator);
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
/// Every node accepts every request. Commands go to the leader, and reads are answered from the
/// database of this node. All of them are repeated until they succeed or their
/// [time](Self::timeout) is over, 10 s by default. That is safe: a command is applied at most once.
///
/// It has all methods of [`NodeControl`] too, for the members and for the end of the node.
pub struct DatabaseHandle<D> {
    handle: Handle<Service>,
    reads: Arc<Semaphore>,
    database: PhantomData<fn(&D)>,
}

/// Why a read of a database has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError<E> {
    /// The node has not begun the read.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// The error that the read has returned.
    #[error("{0}")]
    Database(E),
}

/// Which commands a read has to see.
#[derive(Clone, Copy)]
enum Consistency {
    Linearizable,
    Local,
}

impl<D: Database> DatabaseHandle<D> {
    /// Returns a handle whose requests may take this long, all attempts together.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            handle: self.handle.timeout(timeout),
            ..self.clone()
        }
    }

    /// Waits until the node belongs to a cluster that has a leader, and its database has everything
    /// that was acknowledged before. That may take as long as it takes to start the other nodes.
    ///
    /// # Errors
    /// Why the node has stopped.
    pub async fn ready(&self) -> Result<(), Exit> {
        self.handle.ready().await
    }

    /// Replicates a command and returns its output.
    ///
    /// # Errors
    /// See [`NodeError`]. If the future is dropped, the command may still be applied.
    pub async fn propose(&self, command: impl Into<Bytes>) -> Result<Bytes, NodeError> {
        self.propose_for(1, command.into()).await
    }

    /// Like [`propose`](Self::propose), for a command that the database knows since this version.
    /// Waits until the version is in force.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn propose_for(&self, version: u16, command: Bytes) -> Result<Bytes, NodeError> {
        self.handle.propose_for(version, command).await
    }

    /// Reads the database of this node. The read is linearizable: it sees all commands that were
    /// acknowledged on any node before this call.
    ///
    /// `read` runs on a thread that may wait, beside the commands and up to 15 other reads. The time
    /// limit ends when it begins. It must not keep anything of the reader. If its error is
    /// [`Fault::Damaged`], the node replaces the database.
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
        self.read_with(Consistency::Linearizable, read).await
    }

    /// Like [`read`](Self::read), but may lack the newest commands. This asks no other node and
    /// waits for no command, so it also works without a leader. After a start, it waits until the
    /// node has caught up with the leader if there is one. It fails on a removed node.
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
        self.read_with(Consistency::Local, read).await
    }

    /// Saves a backup of the database to a new file. It contains all commands that were
    /// acknowledged before this call. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. Then there is no file.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, NodeError> {
        self.handle.backup_as::<EncodedState>(file).await
    }

    async fn read_with<T, F>(
        &self,
        consistency: Consistency,
        read: F,
    ) -> Result<T, ReadError<D::Error>>
    where
        T: Send + 'static,
        F: FnOnce(&D::Reader) -> Result<T, D::Error> + Send + 'static,
    {
        let deadline = Instant::now() + self.handle.time_limit();
        let mut unused = Some(read);

        loop {
            let access = access(&self.handle, consistency, deadline).await?;
            let turn = timeout_at(deadline, self.reads.clone().acquire_owned()).await;
            let turn =
                turn.map_err(|_| NodeError::NotApplied("too many reads are running".into()))?;

            let ran = spawn_blocking(move || {
                let read = |reader: &D::Reader| unused.take().expect("it has not run")(reader);
                let result = access.read::<D, T>(read);
                drop(turn);
                (result, unused)
            });
            match ran.await.map_err(tokio::task::JoinError::try_into_panic) {
                Ok((Some(result), _)) => return result.map_err(ReadError::Database),
                Ok((None, read)) => unused = read,
                Err(Ok(panic)) => resume_unwind(panic),
                Err(Err(_)) => return Err(NodeError::Stopped(Exit::RuntimeEnded).into()),
            }
            pause(deadline).await?;
        }
    }
}

/// Waits until the database has what a read has to see.
async fn access(
    handle: &Handle<Service>,
    consistency: Consistency,
    deadline: Instant,
) -> Result<ReadAccess, NodeError> {
    loop {
        let handle = handle.timeout(deadline.saturating_duration_since(Instant::now()));
        let access = match consistency {
            Consistency::Linearizable => handle.read(DatabaseBackend::read_access).await?,
            Consistency::Local => handle.read_local(DatabaseBackend::read_access).await?,
        };

        match access {
            Some(access) => return Ok(access),
            None => pause(deadline).await?,
        }
    }
}

/// Waits before the next attempt, because the database is being replaced.
async fn pause(deadline: Instant) -> Result<(), NodeError> {
    if Instant::now() + PAUSE >= deadline {
        let why =
            "the database of this node is being replaced; ask another node, or try again later";
        return Err(NodeError::NotApplied(why.into()));
    }
    sleep(PAUSE).await;
    Ok(())
}

impl<D> Clone for DatabaseHandle<D> {
    fn clone(&self) -> Self {
        Self {
            handle: self.handle.clone(),
            reads: self.reads.clone(),
            database: PhantomData,
        }
    }
}

impl<D> Deref for DatabaseHandle<D> {
    type Target = NodeControl;

    fn deref(&self) -> &NodeControl {
        &self.handle
    }
}

impl<D> fmt::Debug for DatabaseHandle<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseHandle")
            .field("local_addr", &self.local_addr())
            .finish_non_exhaustive()
    }
}
