//! Checks that [`StateMachine::empty`] returns a state machine without state.
//!
//! The usual mistake is to clone the `Arc` that holds the live state. A restore into such a copy
//! would roll back acknowledged commands.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::StateMachine;
use crate::hash::{HashItemKind, HashSum, ItemHash};

const NOT_EMPTY_MESSAGE: &str = "`StateMachine::empty` has returned a state machine that is not empty. \
    If it shares the live state, a restore would undo acknowledged commands. \
    Create a new state in `empty`, the same each time, and share it in `StateMachine::activate`";

/// Detects whether [`StateMachine::empty`] returns a non-empty state. All copies of one state
/// machine share this check.
#[derive(Debug, Default)]
pub(crate) struct EmptinessCheck {
    /// The hash of an empty state machine, from before any command was applied.
    expected_hash: Option<u64>,
    /// Whether any inspected copy was not empty. The flag is never reset, because a shared state
    /// may look empty again later, as a queue does.
    has_failed: AtomicBool,
}

impl EmptinessCheck {
    /// Records the hash of an empty state. `machine` must not have applied any command.
    pub(crate) fn new(machine: &impl StateMachine) -> Self {
        if !machine.may_share_state() {
            return Self::default();
        }

        let expected_hash = hash_machine(&machine.empty());
        if hash_machine(&machine.empty()) != expected_hash {
            tracing::warn!(
                "cannot check `StateMachine::empty`, because two empty state machines differ; if snapshots contain a nonce or a time, implement `content_hash`"
            );
            return Self::default();
        }
        Self {
            expected_hash,
            ..Self::default()
        }
    }

    /// Compares a result of `StateMachine::empty` with the recorded hash, and remembers a mismatch.
    pub(crate) fn record_if_not_empty(&self, empty: &impl StateMachine) {
        if !self.has_failed.load(Ordering::Relaxed)
            && let Some(expected) = self.expected_hash
            && hash_machine(empty).is_some_and(|found| found != expected)
        {
            self.has_failed.store(true, Ordering::Relaxed);
            tracing::error!("this node cannot take or load snapshots: {NOT_EMPTY_MESSAGE}");
        }
    }

    /// Fails if any result of `empty` was not empty.
    pub(crate) fn ensure_passed(&self) -> io::Result<()> {
        if self.has_failed.load(Ordering::Relaxed) {
            // Fail with `Unsupported`, so that the node blames the application and not the disk.
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                NOT_EMPTY_MESSAGE,
            ));
        }
        Ok(())
    }
}

/// Hashes a state machine's content. Returns `None` if it fails or panics, which the node reports
/// when it needs a snapshot.
fn hash_machine(machine: &impl StateMachine) -> Option<u64> {
    let hash = || {
        machine.content_hash().or_else(|| {
            let mut bytes = UnorderedByteHasher::default();
            machine.snapshot().write_to(&mut bytes).ok()?;
            Some(bytes.0.value())
        })
    };
    catch_unwind(AssertUnwindSafe(hash)).ok()?
}

/// Hashes bytes regardless of their order, because an initial state may have items in a `HashMap`.
#[derive(Default)]
struct UnorderedByteHasher(HashSum);

impl io::Write for UnorderedByteHasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for &byte in bytes {
            self.0.add(
                ItemHash::new(HashItemKind::WHOLE_STATE)
                    .word(byte.into())
                    .finish(),
            );
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
