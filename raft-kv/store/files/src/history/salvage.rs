//! Reads the intact items from corrupt history files, for disaster recovery.

use std::path::Path;
use std::sync::Arc;

use raft_core::ClusterId;
use raft_kv_api::Revision;
use raft_kv_state::{Item, ItemId};
use raft_log::{FileHandle, Files};

use super::file::{self, HistoryFile, Record};
use crate::block_file::BlockFile;

/// Reads the wanted items from the intact blocks of a file, if it is a history file of this cluster
/// that ends at `oldest` or later.
pub fn salvage_items(
    files: &impl Files,
    path: &Path,
    (cluster, oldest): (ClusterId, Revision),
    is_wanted: &dyn Fn(ItemId) -> bool,
) -> Option<Vec<Item>> {
    let name = path.file_name()?.to_str()?;
    let span = file::parse_file_name(cluster, name).filter(|span| span.last >= oldest)?;
    let handle: Arc<dyn FileHandle> = Arc::new(files.open_read(path).ok()?);
    let bytes = handle.len().ok()?;
    let open = Arc::new(move |_: &Path| Ok(handle.clone()));
    let file = HistoryFile::new(span, BlockFile::new(path.to_path_buf(), name, bytes, open));

    let mut items = Vec::new();
    for &(block, _) in file.record_blocks() {
        // Treat a corrupt block as empty, because the other blocks may be intact.
        let block = file.read_compressed(block).unwrap_or_default();
        for record in file.decode::<Record<'_>>(&block).unwrap_or_default() {
            let values = record.before.into_iter().chain(record.after);
            let wanted = values.filter(|value| is_wanted(value.id()));
            items.extend(wanted.map(|value| value.to_item(record.key)));
        }
    }
    Some(items)
}
