//! Snapshot files: writes and restores them, and sends and receives them in chunks.
//!
//! These functions may wait for the disk, so [`worker`] runs them on separate threads. The
//! [`replica`](super::replica) decides when to take, send and install a snapshot.

pub(crate) mod worker;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::Bytes;
use raft_core::ClusterId;
use raft_log::{
    Files, FinishedSnapshot, SnapshotReadError, SnapshotReader, SnapshotReceiver, Snapshots,
};

use crate::convert::snapshot_id;
use crate::node::replica::events::Written;
use crate::node::replica::panic_message;
use crate::node::{StateMachine, StateSnapshot};
use crate::wire::{self, SnapshotFile, SnapshotHead};

/// Writes a snapshot. It is durable when this returns, but the log does not refer to it yet. Ends
/// early with an error if `is_cancelled` returns true.
pub(crate) fn take<F: Files>(
    snapshots: &Snapshots<F>,
    head: &SnapshotHead,
    image: StateSnapshot,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<FinishedSnapshot, String> {
    let last = head.snapshot.last;
    let draft = snapshots.create(last.index.0, last.term.0);
    let mut draft = draft.map_err(|error| error.to_string())?;
    let mut out = Cancellable {
        inner: &mut draft,
        is_cancelled,
    };
    // The state machine may write in small chunks.
    let mut gathered = io::BufWriter::with_capacity(64 << 10, &mut out);
    // The state machine may be a user's code. Its panic must not end this thread.
    gathered
        .write_all(&wire::encode_snapshot_head(head))
        .and_then(|()| catch_panic(|| image.write_to(&mut gathered)))
        .and_then(|()| gathered.flush())
        .map_err(|error| error.to_string())?;
    drop(gathered);
    draft.finish().map_err(|error| error.to_string())
}

/// Forwards reads and writes until the work is cancelled.
struct Cancellable<'a, T> {
    inner: T,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<T> Cancellable<'_, T> {
    fn check(&self) -> io::Result<()> {
        match (self.is_cancelled)() {
            true => Err(io::Error::other("the node is stopping")),
            false => Ok(()),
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

/// The snapshot files that are being sent.
pub(crate) struct Sender<F: Files> {
    snapshots: Snapshots<F>,
    open: BTreeMap<SnapshotFile, SnapshotReader<F>>,
}

impl<F: Files> Sender<F> {
    pub(crate) fn new(snapshots: Snapshots<F>) -> Self {
        let open = BTreeMap::new();
        Self { snapshots, open }
    }

    /// Reads a chunk of a file. The file stays open from the first chunk on, because a newer
    /// snapshot may replace it during the transfer.
    pub(crate) fn read(
        &mut self,
        file: SnapshotFile,
        offset: u64,
        bytes_max: usize,
    ) -> Result<Bytes, SnapshotReadError> {
        let reader = match self.open.entry(file) {
            std::collections::btree_map::Entry::Occupied(open) => open.into_mut(),
            std::collections::btree_map::Entry::Vacant(place) => {
                place.insert(self.snapshots.open(&snapshot_id(file))?)
            }
        };
        let left = file.bytes.saturating_sub(offset);
        let mut chunk =
            vec![0; usize::try_from(left).map_or(bytes_max, |left| left.min(bytes_max))];
        let mut filled = 0;
        while let Some(rest) = chunk.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match reader.read_at(rest, offset + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        chunk.truncate(filled);
        Ok(chunk.into())
    }

    /// Closes a file after its last transfer.
    pub(crate) fn close(&mut self, file: SnapshotFile) {
        self.open.remove(&file);
    }
}

/// The snapshot file that is being received.
pub(crate) struct Receiver<F: Files> {
    snapshots: Snapshots<F>,
    draft: Option<SnapshotReceiver<F>>,
}

impl<F: Files> Receiver<F> {
    pub(crate) fn new(snapshots: Snapshots<F>) -> Self {
        let draft = None;
        Self { snapshots, draft }
    }

    /// Writes the next chunk. The first chunk of a file replaces an incomplete other file.
    pub(crate) fn write(
        &mut self,
        cluster: ClusterId,
        file: SnapshotFile,
        offset: u64,
        bytes: &[u8],
    ) -> Written {
        self.try_write(cluster, file, offset, bytes)
            .unwrap_or_else(|why| {
                // This removes the file, because the next attempt begins at its start.
                self.draft = None;
                Written::Failed(why)
            })
    }

    fn try_write(
        &mut self,
        cluster: ClusterId,
        file: SnapshotFile,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Written, String> {
        if offset == 0 {
            // Dropping the old draft removes its temporary file, which must happen before the next
            // one is created.
            self.draft = None;
            let draft = self.snapshots.receive(snapshot_id(file));
            self.draft = Some(draft.map_err(|error| error.to_string())?);
        }
        let draft = self
            .draft
            .as_mut()
            .filter(|draft| draft.id() == snapshot_id(file));
        let Some(draft) = draft.filter(|draft| draft.received() == offset) else {
            return Err("it does not continue where the previous part ended".into());
        };
        draft.write(bytes).map_err(|error| error.to_string())?;
        let received = draft.received();
        if received < file.bytes {
            return Ok(Written::Part(received));
        }
        let draft = self.draft.take().ok_or("it has already ended")?;
        let finished = draft.finish().map_err(|error| error.to_string())?;
        // The checksums are right, but the file may belong to another cluster.
        match read_head(&self.snapshots, file).and_then(|head| check_cluster(head, cluster)) {
            Ok(head) => Ok(Written::Whole(Box::new(head), finished)),
            // Remove the file, or the next start would take it for a snapshot of this log.
            Err(why) => match self.snapshots.discard(finished) {
                Ok(()) => Err(why.to_string()),
                Err(error) => Err(format!("{why}; and cannot remove it: {error}")),
            },
        }
    }

    /// Removes an incomplete file.
    pub(crate) fn discard(&mut self, file: SnapshotFile) {
        if self
            .draft
            .as_ref()
            .is_some_and(|draft| draft.id() == snapshot_id(file))
        {
            self.draft = None;
        }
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

fn check_cluster(head: SnapshotHead, cluster: ClusterId) -> io::Result<SnapshotHead> {
    // The cluster id is a hash of the first membership, so both must match.
    if head.cluster == cluster && wire::cluster_id(&head.initial_membership) == cluster {
        return Ok(head);
    }
    let what = format!(
        "it belongs to cluster {}, but this is cluster {cluster}",
        head.cluster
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
pub fn restore<F: Files, S: StateMachine>(
    snapshots: &Snapshots<F>,
    file: SnapshotFile,
    machine: &mut S,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut reader = snapshots
        .open(&snapshot_id(file))
        .map_err(io::Error::other)?;
    check_head(wire::read_snapshot_head(&mut reader)?, file)?;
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
