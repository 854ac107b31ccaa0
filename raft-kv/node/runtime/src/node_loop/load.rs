//! How busy the clients keep the node: rates over the last seconds, for its status.

use std::collections::VecDeque;
use std::time::Duration;

use raft_log::Counters;
use raft_node_protocol::Activity;
use raft_node_replica::ticks::tick_times;

use crate::Kind;
use crate::clients::metrics::{KindMetrics, TrafficMetrics};
use crate::monitoring::Histogram;

/// Time between two samples, in ticks: one second.
const SAMPLE_TICKS: u64 = 100;
/// How many samples are kept. The oldest is five seconds older than the next one.
const SAMPLES_MAX: usize = 5;
/// The least number of syncs that show how fast the disk is.
const SYNCS_MIN: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Load {
    /// Oldest first.
    samples: VecDeque<Sample>,
    activity: Activity,
}

/// Totals since the start of the node.
#[derive(Debug)]
struct Sample {
    /// In ticks since the start of the loop.
    at: u64,
    reads: u64,
    writes: u64,
    write_times: Histogram,
    syncs: u64,
    sync_time: Duration,
}

impl Load {
    /// Whether it is time for the next sample.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.samples
            .back()
            .is_none_or(|last| now >= last.at + SAMPLE_TICKS)
    }

    pub(super) fn sample(&mut self, now: u64, traffic: &TrafficMetrics, log: &Counters) {
        let of = |kind| {
            let mut kinds = traffic.requests.iter();
            kinds
                .find(|requests| requests.kind == kind)
                .expect("every node counts reads and writes")
        };
        let reads = of(Kind::Read);
        let writes = of(Kind::Write);

        let last = Sample {
            at: now,
            reads: carried_out(reads),
            writes: carried_out(writes),
            write_times: writes.times.clone(),
            syncs: log.sync_times.iter().sum(),
            sync_time: log.sync_time,
        };

        self.activity = Activity::default();
        self.activity.last_backup_seconds = Some(traffic.last_backup_seconds).filter(|at| *at > 0);
        if let Some(first) = self.samples.front() {
            let time = tick_times(now.saturating_sub(first.at));
            self.activity.reads = rate(last.reads - first.reads, time);
            self.activity.writes = rate(last.writes - first.writes, time);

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

    /// How long a sync of the log has taken on average. None if there were only a few.
    pub(super) fn sync_time(&self) -> Option<Duration> {
        let first = self.samples.front()?;
        let last = self.samples.back()?;
        let syncs = u32::try_from(last.syncs - first.syncs).ok()?;
        (syncs >= SYNCS_MIN).then(|| (last.sync_time - first.sync_time) / syncs)
    }

    /// As of the last sample.
    pub(super) fn activity(&self) -> Activity {
        self.activity
    }
}

/// Requests that the cluster has decided. A node that does not lead refuses many more, and the
/// clients send them to the leader.
fn carried_out(requests: &KindMetrics) -> u64 {
    requests.ok + requests.refused
}

/// How many per second, rounded up: what happens at all is not shown as 0.
fn rate(count: u64, time: Duration) -> u64 {
    (count as f64 / time.as_secs_f64().max(1.0)).ceil() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::metrics::Traffic;

    fn metrics(writes: u64, slow: u64) -> TrafficMetrics {
        let mut traffic = Traffic::default().metrics();
        let kinds = &mut traffic.requests;
        let of_writes = kinds.iter_mut().find(|kind| kind.kind == Kind::Write);
        let of_writes = of_writes.unwrap();
        of_writes.ok = writes;
        of_writes.unavailable = 1000;
        of_writes.unknown = 9;
        of_writes.times.counts[0] = writes - slow;
        of_writes.times.counts[3] = slow;
        traffic
    }

    #[test]
    fn rates_are_those_of_the_last_five_seconds() {
        let mut load = Load::default();
        let log = Counters::default();
        assert!(load.is_due(0));
        load.sample(0, &metrics(1_000, 1_000), &log);
        assert!(!load.is_due(99) && load.is_due(100));
        let first = load.activity();
        assert_eq!(first.writes, 0);
        assert_eq!(first.last_backup_seconds, None);

        load.sample(100, &metrics(1_500, 1_000), &log);
        let second = load.activity();
        assert_eq!((second.writes, second.write_p99_us), (500, Some(100)));
        for seconds in 2..=5 {
            load.sample(seconds * 100, &metrics(1_500, 1_000), &log);
        }
        assert_eq!(load.activity().writes, 100);
        load.sample(600, &metrics(1_500, 1_000), &log);
        let quiet = load.activity();
        assert_eq!((quiet.writes, quiet.write_p99_us), (0, None));
    }
    #[test]
    fn the_speed_of_the_disk_is_known_after_some_syncs() {
        let mut load = Load::default();
        let mut after = |seconds: u64, syncs: u64, millis| {
            let mut log = Counters::default();
            log.sync_times[3] = syncs;
            log.sync_time = Duration::from_millis(millis);
            load.sample(seconds * 100, &metrics(0, 0), &log);
            load.sync_time()
        };
        assert_eq!(after(0, 100, 1_000), None);
        assert_eq!(after(1, 104, 5_000), None);
        assert_eq!(after(2, 110, 5_000), Some(Duration::from_millis(400)));
    }
}
