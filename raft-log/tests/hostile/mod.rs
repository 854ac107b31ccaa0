//! Checks that hold for any content of a log directory. The fuzz targets in `raft-log/fuzz` and
//! the tests in `fuzz_corpus.rs` call them. A violation is a panic.
//!
//! Checksums reject almost everything that a fuzzer generates. So the first byte of an input says
//! which checksums and which fields are corrected first ([`SEAL_BLOCKS`] and the constants after
//! it). Recovery then has to cope with nonsense that has valid checksums.
//!
//! The offsets are those of `log_format.rs`.

use std::path::Path;

use raft_log::advanced::peek_identity_with;
use raft_log::inspect::{InspectError, Inspection};
use raft_log::{Batch, FileHandle, Files, Log, Options, Record, Recovery, SnapshotReader};
use raft_log_sim::SimDisk;

/// Give superblock copies, segment headers and snapshot headers a valid magic, version and CRC.
pub(crate) const SEAL_BLOCKS: u8 = 1;
/// Give segments the number in their name, their length, and the identity in the superblock.
pub(crate) const SEAL_SEGMENT_FIELDS: u8 = 2;
/// Give records valid CRCs.
pub(crate) const SEAL_RECORDS: u8 = 4;
/// Let each record continue the one before.
pub(crate) const SEAL_CHAIN: u8 = 8;
/// All of these.
pub(crate) const SEAL_ALL: u8 = 15;

/// The tags of the two copies of the superblock in an image. Another tag is a segment number.
pub(crate) const COPY_TAGS: [u8; 2] = [0, 255];

/// The smallest size of a segment in an image.
const SEGMENT_BYTES: usize = 4096;
/// Size of a superblock copy and of a segment header.
const BLOCK_BYTES: usize = 512;
/// Distance of the two copies of the superblock.
const COPY_DISTANCE: usize = 4096;
const RECORD_HEADER_BYTES: usize = 48;

/// The directory of an image.
pub(crate) fn dir() -> &'static Path {
    Path::new("/log")
}

/// Reads a snapshot file with this content. The first byte says whether its header is sealed.
pub(crate) fn snapshot(bytes: &[u8]) {
    let Some((mode, content)) = bytes.split_first() else {
        return;
    };
    let mut content = content.to_vec();
    if mode & SEAL_BLOCKS != 0 && content.len() >= BLOCK_BYTES {
        seal_block(&mut content);
    }
    let disk = SimDisk::new();
    let path = dir().join("file");
    disk.create_dir(dir()).unwrap();
    disk.create(&path)
        .unwrap()
        .write_all_at(&content, 0)
        .unwrap();
    if let Ok(reader) = SnapshotReader::open_file(&disk, &path) {
        let id = reader.id();
        if reader.verify().is_ok() {
            assert_eq!(id.bytes, content.len() as u64);
        }
    }
}

/// Verifies and opens the directory that [`image`] makes of the input. `verify` and `open`
/// must agree. A log that opens must be readable, accept a record, and open again unchanged.
pub(crate) fn directory(bytes: &[u8]) {
    let disk = image(bytes);
    let sequence = highest_superblock_sequence(&disk);
    let verified = Inspection::open_with(disk.clone(), dir())
        .map(|inspection| inspection.verify().map(|verified| verified.recovery));
    let verified = match verified {
        Err(InspectError::Missing { .. } | InspectError::Empty { .. }) => return,
        Err(InspectError::Open(error)) => Err(error.to_string()),
        Ok(verified) => verified.map_err(|error| error.to_string()),
        Err(error) => panic!("{error}"),
    };
    match (verified, open(&disk)) {
        (Ok(found), Ok((log, recovery))) => {
            assert_eq!(found, recovery);
            // Counters end at 2⁶². No real log gets there, since all numbers rise by one.
            if recovery.boot.max(sequence) < 1 << 61 && recovery.last_index < 1 << 62 {
                write_and_reopen(&disk, log, &recovery);
            }
        }
        (Err(one), Err(two)) => assert_eq!(one, two),
        (Ok(_), Err(error)) => {
            panic!("`verify` found no damage, but the log does not open: {error}")
        }
        (Err(error), Ok(_)) => panic!("`verify` found damage, but the log opens: {error}"),
    }
}

/// [`directory`] with one segment and a valid superblock, so that the fuzzer has less to guess.
pub(crate) fn segment(bytes: &[u8]) {
    let Some((mode, content)) = bytes.split_first() else {
        return;
    };
    let mut superblock = vec![0; BLOCK_BYTES];
    // Sequence 3, boot 1, segments 1 to 1, no watermark, no identity.
    for (at, value) in [(16, 3_u64), (24, 1), (32, 1), (40, 1)] {
        put(&mut superblock, at, &value.to_le_bytes());
    }
    seal(&mut superblock, b"RLOG-SUP");
    let mut input = vec![*mode];
    push_part(&mut input, COPY_TAGS[0], &superblock);
    push_part(&mut input, 1, content);
    directory(&input);
}

/// The highest sequence number in the superblock, whether its copy is valid or not.
fn highest_superblock_sequence(disk: &SimDisk) -> u64 {
    let superblock = disk.content(&dir().join("superblock")).unwrap_or_default();
    let copies = superblock.chunks(COPY_DISTANCE);
    let number = |copy: &[u8]| Some(u64::from_le_bytes(*copy.get(16..)?.first_chunk()?));
    copies.filter_map(number).max().unwrap_or(0)
}

/// Verifies the directory.
pub(crate) fn verify(disk: &SimDisk) {
    if let Ok(inspection) = Inspection::open_with(disk.clone(), dir()) {
        let _ = inspection.verify();
    }
}

/// Appends a part to an image: tag, length (2 bytes) and content (at most 65,535 bytes).
pub(crate) fn push_part(image: &mut Vec<u8>, tag: u8, content: &[u8]) {
    let content = content.get(..usize::from(u16::MAX)).unwrap_or(content);
    image.push(tag);
    image.extend_from_slice(&(content.len() as u16).to_le_bytes());
    image.extend_from_slice(content);
}

/// A disk with the files that the input describes: first what to seal, then the parts of
/// [`push_part`]. Files that are too short are filled with zeros.
pub(crate) fn image(bytes: &[u8]) -> SimDisk {
    let (&mode, mut rest) = bytes.split_first().unwrap_or((&0, &[]));
    let mut superblock: Option<Vec<u8>> = None;
    let mut segments: Vec<(u8, Vec<u8>)> = Vec::new();
    while let Some((&[tag, low, high], behind)) = rest.split_first_chunk() {
        let len = usize::from(u16::from_le_bytes([low, high])).min(behind.len());
        let (content, next) = behind.split_at(len);
        rest = next;
        let mut content = content.to_vec();
        if let Some(copy) = COPY_TAGS.iter().position(|&copy| copy == tag) {
            if mode & SEAL_BLOCKS != 0 {
                content.resize(BLOCK_BYTES, 0);
                seal(&mut content, b"RLOG-SUP");
            }
            let file = superblock.get_or_insert_with(|| vec![0; 2 * COPY_DISTANCE]);
            let target = file.iter_mut().skip(copy * COPY_DISTANCE);
            target.zip(content).for_each(|(to, from)| *to = from);
        } else {
            content.resize(len.max(SEGMENT_BYTES), 0);
            segments.push((tag, content));
        }
    }
    let identity = superblock.as_deref().map_or(0, identity_crc);
    segments.sort_by_key(|(number, _)| *number);
    let mut chain = 0;
    for (number, content) in &mut segments {
        seal_segment(content, mode, u64::from(*number), identity, &mut chain);
    }
    let superblock = superblock.map(|content| ("superblock".to_owned(), content));
    let segments = segments
        .into_iter()
        .map(|(number, content)| (format!("{number:020}.seg"), content));
    let disk = SimDisk::new();
    disk.create_dir(dir()).unwrap();
    for (name, content) in superblock.into_iter().chain(segments) {
        let file = disk.create(&dir().join(name)).unwrap();
        file.write_all_at(&content, 0).unwrap();
        file.sync_all().unwrap();
    }
    disk.sync_dir(dir()).unwrap();
    disk
}

fn open(disk: &SimDisk) -> Result<(Log<SimDisk>, Recovery), String> {
    let identity = peek_identity_with(disk, dir()).map_err(|error| error.to_string())?;
    let mut options = Options::new(identity.unwrap_or_default());
    options.segment_bytes = SEGMENT_BYTES as u64;
    options.advanced.background = false;
    Log::open_with(disk.clone(), dir(), options).map_err(|error| error.to_string())
}

/// Reads everything, appends a record, and opens the log again.
fn write_and_reopen(disk: &SimDisk, mut log: Log<SimDisk>, recovery: &Recovery) {
    let read_all = |log: &Log<SimDisk>| {
        let reader = log.reader();
        let mut next = log.first_index();
        let mut read = Vec::new();
        while next <= log.last_index() {
            let records = reader.read(next, 4096).expect("an opened log is readable");
            next += records.len() as u64;
            read.extend(records);
        }
        read
    };
    let mut before = read_all(&log);
    let term = before
        .last()
        .map_or(recovery.term_before, |record| record.term);
    let record = Record {
        index: log.last_index() + 1,
        term: term.max(1),
        kind: 1,
        payload: b"one more",
    };
    log.commit(Batch::new().append(record))
        .expect("there is room for a record");
    before.extend(log.reader().read(record.index, 0).unwrap());
    let metadata = log.metadata().map(<[u8]>::to_vec);
    drop(log);
    let (log, again) = open(disk).expect("the log has opened before");
    assert!(again.boot > recovery.boot && again.trimmed.is_none());
    assert_eq!(log.metadata().map(<[u8]>::to_vec), metadata);
    assert_eq!(read_all(&log), before);
}

fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    if let Some(target) = bytes.get_mut(at..at + value.len()) {
        target.copy_from_slice(value);
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Writes magic, version 2 and CRC.
fn seal(block: &mut [u8], magic: &[u8; 8]) {
    put(block, 0, magic);
    put(block, 8, &2_u32.to_le_bytes());
    seal_block(block);
}

/// Writes the CRC of a block of at least 512 bytes.
pub(crate) fn seal_block(block: &mut [u8]) {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&block[..12]), &block[16..BLOCK_BYTES]);
    put(block, 12, &crc.to_le_bytes());
}

/// The CRC of the identity in a superblock, with its length. It is part of every segment header.
fn identity_crc(superblock: &[u8]) -> u32 {
    let length = u32_at(superblock, 60).unwrap_or(0);
    let identity = superblock.get(64..64 + length.min(256) as usize);
    crc32c::crc32c_append(
        crc32c::crc32c(&length.to_le_bytes()),
        identity.unwrap_or_default(),
    )
}

/// Corrects a segment as `mode` says. `chain` is the CRC of the last record of the segment before.
fn seal_segment(content: &mut [u8], mode: u8, number: u64, identity: u32, chain: &mut u32) {
    if mode & SEAL_SEGMENT_FIELDS != 0 {
        put(content, 16, &number.to_le_bytes());
        put(content, 32, &(content.len() as u32).to_le_bytes());
        put(content, 40, &identity.to_le_bytes());
    }
    if mode & SEAL_BLOCKS != 0 {
        seal(content, b"RLOG-SEG");
    }
    if mode & SEAL_RECORDS == 0 {
        return;
    }
    // The CRC of a record depends on the segment's identity, number and epoch, and on its offset.
    let salt = crc32c::crc32c_append(u32_at(content, 40).unwrap_or(0), &content[16..32]);
    let mut offset = BLOCK_BYTES;
    while let Some(record) = content.get_mut(offset..)
        && record.get(16).is_some_and(|&record_type| record_type != 0)
    {
        if mode & SEAL_CHAIN != 0 {
            put(record, 12, &chain.to_le_bytes());
        }
        let Some((crc, span)) = seal_record(record, salt ^ offset as u32) else {
            break;
        };
        *chain = crc;
        offset += span;
    }
}

/// Writes both CRCs of a record. Returns the first, and the distance to the next record. Without
/// the whole payload it writes only the CRC of the header.
fn seal_record(record: &mut [u8], seed: u32) -> Option<(u32, usize)> {
    let length = u32_at(record, 8)? as usize;
    let crc = crc32c::crc32c_append(seed, record.get(8..RECORD_HEADER_BYTES)?);
    put(record, 0, &crc.to_le_bytes());
    let end = RECORD_HEADER_BYTES.checked_add(length)?;
    let body_crc = crc32c::crc32c_append(crc, record.get(RECORD_HEADER_BYTES..end)?);
    put(record, 4, &body_crc.to_le_bytes());
    Some((crc, end.next_multiple_of(8)))
}
