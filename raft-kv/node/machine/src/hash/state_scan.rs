//! Hashes a whole state machine on another thread.
//!
//! The thread restores a snapshot several times, and hashes each copy. If these hashes differ, the
//! state has no stable order, and a difference between members would mean nothing.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::{fmt, io};

use raft_core::{Index, LogId};

use super::Checksum;
use crate::{StateMachine, StateSnapshot, read_while_writing};

/// The byte budget for the copies that are restored to test whether a state's hash is stable. A
/// small state gets many copies, because a set of two elements often has the same order by chance.
const RESTORED_COPIES_TOTAL_BYTES: usize = 256 << 10;
const RESTORED_COPIES_MIN: usize = 2;
const RESTORED_COPIES_MAX: usize = 24;

/// The largest snapshot that is buffered to restore further copies, unless the state machine has a
/// `content_hash`.
const BUFFERED_SNAPSHOT_BYTES_MAX: usize = 16 << 20;

/// The hash and the size of a whole state, as a [`StateScan`] has computed them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StateScanResult {
    /// The hash of the state. `None` if copies of the same state have different hashes.
    pub hash: Option<u64>,
    /// The size of the state's snapshot.
    pub bytes: u64,
}

/// A snapshot of the state machine, which a background thread hashes for the divergence check.
pub struct StateScan<M> {
    at: LogId,
    snapshot: StateSnapshot,
    empty: M,
}

impl<M: StateMachine> StateScan<M> {
    /// Captures the state of a state machine whose last applied entry is `at`.
    pub fn new(machine: &M, at: LogId) -> Self {
        // A panic in `snapshot` would stop all members at the same entry, so defer it to the
        // hashing thread.
        let snapshot = catch_unwind(AssertUnwindSafe(|| machine.snapshot()));
        Self {
            at,
            snapshot: snapshot.unwrap_or_else(|panic| StateSnapshot::new(|_| resume_unwind(panic))),
            empty: machine.empty(),
        }
    }

    /// The index of the last entry that the captured state has applied.
    pub fn index(&self) -> Index {
        self.at.index
    }

    /// Hashes the state.
    ///
    /// # Errors
    /// The state machine has failed, or `is_cancelled` has returned true.
    pub fn run(self, is_cancelled: &dyn Fn() -> bool) -> io::Result<StateScanResult> {
        let mut sink = SnapshotSink {
            checksum: Checksum::default(),
            buffered: Some(Vec::new()),
            buffers_any_size: self.empty.content_hash().is_some(),
            is_cancelled,
        };
        let at = self.at;
        let empty = self.empty.empty();
        let copy_hash = read_while_writing(self.snapshot, &mut sink, move |from| {
            hash_of_restored_copy(empty, at, from)
        })?;
        let snapshot_hash = sink.checksum.finish();

        let is_stable = match &sink.buffered {
            Some(snapshot) => all_copies_have_hash(copy_hash, &self.empty, at, snapshot)?,
            None => copy_hash == snapshot_hash,
        };
        // Without a `content_hash`, hash the original snapshot: a copy's bytes would hide data that
        // a faulty `restore` loses.
        let hash = if sink.buffers_any_size {
            copy_hash
        } else {
            snapshot_hash
        };
        Ok(StateScanResult {
            hash: is_stable.then_some(hash),
            bytes: sink.checksum.bytes,
        })
    }
}

impl<M> fmt::Debug for StateScan<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StateScan({})", self.at)
    }
}

fn hash_of_restored_copy(
    mut copy: impl StateMachine,
    at: LogId,
    from: &mut dyn io::Read,
) -> io::Result<u64> {
    copy.restore(at, from)?;
    match copy.content_hash() {
        Some(hash) => Ok(hash),
        None => hash_of_snapshot(copy.snapshot()),
    }
}

/// Restores further copies of the snapshot, and returns whether they all have this hash.
fn all_copies_have_hash(
    hash: u64,
    empty: &impl StateMachine,
    at: LogId,
    snapshot: &[u8],
) -> io::Result<bool> {
    let copies = RESTORED_COPIES_TOTAL_BYTES / snapshot.len().max(1);
    for _ in 1..copies.clamp(RESTORED_COPIES_MIN, RESTORED_COPIES_MAX) {
        if hash_of_restored_copy(empty.empty(), at, &mut &*snapshot)? != hash {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Hashes the bytes of a snapshot.
///
/// # Errors
/// An error of the state machine.
pub fn hash_of_snapshot(snapshot: StateSnapshot) -> io::Result<u64> {
    let mut sink = SnapshotSink {
        checksum: Checksum::default(),
        buffered: None,
        buffers_any_size: false,
        is_cancelled: &|| false,
    };
    snapshot.write_to(&mut sink)?;
    Ok(sink.checksum.finish())
}

/// A writer that computes the checksum of a snapshot, and optionally buffers it.
struct SnapshotSink<'a> {
    checksum: Checksum,
    /// The bytes of the snapshot. `None` if they are not needed, or exceed the limit.
    buffered: Option<Vec<u8>>,
    buffers_any_size: bool,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl io::Write for SnapshotSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the node is stopping"));
        }

        self.checksum.add(bytes);
        match &mut self.buffered {
            Some(buffered)
                if self.buffers_any_size
                    || buffered.len() + bytes.len() <= BUFFERED_SNAPSHOT_BYTES_MAX =>
            {
                buffered.extend_from_slice(bytes);
            }
            _ => self.buffered = None,
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, HashSet};
    use std::io::Read;

    use bytes::Bytes;

    use super::*;
    use crate::ApplyError;

    const ELEMENTS: u8 = 50;

    /// Writes a set in its own order, and more bytes than a scan keeps.
    struct LargeSetMachine<S>(S);

    impl<S> StateMachine for LargeSetMachine<S>
    where
        S: Clone + FromIterator<u8> + IntoIterator<Item = u8> + Send + 'static,
    {
        type Output = ();

        fn apply(&mut self, _: LogId, _: &Bytes) -> Result<(), ApplyError> {
            Ok(())
        }

        fn snapshot(&self) -> StateSnapshot {
            let set = Vec::from_iter(self.0.clone());
            StateSnapshot::new(move |out| {
                out.write_all(&[set, vec![0; BUFFERED_SNAPSHOT_BYTES_MAX]].concat())
            })
        }

        fn empty(&self) -> Self {
            Self(S::from_iter([]))
        }

        fn restore(&mut self, _: LogId, from: &mut dyn Read) -> io::Result<()> {
            let mut set = [0; ELEMENTS as usize];
            from.read_exact(&mut set)?;
            self.0 = S::from_iter(set);
            io::copy(from, &mut io::sink()).map(drop)
        }
    }

    fn hash(machine: &impl StateMachine) -> Option<u64> {
        let scan = StateScan::new(machine, LogId::ZERO);
        scan.run(&|| false).unwrap().hash
    }

    #[test]
    fn large_state_is_hashed_only_if_its_snapshot_order_is_deterministic() {
        assert!(hash(&LargeSetMachine::<BTreeSet<_>>((0..ELEMENTS).collect())).is_some());
        assert!(hash(&LargeSetMachine::<HashSet<_>>((0..ELEMENTS).collect())).is_none());
    }
}
