//! Combines corrupt copies of a snapshot, block by block.

use std::path::PathBuf;

use crate::files::{FileHandle, Files};
use crate::inspect::ReadOnlyFile;
use crate::position::RecordId;
use crate::snapshot::SnapshotId;
use crate::snapshot::format::{
    BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, FOOTER_BYTES, Footer, HEADER_BYTES, Header, Layout,
    split_block,
};
use crate::superblock::read_full;

/// The payload of each block of a snapshot file except the last, in bytes.
pub const SNAPSHOT_BLOCK_BYTES: usize = BLOCK_PAYLOAD_BYTES;

/// A file of a snapshot, which may be corrupt. See
/// [`Remains::snapshot_copies`](crate::salvage::Remains::snapshot_copies).
pub struct SnapshotCopy<F: Files> {
    /// The last record that the snapshot covers, according to the file's name.
    pub last: RecordId,
    /// The path of the file.
    pub path: PathBuf,
    /// The ids with which the log has marked this snapshot.
    marks: Vec<SnapshotId>,
    file: ReadOnlyFile<F::Handle>,
    /// The header of the file, if it is intact.
    header: Option<Header>,
}

impl<F: Files> std::fmt::Debug for SnapshotCopy<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SnapshotCopy").field(&self.path).finish()
    }
}

/// A snapshot assembled from the best blocks of several copies, which may be corrupt.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct CombinedSnapshot {
    /// The metadata, followed by the payload. Only the first `verified` bytes are certain.
    pub payload: Vec<u8>,
    /// The size of the metadata. If no copy has an intact header, this is 0, and the first block of
    /// a snapshot with metadata is doubtful.
    pub metadata_bytes: usize,
    /// The number of bytes before the first block that no copy has intact.
    pub verified: usize,
    /// The numbers of the blocks that fail verification. After the first such block, the unlisted
    /// blocks are only known to match the checksum that is stored before them.
    pub doubtful: Vec<usize>,
    /// Whether all blocks are verified, and certainly none follows.
    pub is_complete: bool,
}

impl<F: Files> SnapshotCopy<F> {
    /// Returns `None` if the file has an intact header that names another snapshot than `last`.
    pub(super) fn new(
        last: RecordId,
        path: PathBuf,
        marks: Vec<SnapshotId>,
        file: ReadOnlyFile<F::Handle>,
    ) -> Option<Self> {
        let mut copy = SnapshotCopy {
            last,
            path,
            marks,
            file,
            header: None,
        };
        copy.header = Header::decode(&copy.read(0, HEADER_BYTES)).ok();

        let Header { index, term, .. } = copy.header_or_default();
        (RecordId { index, term } == last).then_some(copy)
    }

    /// Reads `length` bytes at `offset`, with zeros for those that the file lacks.
    fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        // Ignore a read error: the bytes that it leaves match no checksum.
        let _ = read_full(&self.file, &mut bytes, offset);
        bytes
    }

    /// The file's header if it is intact. Otherwise, the header that this snapshot would have
    /// without metadata.
    fn header_or_default(&self) -> Header {
        self.header.unwrap_or(Header {
            index: self.last.index,
            term: self.last.term,
            metadata_bytes: 0,
        })
    }

    /// The CRC of the header, which the first block's CRC continues.
    fn header_checksum(&self) -> u32 {
        crc32c::crc32c(&self.header_or_default().encode())
    }

    fn layout(&self) -> Option<Layout> {
        Layout::of_file(self.file.len().ok()?)
    }

    /// Whether the footer shows that the file was written with another length than `wanted`. Nodes
    /// with different settings write different files for the same record.
    fn has_other_layout_than(&self, wanted: Layout) -> bool {
        let Some(own) = self.layout().filter(|own| *own != wanted) else {
            return false;
        };
        let footer = Footer::decode(&self.read(own.footer_offset(), FOOTER_BYTES));
        footer.is_some_and(|footer| footer.payload_bytes == own.payload_bytes())
    }

    /// Returns the content of the file's first block, if it is intact. The block starts with the
    /// metadata.
    #[must_use]
    pub fn first_block(&self) -> Option<Vec<u8>> {
        let start = HEADER_BYTES as u64;
        let block = self.read(start, self.layout()?.part_bytes_at(start));
        let (payload, stored) = split_block(&block)?;
        (crc32c::crc32c_append(self.header_checksum(), payload) == stored).then(|| payload.to_vec())
    }

    /// Combines copies of one snapshot in memory. There is a result for each length that its file
    /// may have had, and those that a log has recorded come first.
    pub fn combine<'a>(copies: &'a [&'a Self]) -> impl Iterator<Item = CombinedSnapshot> + 'a {
        let marks = copies.iter().flat_map(|copy| &copy.marks);
        let marked = marks.filter_map(|mark| Layout::of_file(mark.bytes));
        let mut layouts = Vec::new();
        for layout in marked.chain(copies.iter().filter_map(|copy| copy.layout())) {
            if !layouts.contains(&layout) {
                layouts.push(layout);
            }
        }

        layouts.into_iter().filter_map(|layout| {
            let mut fitting = copies.to_vec();
            fitting.retain(|copy| !copy.has_other_layout_than(layout));
            fitting.sort_by_key(|copy| copy.layout() != Some(layout));
            combine_with_layout(layout, &fitting)
        })
    }
}

fn combine_with_layout<F: Files>(
    layout: Layout,
    copies: &[&SnapshotCopy<F>],
) -> Option<CombinedSnapshot> {
    let with_header = copies.iter().find(|copy| copy.header.is_some());
    let best = with_header.or(copies.first())?;
    let mut combined = CombinedSnapshot::default();
    // The candidates for the checksum that the next block continues. After a doubtful block, any
    // copy may have the right one.
    let mut checksums = vec![best.header_checksum()];

    let offsets = (HEADER_BYTES as u64..layout.footer_offset()).step_by(BLOCK_BYTES);
    for (number, offset) in offsets.enumerate() {
        let read = |copy: &&SnapshotCopy<F>| copy.read(offset, layout.part_bytes_at(offset));
        let intact = copies
            .iter()
            .map(read)
            .find(|block| block_continues_any_checksum(&checksums, block));
        let blocks = match intact {
            Some(block) => vec![block],
            None => {
                combined.doubtful.push(number);
                copies.iter().map(read).collect()
            }
        };

        let parts = || blocks.iter().filter_map(|block| split_block(block));
        checksums = parts().map(|(_, stored)| stored).collect();
        combined.payload.extend_from_slice(parts().next()?.0);
        if combined.doubtful.is_empty() {
            combined.verified = combined.payload.len();
        }
    }

    // Limit the metadata's size to the bytes that were read, because the file may be cut within the
    // metadata.
    let metadata_bytes = best.header_or_default().metadata_bytes;
    combined.metadata_bytes = metadata_bytes.min(combined.payload.len());

    let ends_here = |copy: &&SnapshotCopy<F>| is_file_end_confirmed(copy, layout, &checksums);
    combined.is_complete = combined.doubtful.is_empty() && copies.iter().any(ends_here);
    Some(combined)
}

/// Whether a block verifies after one of these checksums.
fn block_continues_any_checksum(checksums: &[u32], block: &[u8]) -> bool {
    split_block(block).is_some_and(|(payload, stored)| {
        checksums
            .iter()
            .any(|&before| crc32c::crc32c_append(before, payload) == stored)
    })
}

/// Whether the footer or a mark confirms that the file ended after the last block. A file that was
/// cut after a block has intact blocks too.
fn is_file_end_confirmed<F: Files>(
    copy: &SnapshotCopy<F>,
    layout: Layout,
    checksums: &[u32],
) -> bool {
    let footer = copy.read(layout.footer_offset(), FOOTER_BYTES);
    checksums.iter().any(|&last| {
        let (expected, checksum) = Footer::encode(layout.payload_bytes(), last);
        footer == expected || copy.marks.iter().any(|mark| mark.checksum == checksum)
    })
}
