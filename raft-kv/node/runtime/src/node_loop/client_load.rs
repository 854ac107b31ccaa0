//! Computes the request rates, write latency and sync time of the last seconds, for the status.

use std::collections::VecDeque;
use std::time::Duration;

use raft_log::Counters;
use raft_node_protocol::Activity;
use raft_node_replica::ticks::ticks_to_duration;

use crate::RequestKind;
use crate::clients::metrics::{RequestKindMetrics, TrafficMetrics};
use crate::monitoring::Histogram;

/// Time between two samples, in ticks: one second.
const SAMPLE_INTERVAL_TICKS: u64 = 100;
/// The number of samples in the sliding window, which therefore spans five seconds.
const SAMPLES_MAX: usize = 5;
/// The minimum number of log syncs from which the average sync time is computed.
const SYNCS_FOR_MEAN_TIME_MIN: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct ClientLoad {
    /// The sliding window of samples, oldest first.
    samples: VecDeque<Sample>,
    activity: Activity,
}

/// One sample of the request and sync counters, as totals since the node's start.
#[derive(Debug)]
struct Sample {
    /// When the sample was taken, in ticks since the loop's start.
    at_tick: u64,
    reads: u64,
    writes: u64,
    write_times: Histogram,
    syncs: u64,
    sync_time: Duration,
}

impl ClientLoad {
    /// Whether it is time for the next sample.
    pub(super) fn is_sample_due(&self, now: u64) -> bool {
        self.samples
            .back()
            .is_none_or(|last| now >= last.at_tick + SAMPLE_INTERVAL_TICKS)
    }

    pub(super) fn sample(&mut self, now: u64, traffic: &TrafficMetrics, log: &Counters) {
        let metrics_of = |kind| {
            traffic
                .requests
                .iter()
                .find(|requests| requests.kind == kind)
                .expect("every node counts reads and writes")
        };
        let reads = metrics_of(RequestKind::Read);
        let writes = metrics_of(RequestKind::Write);

        let last = Sample {
            at_tick: now,
            reads: completed_request_count(reads),
            writes: completed_request_count(writes),
            write_times: writes.latencies.clone(),
            syncs: log.sync_times.iter().sum(),
            sync_time: log.sync_time,
        };

        self.activity = Activity::default();
        self.activity.last_backup_seconds = Some(traffic.last_backup_seconds).filter(|at| *at > 0);
        if let Some(first) = self.samples.front() {
            let time = ticks_to_duration(now.saturating_sub(first.at_tick));
            self.activity.reads = rate_per_second(last.reads - first.reads, time);
            self.activity.writes = rate_per_second(last.writes - first.writes, time);

            // The counts only grow, so the difference is what has happened since the first sample.
            let mut times = last.write_times.clone();
            for (count, before) in times.counts.iter_mut().zip(&first.write_times.counts) {
                *count -= before;
            }
            let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            self.activity.write_p99_us = times.p99().map(micros);
        }

        self.samples.push_back(last);
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// Returns the average duration of a log sync, or `None` if there were too few syncs.
    pub(super) fn mean_sync_time(&self) -> Option<Duration> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let syncs = u32::try_from(last.syncs - first.syncs).ok()?;
        (syncs >= SYNCS_FOR_MEAN_TIME_MIN).then(|| (last.sync_time - first.sync_time) / syncs)
    }

    /// Returns the request rates and the write latency as of the last sample.
    pub(super) fn activity(&self) -> Activity {
        self.activity
    }
}

/// Counts the requests with a final outcome: success or rejection. Requests that a follower
/// redirects to the leader do not count.
fn completed_request_count(requests: &RequestKindMetrics) -> u64 {
    requests.ok + requests.rejected
}

/// Returns the rate per second, rounded up so that rare events do not show as 0.
fn rate_per_second(count: u64, time: Duration) -> u64 {
    (count as f64 / time.as_secs_f64().max(1.0)).ceil() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::metrics::ClientTraffic;

    fn traffic_with_writes(writes: u64, slow: u64) -> TrafficMetrics {
        let mut traffic = ClientTraffic::default().metrics();
        let write_metrics = traffic
            .requests
            .iter_mut()
            .find(|requests| requests.kind == RequestKind::Write)
            .unwrap();
        write_metrics.ok = writes;
        write_metrics.unavailable = 1000;
        write_metrics.unknown = 9;
        write_metrics.latencies.counts[0] = writes - slow;
        write_metrics.latencies.counts[3] = slow;
        traffic
    }

    #[test]
    fn request_rates_cover_the_last_five_seconds() {
        let mut load = ClientLoad::default();
        let log = Counters::default();
        assert!(load.is_sample_due(0));
        load.sample(0, &traffic_with_writes(1_000, 1_000), &log);
        assert!(!load.is_sample_due(99) && load.is_sample_due(100));
        let first = load.activity();
        assert_eq!(first.writes, 0);
        assert_eq!(first.last_backup_seconds, None);

        load.sample(100, &traffic_with_writes(1_500, 1_000), &log);
        let second = load.activity();
        assert_eq!((second.writes, second.write_p99_us), (500, Some(100)));
        for seconds in 2..=5 {
            load.sample(seconds * 100, &traffic_with_writes(1_500, 1_000), &log);
        }
        assert_eq!(load.activity().writes, 100);
        load.sample(600, &traffic_with_writes(1_500, 1_000), &log);
        let quiet = load.activity();
        assert_eq!((quiet.writes, quiet.write_p99_us), (0, None));
    }

    #[test]
    fn mean_sync_time_needs_a_minimum_number_of_syncs() {
        let mut load = ClientLoad::default();
        let mut sync_time_after = |seconds: u64, syncs: u64, millis| {
            let mut log = Counters::default();
            log.sync_times[3] = syncs;
            log.sync_time = Duration::from_millis(millis);
            load.sample(seconds * 100, &traffic_with_writes(0, 0), &log);
            load.mean_sync_time()
        };
        assert_eq!(sync_time_after(0, 100, 1_000), None);
        assert_eq!(sync_time_after(1, 104, 5_000), None);
        assert_eq!(
            sync_time_after(2, 110, 5_000),
            Some(Duration::from_millis(400))
        );
    }
}
