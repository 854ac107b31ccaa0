//! Finds the damaged data files.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use raft_log::{FileHandle, Files};
use raft_node_disk::Progress;

use super::file::DataFile;
use super::{Catalog, DataFiles, Destination};

impl Catalog {
    /// The path and the damage of each file in use that is known to be damaged.
    pub(crate) fn damaged_files(&self) -> Vec<(PathBuf, String)> {
        let lists = self.lists();
        let files = lists.in_use.iter();
        files
            .filter_map(|file| file.blocks.known_damage())
            .collect()
    }

    /// Like [`damaged_files`](Self::damaged_files), with those that only a start after a crash
    /// needs.
    pub(crate) fn unrepaired_files(&self) -> Vec<(PathBuf, String)> {
        let lists = self.lists();
        let retired = lists.retired.iter().filter(|it| it.was_damaged);
        let files = lists.in_use.iter().chain(retired.map(|it| &it.file));
        files
            .filter_map(|file| file.blocks.known_damage())
            .collect()
    }
}

impl<F: Files> DataFiles<F> {
    /// Reads the files in use as the next start would find them. The catalog then knows which are
    /// damaged.
    pub(crate) fn check(&self, progress: &mut dyn Progress) {
        // Only one is held at a time, so that the space of removed files becomes free.
        let files: Vec<_> = self.catalog.in_use().iter().map(Arc::downgrade).collect();
        for file in files.iter().filter_map(Weak::upgrade) {
            file.blocks.check_name(&self.files);

            // The open handle would hide a file that another program has replaced. If the file
            // cannot be opened, for example because too many are, that handle has to do.
            let again = self.open_again(&file).unwrap_or_else(|_| file.clone());
            let verified = again.verify(&mut |bytes| progress.add_bytes(bytes));
            if let Some(why) = again.blocks.damage.get() {
                file.blocks.damaged(why);
            }

            if matches!(verified, Ok(false)) {
                return;
            }
            progress.add_files(1);
        }
    }

    fn open_again(&self, file: &DataFile) -> io::Result<Arc<DataFile>> {
        let path = &file.blocks.path;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let handle = self.files.open_read(path)?;
        Ok(self.file(&name, Destination::InUse, handle.len()?, handle))
    }
}
