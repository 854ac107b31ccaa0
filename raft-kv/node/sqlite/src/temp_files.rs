//! Keeps SQLite's temporary files beside a database.
//!
//! Savepoints and sorts need such files, and may be too large for memory. SQLite has one temporary
//! directory for each process. So this module lists the directories of all open databases, and
//! SQLite uses the one whose database has most recently begun a batch. SQLite removes the files
//! itself.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rusqlite::Connection;

/// The directories of all open databases in this process. SQLite uses the first one.
static OPEN_DATABASE_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Registers a directory for SQLite's temporary files, until this value is dropped.
pub(crate) struct TempDirRegistration(PathBuf);

impl TempDirRegistration {
    /// Adds `dir`, which must be an absolute path, to the directories that SQLite may use.
    pub(crate) fn register(dir: &Path) -> Self {
        update_directories(|directories| directories.push(dir.to_owned()));
        Self(dir.to_owned())
    }

    /// Makes SQLite use this directory, so that the full disk of another node in the same process
    /// does not stop this node.
    pub(crate) fn make_sqlite_temp_dir(&self) {
        update_directories(|directories| {
            let position = self.position(directories);
            directories.swap(0, position);
        });
    }

    fn position(&self, directories: &[PathBuf]) -> usize {
        directories
            .iter()
            .position(|dir| *dir == self.0)
            .expect("the directory is registered")
    }
}

impl Drop for TempDirRegistration {
    fn drop(&mut self) {
        update_directories(|directories| {
            directories.remove(self.position(directories));
        });
    }
}

fn update_directories(edit: impl FnOnce(&mut Vec<PathBuf>)) {
    let mut directories = directories();
    let before = directories.first().cloned();
    edit(&mut directories);

    if directories.first() != before.as_ref() {
        // This fails if the directory has been removed. SQLite then keeps the previous one, or uses
        // its default, and a statement that gets no file reports that.
        let _ = set_temp_store_directory(directories.first().and_then(|dir| dir.to_str()));
    }
}

fn set_temp_store_directory(dir: Option<&str>) -> rusqlite::Result<()> {
    let connection = Connection::open_in_memory()?;
    connection.pragma_update(None, "temp_store_directory", dir.unwrap_or(""))
}

fn directories() -> MutexGuard<'static, Vec<PathBuf>> {
    OPEN_DATABASE_DIRS
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::Engine;

    /// Other tests open and close databases concurrently, so SQLite may use any registered
    /// directory.
    #[test]
    fn temporary_files_are_always_beside_an_open_database() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let engines = dirs.each_ref().map(|dir| Engine::open(dir.path()).unwrap());
        let connection = Connection::open_in_memory().unwrap();

        for (engine, dir) in engines.into_iter().zip(&dirs) {
            let open = directories();
            let pragma = "PRAGMA temp_store_directory";
            let used: String = connection.query_row(pragma, [], |row| row.get(0)).unwrap();
            assert!(open.contains(&used.into()));
            assert!(open.contains(&dir.path().into()));
            drop(open);

            drop(engine);
            assert!(!directories().contains(&dir.path().into()));
        }
    }
}
