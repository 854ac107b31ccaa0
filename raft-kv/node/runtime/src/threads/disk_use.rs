//! Measures the disk usage of the data directory, outside the node loop.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use raft_node_disk::DiskSpace;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

/// How long a measurement of the disk usage is cached.
const MEASUREMENT_TTL: Duration = Duration::from_secs(1);
/// The timeout for measuring the disk usage. A hanging disk must not block the rest of the status.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(200);

/// The size of the data directory, measured at most once a second. After an election, all clients
/// ask for the status at the same time to find the leader, and that must not read every file each
/// time.
#[derive(Debug)]
pub struct DiskUse {
    dir: PathBuf,
    last_measurement: Mutex<Option<Measurement>>,
}

#[derive(Clone, Debug)]
struct Measurement {
    started_at: Instant,
    /// The measured space. The channel holds the previous result until the new one arrives.
    space: watch::Receiver<DiskSpace>,
}

impl DiskUse {
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            last_measurement: Mutex::default(),
        }
    }

    /// Returns the used and the free space. If the disk does not respond in time, returns the
    /// previous measurement.
    pub async fn space(&self) -> DiskSpace {
        let Measurement {
            started_at,
            mut space,
        } = self.measurement();
        let _ = timeout_at(started_at + MEASUREMENT_TIMEOUT, space.changed()).await;
        *space.borrow()
    }

    pub async fn used_bytes(&self) -> u64 {
        self.space().await.used_bytes
    }

    /// Returns the newest measurement, and starts a new one if it has expired.
    fn measurement(&self) -> Measurement {
        let mut last = self
            .last_measurement
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let previous = match &*last {
            Some(last) if last.is_current() => return last.clone(),
            Some(last) => *last.space.borrow(),
            None => DiskSpace::default(),
        };

        let started_at = Instant::now();
        let (result, space) = watch::channel(previous);
        let dir = self.dir.clone();
        spawn_blocking(move || result.send_replace(raft_node_disk::measure_disk_space(&dir)));
        last.insert(Measurement { started_at, space }).clone()
    }
}

impl Measurement {
    fn is_current(&self) -> bool {
        // A running measurement counts as current: on a hanging disk, a second would only block
        // another thread.
        let is_running = matches!(self.space.has_changed(), Ok(false));
        is_running || self.started_at.elapsed() < MEASUREMENT_TTL
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn disk_usage_is_cached_for_one_second() {
        let dir = tempfile::tempdir().unwrap();
        let disk_use = DiskUse::new(dir.path().into());
        std::fs::write(dir.path().join("a"), [0; 100]).unwrap();
        assert_eq!(disk_use.used_bytes().await, 100);
        std::fs::write(dir.path().join("b"), [0; 11]).unwrap();
        assert_eq!(disk_use.used_bytes().await, 100);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        assert_eq!(disk_use.used_bytes().await, 111);
    }
}
