//! Hashes a whole state machine on another thread.
//!
//! The thread restores a snapshot several times, and hashes each copy. If these hashes differ, the
//! state has no stable order, and a difference between members would mean nothing.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::{fmt, io};

use raft_core::{Index, LogId};

use super::Checksum;
use crate::{StateMachine, StateSnapshot};

/// The copies of a small state have about this size together. A set of two elements needs many
/// copies to show that its order is random.
const COPIES_BYTES: usize = 256 << 10;
const COPIES_MIN: usize = 2;
const COPIES_MAX: usize = 24;

/// A larger state is not copied if the bytes of its snapshot are all that counts.
const COPIED_BYTES_MAX: usize = 16 << 20;

/// The result of reading a whole state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scanned {
    /// None if equal states have different hashes.
    pub hash: Option<u64>,
    /// The size of the state.
    pub bytes: u64,
}

/// The state at one moment, to be hashed by another thread.
pub struct StateScan<M> {
    at: LogId,
    snapshot: StateSnapshot,
    empty: M,
}

impl<M: StateMachine> StateScan<M> {
    /// Takes the state of a machine whose last entry is `at`.
    pub fn new(machine: &M, at: LogId) -> Self {
        // A panic here would end all members at the same entry, so it is left to the thread.
        let snapshot = catch_unwind(AssertUnwindSafe(|| machine.snapshot()));
        Self {
            at,
            snapshot: snapshot.unwrap_or_else(|panic| StateSnapshot::new(|_| resume_unwind(panic))),
            empty: machine.empty(),
        }
    }

    /// The last entry of the state.
    pub fn index(&self) -> Index {
        self.at.index
    }

    /// Hashes the state.
    ///
    /// # Errors
    /// The state machine has failed, or `is_cancelled` has returned true.
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<Scanned> {
        let mut written = Written {
            checksum: Checksum::default(),
            kept: Some(Vec::new()),
            keeps_all: self.empty.content_hash().is_some(),
            is_cancelled,
        };
        self.snapshot.write_to(&mut written)?;

        let of_bytes = written.checksum.finish();
        let hash = match written.kept {
            Some(snapshot) if written.keeps_all => hash_of_copies(&self.empty, self.at, &snapshot)?,
            // The copies would hide what a faulty `restore` loses.
            Some(snapshot) => hash_of_copies(&self.empty, self.at, &snapshot)?.and(Some(of_bytes)),
            None => Some(of_bytes),
        };
        Ok(Scanned {
            hash,
            bytes: written.checksum.bytes,
        })
    }
}

impl<M> fmt::Debug for StateScan<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateScan({})", self.at)
    }
}

/// None if the copies have different hashes.
fn hash_of_copies(
    empty: &impl StateMachine,
    at: LogId,
    snapshot: &[u8],
) -> io::Result<Option<u64>> {
    let hash_of_copy = || {
        let mut copy = empty.empty();
        copy.restore(at, &mut &*snapshot)?;
        match copy.content_hash() {
            Some(hash) => Ok(hash),
            None => hash_of_snapshot(copy.snapshot()),
        }
    };

    let hash = hash_of_copy()?;
    let copies = COPIES_BYTES / snapshot.len().max(1);
    for _ in 1..copies.clamp(COPIES_MIN, COPIES_MAX) {
        if hash_of_copy()? != hash {
            return Ok(None);
        }
    }
    Ok(Some(hash))
}

/// Hashes the bytes of a snapshot.
///
/// # Errors
/// An error of the state machine.
pub fn hash_of_snapshot(snapshot: StateSnapshot) -> io::Result<u64> {
    let mut written = Written {
        checksum: Checksum::default(),
        kept: None,
        keeps_all: false,
        is_cancelled: &|| false,
    };
    snapshot.write_to(&mut written)?;
    Ok(written.checksum.finish())
}

/// Receives a snapshot.
struct Written<'a> {
    checksum: Checksum,
    /// None if there are too many bytes.
    kept: Option<Vec<u8>>,
    keeps_all: bool,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl io::Write for Written<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the node is stopping"));
        }

        self.checksum.add(bytes);
        match &mut self.kept {
            Some(kept) if self.keeps_all || kept.len() + bytes.len() <= COPIED_BYTES_MAX => {
                kept.extend_from_slice(bytes);
            }
            _ => self.kept = None,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
