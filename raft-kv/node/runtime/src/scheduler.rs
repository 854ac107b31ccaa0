//! Time, background work and wake-ups for a [`Service`](crate::Service).
//!
//! A service starts no threads, and uses another clock only for the expiry of tokens. So the
//! simulator can run it, and decide when things happen.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Work that may wait for the disk.
pub type BackgroundJob = Box<dyn FnOnce() + Send>;

/// The clock and the threads of a service. The default uses those of tokio.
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
    /// A scheduler that does only what the owner of `driver` decides.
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
            Driver::Tokio(_) => drop(tokio::task::spawn_blocking(job)),
            Driver::Manual(driver) => driver.state().jobs.push(Box::new(job)),
        }
    }

    /// Asks for a round of the node loop, because work that had to wait can continue.
    pub fn wake(&self) {
        match &self.driver {
            Driver::Tokio(woken) => woken.notify_one(),
            Driver::Manual(driver) => driver.state().is_woken = true,
        }
    }

    /// Waits for a call of [`wake`](Self::wake). A manual driver gets these calls instead.
    pub async fn woken(&self) {
        match &self.driver {
            Driver::Tokio(woken) => woken.notified().await,
            Driver::Manual(_) => std::future::pending().await,
        }
    }
}

/// Moves the clock of a [`Scheduler`], and collects its jobs and wake-ups.
#[derive(Clone, Default)]
pub struct ManualDriver(Arc<Mutex<ManualState>>);

#[derive(Default)]
struct ManualState {
    elapsed: Duration,
    jobs: Vec<BackgroundJob>,
    is_woken: bool,
}

impl ManualDriver {
    /// Never poisoned, because no code panics while it holds the lock.
    fn state(&self) -> MutexGuard<'_, ManualState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the clock. It must not go back.
    pub fn set_elapsed(&self, elapsed: Duration) {
        self.state().elapsed = elapsed;
    }

    /// Returns the jobs that were spawned since the last call.
    pub fn take_jobs(&self) -> Vec<BackgroundJob> {
        std::mem::take(&mut self.state().jobs)
    }

    /// Returns whether a round was asked for since the last call.
    pub fn take_wake(&self) -> bool {
        std::mem::take(&mut self.state().is_woken)
    }
}
