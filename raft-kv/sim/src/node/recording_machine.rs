//! A wrapper that records what a state machine applies.

use std::borrow::Borrow;
use std::io;

use bytes::Bytes;
use raft_core::{LogId, Term};
use raft_kv_files::{HoldsStore, StoreImage};
use raft_kv_state::Store;
use raft_node_machine::{ApplyError, StateMachine, StateSnapshot};
use raft_node_protocol::release::{FormatVersions, Release};

/// An applied entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AppliedEntry {
    pub(crate) at: LogId,
    /// The hash of the state after the entry.
    pub(crate) state_hash: u64,
    /// The command, if the entry has one.
    pub(crate) command: Option<Bytes>,
}

/// Wraps a state machine and records the entries that it applies.
pub(crate) struct RecordingMachine<S> {
    pub(crate) inner: S,
    hash: fn(&S) -> u64,
    /// The applied entries that the simulator has not collected yet.
    newly_applied: Vec<AppliedEntry>,
}

impl<S> RecordingMachine<S> {
    pub(crate) fn new(inner: S, hash: fn(&S) -> u64) -> Self {
        Self {
            inner,
            hash,
            newly_applied: Vec::new(),
        }
    }

    /// Returns the entries that the state machine has applied since the last call.
    pub(crate) fn take_newly_applied(&mut self) -> Vec<AppliedEntry> {
        std::mem::take(&mut self.newly_applied)
    }

    pub(crate) fn current_hash(&self) -> u64 {
        (self.hash)(&self.inner)
    }

    fn record_applied(&mut self, at: LogId, command: Option<Bytes>) {
        let state_hash = (self.hash)(&self.inner);
        self.newly_applied.push(AppliedEntry {
            at,
            state_hash,
            command,
        });
    }
}

impl<S> Borrow<S> for RecordingMachine<S> {
    fn borrow(&self) -> &S {
        &self.inner
    }
}

impl<S: StateMachine> StateMachine for RecordingMachine<S> {
    type Output = S::Output;

    fn apply(&mut self, at: LogId, command: &Bytes) -> Result<Self::Output, ApplyError> {
        let output = self.inner.apply(at, command)?;
        self.record_applied(at, Some(command.clone()));
        Ok(output)
    }

    fn skip(&mut self, at: LogId) {
        self.inner.skip(at);
        self.record_applied(at, None);
    }

    fn release(&self) -> Release {
        self.inner.release()
    }

    fn version(&self) -> u16 {
        self.inner.version()
    }

    fn format_versions(&self) -> FormatVersions {
        self.inner.format_versions()
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        self.inner.upgrade_command(version)
    }

    fn state_hash(&self) -> Option<u64> {
        self.inner.state_hash()
    }

    fn content_hash(&self) -> Option<u64> {
        self.inner.content_hash()
    }

    fn output_hash(&self) -> Option<u64> {
        self.inner.output_hash()
    }

    fn hash_format(&self) -> u64 {
        self.inner.hash_format()
    }

    fn defers_snapshots(&self) -> bool {
        self.inner.defers_snapshots()
    }

    fn tick(&mut self, leading: Option<Term>, elapsed_ms: u32) -> Vec<Bytes> {
        self.inner.tick(leading, elapsed_ms)
    }

    fn snapshot(&self) -> StateSnapshot {
        self.inner.snapshot()
    }

    fn empty(&self) -> Self {
        Self::new(self.inner.empty(), self.hash)
    }

    fn activate(&mut self) {
        self.inner.activate();
    }

    fn restore(&mut self, at: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        self.inner.restore(at, from)
    }
}

impl<S: HoldsStore> HoldsStore for RecordingMachine<S> {
    fn store(&self) -> &Store {
        self.inner.store()
    }

    fn store_mut(&mut self) -> &mut Store {
        self.inner.store_mut()
    }

    fn store_image(&self) -> StoreImage {
        self.inner.store_image()
    }
}
