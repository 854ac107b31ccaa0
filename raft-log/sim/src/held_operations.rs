//! Blocks file operations until a test releases them.

use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use super::{Operation, SimDisk};

/// A hold, as the disk stores it.
#[derive(Clone, Debug)]
pub(super) struct HoldState {
    pub(super) id: u64,
    operation: Operation,
    file: Option<PathBuf>,
    /// The number of waiting operations.
    pub(super) waiting: usize,
}

impl HoldState {
    pub(super) fn stops(&self, operation: Operation, path: &Path) -> bool {
        self.operation == operation && self.file.as_deref().is_none_or(|file| file == path)
    }
}

/// A guard that blocks file operations until it is dropped. See [`SimDisk::hold`].
#[derive(Debug)]
pub struct Hold {
    disk: SimDisk,
    id: u64,
}

impl Hold {
    pub(super) fn new(disk: SimDisk, operation: Operation, file: Option<&Path>) -> Hold {
        let mut state = disk.state();
        state.last_hold_id += 1;
        let id = state.last_hold_id;
        state.holds.push(HoldState {
            id,
            operation,
            file: file.map(Path::to_path_buf),
            waiting: 0,
        });
        drop(state);

        Hold { disk, id }
    }

    /// Waits until at least one operation waits.
    pub fn wait(&self) {
        let state = self.disk.state();
        let none = |state: &mut super::State| {
            !state
                .holds
                .iter()
                .any(|held| held.id == self.id && held.waiting > 0)
        };
        let waited = self.disk.shared.changed.wait_while(state, none);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Lets all waiting operations continue. The same as dropping this.
    pub fn release(self) {}
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.disk.state().holds.retain(|held| held.id != self.id);
        self.disk.shared.changed.notify_all();
    }
}
