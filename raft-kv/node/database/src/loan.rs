//! Values of an open database that other threads use: its reader, its images and its scans.
//!
//! None of them may outlive the database. An engine that closes its last connection may remove
//! files by their names, which belong to another database by then.

use std::sync::{Arc, PoisonError, RwLock};

/// A value that the lender can take back. It is dropped with the loan, or before.
pub(crate) struct Loan<T>(Arc<Slot<T>>);

struct Slot<T>(RwLock<Option<T>>);

impl<T> Loan<T> {
    /// Uses the value, unless it was taken back. That waits meanwhile.
    pub(crate) fn with<R>(&self, work: impl FnOnce(&T) -> R) -> Option<R> {
        let slot = self.0.0.read().unwrap_or_else(PoisonError::into_inner);
        slot.as_ref().map(work)
    }

    /// Like [`with`](Self::with), and consumes the value.
    pub(crate) fn finish<R>(self, work: impl FnOnce(T) -> R) -> Option<R> {
        let mut slot = self.0.0.write().unwrap_or_else(PoisonError::into_inner);
        slot.take().map(work)
    }
}

impl<T> Drop for Loan<T> {
    fn drop(&mut self) {
        self.0.empty();
    }
}

trait AnySlot: Send + Sync {
    fn take_back(&self);
}

impl<T> Slot<T> {
    /// Drops the value while it holds the lock. So the value is gone when any call returns.
    fn empty(&self) {
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = None;
    }
}

impl<T: Send + Sync> AnySlot for Slot<T> {
    fn take_back(&self) {
        self.empty();
    }
}

/// Takes all its loans back when it is dropped.
#[derive(Default)]
pub(crate) struct Lender(Vec<Arc<dyn AnySlot>>);

impl Lender {
    pub(crate) fn lend<T: Send + Sync + 'static>(&mut self, value: T) -> Loan<T> {
        // A loan empties its slot before it lets go of it.
        self.0.retain(|slot| Arc::strong_count(slot) > 1);

        let slot = Arc::new(Slot(RwLock::new(Some(value))));
        self.0.push(slot.clone());
        Loan(slot)
    }
}

impl Drop for Lender {
    fn drop(&mut self) {
        for slot in &self.0 {
            slot.take_back();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_ends_with_its_loan_or_with_its_lender() {
        let value = Arc::new(());
        let mut lender = Lender::default();
        let first = lender.lend(value.clone());
        let second = lender.lend(value.clone());

        drop(first);
        assert_eq!(second.with(Arc::strong_count), Some(2));

        drop(lender);
        assert_eq!(Arc::strong_count(&value), 1);
        assert_eq!(second.with(|_| ()), None);
    }
}
