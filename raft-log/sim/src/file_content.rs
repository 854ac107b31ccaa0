//! The two contents of a file: what a reader sees, and what is durable.

use std::sync::Arc;

use super::SECTOR_BYTES;

/// A file. Copies of a disk share the bytes until one of them changes.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    pub(super) visible: Arc<Vec<u8>>,
    pub(super) durable: Arc<Vec<u8>>,
    /// The durable length. `durable` can be longer or shorter, because length and bytes become
    /// durable separately.
    pub(super) durable_len: u64,
}

impl Inode {
    /// Loses everything that is not durable.
    pub(super) fn drop_pending(&mut self) {
        // Bytes that are not durable read as zeros. Bytes after the durable length are lost.
        if self.durable.len() as u64 != self.durable_len {
            Arc::make_mut(&mut self.durable).resize(self.durable_len as usize, 0);
        }
        self.visible = Arc::clone(&self.durable);
    }

    /// Shows the durable content. The caller applies the pending changes again.
    pub(super) fn reload_from_durable(&mut self) {
        self.visible = Arc::clone(&self.durable);
        if self.visible.len() as u64 != self.durable_len {
            Arc::make_mut(&mut self.visible).resize(self.durable_len as usize, 0);
        }
    }

    /// Makes the visible content durable.
    pub(super) fn make_durable(&mut self) {
        self.durable = Arc::clone(&self.visible);
        self.durable_len = self.visible.len() as u64;
    }
}

/// Writes bytes, and extends the content if necessary.
pub(super) fn overwrite(image: &mut Arc<Vec<u8>>, bytes: &[u8], offset: u64) {
    let start = offset as usize;
    let end = offset as usize + bytes.len();
    let image = Arc::make_mut(image);
    if image.len() < end {
        image.resize(end, 0);
    }
    if let Some(target) = image.get_mut(start..end) {
        target.copy_from_slice(bytes);
    }
}

/// Splits a write at sector boundaries. Returns the parts with their offsets.
pub(super) fn sectors(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let mut rest = bytes;
    let mut at = offset;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }

        let len = (SECTOR_BYTES - at as usize % SECTOR_BYTES).min(rest.len());
        let (sector, remaining) = rest.split_at(len);
        let sector_offset = at;
        rest = remaining;
        at += len as u64;
        Some((sector_offset, sector))
    })
}

/// The number of sectors that a write touches.
pub(super) fn sector_count(offset: u64, bytes: usize) -> usize {
    (offset as usize % SECTOR_BYTES + bytes).div_ceil(SECTOR_BYTES)
}
