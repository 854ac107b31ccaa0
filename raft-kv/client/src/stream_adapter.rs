//! Turns watches, observers and backups into `Stream`s.

use std::fmt;
use std::pin::Pin;
use std::sync::{Mutex, PoisonError};
use std::task::{Context, Poll, ready};

/// Implements `Stream` for a type with the field `has_yielded_error`. `$method` polls the next
/// item, which it wraps in an `Option` if the stream can end without an error.
macro_rules! stream_until_error {
    ($source:ident::$method:ident -> $item:ty, $error:ty) => {
        /// Yields the items of [`next`](Self::next), and ends after the first error.
        impl futures_core::Stream for $source {
            type Item = Result<$item, $error>;

            fn poll_next(
                mut self: std::pin::Pin<&mut Self>,
                context: &mut Context<'_>,
            ) -> Poll<Option<Self::Item>> {
                if self.has_yielded_error {
                    return Poll::Ready(None);
                }

                let next = std::task::ready!(self.$method(context));
                self.has_yielded_error = next.is_err();
                Poll::Ready(next.map(Option::<$item>::from).transpose())
            }
        }
    };
}
pub(crate) use stream_until_error;

/// A future that computes the next item. It owns the source meanwhile, and returns it with the
/// item.
type NextItemFuture<S, T> = Pin<Box<dyn Future<Output = (S, T)> + Send>>;

/// Adapts a source `S`, whose items `T` come from an `async fn`, to a poll function. The future for
/// an item starts when it is first polled, and is never cancelled. The caller may pause it for any
/// time, so each of its requests needs its own timeout.
pub(crate) struct AsyncItems<S, T> {
    // The mutex is never locked. It only makes this type `Sync`.
    pending_item: Mutex<NextItemFuture<S, T>>,
    start_next: fn(S) -> NextItemFuture<S, T>,
}

impl<S, T> AsyncItems<S, T> {
    pub(crate) fn new(source: S, start_next: fn(S) -> NextItemFuture<S, T>) -> Self {
        let pending_item = Mutex::new(start_next(source));
        Self {
            pending_item,
            start_next,
        }
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<T> {
        let current = self
            .pending_item
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        let (source, item) = ready!(current.as_mut().poll(context));
        *current = (self.start_next)(source);
        Poll::Ready(item)
    }
}

impl<S, T> fmt::Debug for AsyncItems<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncItems").finish_non_exhaustive()
    }
}
