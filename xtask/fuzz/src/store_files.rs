//! The target `store-files`: the files of a store, with any content and correct checksums.
//!
//! An input replaces a part of a small data directory. Then a node starts on it, and reads and
//! writes. `verify` and `recover` read it too.
//!
//! The backup that `recover` saves must be usable.

use std::fs;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use crc32c::{crc32c, crc32c_append};
use raft_core::LogId;
use raft_kv_sim::scripted::ScriptedNode;
use raft_kv_state::backup::{Backup, BackupState};
use raft_kv_state::{SNAPSHOT_TRAILER_MAGIC, StoreSnapshotError};
use raft_log::SnapshotReader;
use raft_log_sim::SimDisk;
use raft_node_disk::{DirectoryError, members_file};

use crate::input::{numbered, overwrite, snapshot_file, split_number, split_once};
use crate::parser::Parser;
use crate::scripted_node::{self, Kind, OfStore, STEP};
use crate::{session_hash, store};

pub(crate) const PARSERS: &[Parser] = &[
    Parser {
        name: "block",
        check: replace_block,
        seeds: block_seeds,
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "checkpoint",
        check: replace_checkpoint,
        seeds: checkpoint_seeds,
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "members",
        check: replace_members,
        seeds: members_seeds,
        fixed_bytes: FIXED_BYTES,
    },
    Parser {
        name: "start",
        check: start_on_checkpoint,
        seeds: start_seeds,
        fixed_bytes: FIXED_BYTES,
    },
];

const FIXED_BYTES: usize = 32 << 20;

static ORIGINAL: LazyLock<SimDisk> = LazyLock::new(|| {
    let disk = SimDisk::new();
    write(&mut scripted_node::start(&disk, 1, 1).unwrap()).unwrap();
    disk
});

static BLOCKS: LazyLock<Vec<Block>> = LazyLock::new(|| {
    let files = [files_with("data-"), files_with("history-")].concat();
    files.iter().flat_map(|file| blocks_of(file)).collect()
});

/// A block of a data file or of a history file.
struct Block {
    file: PathBuf,
    content: Range<usize>,
    is_table: bool,
}

fn name(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}

fn files_with(text: &str) -> Vec<PathBuf> {
    let mut files = ORIGINAL.files();
    files.retain(|file| name(file).contains(text));
    assert!(!files.is_empty(), "no file has {text} in its name");
    files
}

/// The checksum of a block, as `raft-kv/store/files/src/block_file.rs` specifies it.
fn checksum(file: &Path, offset: usize, content: &[u8]) -> [u8; 4] {
    let position = crc32c_append(
        crc32c(name(file).as_bytes()),
        &(offset as u64).to_le_bytes(),
    );
    crc32c_append(position, content).to_le_bytes()
}

/// Finds the blocks by their checksums.
fn blocks_of(file: &Path) -> Vec<Block> {
    let bytes = ORIGINAL.content(file).unwrap();
    let mut blocks = Vec::new();
    let mut start = 0;
    while start < bytes.len() {
        let is_end =
            |&end: &usize| bytes[end..].starts_with(&checksum(file, start, &bytes[start..end]));
        let end = (start..bytes.len())
            .find(is_end)
            .expect("the checksum is as specified");
        blocks.push(Block {
            file: file.to_owned(),
            content: start..end,
            is_table: false,
        });
        start = end + 4;
    }

    blocks.iter_mut().nth_back(1).unwrap().is_table = true;
    blocks
}

/// The input is the number of a block, and its content. Only a table may change its length.
fn replace_block(input: &[u8]) -> Option<()> {
    let (number, new) = split_number(input)?;
    let Block {
        file,
        content,
        is_table,
    } = BLOCKS.get(number)?;

    let disk = ORIGINAL.fork();
    disk.rot(file, |bytes| {
        if *is_table {
            bytes.truncate(content.start);
            for block in [new, &(content.start as u64).to_le_bytes()] {
                bytes.extend([block, &checksum(file, bytes.len(), block)].concat());
            }
        } else {
            overwrite(&mut bytes[content.clone()], new);
            let checksum = checksum(file, content.start, &bytes[content.clone()]);
            overwrite(&mut bytes[content.end..], &checksum);
        }
    });
    recover(&disk).and(run_node(&disk))
}

fn block_seeds() -> Vec<Vec<u8>> {
    let seed = |(number, block): (usize, &Block)| {
        numbered(
            number,
            &ORIGINAL.content(&block.file).unwrap()[block.content.clone()],
        )
    };
    BLOCKS.iter().enumerate().map(seed).collect()
}

/// The input is the number of a file to corrupt as well, and the payload of the checkpoint.
fn replace_checkpoint(input: &[u8]) -> Option<()> {
    let (file_number, payload) = split_number(input)?;
    let payload = session_hash::repair_hash(payload).unwrap_or_else(|| payload.to_vec());
    let (file, reader) = checkpoint();
    let content = snapshot_file(LogId::new(reader.id().index, reader.id().term), &payload)?;

    let disk = ORIGINAL.fork();
    disk.rot(&file, |bytes| *bytes = content);
    // The log would let `recover` do without the checkpoint.
    files_with(".seg")
        .iter()
        .for_each(|segment| disk.lose(segment));
    if let Some(file) = disk.files().get(file_number) {
        disk.rot(file, |bytes| {
            bytes
                .iter_mut()
                .skip(20)
                .step_by(1000)
                .take(2)
                .for_each(|byte| *byte ^= 0xff);
        });
    }
    recover(&disk)
}

fn checkpoint() -> (PathBuf, SnapshotReader<SimDisk>) {
    let file = files_with(".snap").pop().unwrap();
    let reader = SnapshotReader::open_file(&*ORIGINAL, &file).unwrap();
    (file, reader)
}

fn checkpoint_payload() -> Vec<u8> {
    let mut payload = Vec::new();
    checkpoint().1.read_to_end(&mut payload).unwrap();
    payload
}

fn checkpoint_seeds() -> Vec<Vec<u8>> {
    let payload = checkpoint_payload();
    // In the whole payload, most changes would hit the parity.
    let (content, _) = split_once(&payload, &SNAPSHOT_TRAILER_MAGIC).unwrap();

    let seeds = |number| [numbered(number, &payload), numbered(number, content)];
    (0..=ORIGINAL.files().len()).flat_map(seeds).collect()
}

/// The input is the payload of the checkpoint, up to the hash with which the store ends.
fn start_on_checkpoint(input: &[u8]) -> Option<()> {
    let content = session_hash::repair_hash(input).unwrap_or_else(|| input.to_vec());
    let with_hash = |hash: u64| with_checkpoint(&[&content[..], &hash.to_le_bytes()].concat());

    let Err(DirectoryError::Snapshot { source, .. }) = scripted_node::load_store(&with_hash(0))
    else {
        return None;
    };
    let Ok(StoreSnapshotError::HashMismatch { read, .. }) = source.downcast() else {
        return None;
    };
    run_node(&with_hash(read))
}

fn start_seeds() -> Vec<Vec<u8>> {
    let payload = checkpoint_payload();
    let (content, _) = split_once(&payload, &SNAPSHOT_TRAILER_MAGIC).unwrap();
    vec![content[..content.len() - size_of::<u64>()].to_vec()]
}

/// The log has the length and the CRC of the checkpoint. Nodes skip the trailer, so it can keep
/// both as they were.
fn with_checkpoint(content: &[u8]) -> SimDisk {
    let mut payload = checkpoint_payload();
    let (start, end) = payload.split_last_chunk_mut().unwrap();
    let old_crc = crc32c(start);
    overwrite(start, &[content, &SNAPSHOT_TRAILER_MAGIC].concat());
    // A CRC is linear, so the next four bytes can cancel its change.
    *end = (u32::from_le_bytes(*end) ^ old_crc ^ crc32c(start)).to_le_bytes();

    let (file, reader) = checkpoint();
    let last = LogId::new(reader.id().index, reader.id().term);
    let disk = ORIGINAL.fork();
    disk.rot(&file, |bytes| {
        *bytes = snapshot_file(last, &payload).unwrap();
    });
    disk
}

/// The input is a half of the file `members`, after its checksum.
fn replace_members(input: &[u8]) -> Option<()> {
    let half = [&crc32c(input).to_le_bytes(), input].concat();
    let disk = ORIGINAL.fork();
    disk.rot(&files_with(members_file::NAME)[0], |bytes| {
        *bytes = half.repeat(2);
    });

    members_file::read(&disk, scripted_node::dir())?;
    run_node(&disk)
}

fn members_seeds() -> Vec<Vec<u8>> {
    let content = ORIGINAL.content(&files_with(members_file::NAME)[0]);
    vec![content.unwrap()[4..64].to_vec()]
}

fn run_node(disk: &SimDisk) -> Option<()> {
    let mut node = scripted_node::start(disk, 1, 1)?;
    wait(&mut node)?;
    scripted_node::read_history(&node).and(write(&mut node))
}

fn write(node: &mut ScriptedNode<OfStore>) -> Option<()> {
    wait(node)?;
    let commands = OfStore::commands().into_iter().map(|command| (command, ()));
    node.replica.write(commands.collect());
    wait(node)
}

fn wait(node: &mut ScriptedNode<OfStore>) -> Option<()> {
    (0..12).try_for_each(|_| {
        node.advance(STEP);
        node.settle(|_, _| {}).ok()
    })
}

/// Checks that what `recover` saves is a usable backup.
fn recover(disk: &SimDisk) -> Option<()> {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("data");
    fs::create_dir(&dir).unwrap();
    for file in disk.files() {
        fs::write(dir.join(name(&file)), disk.content(&file).unwrap()).unwrap();
    }
    drop(raft_kv_files::verify(&dir, None));

    let backup = home.path().join("backup");
    let _recovered = raft_kv_files::recover::recover(&[dir], &backup, false).ok()?;
    let BackupState::Store(store) = Backup::read(&backup).unwrap().state else {
        panic!("the backup has no store");
    };
    store::check_backup(store)
}
