//! Snapshot files: writes and restores them, and sends and receives them in chunks.
//!
//! These functions may wait for the disk, so the [`workers`](super::workers) run them on separate
//! threads. The [`replica`](super::replica) decides when to take, send and install a snapshot.

pub(super) mod repair;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, Read, Write};

use bytes::Bytes;
use raft_core::ClusterId;
use raft_log::{Files, FinishedSnapshot, SnapshotReader, SnapshotReceiver, Snapshots};

use crate::convert::snapshot_id;
use crate::node::blocks::is_full;
use crate::node::data::{Catalog, DataFiles, Garbage, ItemReceiver, ItemSender, SnapshotForm};
use crate::node::replica::events::Written;
use crate::node::replica::{Chunk, panic_message};
use crate::node::{ReplicaState, StateSnapshot};
use crate::wire::{self, ItemIds, SnapshotFile, SnapshotHead};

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
    if let (Some(plan), SnapshotForm::Checkpoint) = (&plan, form) {
        out.write_all(&wire::encode_checkpoint_head(head, &plan.ids).concat())?;
        image.write_checkpoint_to(&mut out)?;
    } else {
        out.write_all(&wire::encode_snapshot_head(head))?;
        // The state machine may be a user's code. Its panic must not end this thread.
        catch_panic(|| image.write_to(&mut out))?;
    }
    out.into_inner().map_err(io::IntoInnerError::into_error)?;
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

/// The snapshots that are being sent.
pub(crate) struct Sender<F: Files> {
    snapshots: Snapshots<F>,
    catalog: Catalog,
    open: BTreeMap<SnapshotFile, (SnapshotReader<F>, ItemSender)>,
}

impl<F: Files> Sender<F> {
    pub(crate) fn new(snapshots: Snapshots<F>, catalog: Catalog) -> Self {
        let open = BTreeMap::new();
        Self {
            snapshots,
            catalog,
            open,
        }
    }

    /// The files of a snapshot. They stay open from the first read on, because a newer snapshot may
    /// replace them during the transfer.
    fn open(&mut self, file: SnapshotFile) -> io::Result<&(SnapshotReader<F>, ItemSender)> {
        Ok(match self.open.entry(file) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => {
                // The data files come first. A snapshot is removed before its data files, so if it
                // can still be opened, this list has them.
                let items = ItemSender::new(&self.catalog);
                let reader = self.snapshots.open(&snapshot_id(file));
                place.insert((reader.map_err(io::Error::other)?, items))
            }
        })
    }

    /// Reads items of a checkpoint.
    pub(crate) fn read_items(
        &mut self,
        file: SnapshotFile,
        ids: &ItemIds,
        bytes_max: usize,
    ) -> io::Result<Bytes> {
        self.open(file)?.1.read(ids, bytes_max)
    }

    /// Reads a chunk of a file.
    pub(crate) fn read(
        &mut self,
        file: SnapshotFile,
        offset: u64,
        bytes_max: usize,
    ) -> io::Result<Bytes> {
        let (reader, _) = self.open(file)?;
        let left = file.bytes.saturating_sub(offset);
        let mut chunk =
            vec![0; usize::try_from(left).map_or(bytes_max, |left| left.min(bytes_max))];
        let mut filled = 0;
        while let Some(rest) = chunk.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            match reader
                .read_at(rest, offset + filled as u64)
                .map_err(io::Error::other)?
            {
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

/// The snapshot that is being received.
pub(crate) struct Receiver<F: Files> {
    snapshots: Snapshots<F>,
    data: DataFiles<F>,
    draft: Option<SnapshotReceiver<F>>,
    /// Set when the file of a checkpoint has arrived.
    items: Option<(SnapshotHead, ItemReceiver)>,
}

impl<F: Files> Receiver<F> {
    pub(crate) fn new(snapshots: Snapshots<F>, data: DataFiles<F>) -> Self {
        let (draft, items) = (None, None);
        Self {
            snapshots,
            data,
            draft,
            items,
        }
    }

    /// Writes the next chunk. The first chunk of a file replaces an incomplete other file.
    pub(crate) fn write(&mut self, chunk: &Chunk, is_cancelled: &dyn Fn() -> bool) -> Written {
        let written = self.try_write(chunk, is_cancelled);
        written.unwrap_or_else(|why| self.fail(&why))
    }

    /// Writes the next items of a checkpoint.
    pub(crate) fn write_items(&mut self, bytes: &[u8], is_cancelled: &dyn Fn() -> bool) -> Written {
        let Some((head, mut items)) = self.items.take() else {
            return failed(&ended());
        };
        let added = items.add(bytes, &self.data, is_cancelled);
        let written = added.and_then(|()| self.finish(head, Some(items)));
        written.unwrap_or_else(|why| self.fail(&why))
    }

    fn fail(&mut self, why: &io::Error) -> Written {
        // This removes the file, because the next attempt begins at its start.
        (self.draft, self.items) = (None, None);
        failed(why)
    }

    fn try_write(&mut self, chunk: &Chunk, is_cancelled: &dyn Fn() -> bool) -> io::Result<Written> {
        let (file, offset, bytes) = (chunk.file, chunk.offset, &chunk.bytes[..]);
        if offset == 0 {
            // Dropping the old draft removes its temporary file, which must happen before the next
            // one is created.
            (self.draft, self.items) = (None, None);
            self.draft = Some(self.snapshots.receive(snapshot_id(file))?);
        }
        let draft = self
            .draft
            .as_mut()
            .filter(|draft| draft.id() == snapshot_id(file));
        let Some(draft) = draft.filter(|draft| draft.received() == offset) else {
            let why = "it does not continue where the previous part ended";
            return Err(io::Error::other(why));
        };
        let length = match chunk.may_be_damaged {
            true => draft.valid_bytes(bytes),
            false => bytes.len(),
        };
        draft.write(bytes.split_at(length).0)?;
        let received = draft.received();
        if received < file.bytes {
            return Ok(Written::Part(received));
        }
        let (head, ids) = wire::read_head_and_ids(&mut draft.open()?)?;
        // The checksums are right, but the file may belong to another cluster.
        let head = check_cluster(check_head(head, file)?, chunk.cluster)?;
        let store = chunk.store.as_deref();
        let items = ids.map(|ids| ItemReceiver::new(&ids, &self.data, store, is_cancelled));
        self.finish(head, items.transpose()?)
    }

    /// Makes the file durable, unless items are missing. The next start may use a snapshot as soon
    /// as it has its name.
    fn finish(&mut self, head: SnapshotHead, items: Option<ItemReceiver>) -> io::Result<Written> {
        if let Some(items) = items
            && let Some((missing, ids)) = items.wanted()
        {
            self.items = Some((head, items));
            return Ok(Written::Lacks { missing, ids });
        }
        let draft = self.draft.take().ok_or_else(ended)?;
        Ok(Written::Whole(Box::new(head), draft.finish()?))
    }

    /// Removes an incomplete file.
    pub(crate) fn discard(&mut self, file: SnapshotFile, is_cancelled: &dyn Fn() -> bool) {
        if self
            .draft
            .take_if(|draft| draft.id() == snapshot_id(file))
            .is_some()
            && let Some((_, mut items)) = self.items.take()
        {
            // If this fails, the next transfer fetches these items again.
            let _ = items.save(&self.data, is_cancelled);
        }
    }
}

fn failed(error: &io::Error) -> Written {
    let (why, is_full) = (error.to_string(), is_full(error));
    Written::Failed { why, is_full }
}

fn ended() -> io::Error {
    io::Error::other("it has already ended")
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
