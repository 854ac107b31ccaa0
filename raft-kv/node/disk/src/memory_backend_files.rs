//! `MemoryFiles`: the backend files of an in-memory state machine, whose only file is its snapshot.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::marker::PhantomData;
use std::path::Path;

use bytes::Bytes;
use raft_core::{Incarnation, Index};
use raft_log::{Failure, Files, FinishedSnapshot, Snapshots};
use raft_node_machine::hash::{StateScan, StateScanResult};
use raft_node_machine::wire::{SnapshotFile, encode_snapshot_head};
use raft_node_machine::{StateMachine, StateSnapshot};
use raft_node_protocol::StateKind;
use raft_node_replica::wire::FetchRequest;
use raft_node_replica::{MemoryBackend, RecoveredDisk, SnapshotRequest, WorkerResult};

use crate::snapshot::{catch_panic, write_draft};
use crate::{
    BackendFiles, BackendWorker, DirectoryError, LoadError, ScrubDepth, StateReader,
    TakeSnapshotError,
};

/// Writes and reads snapshots that contain the whole state machine `M`.
pub struct MemoryFiles<M>(PhantomData<fn() -> M>);

impl<M> Clone for MemoryFiles<M> {
    fn clone(&self) -> Self {
        Self(PhantomData)
    }
}

impl<M: StateMachine, F: Files> BackendFiles<F> for MemoryFiles<M> {
    type Backend = MemoryBackend<M>;
    type Worker = Self;

    const KIND: StateKind = StateKind::Machine;

    fn open(_: F, _: &Path, _: Incarnation, _: &MemoryBackend<M>) -> Result<Self, Failure> {
        Ok(Self(PhantomData))
    }

    fn load(&self, from: StateReader<'_, F>, machine: &mut M) -> Result<(), LoadError> {
        Ok(machine.restore(from.last, from.content)?)
    }

    fn attach(
        &self,
        backend: &mut MemoryBackend<M>,
        _: Option<&RecoveredDisk>,
    ) -> Result<(), DirectoryError> {
        // Activate the state machine here, because none was installed if there is no snapshot.
        backend.machine.activate();
        Ok(())
    }

    /// Does nothing, because the node scrubs the snapshot itself.
    fn scrub(&self, (): &(), _: ScrubDepth<'_>) {}

    fn worker(&self) -> Self {
        self.clone()
    }
}

impl<M: StateMachine, F: Files> BackendWorker<MemoryBackend<M>, F> for MemoryFiles<M> {
    fn run(
        &mut self,
        scan: StateScan<M>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<WorkerResult<MemoryBackend<M>>> {
        let at = scan.index();
        let scanned = catch_panic(|| scan.run(is_cancelled)).map_err(|error| error.to_string());
        Some(WorkerResult::Backend((at, scanned)))
    }

    fn write_snapshot(
        &self,
        snapshots: &Snapshots<F>,
        SnapshotRequest { head, .. }: &SnapshotRequest,
        image: StateSnapshot,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeSnapshotError<(Index, Result<StateScanResult, String>)>> {
        let draft = write_draft(snapshots, head.snapshot.last, is_cancelled, |out| {
            out.write_all(&encode_snapshot_head(head))?;
            // Catch panics of the application's state machine, so that this thread survives them.
            catch_panic(|| image.write_to(out))
        });

        let finished = draft.and_then(|draft| Ok(draft.finish()?));
        finished.map_err(TakeSnapshotError::Io)
    }

    fn keep_snapshots_readable(&mut self, _: &BTreeSet<SnapshotFile>) {}

    fn read_blocks(&self, _: &FetchRequest, object: Infallible) -> Bytes {
        match object {}
    }
}
