//! Time, background work and wake-ups for a [`Service`](crate::Service).
//!
//! A service starts no threads, and uses another clock only for the expiry of tokens. So the
//! simulator can run it, and decide when things happen.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// A job that runs outside the node loop, because it may block on the disk.
pub type BackgroundJob = Box<dyn FnOnce() + Send>;

/// Provides a service with a clock, background threads and wake-ups. The default uses tokio.
#[derive(Clone)]
pub struct Scheduler {
    started: Instant,
    driver: Driver,
}

#[derive(Clone)]
enum Driver {
    Tokio(Arc<Notify>),
    Manual(ManualDriver),
}

impl Default for Scheduler {
    fn default() -> Self {
        Self {
            started: Instant::now(),
            driver: Driver::Tokio(Arc::default()),
        }
    }
}

impl fmt::Debug for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Scheduler")
    }
}

impl Scheduler {
    /// Creates a scheduler whose clock, jobs and wake-ups are controlled through `driver`.
    pub fn manual(driver: &ManualDriver) -> Self {
        Self {
            started: Instant::now(),
            driver: Driver::Manual(driver.clone()),
        }
    }

    pub fn now(&self) -> Instant {
        match &self.driver {
            Driver::Tokio(_) => Instant::now(),
            Driver::Manual(driver) => self.started + driver.state().elapsed,
        }
    }

    /// The time since the start of the node.
    pub fn elapsed(&self) -> Duration {
        self.now() - self.started
    }

    /// Runs a job outside the node loop.
    pub fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        match &self.driver {
            Driver::Tokio(_) => {
                tokio::task::spawn_blocking(job);
            }
            Driver::Manual(driver) => driver.state().jobs.push(Box::new(job)),
        }
    }

    /// Requests a round of the node loop, because blocked work can continue.
    pub fn wake(&self) {
        match &self.driver {
            Driver::Tokio(woken) => woken.notify_one(),
            Driver::Manual(driver) => driver.state().is_woken = true,
        }
    }

    /// Waits for a call of [`wake`](Self::wake). Never returns with a manual driver, which records
    /// the wake-ups instead.
    pub async fn wait_for_wakeup(&self) {
        match &self.driver {
            Driver::Tokio(woken) => woken.notified().await,
            Driver::Manual(_) => std::future::pending().await,
        }
    }
}

/// Advances the clock of a [`Scheduler`] by hand, and collects its jobs and wake-ups.
#[derive(Clone, Default)]
pub struct ManualDriver(Arc<Mutex<ManualState>>);

#[derive(Default)]
struct ManualState {
    elapsed: Duration,
    jobs: Vec<BackgroundJob>,
    is_woken: bool,
}

impl ManualDriver {
    /// Locks the driver's state. The mutex is never poisoned, because no code panics while holding
    /// it.
    fn state(&self) -> MutexGuard<'_, ManualState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the time since the node's start, which must never decrease.
    pub fn set_elapsed(&self, elapsed: Duration) {
        self.state().elapsed = elapsed;
    }

    /// Returns the jobs that were spawned since the last call.
    pub fn take_jobs(&self) -> Vec<BackgroundJob> {
        std::mem::take(&mut self.state().jobs)
    }

    /// Returns whether the service has requested a round of the node loop since the last call.
    pub fn take_wakeup_request(&self) -> bool {
        std::mem::take(&mut self.state().is_woken)
    }
}
