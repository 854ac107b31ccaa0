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

use raft_core::health::CpuWait;

use crate::{platform, random_u64};

const PROBE_SLEEP_MICROS_MAX: u64 = 20_000;

/// A wake-up that is later than this shows that the process was stopped. On healthy machines,
/// timers are more exact.
const LATE_WAKEUP_THRESHOLD: Duration = Duration::from_micros(500);

/// The length of one measurement period. The CPU wait is updated after each period, and covers at
/// least the last [`AVERAGING_WINDOW`].
const MEASUREMENT_PERIOD: Duration = Duration::from_millis(100);
const AVERAGING_WINDOW: Duration = Duration::from_secs(1);

/// The pause after a period in which the process was [idle](MeasurementPeriod::is_idle).
const MEASUREMENT_PAUSE_WHEN_IDLE: Duration = Duration::from_millis(1900);

/// The cap on the fraction of time that counts as stopped. Above it, too few samples are left to
/// tell whether one process runs more than another.
const STOPPED_TIME_FRACTION_MAX: f64 = 0.9;

/// The monitored nodes of this process. The measuring thread runs while there are any, and only
/// that thread removes them.
static MEASURED_NODES: Mutex<Vec<MeasuredNode>> = Mutex::new(Vec::new());

struct MeasuredNode {
    shared: Weak<SharedCpuWait>,
    /// The id of the thread that ran the node's loop when the current period began.
    loop_thread: i32,
    window: SlidingWindow,
}

/// Locks the list of monitored nodes. The mutex is never poisoned, because no code panics while
/// holding it.
fn lock_measured_nodes() -> MutexGuard<'static, Vec<MeasuredNode>> {
    MEASURED_NODES
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

/// Monitors how long one node waits for a CPU. Dropping the monitor ends the measurement.
#[derive(Debug)]
pub(crate) struct CpuMonitor(Arc<SharedCpuWait>);

#[derive(Debug, Default)]
struct SharedCpuWait {
    loop_thread: AtomicI32,
    time_percent: AtomicU8,
    slowdown_percent: AtomicU16,
}

impl CpuMonitor {
    pub(crate) fn start() -> io::Result<Self> {
        let mut nodes = lock_measured_nodes();
        if nodes.is_empty() {
            thread::Builder::new()
                .name("processor-wait".into())
                .spawn(run_measuring_thread)?;
        }

        let shared = Arc::new(SharedCpuWait::default());
        nodes.push(MeasuredNode {
            shared: Arc::downgrade(&shared),
            loop_thread: 0,
            window: SlidingWindow::default(),
        });
        Ok(Self(shared))
    }

    /// Registers the current thread as the node loop's thread. The loop calls this regularly,
    /// because the runtime may move it to another thread.
    pub(crate) fn watch_this_thread(&self) {
        self.0.loop_thread.store(platform::thread_id(), Relaxed);
    }

    pub(crate) fn cpu_wait(&self) -> CpuWait {
        CpuWait {
            time_percent: self.0.time_percent.load(Relaxed),
            slowdown_percent: self.0.slowdown_percent.load(Relaxed),
        }
    }
}

/// The CPU times and the stopped time that were measured in one period.
#[derive(Clone, Copy, Debug, Default)]
struct MeasurementPeriod {
    length: Duration,
    stopped: Duration,
    node_loop: ThreadTimes,
    /// The CPU time of all threads of the process.
    process_cpu_time: Duration,
    /// The part of it that the measuring thread has used.
    measuring_cpu_time: Duration,
}

impl MeasurementPeriod {
    /// Adds one sleep of the measuring thread, during which it waited `queued` for a CPU.
    fn add_sleep(&mut self, planned: Duration, took: Duration, queued: Duration) {
        self.length += took;
        // Count a late wake-up as a process stop, unless the wait for a CPU explains it. That wait
        // is measured on the node loop's thread, and must not count twice.
        if took > planned + queued + LATE_WAKEUP_THRESHOLD {
            self.stopped += took;
        }
    }

    /// Whether the process had no work, and was neither stopped nor starved. `queued` is how long
    /// the node loops have waited for a CPU.
    fn is_idle(&self, queued: Duration) -> bool {
        // Tolerate short stops, because even a healthy machine has a late timer now and then.
        let is_stopped = self.stopped > self.length / 4;
        // On a slow machine, the measurement alone would exceed the limit, and so never pause.
        let work = self
            .process_cpu_time
            .saturating_sub(self.measuring_cpu_time);
        !is_stopped && work + queued < self.length / 50
    }
}

fn random_sleep_time(random: u64) -> Duration {
    Duration::from_micros(random % PROBE_SLEEP_MICROS_MAX)
}

/// Runs the measuring thread: measures period after period, until no node is left.
fn run_measuring_thread() {
    while let Some(loops) = node_loop_thread_ids() {
        // Nodes that share a runtime mostly share threads too, so each thread's times are read only
        // once.
        let before: Vec<_> = loops.iter().map(|&id| (id, ThreadTimes::of(id))).collect();
        let period = measure_period();
        let since = |(id, before)| (id, ThreadTimes::between(before, ThreadTimes::of(id)));
        let loops: BTreeMap<_, _> = before.into_iter().map(since).collect();

        let cores = platform::cores();
        for node in lock_measured_nodes().iter_mut() {
            node.add_period(period, &loops, cores);
        }

        if period.is_idle(loops.values().map(|times| times.run_queue_time).sum()) {
            thread::sleep(MEASUREMENT_PAUSE_WHEN_IDLE);
        }
    }
}

/// Removes the stopped nodes, and returns the thread ids of the remaining node loops. Returns
/// `None` if no node is left.
fn node_loop_thread_ids() -> Option<BTreeSet<i32>> {
    let mut nodes = lock_measured_nodes();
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
    fn add_period(
        &mut self,
        period: MeasurementPeriod,
        loops: &BTreeMap<i32, ThreadTimes>,
        cores: u32,
    ) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };

        // Use zero times for a node that has started in this period, and so was not measured yet.
        let node_loop = loops.get(&self.loop_thread).copied().unwrap_or_default();
        self.window.add(MeasurementPeriod {
            node_loop,
            ..period
        });

        let wait = self.window.cpu_wait(cores);
        shared.time_percent.store(wait.time_percent, Relaxed);
        shared
            .slowdown_percent
            .store(wait.slowdown_percent, Relaxed);
    }
}

/// Measures the stopped time and the CPU time of the whole process for one period.
fn measure_period() -> MeasurementPeriod {
    let own_thread = platform::thread_id();
    let process_before = platform::process_time();

    let mut period = MeasurementPeriod::default();
    let mut own_before = ThreadTimes::of(own_thread);
    let mut began = Instant::now();
    while period.length < MEASUREMENT_PERIOD {
        let planned = random_sleep_time(random_u64());
        thread::sleep(planned.saturating_sub(began.elapsed()));

        let own = ThreadTimes::of(own_thread);
        let ended = Instant::now();
        let times = ThreadTimes::between(own_before, own);
        period.add_sleep(
            planned + platform::TIMER_SLACK,
            ended - began,
            times.run_queue_time,
        );
        period.measuring_cpu_time += times.cpu_time;
        own_before = own;
        began = ended;
    }

    period.process_cpu_time = platform::process_time().saturating_sub(process_before);
    period
}

/// The sliding window of the most recent measurement periods.
#[derive(Debug, Default)]
struct SlidingWindow(VecDeque<MeasurementPeriod>);

impl SlidingWindow {
    fn add(&mut self, period: MeasurementPeriod) {
        self.0.push_back(period);

        // A long stop makes one long period. It stays until the newer ones fill the window, so that
        // the process does not look healthy between two such stops.
        while let Some(oldest) = self.0.front()
            && self.sum(|period| period.length) >= AVERAGING_WINDOW + oldest.length
        {
            self.0.pop_front();
        }
    }

    fn sum(&self, time: impl Fn(&MeasurementPeriod) -> Duration) -> Duration {
        self.0.iter().map(time).sum()
    }

    fn fraction(&self, time: impl Fn(&MeasurementPeriod) -> Duration) -> f64 {
        let length = self.sum(|period| period.length);
        self.sum(time).div_duration_f64(length)
    }

    /// Computes the CPU wait over the window, for a process that may use `cores` cores.
    fn cpu_wait(&self, cores: u32) -> CpuWait {
        let stopped = self
            .fraction(|period| period.stopped)
            .min(STOPPED_TIME_FRACTION_MAX);
        let ran = self.fraction(|period| period.node_loop.cpu_time);

        // Waiting for cores that this process's own threads were using does not count as
        // starvation.
        let used = self.fraction(|period| period.process_cpu_time) / f64::from(cores);
        let unused = (1.0 - used).max(0.0);
        let queued = self
            .fraction(|period| period.node_loop.run_queue_time)
            .min(unused);

        // Avoid a division by zero: the kernel may not have counted any CPU time yet.
        let queued_per_work = queued / ran.max(0.001);
        let work_time = (1.0 + queued_per_work) / (1.0 - stopped);
        CpuWait {
            time_percent: (100.0 * (stopped + queued).min(1.0)).round() as u8,
            slowdown_percent: (100.0 * (work_time - 1.0)).round() as u16,
        }
    }
}

/// A thread's CPU time, and how long it has waited for a CPU.
#[derive(Clone, Copy, Debug, Default)]
struct ThreadTimes {
    cpu_time: Duration,
    run_queue_time: Duration,
}

impl ThreadTimes {
    /// Reads a thread's times since it started. Returns `None` if the system does not report them.
    fn of(thread: i32) -> Option<Self> {
        let (cpu_time, run_queue_time) = platform::thread_times(thread)?;
        Some(Self {
            cpu_time,
            run_queue_time,
        })
    }

    /// Returns the difference between two readings. If one is missing, the result is zero, and only
    /// stops of the process are detected.
    fn between(before: Option<Self>, after: Option<Self>) -> Self {
        let (Some(before), Some(after)) = (before, after) else {
            return Self::default();
        };
        Self {
            cpu_time: after.cpu_time.saturating_sub(before.cpu_time),
            run_queue_time: after.run_queue_time.saturating_sub(before.run_queue_time),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a minute in which the process runs for `runs_micros` of every `cycle_micros`, and
    /// returns the measured CPU waits.
    fn waits_with_process_stops(runs_micros: u64, cycle_micros: u64) -> Vec<CpuWait> {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut window = SlidingWindow::default();
        let mut results = Vec::new();
        let mut now = 0;
        while now < 60_000_000 {
            let mut period = MeasurementPeriod::default();
            while period.length < MEASUREMENT_PERIOD {
                let planned = random_sleep_time(rng.u64(..));
                let mut wakes_at = now + planned.as_micros() as u64 + rng.u64(50..300);
                if wakes_at % cycle_micros >= runs_micros {
                    wakes_at = wakes_at.next_multiple_of(cycle_micros);
                }
                let took = Duration::from_micros(wakes_at - now);
                period.add_sleep(planned, took, Duration::ZERO);
                now = wakes_at;
            }

            window.add(period);
            if now > 1_000_000 {
                results.push(window.cpu_wait(1));
            }
        }
        results
    }

    /// Returns the CPU wait for one second with the given times, in milliseconds.
    fn wait_with_run_queue(
        loop_ran: u64,
        loop_queued: u64,
        process_ran: u64,
        cores: u32,
    ) -> CpuWait {
        let mut window = SlidingWindow::default();
        window.add(MeasurementPeriod {
            length: AVERAGING_WINDOW,
            node_loop: ThreadTimes {
                cpu_time: Duration::from_millis(loop_ran),
                run_queue_time: Duration::from_millis(loop_queued),
            },
            process_cpu_time: Duration::from_millis(process_ran),
            ..MeasurementPeriod::default()
        });
        window.cpu_wait(cores)
    }

    #[test]
    fn frequent_short_process_stops_are_reported_continuously() {
        for cycle_micros in [2_000, 5_000, 10_000, 20_000, 100_000, 500_000] {
            for wait in waits_with_process_stops(cycle_micros / 10, cycle_micros) {
                assert!(wait.time_percent >= 50, "{cycle_micros}: {wait:?}");
                assert!(wait.slowdown_percent >= 100, "{cycle_micros}: {wait:?}");
            }
        }
    }

    #[test]
    fn long_process_stop_is_reported_until_the_next_stop() {
        for (runs_ms, every_ms) in [(300, 1_150), (400, 1_200), (600, 1_200), (900, 1_800)] {
            for wait in waits_with_process_stops(runs_ms * 1_000, every_ms * 1_000) {
                assert!(wait.time_percent >= 40, "{runs_ms} in {every_ms}: {wait:?}");
            }
        }
    }

    #[test]
    fn ordinary_timer_jitter_does_not_count_as_cpu_wait() {
        for wait in waits_with_process_stops(1, 1) {
            assert_eq!(wait, CpuWait::default());
        }
    }

    #[test]
    fn process_pause_stops_counting_as_cpu_wait_after_a_second() {
        let results = waits_with_process_stops(29_000_000, 30_000_000);
        let affected = results.iter().filter(|wait| wait.time_percent > 0).count();
        assert!((1..=11).contains(&affected), "{affected} periods");
    }

    #[test]
    fn busy_starved_or_stopped_process_is_not_idle() {
        let ms = Duration::from_millis;
        let is_idle = |ran, queued, stopped| {
            let period = MeasurementPeriod {
                length: MEASUREMENT_PERIOD,
                stopped: ms(stopped),
                process_cpu_time: ms(ran) + ms(3),
                measuring_cpu_time: ms(3),
                ..MeasurementPeriod::default()
            };
            period.is_idle(ms(queued))
        };

        assert!(is_idle(1, 0, 10));
        assert!(!is_idle(10, 0, 0));
        assert!(!is_idle(1, 10, 0));
        assert!(!is_idle(1, 0, 50));
    }

    #[test]
    fn waiting_for_a_cpu_does_not_count_as_a_process_stop() {
        let ms = Duration::from_millis;
        let mut period = MeasurementPeriod::default();
        period.add_sleep(ms(10), ms(14), ms(4));
        assert_eq!(period.stopped, Duration::ZERO);
    }

    #[test]
    fn busy_and_idle_nodes_on_an_overloaded_machine_report_equal_cpu_wait() {
        let leader = wait_with_run_queue(200, 800, 200, 1);
        let follower = wait_with_run_queue(20, 80, 20, 1);
        assert_eq!((leader.time_percent, leader.slowdown_percent), (80, 400));
        assert_eq!((follower.time_percent, follower.slowdown_percent), (8, 400));
    }

    #[test]
    fn waiting_behind_own_threads_does_not_count_as_cpu_wait() {
        assert_eq!(wait_with_run_queue(200, 800, 1_000, 1), CpuWait::default());
        assert_eq!(wait_with_run_queue(200, 800, 8_000, 8), CpuWait::default());
    }

    #[test]
    fn threads_of_the_node_on_other_cores_do_not_hide_a_starved_loop() {
        let wait = wait_with_run_queue(300, 700, 1_000, 8);
        assert_eq!((wait.time_percent, wait.slowdown_percent), (70, 233));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn thread_cpu_times_can_be_read_on_linux() {
        // The scheduler updates the times when the thread stops running.
        thread::sleep(Duration::from_millis(1));
        let times = ThreadTimes::of(platform::thread_id()).expect("Linux counts them");
        assert!(times.cpu_time > Duration::ZERO && times.cpu_time <= platform::process_time());
    }
}
