//! Finds the end of a backup that `etcdctl snapshot save` has written. For the format, see
//! [`raft_node_protocol::etcdctl_padding`].

use std::fs::File;

use raft_node_protocol::etcdctl_padding::{FIELDS_BYTES, MAGIC, SHA256_BYTES};

use crate::system;

/// The length of the backup in a file with padding. None if it has none, or cannot be read.
pub(super) fn unpadded_backup_length(file: &File) -> Option<u64> {
    let file_bytes = file.metadata().ok()?.len();
    let fields_at = file_bytes.checked_sub(FIELDS_BYTES + SHA256_BYTES)?;

    let mut length = [0; 8];
    let mut magic = [0; 8];
    system::read_exact_at(file, &mut length, fields_at).ok()?;
    system::read_exact_at(file, &mut magic, fields_at + 8).ok()?;

    let length = u64::from_le_bytes(length);
    (magic == MAGIC && length <= fields_at).then_some(length)
}
