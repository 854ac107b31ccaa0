//! The padding at the end of a backup that `etcdctl snapshot save` has written.
//!
//! `etcdctl` accepts only a file that consists of whole sectors and a checksum. So these fields
//! follow the backup:
//!
//! | Bytes | What |
//! |---|---|
//! | 0 to 511 | zeros |
//! | 8 | the length of the backup, little-endian |
//! | 8 | magic `RKV-ETCD`, which ends at a multiple of 512 bytes |
//! | 32 | SHA-256 of everything before; not checked here, because a backup has its own checksums |

const SECTOR_BYTES: u64 = 512;
pub const MAGIC: [u8; 8] = *b"RKV-ETCD";
/// The size of the two fields before the checksum: the backup's length, and the magic.
pub const FIELDS_BYTES: u64 = 16;
pub const SHA256_BYTES: u64 = 32;

/// Returns the padding that `etcdctl` needs after a backup of this length, without the checksum.
#[must_use]
pub fn etcd_padding(backup_bytes: u64) -> Vec<u8> {
    let unpadded = backup_bytes + FIELDS_BYTES;
    let zeros = unpadded.next_multiple_of(SECTOR_BYTES) - unpadded;
    let zeros = vec![0; usize::try_from(zeros).expect("the padding is shorter than a sector")];
    [&zeros[..], &backup_bytes.to_le_bytes(), &MAGIC].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padding_extends_a_backup_to_a_whole_sector() {
        assert_eq!(etcd_padding(1007), b"\0\xef\x03\0\0\0\0\0\0RKV-ETCD");
        for (backup, padding) in [(1008, 16), (1009, 527), (1024, 512)] {
            assert_eq!(etcd_padding(backup).len(), padding);
        }
    }
}
