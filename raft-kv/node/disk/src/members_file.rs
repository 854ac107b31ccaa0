//! The file `members`: a copy of the newest committed membership. It tells a node whose log and
//! snapshot are corrupt which members to ask for a repair, and which members were removed.
//!
//! # Format
//!
//! The file has two equal halves, each filled up with zeros to a multiple of 4 KiB. A half has the
//! CRC-32C of the rest of it (4 bytes), the index of the membership's entry (8), the length of its
//! payload (4), and the kind (1) and the payload as in the log. Numbers are little-endian.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use raft_core::{Index, Membership, Payload};
use raft_log::{FileHandle, Files};
use raft_node_machine::wire;

use crate::small_file;

pub const NAME: &str = "members";
/// The alignment of the file's two halves. They must not share a page, because a disk loses whole
/// pages.
const PAGE_BYTES: usize = 4096;
/// The most bytes that are read from the file `members`. No valid file is larger.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the recorded membership, with its log index. Returns `None` if the file is missing, or
/// both halves are corrupt.
pub fn read<F: Files>(files: &F, dir: &Path) -> Option<(Index, Membership)> {
    read_halves(files, dir).ok()?.into_iter().flatten().next()
}

/// Describes the corruption of the file `members`. Returns `None` if both halves are intact.
///
/// # Errors
/// The file cannot be opened.
pub(crate) fn describe_corruption<F: Files>(
    files: &F,
    dir: &Path,
) -> io::Result<Option<&'static str>> {
    Ok(match read_halves(files, dir)? {
        [Some(first), Some(second)] if first == second => None,
        [None, None] => Some("both of its copies are corrupt"),
        _ => Some("one of its two copies is corrupt"),
    })
}

fn read_halves<F: Files>(files: &F, dir: &Path) -> io::Result<[Option<(Index, Membership)>; 2]> {
    let file = files.open_read(&dir.join(NAME))?;
    let half_bytes = file.len()?.min(FILE_BYTES_MAX) / 2;
    Ok([0, half_bytes].map(|offset| {
        let mut half = vec![0; half_bytes as usize];
        let mut filled = 0;
        while let Some(rest) = half.get_mut(filled..).filter(|rest| !rest.is_empty()) {
            let read = file.read_at(rest, offset + filled as u64);
            filled += read.ok().filter(|read| *read > 0)?;
        }
        decode(half.into())
    }))
}

fn decode(mut half: Bytes) -> Option<(Index, Membership)> {
    if half.try_get_u32_le().ok()? != crc32c::crc32c(&half) {
        return None;
    }

    let at = half.try_get_u64_le().ok()?;
    let length = half.try_get_u32_le().ok()?;
    let kind = half.try_get_u8().ok()?;
    half.truncate(length as usize);
    match wire::decode_payload(kind, half).ok()? {
        Payload::Membership(membership) => Some((Index(at), membership)),
        Payload::Noop | Payload::Command(_) => None,
    }
}

/// Records a committed membership, unless the file has a later one. An equal membership is written
/// again, because one half may be corrupt.
pub fn write<F: Files>(
    files: &F,
    dir: &Path,
    at: Index,
    membership: &Membership,
) -> io::Result<()> {
    // Do not overwrite a newer membership with an older one, which a restarted node applies again.
    if read(files, dir).is_some_and(|(recorded, _)| recorded > at) {
        return Ok(());
    }

    let (kind, payload) = wire::encode_payload(&Payload::Membership(membership.clone()));
    let mut content = Vec::new();
    content.put_u64_le(at.0);
    content.put_u32_le(payload.len() as u32);
    content.put_u8(kind);
    content.put(payload);
    content.resize((content.len() + 4).next_multiple_of(PAGE_BYTES) - 4, 0);
    let half = [&crc32c::crc32c(&content).to_le_bytes()[..], &content].concat();

    small_file::replace(files, dir, NAME, &half.repeat(2))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use raft_core::{Incarnation, MemberId, NodeId};
    use raft_log::OsFiles;

    use super::*;

    #[test]
    fn members_file_survives_one_corrupt_copy_and_keeps_the_newest_membership() {
        let member = MemberId {
            node: NodeId(1),
            incarnation: Incarnation(2),
        };
        let membership = Membership::of_voters([(member, "a:1".into())]).unwrap();
        let dir = tempfile::tempdir().unwrap();
        for at in [7, 5] {
            write(&OsFiles, dir.path(), Index(at), &membership).unwrap();
        }
        let path = dir.path().join(NAME);
        let bytes = std::fs::read(&path).unwrap();
        let (_, payload) = wire::encode_payload(&Payload::Membership(membership.clone()));
        let head = [7, 0, 0, 0, 0, 0, 0, 0, payload.len() as u8, 0, 0, 0, 2];
        assert!(bytes[4..].starts_with(&[&head[..], &payload].concat()));
        assert_eq!(bytes[..4096], bytes[4096..]);
        for corrupt_offsets in [&[9][..], &[5000], &[9, 5000]] {
            let mut bytes = bytes.clone();
            corrupt_offsets.iter().for_each(|at| bytes[*at] ^= 1);
            std::fs::write(&path, bytes).unwrap();
            let expected = (corrupt_offsets.len() == 1).then(|| (Index(7), membership.clone()));
            assert_eq!(read(&OsFiles, dir.path()), expected);
        }
    }
}
