//! Snapshot files: writes, receives and restores them.
//!
//! These functions may wait for the disk, so the [`workers`](super::workers) run them on separate
//! threads. The [`replica`](super::replica) decides when to take, send and install a snapshot.

mod receive;
pub(crate) mod trailer;

use std::io::{self, Read, Write};

use raft_log::{Files, FinishedSnapshot, Snapshots};

use crate::convert::snapshot_id;
use crate::node::data::{DataFiles, Garbage, SnapshotForm};
use crate::node::replica::panic_message;
use crate::node::{ReplicaState, StateSnapshot};
use crate::wire::{self, SnapshotFile, SnapshotHead};
pub(crate) use receive::Receiver;

/// Writes a snapshot. It is durable when this returns, but the log does not refer to it yet. Ends
/// early with an error if `is_cancelled` returns true.
pub(crate) fn take<F: Files>(
    snapshots: &Snapshots<F>,
    data: &DataFiles<F>,
    head: &SnapshotHead,
    image: StateSnapshot,
    garbage: Garbage,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<FinishedSnapshot> {
    let last = head.snapshot.last;
    let required = data.catalog.required_form(last.index);
    let plan = image
        .store()
        .map_or(Ok(None), |store| data.plan(store, garbage, required))?;
    let form = required.unwrap_or(match plan {
        Some(_) => SnapshotForm::Checkpoint,
        None => SnapshotForm::Whole,
    });
    let mut draft = snapshots.create(last.index.0, last.term.0)?;
    let out = Cancellable {
        inner: &mut draft,
        is_cancelled,
    };
    // The state machine may write in small chunks.
    let mut out = io::BufWriter::with_capacity(64 << 10, out);
    // This drops the image. The store must copy what it changes as long as that exists.
    if image.store().is_some() {
        let checkpoint = plan.as_ref().filter(|_| form == SnapshotForm::Checkpoint);
        trailer::write_payload(&mut out, head, checkpoint.map(|plan| &plan.ids), image)?;
    } else {
        out.write_all(&wire::encode_snapshot_head(head))?;
        // The state machine may be a user's code. Its panic must not end this thread.
        catch_panic(|| image.write_to(&mut out))?;
    }
    out.into_inner().map_err(io::IntoInnerError::into_error)?;
    // On a disk that is nearly full, the checkpoint must get its space before copies of items do.
    draft.flush()?;

    let finish = || {
        let finished = draft.finish()?;
        data.catalog.note_snapshot(last.index, form);
        Ok(finished)
    };
    match plan {
        Some(plan) => data.carry_out(plan, last.index, finish, is_cancelled),
        None => finish(),
    }
}

/// Forwards reads and writes until the work is cancelled.
struct Cancellable<'a, T> {
    inner: T,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<T> Cancellable<'_, T> {
    fn check(&self) -> io::Result<()> {
        if (self.is_cancelled)() {
            Err(io::Error::other("the node is stopping"))
        } else {
            Ok(())
        }
    }
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.inner.read(to)
    }
}

impl<W: Write> Write for Cancellable<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check()?;
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Reads the head of a snapshot, which comes before the state.
pub(crate) fn read_head<F: Files>(
    snapshots: &Snapshots<F>,
    file: SnapshotFile,
) -> io::Result<SnapshotHead> {
    let mut reader = snapshots
        .open(&snapshot_id(file))
        .map_err(io::Error::other)?;
    check_head(wire::read_snapshot_head(&mut reader)?, file)
}

fn check_head(head: SnapshotHead, file: SnapshotFile) -> io::Result<SnapshotHead> {
    if head.snapshot.last == file.last {
        return Ok(head);
    }
    let what = format!(
        "the snapshot of {} says that it is of {}",
        file.last, head.snapshot.last
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}

/// Turns a panic of the state machine into an error, so that the thread survives it.
fn catch_panic<T>(run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let message = panic_message(&*panic);
        Err(io::Error::other(format!(
            "the state machine panicked: {message}"
        )))
    })
}

/// Restores a snapshot into a state machine that has applied nothing. This verifies the whole file.
pub fn restore<F: Files, S: ReplicaState>(
    snapshots: &Snapshots<F>,
    data: &DataFiles<F>,
    file: SnapshotFile,
    machine: &mut S,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut reader = snapshots
        .open(&snapshot_id(file))
        .map_err(io::Error::other)?;
    let (head, ids) = wire::read_head_and_ids(&mut reader)?;
    check_head(head, file)?;
    let form = match ids {
        Some(_) => SnapshotForm::Checkpoint,
        None => SnapshotForm::Whole,
    };
    data.catalog.note_snapshot(file.last.index, form);
    // Another state machine refuses the snapshot below.
    if let (Some(ids), Some(store)) = (ids, machine.store_mut()) {
        store.supply_items(data.load(&ids, is_cancelled)?);
    }
    let watched = Cancellable {
        inner: reader,
        is_cancelled,
    };
    let mut reader = io::BufReader::with_capacity(64 << 10, watched);
    catch_panic(|| machine.restore(file.last, &mut reader))?;
    // The rest would be missing in the state, so this node would differ from the others.
    let left = io::copy(&mut reader.by_ref().take(1), &mut io::sink())?;
    if left > 0 {
        let what = "the state machine did not read its whole snapshot";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(())
}
