//! Synchronization helpers: a mutex lock that ignores poisoning, and a slot for a task's waker.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

/// Locks a mutex, and ignores poisoning: all data stays consistent between any two statements under
/// a lock.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The waker of a waiting task. Only the first caller takes it, so a burst of frames wakes the task
/// once.
#[derive(Debug, Default)]
pub(crate) struct WakerSlot(Option<Waker>);

impl WakerSlot {
    pub(crate) fn register(&mut self, cx: &Context<'_>) {
        match &self.0 {
            // Avoid cloning the waker: nearly always, the same task registers again.
            Some(waker) if waker.will_wake(cx.waker()) => {}
            _ => self.0 = Some(cx.waker().clone()),
        }
    }

    /// Takes the waker. Wake it after unlocking, or the task would wait for the lock.
    #[must_use]
    pub(crate) fn take(&mut self) -> PendingWake {
        PendingWake(self.0.take())
    }
}

/// A waker that was taken from a [`WakerSlot`], to be woken after the lock is released.
pub(crate) struct PendingWake(Option<Waker>);

impl PendingWake {
    pub(crate) fn wake(self) {
        if let Some(waker) = self.0 {
            waker.wake();
        }
    }
}
