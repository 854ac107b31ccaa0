//! Implements [`Files`] and [`FileHandle`]. Every operation is counted here, and meets its planned
//! fault.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};

use super::disk_state::{NameChange, PendingChange, State, name_of};
use super::{Operation, SimDisk};
use raft_log::{FileHandle, Files};

/// An open file of a [`SimDisk`].
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    inode: u64,
    path: Arc<Path>,
    /// The boot of the machine in which the file was opened. In a later boot, the handle is
    /// invalid.
    boot: u64,
    /// Whether only reading is allowed.
    read_only: bool,
}

/// A lock on a directory of a [`SimDisk`].
#[derive(Debug)]
pub struct SimLock {
    disk: SimDisk,
    dir: PathBuf,
    boot: u64,
}

impl Drop for SimLock {
    fn drop(&mut self) {
        let mut state = self.disk.state();
        if state.boot == self.boot {
            state.locks.remove(&self.dir);
        }
    }
}

impl SimDisk {
    /// Waits while the operation is held, and adds its latency. Fails if the machine is off or has
    /// restarted since `boot`.
    fn begin(
        &self,
        operation: Operation,
        path: &Path,
        boot: Option<u64>,
    ) -> io::Result<MutexGuard<'_, State>> {
        let mut state = self.state();
        let boot = boot.unwrap_or(state.boot);

        // Several holds may stop the same operation, one after another.
        loop {
            state.check_boot(boot)?;
            let hold = state
                .holds
                .iter_mut()
                .find(|hold| hold.stops(operation, path));
            let Some(hold) = hold else { break };

            let id = hold.id;
            hold.waiting += 1;
            self.shared.changed.notify_all();

            let held = |state: &mut State| {
                state.boot == boot && state.holds.iter().any(|hold| hold.id == id)
            };
            state = self
                .shared
                .changed
                .wait_while(state, held)
                .unwrap_or_else(PoisonError::into_inner);
            if let Some(hold) = state.holds.iter_mut().find(|hold| hold.id == id) {
                hold.waiting -= 1;
            }
        }

        state.add_latency(operation);
        state.arm_fault_planned_for_file(operation, path);
        if operation != Operation::Read {
            state.last_operation = Some((operation, path.into()));
        }

        Ok(state)
    }

    fn handle(&self, state: &State, inode: u64, path: &Path) -> SimFile {
        SimFile {
            disk: self.clone(),
            inode,
            path: path.into(),
            boot: state.boot,
            read_only: false,
        }
    }
}

impl Files for SimDisk {
    type Handle = SimFile;
    type Lock = SimLock;

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        if self.state().dirs.contains_key(dir) {
            return self.state().check_power();
        }
        let mut state = self.begin(Operation::CreateDir, dir, None)?;
        state.create_dir(dir)
    }

    fn lock(&self, dir: &Path) -> io::Result<Option<SimLock>> {
        let mut state = self.begin(Operation::Read, dir, None)?;
        state.count_read()?;
        if !state.dirs.contains_key(dir) {
            return Err(io::ErrorKind::NotFound.into());
        }

        let boot = state.boot;
        let free = state.locks.insert(dir.to_path_buf());
        Ok(free.then(|| SimLock {
            disk: self.clone(),
            dir: dir.to_path_buf(),
            boot,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut state = self.begin(Operation::Read, dir, None)?;
        state.count_read()?;
        let names = state.dirs.get(dir).ok_or(io::ErrorKind::NotFound)?;
        let files = names.live.keys().cloned();
        Ok(files.chain(state.subdirectories(dir)).collect())
    }

    fn create(&self, file: &Path) -> io::Result<SimFile> {
        let mut state = self.begin(Operation::Create, file, None)?;
        let inode = state.change_names(|state| {
            let inode = state.new_inode();
            let change = state.name_change(file, |name| NameChange::Link { name, inode })?;
            Ok((inode, change))
        })?;
        Ok(self.handle(&state, inode, file))
    }

    fn open(&self, file: &Path) -> io::Result<SimFile> {
        let mut state = self.begin(Operation::Read, file, None)?;
        state.count_read()?;
        let inode = state.inode_of(file).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(&state, inode, file))
    }

    fn open_read(&self, file: &Path) -> io::Result<SimFile> {
        let read_only = true;
        Ok(SimFile {
            read_only,
            ..self.open(file)?
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.begin(Operation::Rename, to, None)?;
        state.change_names(|state| {
            let inode = state.inode_of(from);
            if inode.is_none() && !state.dirs.contains_key(from) {
                return Err(io::ErrorKind::NotFound.into());
            }
            if from.parent() != to.parent() {
                return Err(io::ErrorKind::CrossesDevices.into());
            }
            let Some(inode) = inode else {
                return Ok(((), state.rename_dir(from, to)?));
            };

            let from = name_of(from)?;
            let rename = |to| NameChange::Rename { from, to, inode };
            Ok(((), state.name_change(to, rename)?))
        })
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        let mut state = self.begin(Operation::Remove, file, None)?;
        state.change_names(|state| {
            state.inode_of(file).ok_or(io::ErrorKind::NotFound)?;
            let unlink = |name| NameChange::Unlink { name };
            Ok(((), state.name_change(file, unlink)?))
        })
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.begin(Operation::SyncDir, dir, None)?;
        let id = state.dirs.get(dir).ok_or(io::ErrorKind::NotFound)?.id;
        state.sync(|pending| {
            matches!(pending, PendingChange::Name { dir_id, .. } if *dir_id == id)
                || pending.is_directory_in(Some(dir))
        })
    }
}

impl SimFile {
    fn begin(&self, operation: Operation) -> io::Result<MutexGuard<'_, State>> {
        if self.read_only && operation != Operation::Read {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.disk.begin(operation, &self.path, Some(self.boot))
    }
}

impl FileHandle for SimFile {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.begin(Operation::Read)?;
        state.count_read()?;
        Ok(state.visible_content(self.inode).len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.begin(Operation::Read)?;
        let (inode, offset) = state
            .count_read()?
            .map_or((self.inode, offset), |elsewhere| {
                (
                    state.inode_of(&elsewhere.file).unwrap_or(0),
                    elsewhere.offset,
                )
            });

        let bytes = state
            .visible_content(inode)
            .get(offset as usize..)
            .unwrap_or_default();
        let len = bytes.len().min(buf.len());

        let pages =
            (inode, offset / 4096 * 4096)..(inode, (offset + len as u64).next_multiple_of(4096));
        if len > 0 && state.unreadable_bytes.range(pages).next().is_some() {
            // `ERROR_CRC` or `EIO`.
            let code = if cfg!(windows) { 23 } else { 5 };
            return Err(io::Error::from_raw_os_error(code));
        }

        if let (Some(to), Some(from)) = (buf.get_mut(..len), bytes.get(..len)) {
            to.copy_from_slice(from);
        }
        Ok(len)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.begin(Operation::Write)?
            .write(self.inode, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        let inode = self.inode;
        self.begin(Operation::SyncData)?.sync(
            |pending| matches!(pending, PendingChange::Write { inode: of, .. } if *of == inode),
        )
    }

    fn sync_all(&self) -> io::Result<()> {
        let inode = self.inode;
        self.begin(Operation::SyncAll)?
            .sync(|pending| pending.is_of_file(inode))
    }
}
