//! Polls a value whose next item comes from an `async fn`, as a `Stream` has to.

use std::fmt;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};

/// Computes the next item. It owns the source meanwhile, and returns it with the item.
type Step<S, T> = Pin<Box<dyn Future<Output = (S, T)> + Send>>;

/// The items `T` of a source `S`. A step begins when it is first polled, and is never cancelled.
pub(crate) struct Steps<S, T> {
    // The lock only makes it `Sync`.
    current: Mutex<Step<S, T>>,
    step: fn(S) -> Step<S, T>,
}

impl<S, T> Steps<S, T> {
    pub(crate) fn new(source: S, step: fn(S) -> Step<S, T>) -> Self {
        let current = Mutex::new(step(source));
        Self { current, step }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<T> {
        let current = self
            .current
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        let (source, item) = ready!(current.as_mut().poll(context));
        *current = (self.step)(source);
        Poll::Ready(item)
    }
}

impl<S, T> fmt::Debug for Steps<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Steps").finish_non_exhaustive()
    }
}
