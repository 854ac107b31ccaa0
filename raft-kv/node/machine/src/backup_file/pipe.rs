//! Copies a backup from a pipe. A backup can have any size, so its checksums are the limit: the copy
//! ends soon after the first block that does not belong to it.

use std::io::{self, BufReader, BufWriter, Read, Write};

use super::BUFFER_BYTES;

// The sizes of `raft_log::snapshot_format`.
const HEADER_BYTES: u64 = 512;
const BLOCK_BYTES: u64 = 4096;

/// What has ended a copy.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyEnd {
    EndOfInput,
    /// The block at this offset has a wrong checksum, and is not the last one.
    CorruptBlock(u64),
}

pub(super) fn copy_backup(from: impl Read, to: impl Write) -> io::Result<CopyEnd> {
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
    let mut copy_next = |count, bytes: &mut Vec<u8>| {
        bytes.clear();
        from.by_ref().take(count).read_to_end(bytes)?;
        to.write_all(bytes)
    };

    let mut bytes = Vec::new();
    copy_next(HEADER_BYTES, &mut bytes)?;
    let mut crc = crc32c::crc32c(&bytes);
    let mut offset = HEADER_BYTES;
    loop {
        copy_next(BLOCK_BYTES, &mut bytes)?;
        let Some((payload, stored)) = bytes.split_last_chunk() else {
            break;
        };
        crc = crc32c::crc32c_append(crc, payload);
        if crc != u32::from_le_bytes(*stored) {
            break;
        }
        offset += BLOCK_BYTES;
    }

    // The last block may be short. The footer and etcdctl's padding after it fill no further block.
    copy_next(BLOCK_BYTES, &mut bytes)?;
    to.flush()?;
    if bytes.len() as u64 == BLOCK_BYTES {
        return Ok(CopyEnd::CorruptBlock(offset));
    }
    Ok(CopyEnd::EndOfInput)
}

#[cfg(test)]
mod tests {
    use raft_log::advanced::SnapshotEncoder;

    use super::*;

    fn snapshot(payload_bytes: usize) -> Vec<u8> {
        let mut encoder = SnapshotEncoder::new(1, 1, Vec::new()).unwrap();
        encoder.write_all(&vec![7; payload_bytes]).unwrap();
        encoder.finish().unwrap().1
    }

    #[test]
    fn backup_of_any_length_is_copied_whole_with_its_padding() {
        for payload_bytes in [0, 1, 4071, 4072, 4091, 4092, 4093, 3 * 4092, 100_000] {
            for padding_bytes in [0, 512 + 32] {
                let backup = [snapshot(payload_bytes), vec![0; padding_bytes]].concat();
                let mut copy = Vec::new();

                let end = copy_backup(backup.as_slice(), &mut copy).unwrap();

                assert_eq!(end, CopyEnd::EndOfInput, "{payload_bytes}");
                assert!(copy == backup, "{payload_bytes}");
            }
        }
    }

    #[test]
    fn endless_input_after_a_valid_start_ends_the_copy() {
        let backup = snapshot(100_000);
        for (valid_bytes, corrupt_at) in [(300, 512), (10_000, 512 + 2 * 4096)] {
            let endless = backup.as_slice().take(valid_bytes).chain(io::repeat(0));

            let end = copy_backup(endless, io::sink()).unwrap();

            assert_eq!(end, CopyEnd::CorruptBlock(corrupt_at));
        }
    }
}
