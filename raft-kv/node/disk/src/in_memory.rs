//! The files of a state that has nothing but its snapshot.

use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::Path;

use bytes::Bytes;
use raft_core::Incarnation;
use raft_log::{Failure, Files, FinishedSnapshot, Snapshots};
use raft_node_machine::wire::{SnapshotHead, encode_snapshot_head};
use raft_node_machine::{Hosted, Image};
use raft_node_replica::wire::{BlockId, FetchRequest};
use raft_node_replica::{Garbage, InMemory, WorkerResult};

use crate::snapshot::{catch_panic, write_draft};
use crate::{Lane, PartReceiver, StorageFiles, StorageWorker, TakeError};

impl<M: Hosted> StorageFiles for InMemory<M> {
    type FileConfig = ();
    type Open<F: Files> = ();
    type Worker<F: Files> = InMemoryWorker;
    type PartList = ();
    type Expected = ();

    /// Nothing runs under this name. It gives the metrics of all nodes the same labels.
    const WRITE_NAME: &'static str = "history";
    const READ_NAME: &'static str = "storage-read";

    fn open<F: Files>(_: F, _: &Path, _: Incarnation, (): ()) -> Result<(), Failure> {
        Ok(())
    }

    /// Such a snapshot belongs to another program, so the state machine will refuse it.
    fn decode_parts(_: Bytes) -> io::Result<()> {
        Ok(())
    }

    fn lane(job: &Infallible) -> Lane {
        match *job {}
    }

    fn expected(&self) {}
}

/// Writes snapshots that contain the whole state.
#[derive(Debug)]
pub struct InMemoryWorker;

impl<M: Hosted, F: Files> StorageWorker<InMemory<M>, F> for InMemoryWorker {
    type Held = ();

    fn new((): ()) -> Self {
        Self
    }

    fn run(&mut self, job: Infallible, _: &dyn Fn() -> bool) -> Option<WorkerResult<InMemory<M>>> {
        match job {}
    }

    fn take(
        &self,
        snapshots: &Snapshots<F>,
        head: &SnapshotHead,
        image: M::Image,
        _: Garbage,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<FinishedSnapshot, TakeError<Infallible>> {
        let draft = write_draft(snapshots, head.snapshot.last, is_cancelled, |out| {
            out.write_all(&encode_snapshot_head(head))?;
            // The state machine may be a user's code. Its panic must not end this thread.
            catch_panic(|| image.write_to(out))
        });

        let finished = draft.and_then(|draft| Ok(draft.finish()?));
        finished.map_err(TakeError::Io)
    }

    fn hold(&self) {}

    fn read<'a>(
        &self,
        _: &FetchRequest,
        object: Infallible,
        _: impl Iterator<Item = &'a ()>,
    ) -> Bytes {
        match object {}
    }

    fn receive(
        &self,
        (): &(),
        _: Option<&Infallible>,
        _: &dyn Fn() -> bool,
    ) -> io::Result<(Box<dyn PartReceiver>, Vec<BlockId>)> {
        let what = "it holds the state of another program";
        Err(io::Error::new(ErrorKind::Unsupported, what))
    }
}
