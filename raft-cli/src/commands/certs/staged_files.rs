//! Writes the files of a command so that a failure leaves the existing ones as they were.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use raft_log::{Files, OsFiles};
use raft_net_tcp::tls::Tls;
use tempfile::TempDir;

use crate::failure::{Exit, Failure, Outcome};
use crate::system;

/// The mode of private keys, which only their owner may read.
const PRIVATE_FILE_MODE: u32 = 0o600;
/// The mode of all other files.
const PUBLIC_FILE_MODE: u32 = 0o644;

/// New files that wait in temporary directories. Dropping this without a
/// [`commit`](Self::commit) deletes them, and the directories that were created for them.
#[derive(Default)]
pub(crate) struct StagedFiles {
    /// The temporary subdirectory of each directory that gets new files.
    staging_dirs: BTreeMap<PathBuf, TempDir>,
    /// The directories that did not exist before.
    created_dirs: Vec<PathBuf>,
}

impl StagedFiles {
    /// Stages the file `name` of the directory `dir`.
    pub(crate) fn write(&mut self, dir: &Path, name: &str, text: &str) -> Outcome {
        self.stage(dir, Path::new(name), text)
            .map_err(|error| write_failure(dir, &error))
    }

    fn stage(&mut self, dir: &Path, name: &Path, text: &str) -> io::Result<()> {
        let staging_dir = match self.staging_dirs.entry(dir.to_owned()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let missing = dir.ancestors().take_while(|dir| !dir.exists());
                self.created_dirs.extend(missing.map(Path::to_owned));
                system::create_private_dir(dir)?;
                entry.insert(TempDir::with_prefix_in(".new", dir)?)
            }
        };
        // Fail now, because the rename in `commit` would.
        if dir.join(name).is_dir() {
            let reason = format!("{} is a directory", name.display());
            return Err(io::Error::other(reason));
        }

        let mode = match name.extension() {
            Some(extension) if extension == "key" => PRIVATE_FILE_MODE,
            _ => PUBLIC_FILE_MODE,
        };
        // A command may name a node or a user twice.
        let path = staging_dir.path().join(name);
        if path.exists() {
            fs::remove_file(&path)?;
        }
        let mut file = system::create_file(&path, mode)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }

    /// Fails unless a node would accept the certificate that is staged for `dir`. A company's CA
    /// may forbid its names, for example.
    ///
    /// # Panics
    /// If nothing is staged for `dir`.
    pub(super) fn verify_certificate(&self, dir: &Path) -> Outcome {
        let staging_dir = self.staging_dirs.get(dir);
        let staging_dir = staging_dir.expect("the certificate is staged").path();
        Tls::for_client(staging_dir).map(drop).map_err(|error| {
            let staged = staging_dir.display().to_string();
            let reason = error
                .to_string()
                .replace(&staged, &dir.display().to_string());
            let message = format!("the CA cannot sign a valid certificate: {reason}");
            Failure::new(Exit::Other, message)
                .hint("see \"Use your company's CA\" in docs/operations/tls.md")
        })
    }

    /// Moves all files to their directories.
    pub(crate) fn commit(self) -> Outcome {
        for (dir, staging_dir) in &self.staging_dirs {
            move_files(staging_dir.path(), dir).map_err(|error| write_failure(dir, &error))?;
        }
        Ok(())
    }
}

impl Drop for StagedFiles {
    fn drop(&mut self) {
        self.staging_dirs.clear();
        // Subdirectories go first. After a commit, no directory is empty, so all of them stay.
        self.created_dirs.sort();
        for dir in self.created_dirs.iter().rev() {
            let _ = fs::remove_dir(dir);
        }
    }
}

fn move_files(from: &Path, to: &Path) -> io::Result<()> {
    for name in OsFiles.list(from)? {
        fs::rename(from.join(&name), to.join(&name))?;
    }
    // Sync the directory, or the renames could get lost in a power failure.
    OsFiles.sync_dir(to)
}

pub(crate) fn write_failure(dir: &Path, error: &io::Error) -> Failure {
    let message = format!("cannot write to {}: {error}", dir.display());
    Failure::new(Exit::Other, message)
}
