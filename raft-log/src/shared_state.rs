//! The state that a log shares with its readers: the durable view, the open segments and the
//! counters.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::counters::AtomicCounters;
use crate::files::Files;
use crate::index::LogIndex;
use crate::position::Position;
use crate::segment_cache::{SegmentCache, SegmentInfo};

/// The in-memory view of the durable log, which readers use to locate records.
pub(crate) struct DurableView {
    pub(crate) index: LogIndex,
    /// The segments in use, by number.
    pub(crate) segments: BTreeMap<u64, Arc<SegmentInfo>>,
    /// The end of the last durable batch.
    pub(crate) end: Position,
}

/// The state that a log and its readers share.
pub(crate) struct SharedState<F: Files> {
    pub(crate) dir: PathBuf,
    pub(crate) segment_cache: SegmentCache<F>,
    pub(crate) counters: AtomicCounters,
    /// The view of the durable log. Its lock is never held during I/O, so that readers and the
    /// writer do not wait for each other.
    view: RwLock<DurableView>,
}

impl<F: Files> SharedState<F> {
    pub(crate) fn new(segment_cache: SegmentCache<F>, dir: PathBuf, view: DurableView) -> Self {
        SharedState {
            dir,
            segment_cache,
            counters: AtomicCounters::default(),
            view: RwLock::new(view),
        }
    }

    /// Locks the view for reading. Ignores poisoning: the only panics under the lock are
    /// assertions, and those are between complete updates.
    pub(crate) fn view(&self) -> RwLockReadGuard<'_, DurableView> {
        self.view.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn view_mut(&self) -> RwLockWriteGuard<'_, DurableView> {
        self.view.write().unwrap_or_else(PoisonError::into_inner)
    }
}
