//! Revocable handles to the values of an open database that other threads use: its reader, its
//! images and its scans.
//!
//! These values must not outlive the database. An engine that closes its last connection may remove
//! files by name, and by then the names may belong to another database.

use std::sync::{Arc, PoisonError, RwLock};

/// A handle to a value that its `Revoker` can drop at any time. Dropping the handle drops the value
/// too.
pub(crate) struct Revocable<T>(Arc<Slot<T>>);

struct Slot<T>(RwLock<Option<T>>);

impl<T> Revocable<T> {
    /// Calls `work` with the value. Returns `None` if the value was revoked. Revocation waits until
    /// `work` returns.
    pub(crate) fn with<R>(&self, work: impl FnOnce(&T) -> R) -> Option<R> {
        let slot = self.0.0.read().unwrap_or_else(PoisonError::into_inner);
        slot.as_ref().map(work)
    }

    /// Like [`with`](Self::with), but passes ownership of the value to `work`.
    pub(crate) fn consume<R>(self, work: impl FnOnce(T) -> R) -> Option<R> {
        let mut slot = self.0.0.write().unwrap_or_else(PoisonError::into_inner);
        slot.take().map(work)
    }
}

impl<T> Drop for Revocable<T> {
    fn drop(&mut self) {
        self.0.clear();
    }
}

trait RevocableSlot: Send + Sync {
    fn revoke(&self);
}

impl<T> Slot<T> {
    /// Drops the value while holding the lock, so that the value is gone when any concurrent call
    /// returns.
    fn clear(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl<T: Send + Sync> RevocableSlot for Slot<T> {
    fn revoke(&self) {
        self.clear();
    }
}

/// Creates `Revocable` handles, and revokes all of them when it is dropped.
#[derive(Default)]
pub(crate) struct Revoker(Vec<Arc<dyn RevocableSlot>>);

impl Revoker {
    pub(crate) fn make_revocable<T: Send + Sync + 'static>(&mut self, value: T) -> Revocable<T> {
        // Prune the slots of dropped handles. A handle clears its slot before it releases the slot.
        self.0.retain(|slot| Arc::strong_count(slot) > 1);

        let slot = Arc::new(Slot(RwLock::new(Some(value))));
        self.0.push(slot.clone());
        Revocable(slot)
    }
}

impl Drop for Revoker {
    fn drop(&mut self) {
        for slot in &self.0 {
            slot.revoke();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_dropped_with_its_handle_or_its_revoker() {
        let value = Arc::new(());
        let mut revoker = Revoker::default();
        let first = revoker.make_revocable(value.clone());
        let second = revoker.make_revocable(value.clone());

        drop(first);
        assert_eq!(second.with(Arc::strong_count), Some(2));

        drop(revoker);
        assert_eq!(Arc::strong_count(&value), 1);
        assert_eq!(second.with(|_| ()), None);
    }
}
