//! Writes the blocks of a snapshot that this node fetches.

use std::io;

use raft_core::ClusterId;
use raft_log::{Files, SnapshotReceiver, Snapshots};
use raft_node_machine::wire::{self, SnapshotFile, SnapshotHead};
use raft_node_replica::BlockWriteResult;
use raft_node_replica::fetch::Block;
use raft_node_replica::type_conversions::snapshot_id;

use super::check_head_matches_file;
use crate::is_disk_full;

/// Writes the file of a snapshot that this node receives, block by block.
pub(crate) struct Receiver<F: Files> {
    snapshots: Snapshots<F>,
    draft: Option<SnapshotReceiver<F>>,
    /// The head of the snapshot, once the whole file has arrived.
    head: Option<SnapshotHead>,
}

impl<F: Files> Receiver<F> {
    pub(crate) fn new(snapshots: Snapshots<F>) -> Self {
        Self {
            snapshots,
            draft: None,
            head: None,
        }
    }

    /// Writes the next blocks, up to the first one that is not intact.
    pub(crate) fn write(
        &mut self,
        file: SnapshotFile,
        cluster: ClusterId,
        blocks: &[Block],
    ) -> BlockWriteResult {
        self.try_write(file, cluster, blocks)
            .unwrap_or_else(|error| {
                // Discard the partial file, because the next attempt begins at the start of the
                // file.
                self.discard();
                write_failure(&error)
            })
    }

    fn try_write(
        &mut self,
        file: SnapshotFile,
        cluster: ClusterId,
        blocks: &[Block],
    ) -> io::Result<BlockWriteResult> {
        let draft = match &mut self.draft {
            Some(draft) => draft,
            none => none.insert(self.snapshots.receive(snapshot_id(file))?),
        };
        let continues = |block: &Block| block.id.major == draft.received();
        assert!(
            draft.id() == snapshot_id(file) && blocks.first().is_some_and(continues),
            "the blocks of one file come in their order, until it is finished or discarded"
        );

        for (count, Block { id, content }) in blocks.iter().enumerate() {
            let length = id.minor as usize;
            if content.len() != length || draft.valid_bytes(content) != length {
                return Ok(BlockWriteResult::Blocks(count));
            }
            draft.write(content)?;
        }
        if draft.received() < file.bytes {
            return Ok(BlockWriteResult::Blocks(blocks.len()));
        }

        // Check the header of the complete file: despite correct checksums, it may belong to
        // another cluster.
        let (head, parts) = wire::read_head_and_ids(&mut draft.open()?)?;
        self.head = Some(check_snapshot_cluster_id(
            check_head_matches_file(head, file)?,
            cluster,
        )?);
        Ok(BlockWriteResult::Complete { parts })
    }

    /// Makes the received snapshot durable, and gives the file its final name.
    pub(crate) fn finish(&mut self) -> BlockWriteResult {
        let complete = self.draft.take().zip(self.head.take());
        let (draft, head) = complete.expect("only a complete file is finished");

        match draft.finish() {
            Ok(finished) => BlockWriteResult::Durable(Box::new(head), finished),
            Err(error) => write_failure(&error.into()),
        }
    }

    /// Removes a partly received snapshot file.
    pub(crate) fn discard(&mut self) {
        self.draft = None;
        self.head = None;
    }
}

fn write_failure(error: &io::Error) -> BlockWriteResult {
    BlockWriteResult::Failed {
        reason: error.to_string(),
        is_full: is_disk_full(error),
    }
}

fn check_snapshot_cluster_id(head: SnapshotHead, cluster: ClusterId) -> io::Result<SnapshotHead> {
    // Compare both the stored cluster id and the hash of the first membership, which defines the
    // id.
    if head.cluster == cluster && wire::cluster_id(&head.initial_membership) == cluster {
        return Ok(head);
    }

    let what = format!(
        "it belongs to cluster {}, but this is cluster {cluster}",
        head.cluster
    );
    Err(io::Error::new(io::ErrorKind::InvalidData, what))
}
