//! The trait for state machines on disk.

use std::{fmt, io};

use raft_node_protocol::release::Release;

use crate::{Batch, Image};

/// A state machine that keeps its state in files, such as SQLite or redb. After a restart it
/// continues where it was, and it may be larger than the memory.
///
/// All nodes apply the same commands in the same order, and must reach the same content. Their
/// files may differ. The node calls one method at a time, on threads that may wait: a slow command
/// delays only the requests that need its result.
///
/// The database keeps all its files directly in the directory that it was opened with, and closes
/// them when it is dropped. Before that, the node drops its [reader](Self::reader), its
/// [images](Self::image) and its [scans](Self::scan). After a crash or a power cut, the files must
/// open with all transactions up to some point, and at least those before the last
/// [`sync`](Self::sync).
pub trait Database: Send + 'static {
    /// What the program reads from, on several threads and while commands are applied.
    type Reader: Send + Sync + 'static;

    /// A failure of the engine or of its disk. An invalid command is none: report that in the
    /// output, which is the same on every node.
    type Error: fmt::Display + Send + 'static;

    /// Tells the node what to do about an error.
    fn fault(error: &Self::Error) -> Fault;

    /// Applies a batch in one transaction: begin it, call [`Batch::run`], store the
    /// [records](crate::Record) that this returns, and commit. The commit need not be durable,
    /// because the log is.
    ///
    /// # Errors
    /// See [`Fault`]. The transaction must not stay open.
    fn apply(&mut self, batch: Batch<'_>) -> Result<(), Self::Error>;

    /// All stored [records](crate::Record), as keys with their values, in any order. They tell the
    /// node what was applied. A new database has none.
    ///
    /// # Errors
    /// See [`Fault`].
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, Self::Error>;

    /// Makes all committed transactions durable, also those of an earlier process. The node calls
    /// this before it compacts the log.
    ///
    /// # Errors
    /// See [`Fault`]. A sync that the disk has refused is never [`Fault::Full`], because the data
    /// may be lost even if a later one succeeds.
    fn sync(&mut self) -> Result<(), Self::Error>;

    /// Returns files from which this engine can open the present state. The node asks for them only
    /// when a member or a backup needs them. Several images may exist at a time.
    ///
    /// # Errors
    /// See [`Fault`]. Only [`Fault::Damaged`] has consequences for this node.
    fn image(&mut self) -> Result<Image, Self::Error>;

    /// Begins to read the present content, for another thread to continue.
    ///
    /// # Errors
    /// As for [`image`](Self::image).
    fn scan(&mut self) -> Result<Scan<Self::Error>, Self::Error>;

    /// Returns the reader. Each read through it must see all transactions that were committed
    /// before the read began, and no part of an open one. Called once.
    ///
    /// # Errors
    /// See [`Fault`].
    fn reader(&mut self) -> Result<Self::Reader, Self::Error>;

    /// Checks a command before the leader writes it to the log. It must not wait. The default
    /// accepts everything.
    ///
    /// # Errors
    /// What is wrong with the command, in words.
    fn validate(command: &[u8]) -> Result<(), String> {
        let _ = command;
        Ok(())
    }

    /// The part of an output that members compare. Leave out what may differ although the content
    /// is equal, such as the wording of an engine's error. The default is the whole output.
    #[must_use]
    fn compared_part(output: &[u8]) -> &[u8] {
        output
    }

    /// The name of the program, and the newest [version](crate::Command::version) of commands that
    /// it supports. The leader raises the version in force when all members support a later one.
    /// The default is version 1.
    #[must_use]
    fn release() -> Release {
        Release::default()
    }
}

/// What an error of a [`Database`] means for its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The disk is full. The node waits, and calls the same database again. A leader transfers
    /// leadership. If the engine cannot go on after a full disk, report [`Other`](Self::Other).
    Full,
    /// The files are damaged. The node replaces them by those of another member. Until one has
    /// intact files, it may go on reading. It may also go on applying commands, unless `apply` or
    /// `sync` has reported the damage.
    Damaged,
    /// Anything else. The node stops, and its next start continues from what the files have.
    Other,
}

impl Fault {
    /// [`Full`](Self::Full) for a full disk or quota, and otherwise [`Other`](Self::Other).
    #[must_use]
    pub fn of_io(error: &io::Error) -> Self {
        if raft_node_disk::is_full(error) {
            Self::Full
        } else {
            Self::Other
        }
    }
}

type WriteContent<E> = dyn FnOnce(&mut dyn io::Write) -> Result<(), E> + Send;

/// Reads the whole content that a [`Database`] had at one moment, such as in a read transaction.
///
/// This is how a node finds damage, and how the members compare their content. A node scans its
/// database at each check of its files, and each image before it uses it or saves it as a backup.
/// So a scan should verify whatever the engine can verify.
pub struct Scan<E>(Box<WriteContent<E>>);

impl<E> Scan<E> {
    /// Creates it from a function that writes the content, without the records of the node. Equal
    /// content must give equal bytes, and different content different ones. The bytes are only
    /// hashed. The writer fails if the node no longer needs them, also in `flush`.
    pub fn new(write: impl FnOnce(&mut dyn io::Write) -> Result<(), E> + Send + 'static) -> Self {
        Self(Box::new(write))
    }

    /// Writes the content.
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
