//! Writes, receives and restores snapshot files.
//!
//! These functions block on disk I/O, so a [`Worker`](crate::Worker) runs them on another thread.
//! The replica decides when to take, send and install a snapshot.

mod receive;

use std::io::{self, Read, Write};

use raft_core::LogId;
use raft_log::{Files, SnapshotWriter, Snapshots};
use raft_node_machine::wire::{self, SnapshotFile, SnapshotHead};
use raft_node_replica::type_conversions::snapshot_id;
use raft_node_replica::{Backend, panic_message};

use crate::{BackendFiles, LoadError, StateReader, StateSource};
pub(crate) use receive::Receiver;

/// Creates a draft of the snapshot at `last`, whose payload `write` writes. The file has its disk
/// space when this returns, but is not durable. Ends early with an error if `is_cancelled` returns
/// true.
pub fn write_draft<F: Files>(
    snapshots: &Snapshots<F>,
    last: LogId,
    is_cancelled: &dyn Fn() -> bool,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> io::Result<SnapshotWriter<F>> {
    let mut draft = snapshots.create(last.index.0, last.term.0, &[])?;
    let out = Cancellable {
        inner: &mut draft,
        is_cancelled,
    };

    // Buffer the output, because the state machine may write in small chunks.
    let mut out = io::BufWriter::with_capacity(64 << 10, out);
    write(&mut out)?;
    out.into_inner().map_err(io::IntoInnerError::into_error)?;

    draft.flush()?;
    Ok(draft)
}

/// Forwards reads and writes until the work is cancelled.
struct Cancellable<'a, T> {
    inner: T,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<T> Cancellable<'_, T> {
    fn fail_if_cancelled(&self) -> io::Result<()> {
        if (self.is_cancelled)() {
            Err(io::Error::other("the node is stopping"))
        } else {
            Ok(())
        }
    }
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.fail_if_cancelled()?;
        self.inner.read(to)
    }
}

impl<W: Write> Write for Cancellable<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.fail_if_cancelled()?;
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Reads the head of a snapshot, which comes before the state.
pub fn read_head<F: Files>(
    snapshots: &Snapshots<F>,
    file: SnapshotFile,
) -> io::Result<SnapshotHead> {
    let mut reader = snapshots
        .open(&snapshot_id(file))
        .map_err(io::Error::other)?;
    check_head_matches_file(wire::read_snapshot_head(&mut reader)?, file)
}

fn check_head_matches_file(head: SnapshotHead, file: SnapshotFile) -> io::Result<SnapshotHead> {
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
pub(crate) fn catch_panic<T, E: From<io::Error>>(
    run: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let message = panic_message(&*panic);
        Err(io::Error::other(format!("the state machine panicked: {message}")).into())
    })
}

/// Reads a snapshot into an empty state. This verifies the whole file.
pub fn restore<D: BackendFiles<F>, F: Files>(
    snapshots: &Snapshots<F>,
    backend_files: &D,
    file: SnapshotFile,
    state: &mut <D::Backend as Backend>::State,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), LoadError> {
    let mut reader = snapshots
        .open(&snapshot_id(file))
        .map_err(io::Error::other)?;
    let (head, parts) = wire::read_head_and_ids(&mut reader)?;
    check_head_matches_file(head, file)?;

    let cancellable = Cancellable {
        inner: reader,
        is_cancelled,
    };
    let mut reader = io::BufReader::with_capacity(64 << 10, cancellable);
    let from = StateReader {
        last: file.last,
        content: &mut reader,
        source: StateSource::Snapshot { parts },
        is_cancelled,
    };
    catch_panic(|| backend_files.load(from, state))?;

    // Fail if the state machine has left bytes unread, because this replica would diverge.
    let unread_bytes = io::copy(&mut reader.by_ref().take(1), &mut io::sink())?;
    if unread_bytes > 0 {
        let what = "the state machine did not read its whole snapshot";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what).into());
    }
    Ok(())
}
