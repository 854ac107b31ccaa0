//! Builds the files of an image from three sources: the staged files of an earlier attempt, the
//! files of the closed database, and the member that has the image.
//!
//! Each block is compared with its hash in the manifest, wherever it comes from.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use raft_log::{FileHandle, Files};
use raft_node_replica::fetch::Block;

use super::folder::Folder;
use crate::backup::CHUNK_BYTES;
use crate::image::read_exact_at;
use crate::manifest::{BLOCKS_MAX, FileEntry, Hash, Manifest, Place, hash, invalid};

/// The blocks that this node has.
pub(super) struct Survey {
    /// The names of the files of the database.
    old_files: Vec<String>,
    /// Their blocks, sorted by hash.
    old_blocks: Vec<OldBlock>,
    /// The size and the hashes of each staged file.
    staged: BTreeMap<String, (u64, Vec<Option<Hash>>)>,
    block_bytes: u64,
}

#[derive(Clone, Copy)]
struct OldBlock {
    hash: Hash,
    file: u32,
    /// The position in that file, in blocks.
    number: u32,
}

impl Survey {
    /// Reads all files. What cannot be read counts as missing.
    pub(super) fn take<F: Files>(
        folder: &Folder<F>,
        block_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let hash_file = |path: &Path| hash_file(&folder.files, path, block_bytes, is_cancelled);

        let old_files = folder.list(&folder.current)?;
        let mut old_blocks = Vec::new();
        for (file, name) in (0..).zip(&old_files) {
            let (_, hashes) = hash_file(&folder.current.join(name))?;
            let blocks = (0..).zip(hashes).filter_map(|(number, hash)| {
                let hash = hash?;
                Some(OldBlock { hash, file, number })
            });
            let room = (2 * BLOCKS_MAX as usize).saturating_sub(old_blocks.len());
            old_blocks.extend(blocks.take(room));
        }
        old_blocks.sort_unstable_by_key(|block| (block.hash, block.file, block.number));

        let mut staged = BTreeMap::new();
        for name in folder.list(&folder.staged)? {
            let hashes = hash_file(&folder.staged.join(&name))?;
            staged.insert(name, hashes);
        }

        Ok(Self {
            old_files,
            old_blocks,
            staged,
            block_bytes,
        })
    }

    fn old_block(&self, hash: &Hash) -> Option<OldBlock> {
        let at = self.old_blocks.partition_point(|block| block.hash < *hash);
        self.old_blocks
            .get(at)
            .copied()
            .filter(|block| block.hash == *hash)
    }

    /// The hashes of the staged file for an entry. None if it is too long: it cannot be truncated.
    fn staged_hashes(&self, entry: &FileEntry) -> Option<&[Option<Hash>]> {
        let (bytes, hashes) = self.staged.get(&entry.name)?;
        (*bytes <= entry.bytes).then_some(hashes)
    }
}

/// Returns the size of a file, and the hash of each block that can be read.
fn hash_file<F: Files>(
    files: &F,
    path: &Path,
    block_bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<(u64, Vec<Option<Hash>>)> {
    let opened = files
        .open_read(path)
        .and_then(|file| Ok((file.len()?, file)));
    let Ok((bytes, file)) = opened else {
        return Ok((u64::MAX, Vec::new()));
    };

    let entry = FileEntry {
        name: String::new(),
        bytes: bytes.min(BLOCKS_MAX * block_bytes),
    };
    let mut hashes = Vec::new();
    let mut chunk = Vec::new();
    for (offset, length) in entry.pieces(CHUNK_BYTES) {
        check(is_cancelled)?;
        chunk.resize(length, 0);
        let is_read = read_exact_at(&file, offset, &mut chunk).is_ok();
        let blocks = chunk.chunks(block_bytes as usize);
        hashes.extend(blocks.map(|block| is_read.then(|| hash(block))));
    }
    Ok((bytes, hashes))
}

/// The staged files of an image, while they are being written.
pub(super) struct Staging<F: Files> {
    folder: Folder<F>,
    manifest: Manifest,
    survey: Survey,
    /// The numbers of the blocks that are copied from the old files at the end. So the member can
    /// drop its image before.
    to_copy: Vec<u32>,
    /// The open file, with its position in the manifest.
    open: Option<(usize, F::Handle)>,
    /// Blocks that follow each other in that file, and are not written yet, with their offset.
    buffer: (u64, Vec<u8>),
}

impl<F: Files> Staging<F> {
    /// Creates the files. Returns the numbers of the blocks that have to be fetched.
    pub(super) fn begin(
        folder: &Folder<F>,
        survey: Survey,
        manifest: Manifest,
    ) -> io::Result<(Self, Vec<u32>)> {
        let Folder { files, staged, .. } = folder;
        files.create_dir(staged)?;

        let is_kept = |name: &str| manifest.files.iter().any(|entry| entry.name == name);
        for name in survey.staged.keys().filter(|name| !is_kept(name)) {
            files.remove(&staged.join(name))?;
        }
        for entry in &manifest.files {
            if survey.staged_hashes(entry).is_none() {
                files.create(&staged.join(&entry.name))?;
            }
        }

        let mut to_copy = Vec::new();
        let mut to_fetch = Vec::new();
        for number in 0..manifest.block_count() {
            let Some((place, hash)) = manifest.block(number) else {
                break;
            };
            let entry = manifest.files.get(place.file);
            let hashes = entry.and_then(|entry| survey.staged_hashes(entry));
            let position = (place.offset / survey.block_bytes) as usize;
            let is_staged = survey.block_bytes == manifest.block_bytes
                && hashes.and_then(|hashes| hashes.get(position)) == Some(&Some(hash));

            if is_staged {
                continue;
            } else if survey.old_block(&hash).is_some() {
                to_copy.push(number as u32);
            } else {
                to_fetch.push(number as u32);
            }
        }

        let staging = Self {
            folder: folder.clone(),
            manifest,
            survey,
            to_copy,
            open: None,
            buffer: (0, Vec::new()),
        };
        Ok((staging, to_fetch))
    }

    /// Writes blocks that the member has sent.
    pub(super) fn write(&mut self, blocks: &[Block]) -> io::Result<()> {
        for Block { id, content } in blocks {
            self.put(id.major, content)?;
        }
        self.flush()
    }

    /// Copies the blocks that the old files have, and makes the content of all files durable.
    pub(super) fn finish(mut self, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut source: Option<(u32, F::Handle)> = None;
        let mut content = Vec::new();
        for number in std::mem::take(&mut self.to_copy) {
            check(is_cancelled)?;
            let (place, hash) = self.block(number.into())?;
            let old = self.survey.old_block(&hash).expect("the plan has found it");

            let (_, file) = match source.take_if(|(file, _)| *file == old.file) {
                Some(same) => source.insert(same),
                None => source.insert((old.file, self.open_old(old.file)?)),
            };
            content.resize(place.length, 0);
            let offset = u64::from(old.number) * self.survey.block_bytes;
            read_exact_at(file, offset, &mut content)?;
            self.put(number.into(), &content)?;
        }
        self.flush()?;

        for entry in &self.manifest.files {
            let path = self.folder.staged.join(&entry.name);
            self.folder.files.open(&path)?.sync_all()?;
        }
        Ok(())
    }

    fn open_old(&self, file: u32) -> io::Result<F::Handle> {
        let name = self.survey.old_files.get(file as usize);
        let path = self
            .folder
            .current
            .join(name.expect("the survey has numbered the files"));
        self.folder.files.open_read(&path)
    }

    fn block(&self, number: u64) -> io::Result<(Place, Hash)> {
        let block = self.manifest.block(number);
        block.ok_or_else(|| invalid(format_args!("the image has no block {number}")))
    }

    /// Verifies a block, and writes it together with its neighbours.
    fn put(&mut self, number: u64, content: &[u8]) -> io::Result<()> {
        let (place, expected) = self.block(number)?;
        if content.len() != place.length || hash(content) != expected {
            return Err(invalid(format_args!(
                "block {number} differs from the manifest of the image"
            )));
        }

        let (start, buffered) = &self.buffer;
        let is_same_file = self
            .open
            .as_ref()
            .is_some_and(|(file, _)| *file == place.file);
        let continues = is_same_file && start + buffered.len() as u64 == place.offset;
        if !continues || buffered.len() as u64 >= CHUNK_BYTES {
            self.flush()?;
            self.buffer.0 = place.offset;
        }

        if !is_same_file && let Some(entry) = self.manifest.files.get(place.file) {
            let handle = self
                .folder
                .files
                .open(&self.folder.staged.join(&entry.name))?;
            self.open = Some((place.file, handle));
        }
        self.buffer.1.extend_from_slice(content);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let (start, buffered) = &mut self.buffer;
        if let Some((_, file)) = &self.open
            && !buffered.is_empty()
        {
            file.write_all_at(buffered, *start)?;
            *start += buffered.len() as u64;
            buffered.clear();
        }
        Ok(())
    }
}

fn check(is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    if is_cancelled() {
        return Err(io::Error::other("the node is stopping"));
    }
    Ok(())
}
