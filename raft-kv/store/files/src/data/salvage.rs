//! Reads the intact items from the data files of a corrupt directory, for disaster recovery.

use std::io;
use std::path::Path;
use std::sync::Arc;

use raft_core::Incarnation;
use raft_kv_state::{Item, ItemId};
use raft_log::salvage::FlippedBit;
use raft_log::{FileHandle, Files};

use super::STAGED_SUFFIX;
use super::file::{DataFile, Record};
use crate::block_file::BlockFile;

/// A possibly corrupt data file, opened read-only to recover its items.
pub struct SalvagedFile(Arc<DataFile>);

impl SalvagedFile {
    /// The incarnation in the name of a complete data file. None for other names.
    pub fn incarnation_in_name(name: &str) -> Option<Incarnation> {
        let (incarnation, number) = name_without_suffix(name)
            .strip_prefix("data-")?
            .split_once('-')?;
        number.parse::<u64>().ok()?;
        u64::from_str_radix(incarnation, 16).ok().map(Incarnation)
    }

    pub fn open(files: &impl Files, dir: &Path, name: &str) -> io::Result<Self> {
        let path = dir.join(name);
        let handle: Arc<dyn FileHandle> = Arc::new(files.open_read(&path)?);
        let bytes = handle.len()?;

        let open = Arc::new(move |_: &Path| Ok(handle.clone()));
        let blocks = BlockFile::new(path, name_without_suffix(name), bytes, open);
        Ok(Self(Arc::new(DataFile::open(blocks))))
    }

    /// Reads the wanted items from the intact blocks of records. Their large values are evicted,
    /// and may be corrupt.
    pub fn items(&self, is_wanted: &dyn Fn(ItemId) -> bool) -> Vec<Item> {
        let mut items = Vec::new();
        if self.0.ids.iter().any(|&id| is_wanted(id)) {
            for &(block, _) in &self.0.record_blocks {
                // Skip a block that cannot be read, because the other blocks may be intact.
                let _ = self
                    .0
                    .read_records(block, self.item_collector(is_wanted, &mut items));
            }
        }
        items
    }

    /// Like [`items`](Self::items), but reads the blocks of records that have one flipped bit, and
    /// corrects that bit.
    pub fn corrected_items(
        &self,
        is_wanted: &dyn Fn(ItemId) -> bool,
    ) -> Vec<(FlippedBit, Vec<Item>)> {
        let blocks = self.0.record_blocks.iter().filter(|_| self.0.is_corrupt());
        let corrected = blocks.filter_map(|&(block, _)| {
            let (content, flipped) = self.0.blocks.read_correcting_bit_flip(block)?;
            let mut items = Vec::new();
            let each = self.item_collector(is_wanted, &mut items);
            self.0.decode_records(block, &content, each).ok()?;
            Some((flipped, items))
        });
        corrected.collect()
    }

    fn item_collector(
        &self,
        is_wanted: &dyn Fn(ItemId) -> bool,
        items: &mut Vec<Item>,
    ) -> impl FnMut(Record<'_>) {
        move |record| {
            if is_wanted(record.id()) {
                items.push(record.to_item(&self.0));
            }
        }
    }
}

/// The name with which the checksums of a file are computed.
fn name_without_suffix(name: &str) -> &str {
    name.strip_suffix(STAGED_SUFFIX).unwrap_or(name)
}
