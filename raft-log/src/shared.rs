//! The state that a log shares with its readers: the durable view, the open segments and the
//! counters.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::counters::AtomicCounters;
use crate::files::Files;
use crate::index::Index;
use crate::open_files::{OpenFiles, SegmentInfo};
use crate::position::Position;

/// The in-memory view of the durable log, which readers use to locate records.
pub(crate) struct View {
    pub(crate) index: Index,
    /// The segments in use, by number.
    pub(crate) segments: BTreeMap<u64, Arc<SegmentInfo>>,
    /// The end of the last durable batch.
    pub(crate) end: Position,
}

/// The state that a log and its readers share.
pub(crate) struct Shared<F: Files> {
    pub(crate) dir: PathBuf,
    pub(crate) files: OpenFiles<F>,
    pub(crate) counters: AtomicCounters,
    /// The view of the durable log. Its lock is never held during I/O, so that readers and the
    /// writer do not wait for each other.
    view: RwLock<View>,
}

impl<F: Files> Shared<F> {
    pub(crate) fn new(files: OpenFiles<F>, dir: PathBuf, view: View) -> Self {
        Shared {
            dir,
            files,
            counters: AtomicCounters::default(),
            view: RwLock::new(view),
        }
    }

    /// Locks the view for reading. Ignores poisoning: the only panics under the lock are
    /// assertions, and those are between complete updates.
    pub(crate) fn view(&self) -> RwLockReadGuard<'_, View> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn view_mut(&self) -> RwLockWriteGuard<'_, View> {
        self.view.write().unwrap_or_else(PoisonError::into_inner)
    }
}
