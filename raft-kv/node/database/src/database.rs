//! The trait for state machines on disk.

use std::{fmt, io};

use raft_node_protocol::release::Release;

use crate::{Batch, Image};

/// An on-disk state machine, built on a storage engine such as redb. After a restart it resumes
/// from the last applied entry in its files, and its state may be larger than memory.
///
/// All nodes apply the same commands in the same order, and must reach the same logical content,
/// although their files may differ. The node calls one method at a time, on threads that may block,
/// so a slow command delays only the requests that need its result.
///
/// The database must keep all its files directly in the directory that it was opened with, and
/// close them when it is dropped. The node drops the [reader](Self::reader), [images](Self::image)
/// and [scans](Self::scan) first. After a crash or power loss, the database must recover a prefix
/// of its transactions that includes every transaction before the last [`sync`](Self::sync).
pub trait Database: Send + 'static {
    /// The handle through which your application reads the database. It is used on several threads,
    /// concurrently with [`apply`](Self::apply).
    type Reader: Send + Sync + 'static;

    /// A failure of the storage engine or its disk. Do not use it for an invalid command: report an
    /// invalid command in the output, which is the same on every node.
    type Error: fmt::Display + Send + 'static;

    /// Classifies an error, which determines how the node reacts to it.
    fn fault(error: &Self::Error) -> Fault;

    /// Applies a batch in one transaction: begin the transaction, call [`Batch::run`], store the
    /// [records](crate::Record) that it returns, and commit. The commit need not be durable,
    /// because the node can replay the Raft log after a crash.
    ///
    /// # Errors
    /// See [`Fault`]. The transaction must not stay open.
    fn apply(&mut self, batch: Batch<'_>) -> Result<(), Self::Error>;

    /// Returns all stored metadata [records](crate::Record) as key-value pairs, in any order. The
    /// node reads the last applied entry from them. A new database has no records.
    ///
    /// # Errors
    /// See [`Fault`].
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Self::Error>;

    /// Makes all committed transactions durable (fsync), including transactions from before a
    /// restart. The node calls this before it compacts the log.
    ///
    /// # Errors
    /// See [`Fault`]. Never classify a failed fsync as [`Fault::Full`], which the node retries: the
    /// data may be lost even if a later fsync succeeds.
    fn sync(&mut self) -> Result<(), Self::Error>;

    /// Returns a snapshot of the database, as files that the same storage engine can open. The node
    /// requests an image only for another member or for a backup. Several images may exist at a
    /// time.
    ///
    /// # Errors
    /// See [`Fault`]. Only [`Fault::Corrupt`] has consequences for this node. So if this method
    /// syncs and that fails, every later [`apply`](Self::apply) and [`sync`](Self::sync) must fail.
    fn image(&mut self) -> Result<Image, Self::Error>;

    /// Begins a [`Scan`] of the current content, which a background thread completes. The node uses
    /// scans to detect corruption and replica divergence.
    ///
    /// # Errors
    /// See [`Fault`]. Only [`Fault::Corrupt`] has consequences for this node.
    fn scan(&mut self) -> Result<Scan<Self::Error>, Self::Error>;

    /// Returns the handle for reads. Each read must see all transactions that were committed before
    /// the read began, and no uncommitted changes. The node calls this once.
    ///
    /// # Errors
    /// See [`Fault`].
    fn reader(&mut self) -> Result<Self::Reader, Self::Error>;

    /// Checks a command before the leader writes it to the log. It must not block. The default
    /// accepts everything.
    ///
    /// # Errors
    /// Return a message that says why the command is invalid.
    fn validate(command: &[u8]) -> Result<(), String> {
        let _ = command;
        Ok(())
    }

    /// Returns the name of the application, and the newest [version](crate::Command::version) of
    /// commands that it supports. The leader upgrades the cluster version when all members support
    /// a later version. The default is version 1.
    #[must_use]
    fn release() -> Release {
        Release::default()
    }
}

/// The class of a [`Database`] error, which determines how the node reacts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk is full. The node waits, and retries without reopening the database. A leader
    /// transfers leadership. If the storage engine cannot continue after a full disk, report
    /// [`Other`](Self::Other).
    Full,
    /// The database files are corrupt. The node replaces them with another member's files. Until a
    /// member can supply intact files, the node may keep serving reads. It may also keep applying
    /// commands, unless `apply` or `sync` reported the corruption.
    Corrupt,
    /// Any failure other than a full disk or corruption. The node stops. After a restart, it
    /// resumes from the state in the database files.
    Other,
}

impl Fault {
    /// Classifies an I/O error: [`Full`](Self::Full) for a full disk or an exceeded quota, and
    /// otherwise [`Other`](Self::Other).
    #[must_use]
    pub fn of_io(error: &io::Error) -> Self {
        if raft_node_disk::is_disk_full(error) {
            Self::Full
        } else {
            Self::Other
        }
    }
}

type WriteContent<E> = dyn FnOnce(&mut dyn io::Write) -> Result<(), E> + Send;

/// Reads the whole content that a [`Database`] had at one moment, such as in a read transaction.
///
/// Scans detect corruption and replica divergence. A node scans its database whenever it scrubs its
/// files, and scans each [`Image`] before using it or saving it as a backup. So a scan should
/// verify whatever the storage engine can verify.
pub struct Scan<E>(Box<WriteContent<E>>);

impl<E> Scan<E> {
    /// Creates a scan from a function that writes the database's content, without the node's
    /// metadata [records](crate::Record). Two databases must write the same bytes if and only if
    /// their content is equal. The bytes are only hashed. If the node cancels the scan, the writer
    /// returns an error from `write` and `flush`.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> Result<(), E> + Send + 'static) -> Self {
        Self(Box::new(write))
    }

    /// Runs the scan, which writes the database's content to `out`.
    ///
    /// # Errors
    /// An error of the database, or of the writer.
    pub fn write_to(self, out: &mut dyn io::Write) -> Result<(), E> {
        (self.0)(out)
    }
}

impl<E> fmt::Debug for Scan<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").finish_non_exhaustive()
    }
}
