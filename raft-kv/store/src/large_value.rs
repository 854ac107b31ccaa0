//! Large values, which a node may *evict*: remove from memory, and read from a file when needed.
//!
//! Which values are evicted is not part of the replicated state, and changes no result. Code that
//! reads values takes a [`Fetch`], so its caller decides whether to wait for the disk.

use std::ops::Deref;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use bytes::Bytes;
use raft_node_machine::hash::ItemHash;

use crate::item::Item;

/// Values of at least this length, in bytes, are large. Evicting shorter ones would save little.
pub const LARGE_VALUE_BYTES: usize = 512;

/// A file with values.
pub trait ValueFile: Send + Sync {
    /// Reads a value. Waits for the disk.
    ///
    /// # Errors
    /// The file is damaged, or the disk has failed.
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes>;

    /// Returns the error for a value that is not that of its key.
    fn reject_value(&self, why: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, why)
    }
}

/// The place of a value on disk. It keeps the file open, even if that is removed.
#[derive(Clone)]
pub struct ValueAddress {
    /// The file.
    pub file: Arc<dyn ValueFile>,
    /// The offset, as the file defines it.
    pub offset: u64,
}

impl fmt::Debug for ValueAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ValueAddress({})", self.offset)
    }
}

/// What an item knows about a large value without reading it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ValueDigest {
    /// The length in bytes.
    pub length: usize,
    /// The unfinished hash of the key and the value.
    pub hash: u64,
}

/// Where a large value is at one moment.
#[derive(Clone, Copy, Debug)]
pub struct ValueLocation {
    /// False if it is evicted.
    pub is_in_memory: bool,
    /// The address in memory of its [`ValueFile`], or 0.
    pub(crate) file: usize,
}

impl ValueLocation {
    /// Whether the value is in no file yet.
    pub fn is_unsaved(&self) -> bool {
        self.file == 0
    }

    /// Whether the value would be read from this file.
    pub fn is_in(&self, file: &dyn ValueFile) -> bool {
        self.file == std::ptr::from_ref(file).addr()
    }
}

/// A large value. All copies of the store and the history share it, so evicting it frees its
/// memory everywhere.
pub(crate) struct LargeValue {
    pub(crate) length: usize,
    /// The hash of the key and the value, to continue with the other fields.
    pub(crate) hash: ItemHash,
    copies: Mutex<Copies>,
    /// Whether its file is damaged, and no other node has supplied a copy.
    pub(crate) is_lost: AtomicBool,
}

/// Where a value is. At least one of the two is set.
pub(crate) struct Copies {
    pub(crate) memory: Option<Bytes>,
    pub(crate) disk: Option<ValueAddress>,
}

impl LargeValue {
    pub(crate) fn new(length: usize, hash: ItemHash, copies: Copies) -> Arc<Self> {
        let copies = Mutex::new(copies);
        Arc::new(Self {
            length,
            hash,
            copies,
            is_lost: AtomicBool::new(false),
        })
    }

    /// Never poisoned, because no code panics while it holds the lock.
    pub(crate) fn copies(&self) -> MutexGuard<'_, Copies> {
        self.copies.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A value whose file is damaged, and of which no other node has supplied a copy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the value of \"{}\" is corrupt, and no node that answers has a copy; start all nodes, or put or delete the key without reading its value",
    key.escape_ascii()
)]
pub struct LostValue {
    /// Its key.
    pub key: Bytes,
}

/// The bytes of a value.
#[derive(Debug)]
pub enum ValueRef<'a> {
    /// A part of its item.
    Small(&'a [u8]),
    /// They stay in memory, even if the value is evicted meanwhile.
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

/// Returns the value of an item whose value is evicted.
pub type Fetch<'a> = &'a mut dyn FnMut(&Item) -> Bytes;

/// Runs a read without waiting for the disk. Evicted values are empty in its result. Returns their
/// items too, in the order in which the read needed them.
pub fn without_evicted<T>(read: impl FnOnce(Fetch<'_>) -> T) -> (T, Vec<Item>) {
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
pub fn with_evicted<T>(bytes_max: usize, read: impl FnOnce(Fetch<'_>) -> T) -> io::Result<T> {
    let mut bytes = 0_usize;
    let mut failure = None;
    let result = read(&mut |item| {
        bytes = bytes.saturating_add(item.value_len());
        let value = match failure.take() {
            Some(earlier) => Err(earlier),
            None if bytes > bytes_max => Err(io::ErrorKind::OutOfMemory.into()),
            None => item.read_evicted(),
        };
        value
            .map_err(|error| failure = Some(error))
            .unwrap_or_default()
    });

    failure.map_or(Ok(result), Err)
}

/// The [`Fetch`] for commands. A node [loads](crate::Store::evicted_for) their values before, so
/// this is only called if another thread has just evicted one.
///
/// # Panics
/// If the value cannot be read. Any result of the command would differ from that of other nodes.
pub(crate) fn fetch_or_panic(item: &Item) -> Bytes {
    let value = item.read_evicted();
    value.unwrap_or_else(|error| panic!("cannot read a value: {error}"))
}
