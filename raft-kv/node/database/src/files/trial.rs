//! Restores an image on trial, before it becomes a backup.
//!
//! Only the engine can tell whether files are intact, and the client of a backup has none. The open
//! database proves less: its cache hides damage, and its image may lack a file.

use std::cell::RefCell;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::PoisonError;
use std::{env, fs};

use raft_core::{Index, LogId};
use raft_log::{FileHandle, Files};
use raft_node_disk::free_bytes;
use raft_node_protocol::bytes_text;
use tracing::warn;

use super::DatabaseFiles;
use crate::backup::{CHUNK_BYTES, closed, write_image};
use crate::engine::Failure;
use crate::loan::Loan;
use crate::manifest::{Hash, hash};
use crate::{Fault, Image};

/// A trial leaves as much free space as it takes, but no more than this.
const RESERVE_BYTES_MAX: u64 = 256 << 20;

impl<F: Files> DatabaseFiles<F> {
    /// Writes the state for a backup, with at least the entry `needed`, if it would restore.
    pub(super) fn write_backup(&self, needed: Index, out: &mut dyn Write) -> io::Result<()> {
        let trial = self.trial.lock().unwrap_or_else(PoisonError::into_inner);
        out.flush()?;
        let (image, applied) = self.host.image(needed)?;
        let dir = self.trial_dir(&image)?;

        // A flush tells the client that the backup makes progress, and fails if it has left.
        let out = RefCell::new(out);
        let is_cancelled = || out.borrow_mut().flush().is_err() || image.with(|_| ()).is_none();
        let copied = self.copy_image(&image, &dir, &is_cancelled);
        let verified = copied.and_then(|hashes| {
            self.verify_copy(&dir, applied, &is_cancelled)?;
            Ok(hashes)
        });
        self.remove_trial(&dir);
        drop(trial);

        write_image(needed, &image, &verified?, out.into_inner())
    }

    /// A full disk is a good reason for a backup. Then the copy goes to the temporary files.
    fn trial_dir(&self, image: &Loan<Image>) -> io::Result<PathBuf> {
        let entries = image.with(Image::entries).ok_or_else(closed)??;
        let bytes: u64 = entries.iter().map(|entry| entry.bytes).sum();
        let needed = bytes + bytes.min(RESERVE_BYTES_MAX);

        if free_bytes(&self.folder.data_dir).is_none_or(|free| free >= needed) {
            return Ok(self.folder.trial.clone());
        }
        let temporary = env::temp_dir();
        if free_bytes(&temporary).is_some_and(|free| free >= needed) {
            let random = RandomState::new().hash_one(());
            return Ok(temporary.join(format!("raft-backup.{random:016x}")));
        }

        Err(io::Error::other(format!(
            "to verify it, the node needs {} of free space in {} or {}",
            bytes_text(needed),
            self.folder.data_dir.display(),
            temporary.display()
        )))
    }

    /// Returns the hash of each chunk.
    fn copy_image(
        &self,
        image: &Loan<Image>,
        dir: &Path,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Vec<Hash>> {
        let entries = image.with(Image::entries).ok_or_else(closed)??;
        self.folder.files.create_dir(dir)?;
        self.folder.remove_files(dir)?;

        let mut hashes = Vec::new();
        let mut chunk = Vec::new();
        for (file, entry) in entries.iter().enumerate() {
            let copy = self.folder.files.create(&dir.join(&entry.name))?;
            for (offset, length) in entry.pieces(CHUNK_BYTES) {
                if is_cancelled() {
                    return Err(closed());
                }

                chunk.resize(length, 0);
                let read = image.with(|image| image.read(file, offset, &mut chunk));
                read.ok_or_else(closed)??;
                copy.write_all_at(&chunk, offset)?;
                hashes.push(hash(&chunk));
            }
        }
        Ok(hashes)
    }

    fn verify_copy(
        &self,
        dir: &Path,
        applied: LogId,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), Failure> {
        match self.read_copy(dir, applied, is_cancelled) {
            Err(failure) if failure.fault == Fault::Damaged => {
                // If the database is damaged too, the host notes that, and the node replaces it.
                let _ = self.scan(is_cancelled);
                Err(Failure::damaged(format_args!(
                    "it would not restore: {}; transfer leadership, and try again",
                    failure.why
                )))
            }
            read => read.map_err(|failure| failure.during("cannot verify it")),
        }
    }

    fn read_copy(
        &self,
        dir: &Path,
        applied: LogId,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), Failure> {
        let mut copy = self.host.load(dir)?;

        // An engine takes a damaged journal for a crash, and drops the rest of it.
        let found = copy.ledger.position().applied;
        if found != applied {
            return Err(Failure::damaged(format_args!(
                "the image of the database ends with entry {found}, and not {applied}"
            )));
        }
        copy.scan(is_cancelled)
    }

    pub(super) fn remove_trial(&self, dir: &Path) {
        if let Err(error) = self.folder.remove_files(dir) {
            warn!(%error, dir = %dir.display(), "cannot remove files that are no longer needed");
        }
        if dir != self.folder.trial {
            // An empty directory that stays does no harm.
            let _ = fs::remove_dir(dir);
        }
    }
}
