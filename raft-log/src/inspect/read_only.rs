//! A file system that allows only reading, so that an inspection cannot change anything.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::error::is_bad_sector;
use crate::files::{FileHandle, Files};
use crate::salvage::FlippedBit;

/// The smallest part of a file that the operating system reads from a disk.
const PAGE_BYTES: u64 = 4096;

/// A wrapper that restricts a file system to reading. All changes fail.
#[derive(Clone, Debug)]
pub struct ReadOnly<F: Files> {
    files: F,
    skips_bad_sectors: bool,
    flipped_bits: Arc<[FlippedBit]>,
}

/// An open file of [`ReadOnly`].
#[derive(Debug)]
pub struct ReadOnlyFile<H> {
    file: H,
    skips_bad_sectors: bool,
    flipped_bits: Vec<FlippedBit>,
}

impl<F: Files> ReadOnly<F> {
    pub(crate) fn new(files: F) -> Self {
        Self::corrected(files, Vec::new())
    }

    /// Creates a view of the files as they were before these bits were flipped.
    pub fn corrected(files: F, flipped: Vec<FlippedBit>) -> Self {
        ReadOnly {
            files,
            skips_bad_sectors: false,
            flipped_bits: flipped.into(),
        }
    }

    /// Creates a view of the files with filler bytes in place of the bytes that the disk cannot
    /// read. A bad sector then loses no more data than any other corruption.
    pub(crate) fn for_salvage(files: F) -> Self {
        ReadOnly {
            skips_bad_sectors: true,
            ..Self::new(files)
        }
    }
}

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl<F: Files> Files for ReadOnly<F> {
    type Handle = ReadOnlyFile<F::Handle>;
    type Lock = F::Lock;

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn lock(&self, dir: &Path) -> io::Result<Option<F::Lock>> {
        self.files.lock_read(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.files.list(dir)
    }

    fn create(&self, _: &Path) -> io::Result<Self::Handle> {
        read_only_error()
    }

    fn open(&self, file: &Path) -> io::Result<Self::Handle> {
        // Recovery opens files for writing as well, but only reads them.
        self.open_read(file)
    }

    fn open_read(&self, file: &Path) -> io::Result<Self::Handle> {
        let flipped = self.flipped_bits.iter().filter(|bit| bit.file == file);
        Ok(ReadOnlyFile {
            flipped_bits: flipped.cloned().collect(),
            file: self.files.open_read(file)?,
            skips_bad_sectors: self.skips_bad_sectors,
        })
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }
}

impl<H: FileHandle> ReadOnlyFile<H> {
    fn read_uncorrected(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        match self.file.read_at(buf, offset) {
            Err(error) if self.skips_bad_sectors && is_bad_sector(&error) => {}
            result => return result,
        }

        // The bad sector may be in a later page, so retry with only the first page.
        let rest = (PAGE_BYTES - offset % PAGE_BYTES).min(self.len()?.saturating_sub(offset));
        let (page, _) = buf.split_at_mut(buf.len().min(rest as usize));
        match self.file.read_at(page, offset) {
            Err(error) if is_bad_sector(&error) => {
                // Fill the page with nonzero bytes, because zeros would mean that nothing was
                // written here.
                page.fill(0x55);
                Ok(page.len())
            }
            result => result,
        }
    }
}

impl<H: FileHandle> FileHandle for ReadOnlyFile<H> {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let filled = self.read_uncorrected(buf, offset)?;
        for bit in &self.flipped_bits {
            let at = bit.offset.checked_sub(offset);
            if let Some(byte) = at.and_then(|at| buf.get_mut(..filled)?.get_mut(at as usize)) {
                *byte ^= bit.mask;
            }
        }
        Ok(filled)
    }

    fn write_all_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only_error()
    }

    fn sync_all(&self) -> io::Result<()> {
        read_only_error()
    }
}
