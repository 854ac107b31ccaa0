//! Metrics in the text format of Prometheus.

mod definitions;

use std::fmt::Write;

use raft_node_disk::DiskSpace;
use raft_node_runtime::monitoring::{Histogram, NodeMetrics};

pub(super) use crate::process_stats::ProcessStats;
use definitions::METRICS;

/// The content type of the text format.
pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The measurements from which all metrics are computed.
pub(super) struct MetricInputs {
    pub(super) node: NodeMetrics,
    pub(super) disk: DiskSpace,
    pub(super) process: ProcessStats,
}

struct Sample {
    /// The Prometheus labels of the sample, such as `To="2"`; may be empty.
    labels: String,
    value: SampleValue,
}

enum SampleValue {
    Number(f64),
    Histogram(Histogram),
}

impl Sample {
    /// Creates a sample in seconds from a time in microseconds.
    fn from_micros(labels: String, micros: u32) -> Self {
        let value = SampleValue::Number(f64::from(micros) / 1e6);
        Self { labels, value }
    }

    /// Creates a sample from 0 to 1 from a percentage.
    fn from_percent(labels: String, percent: u8) -> Self {
        let value = SampleValue::Number(f64::from(percent) / 100.0);
        Self { labels, value }
    }

    fn number(labels: String, value: u64) -> Self {
        let value = SampleValue::Number(value as f64);
        Self { labels, value }
    }

    fn from_histogram(labels: String, value: Histogram) -> Self {
        let value = SampleValue::Histogram(value);
        Self { labels, value }
    }
}

/// Writes all metrics in the text format.
pub(super) fn render(inputs: &MetricInputs) -> String {
    let mut text = String::new();
    for metric in METRICS {
        let samples = (metric.read_samples)(inputs);
        write_metric(&mut text, metric.kind, metric.names, metric.help, &samples);
    }

    for gauge in &inputs.node.gauges {
        let sample = gauge
            .value
            .map(|value| Sample::number(String::new(), value));
        write_metric(
            &mut text,
            "gauge",
            gauge.names,
            gauge.help,
            sample.as_slice(),
        );
    }
    text
}

/// Writes a metric under each of its names, unless it has no samples.
fn write_metric(text: &mut String, kind: &str, names: &[&str], help: &str, samples: &[Sample]) {
    if samples.is_empty() {
        return;
    }

    for name in names {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "# HELP {name} {help}");
        let _ = writeln!(text, "# TYPE {name} {kind}");
        for sample in samples {
            write_sample(text, name, sample);
        }
    }
}

fn write_sample(text: &mut String, name: &str, Sample { labels, value }: &Sample) {
    let in_brackets = |labels: &str| match labels {
        "" => String::new(),
        labels => format!("{{{labels}}}"),
    };

    let histogram = match value {
        SampleValue::Number(value) => {
            let _ = writeln!(text, "{name}{} {value}", in_brackets(labels));
            return;
        }
        SampleValue::Histogram(histogram) => histogram,
    };

    let comma = if labels.is_empty() { "" } else { "," };
    let mut upper_bound = histogram.first_bucket_bound;
    let mut count = 0;
    for (bucket, bucket_count) in histogram.counts.iter().enumerate() {
        // In Prometheus, each bucket includes all smaller ones.
        count += bucket_count;
        let upper_bound_seconds = if bucket + 1 == histogram.counts.len() {
            "+Inf".to_owned()
        } else {
            // One division rounds correctly. `as_secs_f64` would print 1.6383999999999999.
            (upper_bound.as_micros() as f64 / 1e6).to_string()
        };
        let _ = writeln!(
            text,
            "{name}_bucket{{{labels}{comma}le=\"{upper_bound_seconds}\"}} {count}"
        );
        upper_bound *= 2;
    }

    let labels = in_brackets(labels);
    let total = histogram.total.as_secs_f64();
    let _ = writeln!(
        text,
        "{name}_sum{labels} {total}\n{name}_count{labels} {count}"
    );
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Duration;

    use raft_core::ClusterId;
    use raft_log::Counters;
    use raft_node_protocol::{FileKind, MemberStatus, NodeRole, NodeStatus};
    use raft_node_runtime::monitoring::{
        AtomicHistogram, ClientTraffic, Gauge, PeerMetrics, TaskMetrics,
    };

    use super::*;

    fn largest_inputs(peers: u64) -> MetricInputs {
        let peer = |node| PeerMetrics {
            node,
            sent_bytes: 1 << 50,
            dropped_frames: 1 << 50,
            received_bytes: 1 << 50,
            round_trips: Some(AtomicHistogram::default().histogram()),
            lag: Some(1 << 50),
        };
        // The test uses more gauges than any real service has, and longer texts.
        let gauge = Gauge {
            names: &[
                "raft_kv_a_gauge_of_the_service",
                "etcd_debugging_mvcc_the_same_gauge",
            ],
            help: str::from_utf8(&[b'x'; 160]).unwrap(),
            value: Some(1 << 50),
        };
        let mut status = NodeStatus::default();
        status.version = "0.1.0 \"x\"\\".into();
        status.role = NodeRole::Leader;
        status.state_max = 1 << 50;
        status.spare_voters = Some(1);
        for id in 0..=peers {
            let mut member = MemberStatus::default();
            member.id = id;
            member.voter = true;
            status.members.push(member);
        }
        MetricInputs {
            node: NodeMetrics {
                node: status,
                cluster: ClusterId([255; 16]),
                leader_changes: 1 << 50,
                proposals_failed: 1 << 50,
                proposals_pending: 1 << 50,
                voter_replacements: 1 << 50,
                ready_standbys: Some(64),
                log: Counters::default(),
                peers: (2..2 + peers).map(peer).collect(),
                connections: [("client", 1), ("peer", 2), ("bulk", 3)],
                client_slots_max: 60_000,
                client_slot_usage: (60_000, 1000),
                plaintext_connections: 6,
                certificate_expiry: Some(1 << 50),
                renewal_deadline: Some(1 << 50),
                has_certificate_reload_failed: false,
                is_unusable_for_clients: false,
                has_found_corruption: false,
                repairs: vec![(FileKind::Data, 1 << 50)],
                corrupt_files: 0,
                disk_hang_seconds: 0,
                tasks: vec![TaskMetrics {
                    name: "snapshot",
                    is_failing: false,
                    failures: 1 << 50,
                }],
                lacks_entries: false,
                diverged_members: 0,
                compared_index: 1 << 50,
                is_state_comparable: true,
                slow_members: Vec::new(),
                cpu_wait_percent: 1,
                sessions: 1 << 50,
                traffic: ClientTraffic::new(&["watch", "lease"]).metrics(),
                budgets: vec![raft_node_runtime::monitoring::BudgetMetrics {
                    name: "replies",
                    size_bytes: 256 << 20,
                    used_bytes: 1 << 20,
                    shortages: 3,
                }],
                gauges: vec![gauge; 20],
            },
            disk: DiskSpace {
                used_bytes: 1 << 50,
                free_bytes: Some(1 << 50),
            },
            process: ProcessStats::read(),
        }
    }

    #[test]
    fn metrics_of_a_nine_node_cluster_fit_into_64_kib() {
        let text = render(&largest_inputs(8));
        assert!(text.len() < 64 << 10, "{} bytes", text.len());
        assert!(
            text.contains(r#"{version="0.1.0 \"x\"\\",cluster="ffff"#),
            "{text}"
        );
    }

    /// Renders the table of `docs/reference/metrics.md`. The labels are those of a leader with a
    /// follower.
    fn documentation_table() -> String {
        let inputs = largest_inputs(1);
        let mut table =
            String::from("| name | type | also as | meaning |\n| --- | --- | --- | --- |\n");
        for metric in METRICS {
            let samples = (metric.read_samples)(&inputs);
            let labels = samples[0]
                .labels
                .split(',')
                .filter_map(|label| label.split_once('='));
            let labels: Vec<&str> = labels.map(|(name, _)| name).collect();
            let labels = if labels.is_empty() {
                String::new()
            } else {
                format!("{{{}}}", labels.join(","))
            };
            let in_etcd: Vec<String> = metric.names[1..]
                .iter()
                .map(|name| format!("`{name}`"))
                .collect();
            let in_etcd = in_etcd.join(", ");
            let name = metric.names[0];
            let kind = metric.kind;
            let help = metric.help;
            writeln!(table, "| `{name}{labels}` | {kind} | {in_etcd} | {help} |").unwrap();
        }
        table
    }

    #[test]
    fn all_metrics_are_documented() {
        let file = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/metrics.md"
        );
        let text = fs::read_to_string(file).unwrap();
        let (before, rest) = text.split_once("| name |").unwrap();
        let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
        let expected = format!("{before}{}\n{after}", documentation_table());
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(file, &expected).unwrap();
        } else {
            assert_eq!(text, expected, "run this test with UPDATE_GOLDENFILES=1");
        }
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let times = AtomicHistogram::default();
        for micros in [50, 150, 10_000_000] {
            times.record(Duration::from_micros(micros));
        }
        let mut text = String::new();
        write_sample(
            &mut text,
            "x",
            &Sample::from_histogram("a=\"b\"".into(), times.histogram()),
        );
        let lines: Vec<&str> = text.lines().collect();
        let long = lines.iter().find(|line| line.len() > 30);
        assert_eq!(long, None, "a bound is not rounded");
        assert_eq!(
            lines[..2],
            [
                "x_bucket{a=\"b\",le=\"0.0001\"} 1",
                "x_bucket{a=\"b\",le=\"0.0002\"} 2"
            ]
        );
        assert_eq!(
            lines[15..],
            [
                "x_bucket{a=\"b\",le=\"3.2768\"} 2",
                "x_bucket{a=\"b\",le=\"+Inf\"} 3",
                "x_sum{a=\"b\"} 10.0002",
                "x_count{a=\"b\"} 3",
            ]
        );
    }
}
