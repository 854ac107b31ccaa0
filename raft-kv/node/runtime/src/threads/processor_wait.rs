//! Measures CPU starvation: how long this process wants to run but cannot. It has two causes:
//!
//! - **The node loop waits for a CPU** that other processes use. Linux counts this time. A
//!   thread that mostly sleeps would notice little of it, because the scheduler prefers it.
//! - **The whole process is stopped**, by a signal, a quota or the host of a virtual machine. A
//!   thread samples this: it sleeps again and again, and notes whether it wakes up late. The sleeps
//!   have random lengths, so the share of late ones does not depend on the rhythm of the stops.
//!
//! The node's own work counts as neither. A user must not be able to move leadership by sending
//! many requests.
//!
//! One thread measures for all nodes of the process. It ends with the last of them. While the
//! process has nothing to do, the thread measures only one period in twenty.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicI32, AtomicU8, AtomicU16, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};
use std::{io, thread};

use raft_core::ProcessorWait;

use crate::{random, system};

const SLEEP_MICROS_MAX: u64 = 20_000;

/// A wake-up that is later than this shows that the process was stopped. On healthy machines,
/// timers are more exact.
const LATE: Duration = Duration::from_micros(500);

/// The length of one measurement period. The CPU wait is updated after each period, and covers at
/// least the last [`WINDOW`].
const PERIOD: Duration = Duration::from_millis(100);
const WINDOW: Duration = Duration::from_secs(1);

/// The pause after a period in which the process was [idle](Period::is_idle).
const REST: Duration = Duration::from_millis(1900);

/// The cap on the fraction of time that counts as stopped. Above it, too few samples are left to
/// tell whether one process runs more than another.
const STOPPED_MAX: f64 = 0.9;

/// The monitored nodes of this process. The measuring thread runs while there are any, and only
/// that thread removes them.
static NODES: Mutex<Vec<MeasuredNode>> = Mutex::new(Vec::new());

struct MeasuredNode {
    shared: Weak<Shared>,
    /// The id of the thread that ran the node's loop when the current period began.
    loop_thread: i32,
    window: Window,
}

/// Locks the list of monitored nodes. The mutex is never poisoned, because no code panics while
/// holding it.
fn nodes() -> MutexGuard<'static, Vec<MeasuredNode>> {
    NODES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Monitors how long one node waits for a CPU. Dropping the monitor ends the measurement.
#[derive(Debug)]
pub(crate) struct ProcessorMonitor(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    loop_thread: AtomicI32,
    time_percent: AtomicU8,
    slowdown_percent: AtomicU16,
}

impl ProcessorMonitor {
    pub(crate) fn start() -> io::Result<Self> {
        let mut nodes = nodes();
        if nodes.is_empty() {
            thread::Builder::new()
                .name("processor-wait".into())
                .spawn(measure_all)?;
        }

        let shared = Arc::new(Shared::default());
        nodes.push(MeasuredNode {
            shared: Arc::downgrade(&shared),
            loop_thread: 0,
            window: Window::default(),
        });
        Ok(Self(shared))
    }

    /// Registers the current thread as the node loop's thread. The loop calls this regularly,
    /// because the runtime may move it to another thread.
    pub(crate) fn watch_this_thread(&self) {
        self.0.loop_thread.store(system::thread_id(), Relaxed);
    }

    pub(crate) fn wait(&self) -> ProcessorWait {
        ProcessorWait {
            time_percent: self.0.time_percent.load(Relaxed),
            slowdown_percent: self.0.slowdown_percent.load(Relaxed),
        }
    }
}

/// The CPU times and the stopped time that were measured in one period.
#[derive(Clone, Copy, Debug, Default)]
struct Period {
    length: Duration,
    stopped: Duration,
    node_loop: ThreadTimes,
    /// The CPU time of all threads of the process.
    process_ran: Duration,
}

impl Period {
    /// Adds one sleep of the measuring thread, during which it waited `queued` for a CPU.
    fn add_sleep(&mut self, planned: Duration, took: Duration, queued: Duration) {
        self.length += took;
        // The wait for a CPU is measured on the node loop's thread, and must not count twice.
        if took > planned + queued + LATE {
            self.stopped += took;
        }
    }

    /// Whether the process had no work, and was neither stopped nor starved. `queued` is how long
    /// the node loops have waited for a CPU.
    fn is_idle(&self, queued: Duration) -> bool {
        // Even a healthy machine has a late timer now and then.
        let is_stopped = self.stopped > self.length / 4;
        !is_stopped && self.process_ran + queued < self.length / 50
    }
}

fn sleep_time(random: u64) -> Duration {
    Duration::from_micros(random % SLEEP_MICROS_MAX)
}

/// Runs the measuring thread: measures period after period, until no node is left.
fn measure_all() {
    while let Some(loops) = loop_threads() {
        // Nodes that share a runtime mostly share threads too, so each thread's times are read only
        // once.
        let before: Vec<_> = loops.iter().map(|&id| (id, ThreadTimes::of(id))).collect();
        let period = measure_period();
        let since = |(id, before)| (id, ThreadTimes::between(before, ThreadTimes::of(id)));
        let loops: BTreeMap<_, _> = before.into_iter().map(since).collect();

        let cores = system::cores();
        for node in nodes().iter_mut() {
            node.add(period, &loops, cores);
        }

        if period.is_idle(loops.values().map(|times| times.queued).sum()) {
            thread::sleep(REST);
        }
    }
}

/// Removes the stopped nodes, and returns the thread ids of the remaining node loops. Returns
/// `None` if no node is left.
fn loop_threads() -> Option<BTreeSet<i32>> {
    let mut nodes = nodes();
    nodes.retain_mut(|node| {
        let Some(shared) = node.shared.upgrade() else {
            return false;
        };
        node.loop_thread = shared.loop_thread.load(Relaxed);
        true
    });

    let threads = nodes.iter().map(|node| node.loop_thread);
    (!nodes.is_empty()).then(|| threads.collect())
}

impl MeasuredNode {
    /// Adds a period to the node's window, and publishes its CPU wait. `loops` has the times of the
    /// node loops' threads in that period.
    fn add(&mut self, period: Period, loops: &BTreeMap<i32, ThreadTimes>, cores: u32) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };

        // A node that has started in this period has no times yet.
        let node_loop = loops.get(&self.loop_thread).copied().unwrap_or_default();
        self.window.add(Period {
            node_loop,
            ..period
        });

        let wait = self.window.wait(cores);
        shared.time_percent.store(wait.time_percent, Relaxed);
        shared
            .slowdown_percent
            .store(wait.slowdown_percent, Relaxed);
    }
}

/// Measures the stopped time and the CPU time of the whole process for one period.
fn measure_period() -> Period {
    let own_thread = system::thread_id();
    let process_before = system::process_time();

    let mut period = Period::default();
    let mut own_before = ThreadTimes::of(own_thread);
    let mut began = Instant::now();
    while period.length < PERIOD {
        let planned = sleep_time(random());
        thread::sleep(planned.saturating_sub(began.elapsed()));

        let own = ThreadTimes::of(own_thread);
        let ended = Instant::now();
        let queued = ThreadTimes::between(own_before, own).queued;
        period.add_sleep(planned + system::TIMER_SLACK, ended - began, queued);
        own_before = own;
        began = ended;
    }

    period.process_ran = system::process_time().saturating_sub(process_before);
    period
}

/// The sliding window of the most recent measurement periods.
#[derive(Debug, Default)]
struct Window(VecDeque<Period>);

impl Window {
    fn add(&mut self, period: Period) {
        self.0.push_back(period);

        // A long stop makes one long period. It stays until the newer ones fill the window, so that
        // the process does not look healthy between two such stops.
        while let Some(oldest) = self.0.front()
            && self.sum(|period| period.length) >= WINDOW + oldest.length
        {
            self.0.pop_front();
        }
    }

    fn sum(&self, time: impl Fn(&Period) -> Duration) -> Duration {
        self.0.iter().map(time).sum()
    }

    fn share(&self, time: impl Fn(&Period) -> Duration) -> f64 {
        let length = self.sum(|period| period.length);
        self.sum(time).div_duration_f64(length)
    }

    /// Computes the CPU wait over the window, for a process that may use `cores` cores.
    fn wait(&self, cores: u32) -> ProcessorWait {
        let stopped = self.share(|period| period.stopped).min(STOPPED_MAX);
        let ran = self.share(|period| period.node_loop.ran);

        // Waiting for cores that this process's own threads were using does not count as
        // starvation.
        let used = self.share(|period| period.process_ran) / f64::from(cores);
        let unused = (1.0 - used).max(0.0);
        let queued = self.share(|period| period.node_loop.queued).min(unused);

        // Avoid a division by zero: the kernel may not have counted any CPU time yet.
        let queued_per_work = queued / ran.max(0.001);
        let work_time = (1.0 + queued_per_work) / (1.0 - stopped);
        ProcessorWait {
            time_percent: (100.0 * (stopped + queued).min(1.0)).round() as u8,
            slowdown_percent: (100.0 * (work_time - 1.0)).round() as u16,
        }
    }
}

/// A thread's CPU time, and how long it has waited for a CPU.
#[derive(Clone, Copy, Debug, Default)]
struct ThreadTimes {
    ran: Duration,
    queued: Duration,
}

impl ThreadTimes {
    /// Reads a thread's times since it started. Returns `None` if the system does not report them.
    fn of(thread: i32) -> Option<Self> {
        let (ran, queued) = system::thread_times(thread)?;
        Some(Self { ran, queued })
    }

    /// Returns the difference between two readings. If one is missing, the result is zero, and only
    /// stops of the process are detected.
    fn between(before: Option<Self>, after: Option<Self>) -> Self {
        let (Some(before), Some(after)) = (before, after) else {
            return Self::default();
        };
        Self {
            ran: after.ran.saturating_sub(before.ran),
            queued: after.queued.saturating_sub(before.queued),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute in which the process runs for `runs_micros` of every `cycle_micros`, and
    /// returns the measured CPU waits.
    fn with_stops(runs: u64, every: u64) -> Vec<ProcessorWait> {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut window = Window::default();
        let mut results = Vec::new();
        let mut now = 0;
        while now < 60_000_000 {
            let mut period = Period::default();
            while period.length < PERIOD {
                let planned = sleep_time(rng.u64(..));
                let mut wakes_at = now + planned.as_micros() as u64 + rng.u64(50..300);
                if wakes_at % every >= runs {
                    wakes_at = wakes_at.next_multiple_of(every);
                }
                let took = Duration::from_micros(wakes_at - now);
                period.add_sleep(planned, took, Duration::ZERO);
                now = wakes_at;
            }

            window.add(period);
            if now > 1_000_000 {
                results.push(window.wait(1));
            }
        }
        results
    }

    /// Returns the CPU wait for one second with the given times, in milliseconds.
    fn with_queue(loop_ran: u64, loop_queued: u64, process_ran: u64, cores: u32) -> ProcessorWait {
        let mut window = Window::default();
        window.add(Period {
            length: WINDOW,
            stopped: Duration::ZERO,
            node_loop: ThreadTimes {
                ran: Duration::from_millis(loop_ran),
                queued: Duration::from_millis(loop_queued),
            },
            process_ran: Duration::from_millis(process_ran),
        });
        window.wait(cores)
    }

    #[test]
    fn short_stops_show_without_a_break() {
        for every in [2_000, 5_000, 10_000, 20_000, 100_000, 500_000] {
            for wait in with_stops(every / 10, every) {
                assert!(wait.time_percent >= 50, "{every}: {wait:?}");
                assert!(wait.slowdown_percent >= 100, "{every}: {wait:?}");
            }
        }
    }

    #[test]
    fn long_stops_show_until_the_next_one() {
        for (runs_ms, every_ms) in [(300, 1_150), (400, 1_200), (600, 1_200), (900, 1_800)] {
            for wait in with_stops(runs_ms * 1_000, every_ms * 1_000) {
                assert!(wait.time_percent >= 40, "{runs_ms} in {every_ms}: {wait:?}");
            }
        }
    }

    #[test]
    fn ordinary_delays_of_timers_count_as_nothing() {
        for wait in with_stops(1, 1) {
            assert_eq!(wait, ProcessorWait::default());
        }
    }

    #[test]
    fn a_pause_is_forgotten_after_a_second() {
        let results = with_stops(29_000_000, 30_000_000);
        let affected = results.iter().filter(|wait| wait.time_percent > 0).count();
        assert!((1..=11).contains(&affected), "{affected} periods");
    }

    #[test]
    fn a_process_that_works_or_is_kept_from_working_is_not_idle() {
        let ms = Duration::from_millis;
        let is_idle = |ran, queued, stopped| {
            let period = Period {
                length: PERIOD,
                stopped: ms(stopped),
                process_ran: ms(ran),
                ..Period::default()
            };
            period.is_idle(ms(queued))
        };

        assert!(is_idle(1, 0, 10));
        assert!(!is_idle(10, 0, 0));
        assert!(!is_idle(1, 10, 0));
        assert!(!is_idle(1, 0, 50));
    }

    #[test]
    fn a_wait_for_a_processor_is_no_stop() {
        let ms = Duration::from_millis;
        let mut period = Period::default();
        period.add_sleep(ms(10), ms(14), ms(4));
        assert_eq!(period.stopped, Duration::ZERO);
    }

    #[test]
    fn busy_and_idle_nodes_on_an_overloaded_machine_are_equally_slow() {
        let leader = with_queue(200, 800, 200, 1);
        let follower = with_queue(20, 80, 20, 1);
        assert_eq!((leader.time_percent, leader.slowdown_percent), (80, 400));
        assert_eq!((follower.time_percent, follower.slowdown_percent), (8, 400));
    }

    #[test]
    fn a_wait_for_the_other_threads_of_the_node_does_not_count() {
        assert_eq!(with_queue(200, 800, 1_000, 1), ProcessorWait::default());
        assert_eq!(with_queue(200, 800, 8_000, 8), ProcessorWait::default());
    }

    #[test]
    fn threads_of_the_node_on_other_cores_do_not_hide_a_starved_loop() {
        let wait = with_queue(300, 700, 1_000, 8);
        assert_eq!((wait.time_percent, wait.slowdown_percent), (70, 233));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn the_times_of_a_thread_can_be_read() {
        // The scheduler updates the times when the thread stops running.
        thread::sleep(Duration::from_millis(1));
        let times = ThreadTimes::of(system::thread_id()).expect("Linux counts them");
        assert!(times.ran > Duration::ZERO && times.ran <= system::process_time());
    }
}
