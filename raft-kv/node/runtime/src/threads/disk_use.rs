//! Measures the data directory, away from the node loop.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use raft_node_disk::DiskSpace;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

/// How long a measurement is used.
const MEASURE_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for a measurement. A disk that hangs must not hide the rest of the status.
const MEASURE_MAX: Duration = Duration::from_millis(200);

/// The size of the data directory, measured at most once a second. After an election, all clients
/// ask for the status at the same time to find the leader, and that must not read every file each
/// time.
#[derive(Debug)]
pub struct DiskUse {
    dir: PathBuf,
    measured: Cached<DiskSpace>,
    /// The result of the last measurement.
    last: Arc<Mutex<DiskSpace>>,
    /// Held by a running measurement. On a disk that hangs, a second one would only block another
    /// thread.
    idle: Arc<Semaphore>,
}

impl DiskUse {
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            measured: Cached::new(MEASURE_EVERY),
            last: Arc::default(),
            idle: Arc::new(Semaphore::new(1)),
        }
    }

    /// The space in use, and the free space. If the disk does not answer in time, the result of the
    /// last measurement.
    pub async fn space(&self) -> DiskSpace {
        let dir = self.dir.clone();
        let last = self.last.clone();
        let idle = self.idle.clone();

        let measure = || async move {
            // Only one measurement at a time. If the disk hangs, threads must not pile up.
            if let Ok(running) = idle.try_acquire_owned() {
                let measured = last.clone();
                let measurement = tokio::task::spawn_blocking(move || {
                    let space = raft_node_disk::space(&dir);
                    *measured.lock().unwrap_or_else(PoisonError::into_inner) = space;
                    drop(running);
                });
                let _ = timeout(MEASURE_MAX, measurement).await;
            }
            *last.lock().unwrap_or_else(PoisonError::into_inner)
        };

        let measured = self.measured.get(Handle::current(), measure).await;
        measured.unwrap_or_default()
    }

    pub async fn bytes(&self) -> u64 {
        self.space().await.used_bytes
    }
}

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
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::yield_now;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_directory_is_measured_once_a_second() {
        let dir = tempfile::tempdir().unwrap();
        let disk_use = DiskUse::new(dir.path().into());
        std::fs::write(dir.path().join("a"), [0; 100]).unwrap();
        assert_eq!(disk_use.bytes().await, 100);
        std::fs::write(dir.path().join("b"), [0; 11]).unwrap();
        assert_eq!(disk_use.bytes().await, 100);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(disk_use.bytes().await, 111);
    }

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
