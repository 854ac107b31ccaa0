//! Specifies version 1 of snapshot files, in enough detail for another implementation.
//! Golden tests in `tests/snapshot.rs` and `snapshot/format.rs` check that the code follows it.
//! Another implementation of this page produced their bytes.
//!
//! Numbers are little-endian and unsigned, and `crc` is CRC-32C, as in
//! [`log_format`](crate::log_format). The caller defines the *payload*, and its first bytes may be
//! *metadata*. Readers return the metadata and the rest separately.
//!
//! # Names
//!
//! A snapshot is a file in the directory of the log, next to the segments.
//!
//! | Name | Content |
//! |---|---|
//! | `<index>-<term>.snap` | a finished snapshot for the records up to `index`, which has `term`; both in 20 decimal digits |
//! | `<index>-<term>.snap.<n>.tmp` | an unfinished snapshot; ignored. `n` is any number in decimal digits |
//!
//! Backups use the same format. They can be anywhere, with any name, and no log marks them.
//! `SnapshotEncoder` writes such a file, and `SnapshotReader::open_file` reads it.
//!
//! # The file
//!
//! The file consists of header, blocks and footer, without gaps.
//!
//! | Part | Bytes |
//! |---|---|
//! | header | 512 |
//! | blocks | 4096 each, the last one 5 to 4096; none if there is no payload |
//! | footer | 20 |
//!
//! The length of the file determines where the blocks are, because all but the last are full. A
//! file is not a snapshot if it is shorter than 532 bytes, or if its length leaves a last block of
//! 1 to 4 bytes.
//!
//! ## Header
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | 8 | magic `RLOG-SNP` |
//! | 8 | 4 | version: 1 |
//! | 12 | 4 | `crc(crc(0, bytes 0..12), bytes 16..512)`, as in the [blocks](crate::log_format#blocks) of the log |
//! | 16 | 8 | index, at least 1 and below 2⁶³ - 1 |
//! | 24 | 8 | term, at least 1 |
//! | 32 | 4 | bytes of metadata at the start of the payload, at most 2²⁰ |
//! | 36 | 476 | 0 |
//!
//! Magic, version and CRC keep their offsets in all versions, so that a file of a later version can
//! be distinguished from a corrupt one.
//!
//! ## Block
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | n | payload: 4092 bytes; in the last block 1 to 4092 |
//! | n | 4 | the CRC so far |
//!
//! *The CRC so far* is `crc(0, header ‖ all payload up to here)`. It covers the payload, but not
//! the CRCs of earlier blocks. A block therefore verifies only after exactly these blocks and this
//! header. A missing, repeated, swapped or foreign block is always noticed.
//!
//! ## Footer
//!
//! | Byte | Size | Field |
//! |---|---|---|
//! | 0 | 8 | magic `RLOG-END` |
//! | 8 | 8 | bytes of payload in all blocks; also follows from the length of the file |
//! | 16 | 4 | checksum: `crc(0, header ‖ all payload ‖ bytes 0..16 of the footer)` |
//!
//! # Identity of a snapshot
//!
//! The bytes of a file depend only on index, term, metadata and payload. They do not say which node
//! wrote the file, when, or in which chunks.
//!
//! Four numbers identify a snapshot: index, term, length of the file, checksum. Two files with the
//! same four numbers are identical. An interrupted transfer can therefore continue at the byte
//! where it stopped, from any node that has a snapshot with these numbers. (Two different payloads
//! of the same length have the same checksum by chance once in 2³². A deterministic state machine
//! produces only one payload for an index.)
//!
//! # Verifying
//!
//! A reader checks a file in this order. It returns no byte of a block before the block is
//! verified.
//!
//! 1. The length is possible for a snapshot, and matches the expected length, if there is one.
//! 2. Magic and CRC of the header verify, and the version is known. Index and term are valid and
//!    match the expected ones. The metadata fits into the payload. All bytes from 36 on are zero.
//! 3. Each block's CRC is the CRC so far.
//! 4. The footer matches the blocks, and its checksum is the expected one.
//!
//! A reader never allocates memory based on a length in the file. The largest unit is 4096 bytes.
//!
//! # The mark
//!
//! A finished file is valid once the log has marked it: with a record of type 7, and from then on
//! in the checkpoint of every segment ([`log_format`](crate::log_format)). The mark contains all
//! four numbers. The order of writes is:
//!
//! 1. Write the file under its temporary name. `fsync` it.
//! 2. Rename it. Sync the directory. It is *finished*.
//! 3. Commit a batch with its mark. It is *marked*.
//! 4. Remove the files of older snapshots. Compact the log, at most up to the index of the
//!    snapshot; some entries before it may stay.
//!
//! The mark says what happens to the records. If the log contains a record with the index and term
//! of the snapshot, all records **stay**. Else the snapshot is ahead of the log, or the log has
//! another history at its index. Then **all records are removed**, and the log continues with index
//! + 1. (The writer states which of the two it expects. A snapshot of the log's own records that
//! would replace the log is rejected.)
//!
//! A mark is never older than the newest mark or the last compaction. Later truncations never
//! remove records that the snapshot covers, and later compactions remove only those.
//!
//! # Recovery
//!
//! After recovery of the log itself:
//!
//! 1. The snapshot of the newest mark must exist, with the right length, a header that verifies,
//!    and a footer with the right checksum. Else *corrupt*. (The blocks are verified when they are
//!    read.)
//! 2. Temporary files are removed.
//! 3. A crash may have prevented the mark of a finished file with a higher index than the newest
//!    mark. Such a file is *adopted* if the log contains the record with its index and term, and
//!    the whole file verifies. Its mark is committed together with the boot record. If there are
//!    several, the one with the highest index is adopted. This is safe because the log still
//!    contains the record, and it saves the work of another snapshot.
//! 4. All others are removed, but only after the end of the recovered log is durable. Before that,
//!    a crash could bring back an older mark whose snapshot is gone.
//!
//! A crash at any point therefore leaves a log that opens. Before step 3 of [the mark](#the-mark),
//! the older snapshot is valid and exists. After it, the new one is valid and exists.
//!
//! # Versions
//!
//! The header contains the version. A reader rejects a version that it does not know, with an error
//! that says so. Every change of the bytes for a given payload needs a new version, for example
//! compression. A build reads all versions from 1 on, and writes the newest one that all nodes it
//! sends to can read. The tests keep golden bytes of every version. The payload has its own
//! version.
