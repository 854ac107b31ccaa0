//! `Sqlite`: the handle through which an application reads and writes the replicated database.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, SystemTime};

use raft_node::database::{DatabaseHandle, ReadError};
use raft_node::{
    ClusterView, DivergenceReport, Exit, Leadership, NodeConfig, NodeControl, NodeError, NodeId,
    NodeInfo, StartError, Summary, Term,
};
use rusqlite::types::FromSql;
use rusqlite::{Connection, Row};
use tokio::sync::watch;

use crate::command::{Command, CommandOutput, Operation, decode, encode};
use crate::engine::Engine;
use crate::error_classification::Failure;
use crate::import_export::{Exported, export_cluster};
use crate::params::evaluate_scalar;
use crate::reader::{Reader, RequestLimits, query_rows};
use crate::{
    Error, Executed, Extensions, Params, Statement, member_compatibility, migration, quota, schema,
};

/// The default step limit of a request. This many steps take a few seconds.
const DEFAULT_STEPS_MAX: u32 = 100_000_000;

/// How long `migrate` waits for a divergence check, after it has found mixed SQLite versions.
const DIVERGENCE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between attempts to enable the extensions.
const EXTENSION_ENABLE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A replicated SQLite database, on one of the nodes of its cluster. Clones refer to the same node,
/// which stops when the last one is dropped.
///
/// Every node accepts every request, and retries it until it succeeds or its
/// [timeout](Self::timeout) expires. Retries are safe: a write is applied at most once. If its
/// future is dropped, it may still be applied.
///
/// [`control`](Self::control) provides administration, such as membership changes.
#[derive(Clone, Debug)]
#[must_use = "the node stops as soon as its last handle is dropped"]
pub struct Sqlite {
    node: DatabaseHandle<Engine>,
    extensions: Extensions,
    limits: RequestLimits,
}

/// Starting a node, setting limits, and saving backups.
impl Sqlite {
    /// Starts this node, and waits until the cluster is ready. For a new cluster, that is when all
    /// nodes in [`NodeConfig::cluster`] have been started and have elected a leader. With
    /// [`NodeConfig::joining`], it is when the node was added.
    ///
    /// The node logs with `tracing` what it waits for. If the future is dropped, the node stops.
    ///
    /// A node whose start was cancelled stops in the background, and holds its directory until
    /// then. For a timeout, use [`start_without_waiting`](Self::start_without_waiting) and
    /// [`ready`](Self::ready) instead, so that you can wait for [`ended`](Self::ended).
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start(config: NodeConfig) -> Result<Self, StartError> {
        Self::start_with(config, Extensions::new()).await
    }

    /// Like [`start`](Self::start), with user-defined functions and collations.
    ///
    /// # Errors
    /// Fails like [`start`](Self::start), and also if the cluster has enabled an extension that is
    /// missing here, or if an extension has a built-in name.
    pub async fn start_with(
        config: NodeConfig,
        extensions: Extensions,
    ) -> Result<Self, StartError> {
        let node = Self::start_without_waiting_with(config, extensions).await?;
        node.ready().await?;
        Ok(node)
    }

    /// Starts this node, and returns when it runs, even without a quorum. Then
    /// [`query_local`](Self::query_local) shows what the node knows to be committed, and
    /// [`ready`](Self::ready) waits for the cluster.
    ///
    /// # Errors
    /// The node cannot start, see [`StartError`].
    pub async fn start_without_waiting(config: NodeConfig) -> Result<Self, StartError> {
        Self::start_without_waiting_with(config, Extensions::new()).await
    }

    /// Like [`start_without_waiting`](Self::start_without_waiting), with user-defined functions and
    /// collations. [`ready`](Self::ready) and [`migrate`](Self::migrate) enable new ones for
    /// writes.
    ///
    /// # Errors
    /// As for [`start_with`](Self::start_with).
    pub async fn start_without_waiting_with(
        config: NodeConfig,
        extensions: Extensions,
    ) -> Result<Self, StartError> {
        let release = member_compatibility::node_release(rusqlite::version(), &extensions);
        let validate = member_compatibility::command_validator(rusqlite::version(), &extensions);
        let engine_extensions = extensions.clone();
        let open = move |dir: &Path| Engine::open_with(dir, &engine_extensions);

        let data_dir = config.data_dir.clone();
        let timeout = config.request_timeout;
        let node = DatabaseHandle::start_as(release, validate, config, open).await?;
        let limits = RequestLimits {
            steps_max: DEFAULT_STEPS_MAX,
            timeout,
            quota_bytes: quota::default_quota_bytes(&data_dir),
        };
        Ok(Self {
            node,
            extensions,
            limits,
        })
    }

    /// Returns a handle with this timeout for each request, including its retries. The default is
    /// 10 s. A read that has run for this long fails with [`Error::Limit`]. A write that has begun
    /// is ended only by the [step limit](Self::step_limit).
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self {
            node: self.node.timeout(timeout),
            limits: RequestLimits {
                timeout,
                ..self.limits
            },
            ..self.clone()
        }
    }

    /// Returns a handle whose requests may take this many steps of SQLite's virtual machine. Steps
    /// are counted in thousands, and equally on all nodes. Each row takes several steps. The
    /// default is 100 million. All other writes wait while a write runs.
    ///
    /// In a write, long values cost further steps: in functions such as `LIKE` and `replace`, in
    /// recursive statements, and as parameters that are not just stored.
    pub fn step_limit(&self, steps: u32) -> Self {
        Self {
            limits: RequestLimits {
                steps_max: steps,
                ..self.limits
            },
            ..self.clone()
        }
    }

    /// Returns a handle whose writes may let the tables and indexes grow to this number of bytes.
    /// Beyond it, they fail with [`Error::Limit`] on all nodes. `DELETE`, `DROP` and writes that
    /// need no further space still work.
    ///
    /// The default is a fifth of the file system that has this node's data directory. Set less if
    /// other data shares it, or if another member has a smaller disk. While a write runs, it needs
    /// two further copies of each page that it changes.
    pub fn quota(&self, bytes: u64) -> Self {
        Self {
            limits: RequestLimits {
                quota_bytes: bytes,
                ..self.limits
            },
            ..self.clone()
        }
    }

    /// Returns a handle whose writes reach the log only while this node is the leader in `term`.
    /// They are therefore never applied after a write of a later leader.
    /// [`leadership`](Self::leadership) returns the term.
    ///
    /// If this node is not the leader in `term`, they fail with [`NodeError::NotLeader`]. A request
    /// that is already in the log when the node loses its leadership fails with
    /// [`NodeError::Unknown`].
    pub fn as_leader(&self, term: Term) -> Self {
        Self {
            node: self.node.as_leader(term),
            ..self.clone()
        }
    }

    /// Saves a backup to a new file. It contains all writes that were acknowledged before this
    /// call. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// # Errors
    /// See [`NodeError`]. No file is created on failure.
    pub async fn backup(&self, file: impl AsRef<Path>) -> Result<Summary, Error> {
        Ok(self.node.backup(file).await?)
    }

    /// Saves the database as a new, ordinary SQLite file, without free pages and deleted rows. It
    /// contains all writes that were acknowledged before this call. Its directory needs space for
    /// two copies meanwhile. [`restore`](crate::restore) creates a new cluster from it.
    ///
    /// This needs a quorum. Without one, stop the node and use a [`Source`](crate::Source).
    ///
    /// # Errors
    /// [`Error::Node`] or [`Error::File`]. No file is created on failure.
    pub async fn export(&self, file: impl AsRef<Path>) -> Result<Exported, Error> {
        export_cluster(self, self.extensions.clone(), file.as_ref().to_owned()).await
    }
}

/// Writes, which are replicated through the Raft log.
impl Sqlite {
    /// Runs one statement on all nodes, exactly once.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn execute(&self, sql: &str, params: impl Into<Params>) -> Result<Executed, Error> {
        let mut executed = self.transaction([Statement::new(sql, params)]).await?;
        executed
            .pop()
            .ok_or_else(|| undecodable_output_error("empty".into()))
    }

    /// Runs all of the statements or none, and returns the result of each. No other write comes
    /// between them. [`Statement::expect_rows`] makes the transaction depend on a condition.
    ///
    /// # Errors
    /// The first error of a statement, see [`Error`].
    pub async fn transaction(
        &self,
        statements: impl IntoIterator<Item = Statement>,
    ) -> Result<Vec<Executed>, Error> {
        let statements: Result<_, _> = statements.into_iter().map(Statement::bind).collect();
        self.propose(Operation::Transaction(statements?)).await
    }

    /// Applies the migrations that the database does not have yet, each in a transaction. A
    /// migration is any number of statements, separated by semicolons. Call this at each start, on
    /// all nodes, and only ever append to the list.
    ///
    /// The database may have more migrations than the list, as during a rolling upgrade. Foreign
    /// keys are checked at the end of each migration, and their actions do not run. So a migration
    /// can rebuild a table without deleting the rows that refer to it.
    ///
    /// # Errors
    /// [`Error::EditedMigration`], [`Error::MixedVersions`], or the error of a migration. Earlier
    /// migrations stay applied.
    pub async fn migrate(&self, migrations: &[&str]) -> Result<(), Error> {
        let applied = self.read(schema::applied_migrations).await?;
        let mut migrations = (1..).zip(migrations).peekable();
        for (applied, (number, script)) in applied.iter().zip(&mut migrations) {
            if !migration::is_same_script(applied, script) {
                return Err(Error::EditedMigration { number });
            }
        }

        if let Some(&(number, _)) = migrations.peek() {
            self.check_sqlite_versions(number).await?;
        }
        let mismatched_members = self.enable_extensions().await?;

        for (number, script) in migrations {
            let operation = Operation::Migration {
                number,
                script: script.trim().to_owned(),
                sqlite_version: rusqlite::version().to_owned(),
            };
            match self.propose(operation).await {
                Err(Error::Sql(reason)) if !mismatched_members.is_empty() => {
                    return Err(Error::Sql(format!(
                        "{reason}; new functions and collations are enabled only when all members \
                         have the same, but {}",
                        member_compatibility::describe_releases(&mismatched_members)
                    )));
                }
                result => result?,
            };
        }
        Ok(())
    }

    async fn check_sqlite_versions(&self, number: u32) -> Result<(), Error> {
        let checked =
            member_compatibility::check_same_sqlite_version(number, &self.node.releases().await?);
        if checked.is_err() {
            // With mixed versions, earlier writes may have diverged, so start a divergence check.
            // Its result is ignored, because the members report divergence themselves, even after
            // the timeout.
            let _ = self
                .timeout(DIVERGENCE_CHECK_TIMEOUT)
                .compare_states()
                .await;
        }
        checked
    }

    /// Enables this node's extensions for writes, unless some members have different extensions,
    /// which enabling might stop. Returns those members, with their releases.
    async fn enable_extensions(&self) -> Result<BTreeMap<NodeId, String>, Error> {
        let names = self.extensions.names();
        if names.is_empty() || names.is_subset(&self.read(schema::enabled_extensions).await?) {
            return Ok(BTreeMap::new());
        }

        let mismatched_members = member_compatibility::members_with_other_extensions(
            &self.extensions,
            &self.node.releases().await?,
        );
        if mismatched_members.is_empty() {
            self.propose(Operation::EnableExtensions(names)).await?;
        }
        Ok(mismatched_members)
    }

    async fn propose(&self, operation: Operation) -> Result<Vec<Executed>, Error> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let command = Command {
            operation,
            now_ms: u64::try_from(now.as_millis()).unwrap_or(u64::MAX),
            seed: random_seed().map_err(Error::Conversion)?,
            steps_max: self.limits.steps_max,
            quota_bytes: self.limits.quota_bytes,
        };

        let version = command.operation.cluster_version();
        let output = self
            .node
            .propose_for(version, encode(&command).into())
            .await?;
        let statement_results =
            decode::<CommandOutput>(&output).map_err(undecodable_output_error)??;
        Ok(statement_results.into_iter().map(Executed::new).collect())
    }
}

/// Reads. They run on this node, on separate threads and concurrently with writes.
impl Sqlite {
    /// Runs a query, and converts each row with `map`. The query is linearizable: it sees all
    /// writes that were acknowledged on any node before this call.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn query<T: Send + 'static>(
        &self,
        sql: &str,
        params: impl Into<Params>,
        map: impl FnMut(&Row<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let query = Statement::new(sql, params).bind()?;
        self.read(move |connection| query_rows(connection, &query, usize::MAX, map))
            .await
    }

    /// Like [`query`](Self::query), but returns only the first row.
    ///
    /// # Errors
    /// [`Error::NoRows`] if there is none.
    pub async fn query_one<T: Send + 'static>(
        &self,
        sql: &str,
        params: impl Into<Params>,
        map: impl FnMut(&Row<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let row = self.query_optional(sql, params, map).await?;
        row.ok_or(Error::NoRows)
    }

    /// Like [`query`](Self::query), but returns only the first row, if there is one.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn query_optional<T: Send + 'static>(
        &self,
        sql: &str,
        params: impl Into<Params>,
        map: impl FnMut(&Row<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let query = Statement::new(sql, params).bind()?;
        let rows = self.read(move |connection| query_rows(connection, &query, 1, map));
        Ok(rows.await?.pop())
    }

    /// Like [`query`](Self::query), but the result may be stale. This contacts no other node, so it
    /// also works without a leader.
    ///
    /// On a follower, even a write that this handle has just completed may be missing.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn query_local<T: Send + 'static>(
        &self,
        sql: &str,
        params: impl Into<Params>,
        map: impl FnMut(&Row<'_>) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        let query = Statement::new(sql, params).bind()?;
        self.read_local(move |connection| query_rows(connection, &query, usize::MAX, map))
            .await
    }

    /// Lends a read-only connection, for several queries that see the same state, or for more rows
    /// than fit in memory. It is linearizable like [`query`](Self::query). `read` must not change
    /// the settings of the connection.
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// # Panics
    /// If `read` panics. The node continues.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let limits = self.limits;
        let read = move |reader: &Reader| reader.read(limits, read);
        self.node.read(read).await.map_err(read_error)?
    }

    /// Like [`read`](Self::read), but may lack the newest writes, like
    /// [`query_local`](Self::query_local).
    ///
    /// # Errors
    /// See [`Error`].
    ///
    /// # Panics
    /// If `read` panics. The node continues.
    pub async fn read_local<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let limits = self.limits;
        let read = move |reader: &Reader| reader.read(limits, read);
        self.node.read_local(read).await.map_err(read_error)?
    }

    /// Waits until the state of this node meets a condition. `condition` runs like a
    /// [`read`](Self::read), and again whenever the node has applied writes. It may miss a state
    /// that lasts only for a moment.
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
        condition: impl Fn(&Connection) -> rusqlite::Result<bool> + Send + Sync + 'static,
    ) -> Result<(), Error> {
        let limits = self.limits;
        // Pass a query error through a channel, so that it ends the wait without counting as a
        // database failure.
        let (error_sender, error_receiver) = mpsc::channel();
        let should_stop_waiting = move |reader: &Reader| match reader.read(limits, &condition)? {
            Ok(is_met) => Ok(is_met),
            Err(error) => {
                let _ = error_sender.send(error);
                Ok(true)
            }
        };

        self.node
            .wait_until(should_stop_waiting)
            .await
            .map_err(read_error)?;
        error_receiver.try_recv().map_or(Ok(()), Err)
    }
}

/// Status and control of the node and its cluster.
impl Sqlite {
    /// Controls the node and its cluster: membership changes, leadership transfer, and more.
    #[must_use]
    pub fn control(&self) -> &NodeControl {
        self.node.control()
    }

    /// Waits until the node belongs to a cluster that has a leader, and has applied everything that
    /// was acknowledged before. That may take as long as it takes to start the other nodes. A node
    /// that is not a member waits until it is added.
    ///
    /// Then this enables the [`Extensions`] for writes, unless a running member has different
    /// extensions.
    ///
    /// # Errors
    /// Returns the reason if the node has stopped.
    pub async fn ready(&self) -> Result<(), Exit> {
        loop {
            self.node.ready().await?;
            match self.enable_extensions().await {
                Err(Error::Node(NodeError::Stopped(exit))) => return Err(exit),
                Err(Error::Node(NodeError::NotApplied(_) | NodeError::Unknown(_))) => {
                    tokio::time::sleep(EXTENSION_ENABLE_RETRY_DELAY).await;
                }
                // Ignore any other error, such as a full disk, so that the application can still
                // read.
                _ => return Ok(()),
            }
        }
    }

    /// Waits until this node is the leader, without a timeout. See [`as_leader`](Self::as_leader).
    ///
    /// # Errors
    /// Returns the reason if the node has stopped.
    pub async fn leadership(&self) -> Result<Leadership, Exit> {
        self.node.leadership().await
    }

    /// Tells the node to [stop](NodeControl::stop).
    pub fn stop(&self) {
        self.node.stop();
    }

    /// Waits until the node has [ended](NodeControl::ended), and says why.
    pub async fn ended(&self) -> Exit {
        self.node.ended().await
    }

    /// Reports liveness. If this returns `false`, the node needs a restart.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.node.is_live()
    }

    /// The status of this node.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn status(&self) -> Result<NodeInfo, NodeError> {
        self.node.status().await
    }

    /// Watches the leader, the term, the members and the version.
    #[must_use]
    pub fn watch_cluster(&self) -> watch::Receiver<ClusterView> {
        self.node.watch_cluster()
    }

    /// [Compares](NodeControl::compare_states) the states of all members, to detect replica
    /// divergence.
    ///
    /// # Errors
    /// See [`NodeError`].
    pub async fn compare_states(&self) -> Result<DivergenceReport, NodeError> {
        self.node.compare_states().await
    }
}

impl AsRef<NodeControl> for Sqlite {
    fn as_ref(&self) -> &NodeControl {
        self.control()
    }
}

/// Returns a secure random seed for a command. It comes from SQLite's generator, which is a stream
/// cipher with a key from the operating system.
fn random_seed() -> rusqlite::Result<[u8; 16]> {
    let seed = evaluate_scalar("SELECT randomblob(16)", [])?;
    Ok(FromSql::column_result(seed.as_sql())?)
}

fn undecodable_output_error(reason: String) -> Error {
    NodeError::Unknown(format!("the write was applied, but its output is {reason}")).into()
}

fn read_error(error: ReadError<Failure>) -> Error {
    match error {
        ReadError::Node(error) => Error::Node(error),
        ReadError::Database(failure) => Error::Storage(failure.to_string()),
    }
}
