//! Detects stalls of the whole machine, so that they are not mistaken for delays of a cluster.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::table::Sample;

/// How long the thread that looks for stalls sleeps at a time.
const TICK: Duration = Duration::from_millis(2);
/// The shortest delay that counts as a stall. A shorter delay is the inaccuracy of the timer.
const STALL_MIN: Duration = Duration::from_millis(3);

/// Detects when the whole machine stalls, as when a hypervisor pauses a virtual machine.
///
/// A thread sleeps again and again. If it wakes up late, and has not waited for a CPU that
/// other threads were using, then its CPU was not running at all.
pub(crate) struct StallDetector {
    running: mpsc::Sender<()>,
    thread: JoinHandle<Sample>,
}

impl StallDetector {
    pub(crate) fn watch() -> StallDetector {
        let (running, ended) = mpsc::channel();
        let thread = thread::spawn(move || {
            let begun = Instant::now();
            let mut last = begun;
            let mut waited = cpu_wait_time();
            let mut count = 0;
            let mut longest = Duration::ZERO;
            while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
                let now = Instant::now();
                let waited_now = cpu_wait_time();
                let stall = (now - last).saturating_sub(TICK + waited_now.saturating_sub(waited));
                if stall >= STALL_MIN {
                    count += 1;
                    longest = longest.max(stall);
                }
                last = now;
                waited = waited_now;
            }
            let rate = f64::from(count) / begun.elapsed().as_secs_f64();
            let longest = longest.as_secs_f64() * 1e6;
            vec![("machine stops/s", rate), ("longest stop µs", longest)]
        });
        StallDetector { running, thread }
    }

    /// Returns the columns for the stalls since [`watch`](StallDetector::watch).
    pub(crate) fn end(self) -> Sample {
        drop(self.running);
        self.thread.join().expect("the thread does not panic")
    }
}

/// For how long this thread was ready to run but did not. Zero if the kernel does not count it.
fn cpu_wait_time() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split(' ').nth(1).and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}
