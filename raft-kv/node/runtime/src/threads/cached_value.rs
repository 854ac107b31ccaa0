//! Caches the result of a slow async computation, so that concurrent requests share one run.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

/// An asynchronously computed value that callers share until it expires.
#[derive(Debug)]
pub struct Cached<T> {
    ttl: Duration,
    /// When the last computation began, and the channel that receives its result.
    last_computation: Mutex<Option<(Instant, watch::Receiver<Option<T>>)>>,
}

impl<T: Clone + Send + Sync + 'static> Cached<T> {
    /// Creates an empty cache whose values expire `ttl` after their computation began.
    pub fn new(ttl: Duration) -> Self {
        Self {
            ttl,
            last_computation: Mutex::new(None),
        }
    }

    /// Returns the cached value, or computes it with `make` in a separate task if it has expired.
    /// So `make` runs at most once per `ttl`, even if callers cancel their wait. Returns `None` if
    /// the runtime has shut down.
    pub async fn get<F>(&self, runtime: Handle, make: impl FnOnce() -> F) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut value = {
            // The mutex is never poisoned, because no code panics while holding it.
            let mut last = self
                .last_computation
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let usable = last
                .take()
                .filter(|(begun, value)| match value.has_changed() {
                    // The value is still being computed. Wait for that task instead of starting
                    // another.
                    Ok(_) => true,
                    Err(_) => value.borrow().is_some() && begun.elapsed() < self.ttl,
                });

            let (_, value) = last.insert(usable.unwrap_or_else(|| {
                let (ready, value) = watch::channel(None);
                let computation = make();
                runtime.spawn(async move { ready.send_replace(Some(computation.await)) });
                (Instant::now(), value)
            }));
            value.clone()
        };

        value.wait_for(Option::is_some).await.ok()?.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::yield_now;
    use tokio::time::sleep;

    use super::*;

    /// A client can cancel requests as fast as it sends them, which must not multiply the work.
    #[tokio::test(start_paused = true)]
    async fn cancelled_callers_do_not_recompute_the_cached_value() {
        let computations = Arc::new(AtomicUsize::new(0));
        let cached = Cached::new(Duration::from_millis(100));
        let get = || {
            let computations = computations.clone();
            cached.get(Handle::current(), || async move {
                sleep(Duration::from_millis(50)).await;
                computations.fetch_add(1, Ordering::Relaxed) + 1
            })
        };
        for _ in 0..10 {
            tokio::select! {
                biased;
                computations = get() => panic!("{computations:?} is too early"),
                () = yield_now() => {}
            }
        }
        assert_eq!((get().await, get().await), (Some(1), Some(1)));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(get().await, Some(2));
    }
}
