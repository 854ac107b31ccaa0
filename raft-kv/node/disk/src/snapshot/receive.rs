//! Writes the blocks of a snapshot that this node fetches.

use std::io;

use raft_core::ClusterId;
use raft_log::{Files, SnapshotReceiver, Snapshots};

use super::check_head;
use crate::convert::snapshot_id;
use crate::node::blocks::is_full;
use crate::node::data::{DataFiles, ItemReceiver};
use crate::node::fetch::Block;
use crate::node::replica::Received;
use crate::node::replica::events::Written;
use crate::store::Store;
use crate::wire::{self, SnapshotFile, SnapshotHead};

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
        Self {
            snapshots,
            data,
            draft: None,
            items: None,
        }
    }

    /// Writes the next blocks, up to the first one that is not intact.
    pub(crate) fn write(
        &mut self,
        file: SnapshotFile,
        received: Received,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Written {
        let written = match received {
            Received::File {
                cluster,
                blocks,
                store,
            } => self
                .write_file(file, &blocks)
                .and_then(|count| match count {
                    Some(count) => Ok(Written::Blocks(count)),
                    None => self.on_file_complete(file, cluster, store.as_deref(), is_cancelled),
                }),
            Received::Items(blocks) => self.write_items(&blocks, is_cancelled),
        };

        written.unwrap_or_else(|error| {
            // This removes the file, because the next attempt begins at its start.
            self.draft = None;
            self.items = None;
            Written::Failed {
                why: error.to_string(),
                is_full: is_full(&error),
            }
        })
    }

    /// Returns the number of intact blocks, or none if the file is complete.
    fn write_file(&mut self, file: SnapshotFile, blocks: &[Block]) -> io::Result<Option<usize>> {
        let draft = match &mut self.draft {
            Some(draft) => draft,
            none => none.insert(self.snapshots.receive(snapshot_id(file))?),
        };
        let continues = |block: &Block| block.id.major == draft.received();
        if draft.id() != snapshot_id(file) || !blocks.first().is_some_and(continues) {
            return Err(ended());
        }

        for (count, Block { id, content }) in blocks.iter().enumerate() {
            let length = id.minor as usize;
            if content.len() != length || draft.valid_bytes(content) != length {
                return Ok(Some(count));
            }
            draft.write(content)?;
        }
        Ok((draft.received() < file.bytes).then_some(blocks.len()))
    }

    fn on_file_complete(
        &mut self,
        file: SnapshotFile,
        cluster: ClusterId,
        store: Option<&Store>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Written> {
        let draft = self.draft.as_mut().ok_or_else(ended)?;
        let (head, ids) = wire::read_head_and_ids(&mut draft.open()?)?;
        // The checksums are right, but the file may belong to another cluster.
        let head = check_cluster(check_head(head, file)?, cluster)?;
        let Some(ids) = ids else {
            return self.finish(head);
        };

        let (items, missing) = ItemReceiver::begin(&ids, &self.data, store, is_cancelled)?;
        self.items = Some((head, items));
        if missing.is_empty() {
            return self.write_items(&[], is_cancelled);
        }
        Ok(Written::Lacks(missing))
    }

    fn write_items(
        &mut self,
        blocks: &[Block],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Written> {
        let (_, items) = self.items.as_mut().ok_or_else(ended)?;
        let count = items.add(blocks, &self.data, is_cancelled)?;

        let Some((head, items)) = self.items.take_if(|(_, items)| items.is_complete()) else {
            return Ok(Written::Blocks(count));
        };
        // First, because the next start may use a snapshot as soon as it has its name.
        items.finish(&self.data, is_cancelled)?;
        self.finish(head)
    }

    fn finish(&mut self, head: SnapshotHead) -> io::Result<Written> {
        let draft = self.draft.take().ok_or_else(ended)?;
        Ok(Written::Whole(Box::new(head), draft.finish()?))
    }

    /// Removes an incomplete file. Its items stay for the next transfer.
    pub(crate) fn discard(&mut self, is_cancelled: &dyn Fn() -> bool) {
        self.draft = None;
        if let Some((_, mut items)) = self.items.take() {
            // If this fails, the next transfer fetches these items again.
            let _ = items.save(&self.data, is_cancelled);
        }
    }
}

fn ended() -> io::Error {
    io::Error::other("it has already ended")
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
