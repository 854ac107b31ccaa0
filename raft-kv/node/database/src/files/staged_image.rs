//! Builds the files of an image from three sources: the staged files of an earlier attempt, the
//! files of the closed database, and the member that has the image.
//!
//! Each block is compared with its hash in the manifest, wherever it comes from.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use raft_log::{FileHandle, Files};
use raft_node_replica::fetch::Block;

use super::directories::{DatabaseDirs, SYNC_MARKER};
use crate::backup_format::CHUNK_BYTES;
use crate::image::read_exact_at;
use crate::manifest::{
    BlockLocation, FileEntry, Hash, IMAGE_BLOCKS_MAX, Manifest, hash, invalid_data,
};

/// The hashes of the blocks in this node's old and staged database files, which need not be
/// fetched.
pub(super) struct LocalBlocks {
    /// The file names of the old database.
    old_files: Vec<String>,
    /// The blocks of the old database's files, sorted by hash.
    old_blocks: Vec<OldBlock>,
    /// The size and the block hashes of each staged file, by file name.
    staged: BTreeMap<String, (u64, Vec<Option<Hash>>)>,
    block_bytes: u64,
}

#[derive(Clone, Copy)]
struct OldBlock {
    hash: Hash,
    file_index: u32,
    /// The offset of the block in its file, in blocks.
    number: u32,
}

impl LocalBlocks {
    /// Reads and hashes the old and the staged files. Unreadable blocks count as missing.
    pub(super) fn scan<F: Files>(
        folder: &DatabaseDirs<F>,
        block_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let hash_file = |path: &Path| hash_file(&folder.files, path, block_bytes, is_cancelled);

        let old_files = folder.list(&folder.current)?;
        let mut old_blocks = Vec::new();
        for (file_index, name) in (0..).zip(&old_files) {
            let (_, hashes) = hash_file(&folder.current.join(name))?;
            let blocks = (0..).zip(hashes).filter_map(|(number, hash)| {
                let hash = hash?;
                Some(OldBlock {
                    hash,
                    file_index,
                    number,
                })
            });
            let capacity = (2 * IMAGE_BLOCKS_MAX as usize).saturating_sub(old_blocks.len());
            old_blocks.extend(blocks.take(capacity));
        }
        old_blocks.sort_unstable_by_key(|block| (block.hash, block.file_index, block.number));

        if folder
            .list(&folder.staged)?
            .contains(&SYNC_MARKER.to_owned())
        {
            folder.remove_files(&folder.staged)?;
        }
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

    fn find_old_block(&self, hash: &Hash) -> Option<OldBlock> {
        let at = self.old_blocks.partition_point(|block| block.hash < *hash);
        self.old_blocks
            .get(at)
            .copied()
            .filter(|block| block.hash == *hash)
    }

    /// Returns the block hashes of the staged file for `entry`. Returns `None` if the file has to
    /// be created again: it is missing, too long, or has a bad sector.
    fn staged_hashes(&self, entry: &FileEntry) -> Option<&[Option<Hash>]> {
        let (bytes, hashes) = self.staged.get(&entry.name)?;
        let is_readable = hashes.iter().all(Option::is_some);
        (*bytes <= entry.bytes && is_readable).then_some(hashes)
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
        bytes: bytes.min(IMAGE_BLOCKS_MAX * block_bytes),
    };
    let mut hashes = Vec::new();
    let mut chunk = Vec::new();
    for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
        fail_if_cancelled(is_cancelled)?;
        chunk.resize(length, 0);
        let is_read = read_exact_at(&file, offset, &mut chunk).is_ok();
        let blocks = chunk.chunks(block_bytes as usize);
        hashes.extend(blocks.map(|block| is_read.then(|| hash(block))));
    }
    Ok((bytes, hashes))
}

/// The staged files of an image, while they are being written.
pub(super) struct StagedImage<F: Files> {
    folder: DatabaseDirs<F>,
    manifest: Manifest,
    local_blocks: LocalBlocks,
    /// The numbers of the blocks to copy from the old files. They are copied last, so that the
    /// source can drop its image earlier.
    blocks_to_copy: Vec<u32>,
    /// The staged file that is being written, with its index in the manifest's file list.
    open_file: Option<(usize, F::Handle)>,
    /// The write buffer of the open file: a file offset, and consecutive blocks to write there.
    buffer: (u64, Vec<u8>),
}

impl<F: Files> StagedImage<F> {
    /// Creates the staged files. Also returns the numbers of the blocks that have to be fetched.
    pub(super) fn begin(
        folder: &DatabaseDirs<F>,
        local_blocks: LocalBlocks,
        manifest: Manifest,
    ) -> io::Result<(Self, Vec<u32>)> {
        let DatabaseDirs { files, staged, .. } = folder;
        files.create_dir(staged)?;

        let is_kept = |name: &str| manifest.files.iter().any(|entry| entry.name == name);
        for name in local_blocks.staged.keys().filter(|name| !is_kept(name)) {
            files.remove(&staged.join(name))?;
        }
        for entry in &manifest.files {
            if local_blocks.staged_hashes(entry).is_none() {
                files.create(&staged.join(&entry.name))?;
            }
        }

        let mut blocks_to_copy = Vec::new();
        let mut blocks_to_fetch = Vec::new();
        for number in 0..manifest.block_count() {
            let (location, hash) = manifest
                .block(number)
                .expect("the manifest has each block below its count");
            let entry = manifest.files.get(location.file_index);
            let hashes = local_blocks.staged_hashes(entry.expect("each block is in a file"));
            let position = (location.offset / local_blocks.block_bytes) as usize;
            let is_staged = local_blocks.block_bytes == manifest.block_bytes
                && hashes.and_then(|hashes| hashes.get(position)) == Some(&Some(hash));

            if is_staged {
                continue;
            } else if local_blocks.find_old_block(&hash).is_some() {
                blocks_to_copy.push(number as u32);
            } else {
                blocks_to_fetch.push(number as u32);
            }
        }

        let staging = Self {
            folder: folder.clone(),
            manifest,
            local_blocks,
            blocks_to_copy,
            open_file: None,
            buffer: (0, Vec::new()),
        };
        Ok((staging, blocks_to_fetch))
    }

    /// Verifies and writes blocks that the source has sent.
    pub(super) fn write(&mut self, blocks: &[Block]) -> io::Result<()> {
        for Block { id, content } in blocks {
            self.write_block(id.major, content)?;
        }
        self.flush()
    }

    /// Copies the blocks that the old files have, and makes the content of all files durable.
    pub(super) fn finish(mut self, is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
        let mut source: Option<(u32, F::Handle)> = None;
        let mut content = Vec::new();
        for number in std::mem::take(&mut self.blocks_to_copy) {
            fail_if_cancelled(is_cancelled)?;
            let (location, hash) = self.block(number.into())?;
            let old = self
                .local_blocks
                .find_old_block(&hash)
                .expect("only blocks that the old files have are copied");

            let (_, file) = match source.take_if(|(file, _)| *file == old.file_index) {
                Some(same) => source.insert(same),
                None => source.insert((old.file_index, self.open_old_file(old.file_index)?)),
            };
            content.resize(location.length, 0);
            let offset = u64::from(old.number) * self.local_blocks.block_bytes;
            read_exact_at(file, offset, &mut content)?;
            self.write_block(number.into(), &content)?;
        }
        self.flush()?;

        let marker = self.folder.staged.join(SYNC_MARKER);
        self.folder.files.create(&marker)?;
        for entry in &self.manifest.files {
            let path = self.folder.staged.join(&entry.name);
            self.folder.files.open(&path)?.sync_all()?;
        }
        self.folder.files.remove(&marker)
    }

    fn open_old_file(&self, file: u32) -> io::Result<F::Handle> {
        let name = self.local_blocks.old_files.get(file as usize);
        let path = self
            .folder
            .current
            .join(name.expect("each old block refers to a listed file"));
        self.folder.files.open_read(&path)
    }

    fn block(&self, number: u64) -> io::Result<(BlockLocation, Hash)> {
        let block = self.manifest.block(number);
        block.ok_or_else(|| invalid_data(format_args!("the image has no block {number}")))
    }

    /// Verifies a block against the manifest, and buffers it to be written with adjacent blocks.
    fn write_block(&mut self, number: u64, content: &[u8]) -> io::Result<()> {
        let (location, expected) = self.block(number)?;
        if content.len() != location.length || hash(content) != expected {
            return Err(invalid_data(format_args!(
                "block {number} differs from the manifest of the image"
            )));
        }

        let (start, buffered) = &self.buffer;
        let is_same_file = self
            .open_file
            .as_ref()
            .is_some_and(|(file, _)| *file == location.file_index);
        let continues = is_same_file && start + buffered.len() as u64 == location.offset;
        if !continues || buffered.len() as u64 >= CHUNK_BYTES {
            self.flush()?;
            self.buffer.0 = location.offset;
        }

        if !is_same_file {
            let entry = self
                .manifest
                .files
                .get(location.file_index)
                .expect("each block is in a file");
            let handle = self
                .folder
                .files
                .open(&self.folder.staged.join(&entry.name))?;
            self.open_file = Some((location.file_index, handle));
        }
        self.buffer.1.extend_from_slice(content);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let (start, buffered) = &mut self.buffer;
        if let Some((_, file)) = &self.open_file
            && !buffered.is_empty()
        {
            file.write_all_at(buffered, *start)?;
            *start += buffered.len() as u64;
            buffered.clear();
        }
        Ok(())
    }
}

fn fail_if_cancelled(is_cancelled: &dyn Fn() -> bool) -> io::Result<()> {
    if is_cancelled() {
        return Err(io::Error::other("the node is stopping"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raft_log::OsFiles;
    use raft_log_sim::{Fault, Operation, SimDisk};
    use tempfile::TempDir;

    use super::*;
    use crate::image_transfer::block_id;
    use crate::testing::manifest_of;

    const BLOCK_BYTES: usize = 4096;

    /// Returns file content with one block for each letter, filled with that letter.
    fn content(letters: &str) -> Vec<u8> {
        letters
            .bytes()
            .flat_map(|letter| [letter; BLOCK_BYTES])
            .collect()
    }

    /// A data directory that receives an image.
    struct Receiver {
        folder: DatabaseDirs<OsFiles>,
        image: Vec<(&'static str, Vec<u8>)>,
        _home: TempDir,
    }

    impl Receiver {
        fn new(old: &str, image: &[(&'static str, &str)]) -> Self {
            let home = tempfile::tempdir().unwrap();
            let folder = DatabaseDirs::new(OsFiles, home.path());
            fs::create_dir(&folder.current).unwrap();
            fs::write(folder.current.join("old"), content(old)).unwrap();

            let files = image
                .iter()
                .map(|(name, letters)| (*name, content(letters)));
            Self {
                folder,
                image: files.collect(),
                _home: home,
            }
        }

        fn manifest(&self) -> Manifest {
            let files = self
                .image
                .iter()
                .map(|(name, content)| (*name, &content[..]));
            manifest_of(&files.collect::<Vec<_>>())
        }

        fn begin(&self) -> (StagedImage<OsFiles>, Vec<u32>) {
            let local_blocks =
                LocalBlocks::scan(&self.folder, BLOCK_BYTES as u64, &|| false).unwrap();
            StagedImage::begin(&self.folder, local_blocks, self.manifest()).unwrap()
        }

        fn blocks(&self, numbers: &[u32]) -> Vec<Block> {
            let files = self.image.iter();
            let all: Vec<_> = files
                .flat_map(|(_, bytes)| bytes.chunks(BLOCK_BYTES))
                .collect();
            let block = |&number: &u32| Block {
                id: block_id(number.into()),
                content: all[number as usize].to_vec().into(),
            };
            numbers.iter().map(block).collect()
        }

        /// Stages the whole image, and checks the staged files. Returns the numbers of the fetched
        /// blocks.
        fn receive(&self) -> Vec<u32> {
            let (mut staging, missing) = self.begin();
            staging.write(&self.blocks(&missing)).unwrap();
            staging.finish(&|| false).unwrap();

            let names = self.folder.list(&self.folder.staged).unwrap();
            assert!(names.iter().eq(self.image.iter().map(|(name, _)| name)));
            for (name, content) in &self.image {
                let staged = fs::read(self.folder.staged.join(name)).unwrap();
                assert!(staged == *content, "{name} differs");
            }
            missing
        }
    }

    #[test]
    fn all_blocks_are_fetched_if_the_old_database_is_empty() {
        let mut receiver = Receiver::new("", &[("a", "AB"), ("b", ""), ("c", "C")]);
        receiver.image[0].1.push(1);
        assert_eq!(receiver.receive(), [0, 1, 2, 3]);
    }

    #[test]
    fn old_blocks_are_reused_at_any_offset_and_in_any_file() {
        let receiver = Receiver::new("ABCD", &[("a", "XABYD"), ("b", "CC")]);
        assert_eq!(receiver.receive(), [0, 3]);

        let old = fs::read(receiver.folder.current.join("old")).unwrap();
        assert!(old == content("ABCD"));
    }

    #[test]
    fn interrupted_transfer_resumes_with_the_staged_blocks() {
        let receiver = Receiver::new("", &[("a", "ABCD")]);
        let (mut staging, _) = receiver.begin();
        staging.write(&receiver.blocks(&[0, 2])).unwrap();
        drop(staging);

        assert_eq!(receiver.receive(), [1, 3]);
        assert_eq!(receiver.receive(), [0; 0]);
    }

    /// The node is killed after a failed sync, before it can remove the staged files.
    #[test]
    fn blocks_whose_sync_may_have_failed_are_fetched_again() {
        let receiver = Receiver::new("", &[("a", "AB")]);
        let disk = SimDisk::new();
        let folder = DatabaseDirs::new(disk.clone(), Path::new("/data"));
        let begin = || {
            let local_blocks = LocalBlocks::scan(&folder, BLOCK_BYTES as u64, &|| false).unwrap();
            StagedImage::begin(&folder, local_blocks, receiver.manifest()).unwrap()
        };
        let (mut staging, missing) = begin();
        staging.write(&receiver.blocks(&missing)).unwrap();

        let file = folder.staged.join("a");
        disk.fail_next(Operation::SyncAll, &file, Fault::Io);
        staging.finish(&|| false).unwrap_err();
        disk.kill();
        assert!(disk.content(&file) == Some(content("AB")), "it is cached");

        let (_, missing) = begin();
        assert_eq!(missing, [0, 1]);
    }

    #[test]
    fn staged_blocks_of_an_earlier_image_are_reused_only_if_equal() {
        let mut receiver = Receiver::new("", &[("a", "ABC"), ("b", "DE"), ("gone", "F")]);
        receiver.receive();

        // The file `b` is shorter now, so it is written again.
        receiver.image = vec![("a", content("AXCY")), ("b", content("D"))];
        assert_eq!(receiver.receive(), [1, 3, 4]);
    }

    #[test]
    fn block_that_differs_from_the_manifest_is_rejected() {
        let receiver = Receiver::new("", &[("a", "AB")]);
        let wrong = [(0, content("B")), (0, vec![b'A'; 100]), (2, content("A"))];

        for (number, content) in wrong {
            let (mut staging, _) = receiver.begin();
            let block = Block {
                id: block_id(number),
                content: content.into(),
            };
            let error = staging.write(&[block]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
        assert_eq!(receiver.receive(), [0, 1]);
    }

    #[test]
    fn old_block_that_changed_after_hashing_is_rejected() {
        let receiver = Receiver::new("AB", &[("a", "AB")]);
        let (staging, _) = receiver.begin();
        fs::write(receiver.folder.current.join("old"), content("AX")).unwrap();

        assert!(staging.finish(&|| false).is_err());
        assert_eq!(receiver.receive(), [1]);
    }
}
