//! Specifies version 2 of the files that this crate writes, in enough detail for another
//! implementation. Golden tests in `format.rs` and `superblock.rs` check that the code follows it.
//!
//! All numbers are little-endian and unsigned. CRC is CRC-32C (Castagnoli, reflected, as in iSCSI).
//! `crc(seed, bytes)` continues a CRC: `crc(crc(0, a), b) = crc(0, a ‖ b)`. Any number may be a
//! seed. Test values: `crc(0, "123456789") = 0xE3069283` and `crc(0x12345678, "123456789") =
//! 0x27D87B6A`. A *position* is a pair (segment number, byte in its file). Positions are ordered by
//! segment number, then by byte.
//!
//! # The directory
//!
//! | Name | Content |
//! |---|---|
//! | `superblock` | identity, boot number, segments in use; 8192 bytes |
//! | `lock` | empty |
//! | `superblock.new` | a new superblock that is not complete yet; ignored |
//! | `superblock.repair-<number>`, `….snap.damaged` | see [Repair](#repair) |
//! | `00000000000000000001.seg` … | segments; the number in 20 decimal digits |
//! | `….seg.<byte>.trimmed`, `trimmed.new` | a [copy of a trimmed write](#copies-of-trimmed-writes), finished or not |
//! | `<index>-<term>.snap`, `….tmp` | snapshots, finished or not: [`snapshot_format`](crate::snapshot_format) |
//!
//! The directory has mode 0700. A process that uses it locks the directory and the file `lock` with
//! `flock`. One that only reads takes a shared lock on the file, and does not create it.
//!
//! If there is a superblock, files with other names are ignored. Without a superblock, a directory
//! with other names (except `lost+found`, `.snapshot` and `.zfs`) is not a log and is left alone.
//!
//! # Blocks
//!
//! The superblock's copies and the segment headers are blocks of 512 bytes with a common head:
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | 8 | magic |
//! | 8 | 4 | version: 2 |
//! | 12 | 4 | `crc(crc(0, bytes 0..12), bytes 16..512)` |
//!
//! These three fields keep their offsets in all versions, so that a block of another version can be
//! distinguished from a corrupt one. A block *verifies* if it has 512 bytes, the magic and the CRC
//! are right, and the version is known. If the magic and the CRC are right but the version is not
//! known, the block is not corrupt, but of an *unknown version*. Unused bytes are written as zero.
//! Readers ignore them, except in the CRC.
//!
//! Indexes, boot numbers, segment numbers and sequences are below 2^63. A block or record with a
//! higher one does not verify. The watermark of a record is an exception: it is only compared.
//! Terms have no limit. A log does not open if its boot number, last segment number or sequence is
//! 2^62 or more, so an open log never reaches the limit.
//!
//! ## Superblock: magic `RLOG-SUP`
//!
//! There are two copies, at bytes 0 and 4096. A copy that is cut off by the end of the file does
//! not exist.
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 16 | 8 | sequence: the copy with the higher one counts |
//! | 24 | 8 | boot number |
//! | 32 | 8 | first segment that was not compacted; initially 1 |
//! | 40 | 8 | last segment that was ever put into use; 0 if none was |
//! | 48 | 8 | watermark, segment: 0 if none was ever written |
//! | 56 | 4 | watermark, byte: everything before it is durable |
//! | 60 | 4 | length of the identity, at most 256 |
//! | 64 | 256 | the caller's identity |
//! | 320 | 8 | first segment after the last repair; 0 if there was none |
//! | 328 | 4 | length of the fallback, at most 128; 0 if there is none |
//! | 332 | 128 | the caller's fallback |
//! | 460 | 4 | 1 if a clean shutdown wrote this copy, otherwise 0 |
//! | 464 | 8 | index of the last entry when the log ended at the watermark |
//! | 472 | 8 | term of that entry |
//!
//! A copy verifies only if all of this holds: the identity has at most 256 bytes; the first segment
//! is at least 1 and at most the last (or 1, if none was put into use); the segment of the
//! watermark is at most the last; the segment at byte 320 is at most the first; the fallback has at
//! most 128 bytes. The byte of the watermark is only compared.
//!
//! A new superblock is the first file in the directory. It is written as `superblock.new` with both
//! copies (sequence 1 at byte 0, and sequence 0 at byte 4096), synced and renamed. Then the
//! directory is synced. Each later update increments the sequence and writes one copy, which is
//! synced: at byte 0 if the sequence is odd, at byte 4096 if it is even. The write includes the
//! zeros up to the next multiple of 4096. When the log is idle, or the caller asks for it, its end
//! is written as the watermark into one copy. A clean shutdown writes it into both, one after the
//! other. At other times the watermark does not change, so it may name a segment that has been
//! compacted.
//!
//! ## Segment header: magic `RLOG-SEG`, at byte 0 of a segment
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 16 | 8 | number of the segment, as in its name |
//! | 24 | 8 | epoch: the boot number that created the segment |
//! | 32 | 4 | size of the file in bytes |
//! | 36 | 4 | the largest payload of an entry |
//! | 40 | 4 | `identity_crc` |
//! | 44 | 1 | recycled: 1 if the file was another segment before, else 0; a header with another value does not verify |
//! | 48 | 4 | length of the identity |
//! | 52 | 256 | the identity; only a repair reads it |
//!
//! - `identity_crc = crc(crc(0, length of the identity as 4 bytes), identity)`
//! - `salt = crc(crc(identity_crc, number as 8 bytes), epoch as 8 bytes)`
//!
//! A new file is filled with zeros to its size and synced. Then the header is written, and synced
//! together with the name. A file with a header is therefore complete. Its length never changes. A
//! recycled file has old bytes instead of zeros wherever this segment has not written yet, except
//! from the header to the next multiple of 4096. No old record verifies: within one boot, each
//! number is used for records only once, so a pair of number and epoch never repeats.
//!
//! # Records
//!
//! Records start at byte 512 and follow one another. Each begins at a multiple of 8, and the gap
//! before it is filled with zeros.
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | 4 | `header_crc = crc(seed, bytes 8..48)` |
//! | 4 | 4 | `body_crc = crc(header_crc, payload)` |
//! | 8 | 4 | length of the payload |
//! | 12 | 4 | chain: the `header_crc` of the previous record, also across segments; 0 in the first record of the log |
//! | 16 | 1 | type |
//! | 17 | 1 | kind: chosen by the caller in entries; 0 or 1 in snapshot marks, see below; else 0 |
//! | 18 | 1 | flags: 1 = end of a batch; 2 = first entry of a term; others 0 |
//! | 19 | 1 | 0 |
//! | 20 | 4 | watermark, byte |
//! | 24 | 8 | watermark, segment: everything before this position was durable when the record was written; but see flag 2 below |
//! | 32 | 8 | index |
//! | 40 | 8 | term |
//! | 48 | … | payload |
//!
//! `seed = salt XOR byte of the record in its file`. A record therefore verifies only at its
//! position: not in another log, another segment, an earlier epoch of the same segment number, or
//! at another byte. A payload verifies only with its own header.
//!
//! An entry has flag 2 if the entry before it has another term, also if that one is compacted.
//! Bytes 24 to 31 then contain that term (0 before entry 1), and the segment of the watermark is
//! that of the record. So each entry by itself shows which entry it follows.
//!
//! The payload of an entry is at most as long as the segment header allows. Other payloads have at
//! most 65536 + 80 bytes. A record never crosses the end of its segment. (The segment header may
//! allow more than fits into the segment.)
//!
//! A record *verifies* at its position if its type is one of those below, no flag except 1 and 2 is
//! set, byte 19 is 0, its index is below 2^63, `header_crc` is right, its payload is at most as
//! long as the larger of both limits and ends within the segment, and `body_crc` is right. With
//! flag 2, it must be an entry, and the term before must be lower than its own. The chain is
//! checked separately. Where this page gives no value for kind, index, term or gaps, a writer sets
//! them to zero, and a reader ignores them.
//!
//! | Type | Name | Index | Term | Payload |
//! |---|---|---|---|---|
//! | 1 | entry | its index | its term | chosen by the caller |
//! | 2 | metadata | 0 | 0 | the blob, which replaces the previous one |
//! | 3 | truncate | the first index that is removed | 0 | – |
//! | 4 | checkpoint | 0 | 0 | see below; only at byte 512, with the end-of-batch flag |
//! | 5 | boot | boot number | 0 | – |
//! | 6 | compact | the last compacted index | its term | – |
//! | 7 | snapshot | the last index that the snapshot covers | its term | 8 bytes: the length of its file; 4: its checksum |
//!
//! A *batch* is a sequence of records. Only its last record has the end-of-batch flag. A batch lies
//! in one segment and is written with one write. The watermark of all its records is the start of
//! the batch, because the previous batch was synced. A batch is valid only as a whole. (A
//! checkpoint is a batch of its own; its watermark is the end of the previous segment.)
//!
//! The same write also adds zeros after the batch: up to the next multiple of 4096 in the file that
//! is at least 512 bytes away, or to the end of the segment. They do not belong to the batch, and
//! the next one overwrites them. The same applies after a checkpoint.
//!
//! Indexes of entries start at 1 and increase by one. Terms are at least 1 and never decrease along
//! the log. A truncation removes nothing that was compacted, and nothing that the newest snapshot
//! covers. A compaction goes no further than the newest snapshot, if there is one.
//!
//! A snapshot mark of kind 0 keeps all entries: the log has an entry with the index and term of the
//! mark (the last compacted one is enough). A mark of kind 1 replaces all entries: the log
//! continues with the next index, and the index and term of the mark become those of the last
//! compacted entry. The kind is stored because, at recovery, the entries that decided it may be
//! gone. Neither the index nor the term of a mark is lower than in the previous mark or the last
//! compaction. A mark with the same index as the previous mark is identical to it.
//!
//! ## Checkpoint
//!
//! The first record of each segment is a checkpoint. Its watermark is the end of the previous
//! segment, or (0, 0) in segment 1.
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | 8, 8 | index and term of the last compacted entry; 0, 0 if none |
//! | 16 | 8, 8 | index and term of the last entry; those of the last compacted one if there is none |
//! | 32 | 8, 8 | index and term of the newest snapshot that was marked; 0, 0 if none |
//! | 48 | 8, 4 | length of its file, and its checksum; 0, 0 if none |
//! | 60 | 4 | 0 |
//! | 64 | 8 | boot number |
//! | 72 | 4 | 1 if there is metadata, else 0 |
//! | 76 | 4 | length of the metadata |
//! | 80 | … | metadata |
//!
//! A checkpoint verifies only if all of this holds:
//!
//! - Its payload is 80 bytes and the metadata.
//! - Byte 72 is 0 or 1, and if it is 0, there is no metadata.
//! - The last compacted entry equals the last entry, or it has a lower index and no higher term. In
//!   each of them, index and term are both 0 or both not 0.
//! - Index, term, length and checksum of the snapshot are all 0, or valid for a mark
//!   ([`snapshot_format`](crate::snapshot_format)).
//!
//! Bytes 60 to 63 are ignored.
//!
//! # Order of writes
//!
//! - **Commit**: write the batch after the last one; `fdatasync`; acknowledge.
//! - **New fallback**: write the superblock twice, each time with `fdatasync`; then the batch.
//! - **Recycle** an unused file as N+1: rename it; write the header with number N+1 and this boot,
//!   and zeros after it; `fsync`; sync the directory. A crash in between leaves an unused file,
//!   with the old header, the new one, or one that does not verify.
//! - **Next segment** N+1: its header and name are already durable, and so are the zeros of a new
//!   file. Write the checkpoint; `fdatasync`. Write the superblock with last segment = N+1
//!   twice, each time with `fdatasync`. Only then write a batch to N+1. If the batch is larger than
//!   a segment, the file that was prepared as N+1 is renamed to N+2, to be recycled under that
//!   number. A new file N+1 is created, large enough for the batch alone. If there is no space for
//!   it, the prepared file gets its old name back.
//! - **Watermark**: after the `fdatasync` of the last batch, write the superblock with watermark =
//!   the end of the log; `fdatasync`. If the caller asks for it, acknowledge the batch only then.
//! - **Compact**: commit a compaction record. Write the superblock with first segment = the segment
//!   with the first remaining entry (or the current one); `fdatasync`. Write it again, so that both
//!   copies say so; `fdatasync`. From now on, the segments before it are not in use: recycle some,
//!   remove the others; sync the directory.
//! - **Snapshot**: the file and its name are durable before the mark is committed. Older snapshots
//!   are removed only after that: see [`snapshot_format`](crate::snapshot_format). After a mark
//!   that replaces the log, write the superblock and remove segments, as for a compaction.
//! - **Open**, in this order:
//!   1. Recover the log (below). If there is a write to trim, save a copy of it.
//!   2. Rewrite everything that is not known to be durable. Then overwrite everything after the end
//!      of the log that is not zero with zeros, to the end of the segment. This is not needed if
//!      the watermark of the superblock is the end of the log and there was nothing to report after
//!      it. `fdatasync`; sync the directory.
//!   3. Rewrite the valid copy of the superblock in its place; `fdatasync`. It was read, but may
//!      not be durable.
//!   4. Write the superblock with the next boot number; `fdatasync`.
//!   5. Remove unused segments, except those kept for recycling: at most 16 and N+1, with a header
//!      of this log, the size of new segments, and an epoch below the new boot number. While the
//!      segments grow, N+1 may have the size for its number instead of the full one. Those
//!      below byte 320 of the superblock stay too.
//!   6. Finish an interrupted compaction: release the segments that it freed.
//!   7. Commit a boot record, so that no old record after a truncated end ever chains to a new one.
//!   8. Remove the snapshots that are not valid; sync the directory.
//!
//! A failed sync is never repeated.
//!
//! # Recovery
//!
//! 1. Read the superblock. If a copy has an unknown version, reject the log, whatever the other
//!    copy says: the unknown one may be newer. Else use the copy that verifies, or the one with the
//!    higher sequence if both do. If none verifies: *corrupt*.
//! 2. Discard segments above the last one in use. But if the checkpoint of such a segment verifies
//!    and the next record chains to it, the superblock is older than the log: *corrupt*.
//! 3. Check each segment from the first to the last in use. The file must exist and have the length
//!    that its header states. The header must verify, with the right number and identity. Else:
//!    *corrupt*.
//! 4. Its checkpoint must verify. Else: *corrupt*.
//!    - **The first segment**: the checkpoint is the starting state, with its boot number. Entries
//!      up to its last index are assumed to be compacted. At the end, this must agree with the
//!      newest of checkpoint, compaction record and mark that replaces the log: the last compacted
//!      entry must have the index and the term that this record states. Else: *corrupt*.
//!      Truncations may lower the index of the last compacted entry meanwhile, even below the real
//!      one. Its term is then unknown and not compared. The stated term must not be higher than
//!      that of the next entry, and must be 0 exactly if the stated index is 0. Else: *corrupt*.
//!    - **Every other segment**: the checkpoint must agree with the previous segment: chain,
//!      watermark = the end of its last complete batch, last entry (its term only if it is known),
//!      last compacted entry, snapshot, metadata. Else: *corrupt*, in the previous segment if the
//!      watermark is beyond what verified there. Its boot number counts if it is the highest.
//! 5. Follow the records while they verify and chain. Apply them batch by batch, at the
//!    end-of-batch flag. Ignore a batch that is incomplete at the end of its segment. A record that
//!    verifies and chains but is not allowed at its position is *corruption*, even within an
//!    incomplete batch. This applies to:
//!    - a checkpoint that is not the first record;
//!    - an entry whose index is not the next, or whose term is 0 or decreases;
//!    - a truncation from an index above the next, or of entries that a snapshot covers;
//!    - a compaction or a mark against the rules above;
//!    - a boot number that decreases. An equal one is allowed: if opening the log began the
//!      segment, its checkpoint already has the new boot number.
//! 6. In the last segment, continue the search after the position where the chain ended. Look at
//!    every multiple of 8 for records that verify by themselves, whatever their chain. After such a
//!    record, continue at its aligned end. Let W be the highest watermark in any of these, in all
//!    records of the chain, and in the superblock. Let E be the end of the last complete batch.
//!    - **E < W**: something durable does not verify: *corrupt*, at the position where the chain
//!      ended. Do not change any file.
//!    - **E ≥ W**: everything after E counts as an incomplete write, or (in a recycled segment)
//!      as an earlier use of the file. Trim it. Report this if there is a sign of such a write: a
//!      record that verifies, or a byte that is not zero. In a recycled segment, a non-zero byte
//!      counts only in the range that the write up to E has cleared.
//!
//!    The reported length is counted from E to the last sign: the last byte of a record (without
//!    its alignment), or the last non-zero byte that counts as a sign. If only the zeros of the
//!    very last write did not reach the disk, the old bytes in their place are reported too.
//!
//!    There are two exceptions, in which no crash explains the sign, so it is *corruption*:
//!    - One copy of the superblock does not verify.
//!    - The file of the marked snapshot is gone, and a newer one exists. Only a durable mark lets
//!      the log remove a snapshot, so that mark was in the lost batch.
//! 7. A boot record with a higher number than the superblock is *corruption*, unless one copy of
//!    the superblock does not verify. That copy may have been the newer one.
//!
//! It follows which durable data can be mistaken for an incomplete write. Every record after a
//! batch has a watermark at or above the end of the batch. After the last batch there is no such
//! record. Corruption in one place therefore has these results:
//!
//! - Within the last batch: it may look like an incomplete write.
//! - Within an earlier batch, when any later record still verifies: *corrupt*.
//! - From within a batch K to the end of the log, so that no record after K verifies: W is at most
//!   the start of K, and K and everything after it are trimmed. If the last batches are short, one
//!   corrupt sector or page can affect several. K is always in the last segment, because the
//!   superblock names that segment and its checkpoint must verify.
//!
//! The watermark of the superblock limits both cases: nothing before it is mistaken for an
//! incomplete write. After a clean shutdown it is the end of the log, in both copies. When the log
//! was idle, it is the end of the log in one copy, until something is written.
//!
//! # Copies of trimmed writes
//!
//! A copy is named after its segment and E, in decimal. It has the header of the segment, then
//! zeros, and from byte E on the bytes of the segment: up to the last sign of the write, and as
//! many more as the largest entry takes. It is written as `trimmed.new`, synced and renamed, and
//! the directory is synced. An existing copy with that name is kept, and a full disk gets none.
//!
//! Only [`Remains`](crate::salvage::Remains) reads a copy. All copies are removed, and the
//! directory is synced, before the next entry is written.
//!
//! # Repair
//!
//! A repair reads every record that verifies, in order, from the first segment in use on, whatever
//! the length of its file. It skips segments after the last one in use that have only a checkpoint.
//! If a header is corrupt or misplaced, it tries epochs until a record verifies: up to 1024 below
//! and above the boot number of the superblock, or else the epoch of the newest valid header. A
//! record that does not chain follows a *gap*. After a gap, the last entry and the metadata are
//! unknown until a record states them again.
//!
//! It keeps the newest snapshot file that verifies, and the newest run of entries that continues
//! it. Runs are joined across a gap if the entry after it follows an entry of the earlier run, or
//! if a checkpoint names one.
//!
//! The end of the log is *known* if all of this holds:
//!
//! - The last entry is stated after the last gap.
//! - Some metadata is readable, or the log was never repaired.
//! - The last record ends a batch, and no sign of a write follows it (step 6 above, as in a
//!   recycled segment).
//! - The file is long enough for all zeros after that batch. They may stop at the end of the
//!   segment only if its header is intact. Otherwise, later batches may have been cut off.
//! - The superblock names no later segment or watermark.
//! - The superblock is not lost or outdated. Or else the highest file is the next segment, with a
//!   header, the zeros that follow it, and nothing else.
//!
//! Otherwise, the last entry is the one at byte 464 of the superblock if all of this holds. The
//! newest metadata then counts as lost.
//!
//! - The superblock is not outdated, its watermark is in the last segment in use, the entry's index
//!   is not 0, and no record that verifies ends after the watermark.
//! - Some metadata is readable, or the log was never repaired.
//! - Both copies verify, and a clean shutdown wrote the newer one. Or else no sign of a write
//!   follows the watermark, and one of the 8 bytes before it is not zero.
//!
//! So a repair takes the log for shorter than it was if the superblock is replaced by that of an
//! earlier clean shutdown, and every record since then is destroyed too.
//!
//! If the end is still unknown, one more rule applies. The segments in use may be intact up to a
//! tail that an opening would trim, while the marked snapshot or earlier segments are gone, and a
//! newer snapshot replaces them. Then the tail had the mark or the compaction that removed these
//! files. The repair trims it too, takes the end before it as known, and reports the lost write.
//!
//! The new log begins with a segment M above all old ones, and a boot number that is 2 above all
//! readable ones. The order of writes:
//!
//! 1. Create `superblock.repair-M`; sync the directory. While it exists, the log is *corrupt*, and
//!    a new repair first removes the segments from M on.
//! 2. Write the new log, with this file as its superblock.
//! 3. Append `.damaged` to the names of all other finished snapshots, or `.2.damaged` and so on if
//!    an earlier repair has used that name; sync the directory.
//! 4. Rename the file to `superblock`; sync the directory.
//!
//! These snapshots and the segments below M are removed when the caller asks for it. Until then,
//! [`Remains`](crate::salvage::Remains) reads every entry in them that verifies.
//!
//! # Versions
//!
//! The superblock and each segment have a version. A reader rejects a version that it does not
//! know, with an error that says so. Every change of the meaning of a byte needs a new version, and
//! so does a new record type. A build reads all versions from 2 on. When it rejects a log, it
//! changes no file.
