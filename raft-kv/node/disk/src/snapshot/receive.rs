//! Writes the blocks of a snapshot that this node fetches.

use std::io;

use raft_core::ClusterId;
use raft_log::{Files, SnapshotReceiver, Snapshots};
use raft_node_machine::wire::{self, SnapshotFile, SnapshotHead};
use raft_node_replica::convert::snapshot_id;
use raft_node_replica::fetch::Block;
use raft_node_replica::{Received, Written};

use super::{check_head, read_head_and_parts};
use crate::{PartReceiver, StorageFiles, StorageWorker, is_full};

/// The snapshot that is being received.
pub(crate) struct Receiver<F: Files> {
    snapshots: Snapshots<F>,
    draft: Option<SnapshotReceiver<F>>,
    /// Set when a file has arrived that lists parts.
    parts: Option<(SnapshotHead, Box<dyn PartReceiver>)>,
}

impl<F: Files> Receiver<F> {
    pub(crate) fn new(snapshots: Snapshots<F>) -> Self {
        Self {
            snapshots,
            draft: None,
            parts: None,
        }
    }

    /// Writes the next blocks, up to the first one that is not intact.
    pub(crate) fn write<S: StorageFiles>(
        &mut self,
        file: SnapshotFile,
        received: Received<S::Base>,
        storage: &S::Worker<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Written {
        let written = match received {
            Received::File {
                cluster,
                blocks,
                base,
            } => self
                .write_file(file, &blocks)
                .and_then(|count| match count {
                    Some(count) => Ok(Written::Blocks(count)),
                    None => self.on_file_complete::<S>(
                        file,
                        cluster,
                        base.as_ref(),
                        storage,
                        is_cancelled,
                    ),
                }),
            Received::Parts(blocks) => self.write_parts(&blocks, is_cancelled),
        };

        written.unwrap_or_else(|error| {
            // This removes the file, because the next attempt begins at its start.
            self.draft = None;
            self.parts = None;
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

    fn on_file_complete<S: StorageFiles>(
        &mut self,
        file: SnapshotFile,
        cluster: ClusterId,
        base: Option<&S::Base>,
        storage: &S::Worker<F>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Written> {
        let draft = self.draft.as_mut().ok_or_else(ended)?;
        let (head, list) = read_head_and_parts::<S>(&mut draft.open()?)?;
        // The checksums are right, but the file may belong to another cluster.
        let head = check_cluster(check_head(head, file)?, cluster)?;
        let Some(list) = list else {
            return self.finish(head);
        };

        let (parts, missing) = storage.receive(&list, base, is_cancelled)?;
        self.parts = Some((head, parts));
        if missing.is_empty() {
            return self.write_parts(&[], is_cancelled);
        }
        Ok(Written::Lacks(missing))
    }

    fn write_parts(
        &mut self,
        blocks: &[Block],
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Written> {
        let (_, parts) = self.parts.as_mut().ok_or_else(ended)?;
        let count = parts.add(blocks, is_cancelled)?;

        let Some((head, parts)) = self.parts.take_if(|(_, parts)| parts.is_complete()) else {
            return Ok(Written::Blocks(count));
        };
        // First, because the next start may use a snapshot as soon as it has its name.
        parts.finish(is_cancelled)?;
        self.finish(head)
    }

    fn finish(&mut self, head: SnapshotHead) -> io::Result<Written> {
        let draft = self.draft.take().ok_or_else(ended)?;
        Ok(Written::Whole(Box::new(head), draft.finish()?))
    }

    /// Removes an incomplete file. Its parts stay for the next transfer.
    pub(crate) fn discard(&mut self, is_cancelled: &dyn Fn() -> bool) {
        self.draft = None;
        if let Some((_, parts)) = self.parts.take() {
            // If this fails, the next transfer fetches these parts again.
            let _ = parts.save(is_cancelled);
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
