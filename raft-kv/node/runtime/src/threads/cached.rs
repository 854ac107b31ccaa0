//! Shares the result of slow work, so that many requests cause no more of it than one.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

/// A value that several callers share while it is new enough.
#[derive(Debug)]
pub struct Cached<T> {
    fresh: Duration,
    /// When the last value was begun, and the value as soon as there is one.
    last: Mutex<Option<(Instant, watch::Receiver<Option<T>>)>>,
}

impl<T: Clone + Send + Sync + 'static> Cached<T> {
    /// `fresh` is how long a value is shared.
    pub fn new(fresh: Duration) -> Self {
        Self {
            fresh,
            last: Mutex::new(None),
        }
    }

    /// The value, which `make` makes in a task of its own if there is no new one. So `make` runs
    /// at most once in this time, also if callers do not wait for its result. None if the runtime
    /// has ended.
    pub async fn get<F>(&self, runtime: Handle, make: impl FnOnce() -> F) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
    {
        let mut value = {
            // Never poisoned, because no code panics while it holds the lock.
            let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
            let usable = last
                .take()
                .filter(|(begun, value)| match value.has_changed() {
                    // The task is still making the value. Wait for it instead of starting another
                    // one.
                    Ok(_) => true,
                    Err(_) => value.borrow().is_some() && begun.elapsed() < self.fresh,
                });

            let (_, value) = last.insert(usable.unwrap_or_else(|| {
                let (ready, value) = watch::channel(None);
                let making = make();
                runtime.spawn(async move { ready.send_replace(Some(making.await)) });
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

    /// A client can cancel its requests as fast as it sends them.
    #[tokio::test(start_paused = true)]
    async fn callers_that_leave_cause_no_more_work() {
        let made = Arc::new(AtomicUsize::new(0));
        let cached = Cached::new(Duration::from_millis(100));
        let get = || {
            let made = made.clone();
            cached.get(Handle::current(), || async move {
                sleep(Duration::from_millis(50)).await;
                made.fetch_add(1, Ordering::Relaxed) + 1
            })
        };
        for _ in 0..10 {
            tokio::select! {
                biased;
                made = get() => panic!("{made:?} is too early"),
                () = yield_now() => {}
            }
        }
        assert_eq!((get().await, get().await), (Some(1), Some(1)));
        sleep(Duration::from_millis(100)).await;
        assert_eq!(get().await, Some(2));
    }
}
