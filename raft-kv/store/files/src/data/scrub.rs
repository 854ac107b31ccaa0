//! Scrubs the data files, and lists the corrupt ones.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use raft_log::{FileHandle, Files};
use raft_node_disk::ScrubProgress;

use super::file::DataFile;
use super::{Catalog, DataFiles, FileState};

impl Catalog {
    /// The path and a description of each file in use that is known to be corrupt.
    pub(crate) fn corrupt_files(&self) -> Vec<(PathBuf, String)> {
        let lists = self.lists();
        let files = lists.in_use.iter();
        files
            .filter_map(|file| file.blocks.known_corruption())
            .collect()
    }

    /// Like [`corrupt_files`](Self::corrupt_files), but includes retired files, which a start after
    /// a crash would still need.
    pub(crate) fn unrepaired_files(&self) -> Vec<(PathBuf, String)> {
        let lists = self.lists();
        let retired = lists.retired.iter().filter(|retired| retired.was_corrupt);
        let files = lists
            .in_use
            .iter()
            .chain(retired.map(|retired| &retired.file));
        files
            .filter_map(|file| file.blocks.known_corruption())
            .collect()
    }
}

impl<F: Files> DataFiles<F> {
    /// Scrubs the files in use, as the next start would find them. The catalog then knows which are
    /// corrupt.
    pub(crate) fn scrub(&self, progress: &mut dyn ScrubProgress) {
        // Hold only one file at a time, so that the space of removed files becomes free.
        let files: Vec<_> = self
            .catalog
            .files_in_use()
            .iter()
            .map(Arc::downgrade)
            .collect();
        for file in files.iter().filter_map(Weak::upgrade) {
            file.blocks.check_file_exists(&self.files);

            // Reopen the file, because the open handle would hide that another process has replaced
            // it. If that fails, for example with too many open files, use the existing handle.
            let reopened = self.reopen(&file).unwrap_or_else(|_| file.clone());
            let verified = reopened.verify(&mut |bytes| progress.add_bytes(bytes));
            if let Some(reason) = reopened.blocks.corruption.get() {
                file.blocks.mark_corrupt(reason);
            }

            if matches!(verified, Ok(false)) {
                return;
            }
            progress.add_files(1);
        }
    }

    fn reopen(&self, file: &DataFile) -> io::Result<Arc<DataFile>> {
        let path = &file.blocks.path;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let handle = self.files.open_read(path)?;
        Ok(self.open_data_file(&name, FileState::InUse, handle.len()?, handle))
    }
}
