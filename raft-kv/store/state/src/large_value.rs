//! Large values, which a node may *evict*: remove from memory, and read from a file when needed.
//!
//! Which values are evicted is not part of the replicated state, and changes no result. Code that
//! reads values takes a [`FetchValue`], so its caller decides whether to wait for the disk.

use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use raft_node_machine::hash::ItemHash;

use crate::item::Item;

/// Values of at least this length, in bytes, are large. Evicting shorter ones would save little.
pub const LARGE_VALUE_BYTES: usize = 512;

/// A file from which evicted values can be read.
pub trait ValueFile: Send + Sync {
    /// Reads the value at `offset` from the disk, and blocks meanwhile.
    ///
    /// # Errors
    /// The file is corrupt, or the disk has failed.
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    /// Returns the error for a value that was read, but does not belong to its item.
    fn mismatch_error(&self, reason: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, reason)
    }
}

/// The position of a value on disk. It keeps the file open, even if the file is deleted.
#[derive(Clone)]
pub struct ValueAddress {
    /// The file that contains the value.
    pub file: Arc<dyn ValueFile>,
    /// The offset of the value, in the form that the file's `read_value` takes.
    pub offset: u64,
}

impl fmt::Debug for ValueAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ValueAddress({})", self.offset)
    }
}

/// The length and hash of a large value, which stay in memory when the value is evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueDigest {
    /// The length of the value, in bytes.
    pub length: usize,
    /// The unfinished hash of the key and the value.
    pub hash: u64,
}

/// Whether a large value is in memory, and which file has it, at one moment.
#[derive(Clone, Copy, Debug)]
pub struct ValueLocation {
    /// Whether the value is in memory. False if it is evicted.
    pub is_in_memory: bool,
    /// The memory address of the value's [`ValueFile`], which identifies the file. 0 if the value
    /// is in no file.
    pub(crate) file: usize,
}

impl ValueLocation {
    /// Whether the value is in no file yet.
    pub fn is_unsaved(&self) -> bool {
        self.file == 0
    }

    /// Whether the value would be read from this file.
    pub fn is_in_file(&self, file: &dyn ValueFile) -> bool {
        self.file == std::ptr::from_ref(file).addr()
    }
}

/// A large value. All copies of the store and the history share it, so evicting it frees its
/// memory everywhere.
pub(crate) struct LargeValue {
    pub(crate) length: usize,
    /// The unfinished hash of the key and the value. The item's hash continues it with the
    /// metadata.
    pub(crate) hash: ItemHash,
    copies: Mutex<ValueCopies>,
    /// Whether the value's file is corrupt, and no other node has supplied a copy.
    pub(crate) is_lost: AtomicBool,
}

/// The copies of a large value in memory and on disk. At least one of the two exists.
pub(crate) struct ValueCopies {
    pub(crate) memory: Option<Bytes>,
    pub(crate) disk: Option<ValueAddress>,
}

impl LargeValue {
    pub(crate) fn new(length: usize, hash: ItemHash, copies: ValueCopies) -> Arc<Self> {
        let copies = Mutex::new(copies);
        Arc::new(Self {
            length,
            hash,
            copies,
            is_lost: AtomicBool::new(false),
        })
    }

    /// Locks the copies of the value. The lock is never poisoned, because no code panics while it
    /// holds the lock.
    pub(crate) fn copies(&self) -> MutexGuard<'_, ValueCopies> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The error for a value whose file is corrupt, and of which no other node has supplied a copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the value of \"{}\" is corrupt, and no node that answers has a copy; start all nodes, or put or delete the key without reading its value",
    key.escape_ascii()
)]
pub struct LostValue {
    /// The key whose value is lost.
    pub key: Bytes,
}

/// The bytes of a value, either borrowed from its item or shared.
#[derive(Debug)]
pub enum ValueRef<'a> {
    /// A small value, borrowed from its item's allocation.
    Small(&'a [u8]),
    /// A large value. These bytes stay in memory, even if the value is evicted meanwhile.
    Large(Bytes),
}

impl Deref for ValueRef<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Small(bytes) => bytes,
            Self::Large(bytes) => bytes,
        }
    }
}

/// A callback that supplies the evicted value of an item.
pub type FetchValue<'a> = &'a mut dyn FnMut(&Item) -> Bytes;

/// Runs a read without waiting for the disk. Evicted values are empty in its result. Returns their
/// items too, in the order in which the read needed them.
pub fn read_skipping_evicted<T>(read: impl FnOnce(FetchValue<'_>) -> T) -> (T, Vec<Item>) {
    let mut evicted = Vec::new();
    let result = read(&mut |item| {
        evicted.push(item.clone());
        Bytes::new()
    });
    (result, evicted)
}

/// Runs a read, and waits for the disk whenever it needs an evicted value.
///
/// # Errors
/// A value cannot be read. [`io::ErrorKind::OutOfMemory`] if the values exceed `bytes_max`.
pub fn read_loading_evicted<T>(
    bytes_max: usize,
    read: impl FnOnce(FetchValue<'_>) -> T,
) -> io::Result<T> {
    let mut bytes = 0_usize;
    let mut failure = None;
    let result = read(&mut |item| {
        bytes = bytes.saturating_add(item.value_len());
        let value = match failure.take() {
            Some(earlier) => Err(earlier),
            None if bytes > bytes_max => Err(io::ErrorKind::OutOfMemory.into()),
            None => item.read_evicted_value(),
        };
        value
            .map_err(|error| failure = Some(error))
            .unwrap_or_default()
    });

    failure.map_or(Ok(result), Err)
}

/// Reads an evicted value from the disk while a command is applied. A node
/// [loads](crate::Store::evicted_items_read_by) a command's values beforehand, so this is only
/// called if another thread has just evicted one.
///
/// # Panics
/// If the value cannot be read, because any result of the command would make this replica diverge.
pub(crate) fn read_evicted_or_panic(item: &Item) -> Bytes {
    let value = item.read_evicted_value();
    value.unwrap_or_else(|error| panic!("cannot read a value: {error}"))
}
