//! The trial restore, which verifies a copy of an image before the image is written to a backup.
//!
//! Only the storage engine can tell whether files are intact, and the client of a backup has no
//! engine. Scanning the open database proves less: its cache hides corruption, and its image may
//! lack a file.

use std::cell::RefCell;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::Duration;
use std::{env, fs, thread};

use raft_core::{Incarnation, Index, LogId};
use raft_log::{FileHandle, Files};
use raft_node_disk::free_bytes;
use raft_node_protocol::bytes_text;
use tracing::warn;

use super::{DATABASE_DIR, DatabaseFiles};
use crate::backup_format::{CHUNK_BYTES, database_closed_error, write_backup_state};
use crate::erased_database::Failure;
use crate::manifest::{Hash, hash};
use crate::revocable_handle::Revocable;
use crate::{Fault, Image};

/// The cap on the free space that a trial restore leaves in reserve. Below the cap, the reserve
/// equals the size of the copy.
const FREE_SPACE_RESERVE_BYTES_MAX: u64 = 256 << 20;
/// How often a waiting backup checks whether the running trial restore has progressed or ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state that the backups of a node share, so that only one trial restore runs at a time.
#[derive(Debug)]
pub(super) struct TrialRestores {
    permit: Mutex<()>,
    /// A counter that increases while a trial restore makes progress.
    progress_counter: AtomicU64,
    /// The directory for [`CopyLocation::Temporary`]. Its name is the same after a crash, so the
    /// next start finds it.
    temp_dir: PathBuf,
}

/// Where a trial restore puts its copy of the image.
#[derive(Debug, PartialEq, Eq)]
enum CopyLocation {
    DataDirectory,
    /// The system's temporary directory, for a data disk that lacks space. A full disk is a common
    /// reason to take a backup.
    Temporary,
}

impl TrialRestores {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self {
            permit: Mutex::default(),
            progress_counter: AtomicU64::default(),
            temp_dir: env::temp_dir().join(format!("raft-backup.{:016x}", incarnation.0)),
        }
    }

    /// Waits until no other trial restore runs. The progress of the running trial counts as
    /// progress of this backup, so if that trial hangs, both time out.
    fn acquire_permit(&self, out: &mut dyn Write) -> io::Result<MutexGuard<'_, ()>> {
        loop {
            match self.permit.try_lock() {
                Ok(permit) => return Ok(permit),
                Err(TryLockError::Poisoned(permit)) => return Ok(permit.into_inner()),
                Err(TryLockError::WouldBlock) => {}
            }

            let before = self.progress_counter.load(Ordering::Relaxed);
            thread::sleep(POLL_INTERVAL);
            if self.progress_counter.load(Ordering::Relaxed) != before {
                out.flush()?;
            }
        }
    }
}

impl CopyLocation {
    /// Chooses where to copy an image of `bytes` bytes, by the known free space of the data
    /// directory and of the temporary directory.
    fn choose(
        bytes: u64,
        free_in_data_dir: Option<u64>,
        free_in_temp_dir: Option<u64>,
    ) -> io::Result<Self> {
        let needed_bytes = bytes + bytes.min(FREE_SPACE_RESERVE_BYTES_MAX);
        if free_in_data_dir.is_none_or(|free| free >= needed_bytes) {
            return Ok(Self::DataDirectory);
        }
        if free_in_temp_dir.is_some_and(|free| free >= needed_bytes) {
            return Ok(Self::Temporary);
        }

        Err(io::Error::other(format!(
            "to verify it, the node needs {} of free space in its data directory or in {}",
            bytes_text(needed_bytes),
            env::temp_dir().display()
        )))
    }
}

impl<F: Files> DatabaseFiles<F> {
    /// Writes the state for a backup, with at least `needed_index` applied, after a trial restore
    /// has verified the image.
    pub(super) fn write_backup(&self, needed_index: Index, out: &mut dyn Write) -> io::Result<()> {
        let permit = self.trial_restores.acquire_permit(out)?;
        out.flush()?;
        let (image, position) = self.host.image(needed_index)?;
        let dir = self.choose_trial_dir(&image)?;

        // Flush the output at each cancellation check. That shows progress to the client, and fails
        // if the client has disconnected.
        let out = RefCell::new(out);
        let is_cancelled = || {
            self.trial_restores
                .progress_counter
                .fetch_add(1, Ordering::Relaxed);
            out.borrow_mut().flush().is_err() || image.with(|_| ()).is_none()
        };
        let copied = self.copy_image(&image, &dir, &is_cancelled);
        let verified = copied.and_then(|hashes| {
            self.verify_copy(&dir, position.applied, &is_cancelled)?;
            Ok(hashes)
        });
        self.remove_trial_copy();
        drop(permit);

        write_backup_state(
            needed_index,
            position.versions.toolkit,
            &image,
            &verified?,
            out.into_inner(),
        )
    }

    fn choose_trial_dir(&self, image: &Revocable<Image>) -> io::Result<PathBuf> {
        let entries = image
            .with(Image::file_list)
            .ok_or_else(database_closed_error)??;
        let bytes = entries.iter().map(|entry| entry.bytes).sum();
        let free_in_data_dir = free_bytes(&self.folder.data_dir);

        match CopyLocation::choose(bytes, free_in_data_dir, free_bytes(&env::temp_dir()))? {
            CopyLocation::DataDirectory => Ok(self.folder.trial.clone()),
            CopyLocation::Temporary => {
                // Create the outer directory exclusively, which fails if another user has taken its
                // name. The copy goes into a private directory inside it.
                let outer = &self.trial_restores.temp_dir;
                fs::create_dir(outer).map_err(|error| {
                    io::Error::other(format!("cannot create {}: {error}", outer.display()))
                })?;
                Ok(outer.join(DATABASE_DIR))
            }
        }
    }

    /// Copies the files of an image into `dir`. Returns the hash of each chunk.
    fn copy_image(
        &self,
        image: &Revocable<Image>,
        dir: &Path,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Vec<Hash>> {
        let entries = image
            .with(Image::file_list)
            .ok_or_else(database_closed_error)??;
        self.folder.files.create_dir(dir)?;
        self.folder.remove_files(dir)?;

        let mut hashes = Vec::new();
        let mut chunk = Vec::new();
        for (file, entry) in entries.iter().enumerate() {
            let copy = self.folder.files.create(&dir.join(&entry.name))?;
            for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
                if is_cancelled() {
                    return Err(database_closed_error());
                }

                chunk.resize(length, 0);
                let read = image.with(|image| image.read(file, offset, &mut chunk));
                read.ok_or_else(database_closed_error)??;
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
        match self.scan_copy(dir, applied, is_cancelled) {
            Err(failure) if failure.fault == Fault::Corrupt => {
                // Scan the live database too. If it is also corrupt, the host records that, and the
                // node replaces it.
                let _ = self.scan(is_cancelled);
                Err(Failure::corrupt(format_args!(
                    "it would not restore: {}; transfer leadership, and try again",
                    failure.reason
                )))
            }
            read => read.map_err(|failure| failure.context("cannot verify it")),
        }
    }

    fn scan_copy(
        &self,
        dir: &Path,
        applied: LogId,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), Failure> {
        let mut copy = self.host.load(dir)?;

        // Check that the copy has lost no entries: an engine takes a corrupt journal for the result
        // of a crash, and silently drops the rest of it.
        let copy_applied = copy.metadata.position().applied;
        if copy_applied != applied {
            return Err(Failure::corrupt(format_args!(
                "the image of the database ends with entry {copy_applied}, and not {applied}"
            )));
        }
        copy.scan(is_cancelled)
    }

    /// Removes the copy of a trial restore, from both the data directory and the temporary
    /// directory.
    pub(super) fn remove_trial_copy(&self) {
        let report = |dir: &Path, removed: io::Result<()>| {
            if let Err(error) = removed {
                warn!(
                    %error, dir = %dir.display(),
                    "cannot remove files that are no longer needed"
                );
            }
        };

        let trial = &self.folder.trial;
        report(trial, self.folder.remove_files(trial));
        let temporary = &self.trial_restores.temp_dir;
        if temporary.exists() {
            report(temporary, fs::remove_dir_all(temporary));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trial_restore_uses_the_temp_dir_if_the_data_disk_lacks_a_reserve() {
        let choose = |bytes, free_in_data_dir| {
            CopyLocation::choose(bytes, free_in_data_dir, Some(2 * bytes)).unwrap()
        };

        assert_eq!(choose(100, None), CopyLocation::DataDirectory);
        assert_eq!(choose(100, Some(200)), CopyLocation::DataDirectory);
        assert_eq!(choose(100, Some(199)), CopyLocation::Temporary);
        assert_eq!(
            choose(1024 << 20, Some(1280 << 20)),
            CopyLocation::DataDirectory
        );
    }

    #[test]
    fn backup_without_free_space_fails_and_reports_the_needed_bytes() {
        for free_in_temp_dir in [None, Some(199)] {
            let error = CopyLocation::choose(100, Some(199), free_in_temp_dir).unwrap_err();
            assert!(error.to_string().contains(&bytes_text(200)), "{error}");
        }
    }
}
