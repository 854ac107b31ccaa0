//! Measures how late this process wakes up from a sleep. That shows whether it gets too little
//! processor time, for example because of a quota or an overloaded host.
//!
//! A thread of its own does this. The node loop is also late when it is busy, and a user must not
//! be able to move leadership by sending many requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use super::replica::RecentTimes;

const SLEEP: Duration = Duration::from_millis(20);

/// The thread that measures. Dropping this ends it.
#[derive(Debug)]
pub(crate) struct WakeUpTimer(Arc<AtomicU32>);

impl WakeUpTimer {
    pub(crate) fn start() -> io::Result<Self> {
        let median = Arc::new(AtomicU32::new(0));
        let shared = Arc::downgrade(&median);
        let thread = thread::Builder::new().name("wake-up-timer".into());
        thread.spawn(move || {
            let mut delays = RecentTimes::default();
            while let Some(median) = shared.upgrade() {
                let began = Instant::now();
                thread::sleep(SLEEP);
                delays.add(began.elapsed().saturating_sub(SLEEP));
                median.store(delays.median_micros().unwrap_or(0), Ordering::Relaxed);
            }
        })?;
        Ok(Self(median))
    }

    /// The median of the last delays.
    pub(crate) fn delay_micros(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}
