//! Metrics in the text format of Prometheus.
//!
//! [`METRICS`] lists them all. A value that dashboards and alerts for etcd use has its etcd name as
//! well. Labels contain node ids and fixed words, never keys or addresses.
//!
//! After a change of the list, `UPDATE_GOLDENFILES=1 cargo test -p raft-kv --lib documented` writes
//! the table in `docs/metrics.md`.

use std::fmt::Write;
use std::fs;
use std::time::Duration;

use crate::node::disk_use::DiskSpace;
use crate::node::histogram::Histogram;
use crate::node::monitoring::{NodeMetrics, PeerMetrics};
use crate::node::server::metrics::StoreMetrics;

/// The content type of the text format.
pub(super) const TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The values of all metrics.
pub(super) struct All {
    pub(super) node: NodeMetrics,
    pub(super) disk: DiskSpace,
    pub(super) process: Process,
}

/// A metric, and how to read its samples. A metric without samples is left out.
struct Metric {
    /// Our name, then the names in etcd.
    names: &'static [&'static str],
    kind: &'static str,
    help: &'static str,
    read: fn(&All) -> Vec<Sample>,
}

struct Sample {
    /// Such as `To="2"`; may be empty.
    labels: String,
    value: Value,
}

enum Value {
    Number(f64),
    Times(Histogram),
}

const fn gauge(
    names: &'static [&'static str],
    help: &'static str,
    read: fn(&All) -> Vec<Sample>,
) -> Metric {
    Metric {
        names,
        kind: "gauge",
        help,
        read,
    }
}

const fn counter(
    names: &'static [&'static str],
    help: &'static str,
    read: fn(&All) -> Vec<Sample>,
) -> Metric {
    Metric {
        names,
        kind: "counter",
        help,
        read,
    }
}

const fn histogram(
    names: &'static [&'static str],
    help: &'static str,
    read: fn(&All) -> Vec<Sample>,
) -> Metric {
    Metric {
        names,
        kind: "histogram",
        help,
        read,
    }
}

const METRICS: &[Metric] = &[
    gauge(
        &["raft_kv_has_leader", "etcd_server_has_leader"],
        "1 if this node knows a leader",
        |all| one(u64::from(all.node.node.leader.is_some())),
    ),
    gauge(
        &["raft_kv_is_leader", "etcd_server_is_leader"],
        "1 if this node leads",
        |all| one(u64::from(all.node.node.is_leader())),
    ),
    gauge(
        &["raft_kv_is_learner", "etcd_server_is_learner"],
        "1 if this node is a member that does not vote",
        |all| one(u64::from(all.node.node.is_learner())),
    ),
    counter(
        &[
            "raft_kv_leader_changes_total",
            "etcd_server_leader_changes_seen_total",
        ],
        "Leaders seen since the start",
        |all| one(all.node.leader_changes),
    ),
    gauge(&["raft_kv_term"], "Current term", |all| {
        one(all.node.node.term)
    }),
    gauge(
        &[
            "raft_kv_commit_index",
            "etcd_server_proposals_committed_total",
        ],
        "Last committed log entry",
        |all| one(all.node.node.commit),
    ),
    gauge(
        &[
            "raft_kv_applied_index",
            "etcd_server_proposals_applied_total",
        ],
        "Last applied log entry",
        |all| one(all.node.node.applied),
    ),
    gauge(
        &["raft_kv_proposals_pending", "etcd_server_proposals_pending"],
        "Commands waiting for their commit",
        |all| one(all.node.proposals_pending as u64),
    ),
    counter(
        &[
            "raft_kv_proposals_failed_total",
            "etcd_server_proposals_failed_total",
        ],
        "Commands that ended as not applied or unknown; those that the client has to send to the leader do not count",
        |all| one(all.node.proposals_failed),
    ),
    histogram(
        &[
            "raft_kv_log_sync_seconds",
            "etcd_disk_wal_fsync_duration_seconds",
        ],
        "Time of one log sync",
        |all| {
            vec![Sample::times(
                String::new(),
                Histogram {
                    first: Duration::from_millis(1),
                    counts: all.node.log.sync_times.to_vec(),
                    total: all.node.log.sync_time,
                },
            )]
        },
    ),
    histogram(
        &[
            "raft_kv_peer_round_trip_seconds",
            "etcd_network_peer_round_trip_time_seconds",
        ],
        "On the leader: time from a heartbeat to the answer of another node",
        |all| {
            let times =
                |peer: &PeerMetrics| Some(Sample::times(to(peer), peer.round_trips.clone()?));
            all.node.peers.iter().filter_map(times).collect()
        },
    ),
    counter(
        &[
            "raft_kv_peer_sent_bytes_total",
            "etcd_network_peer_sent_bytes_total",
        ],
        "Bytes sent to another node",
        |all| peers(all, |peer| Sample::number(to(peer), peer.sent_bytes)),
    ),
    counter(
        &[
            "raft_kv_peer_received_bytes_total",
            "etcd_network_peer_received_bytes_total",
        ],
        "Bytes received from another node",
        |all| {
            peers(all, |peer| {
                Sample::number(format!("From=\"{}\"", peer.node), peer.received_bytes)
            })
        },
    ),
    counter(
        &[
            "raft_kv_peer_dropped_frames_total",
            "etcd_network_peer_sent_failures_total",
        ],
        "Messages to another node that could not be sent; Raft repeats what matters",
        |all| peers(all, |peer| Sample::number(to(peer), peer.dropped_frames)),
    ),
    counter(
        &[
            "raft_kv_client_sent_bytes_total",
            "etcd_network_client_grpc_sent_bytes_total",
        ],
        "Bytes sent to clients",
        |all| store(all, |store| store.traffic.sent_bytes),
    ),
    counter(
        &[
            "raft_kv_client_received_bytes_total",
            "etcd_network_client_grpc_received_bytes_total",
        ],
        "Bytes received from clients",
        |all| store(all, |store| store.traffic.received_bytes),
    ),
    // In etcd, the difference of the two sizes is fragmentation. There is none here, so both names
    // have the same value.
    gauge(
        &[
            "raft_kv_disk_bytes",
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
        ],
        "Size of the data directory",
        |all| one(all.disk.used_bytes),
    ),
    gauge(
        &[
            "raft_kv_disk_limit_bytes",
            "etcd_server_quota_backend_bytes",
        ],
        "Size of the data directory plus the free space of its file system",
        |all| one(all.disk.used_bytes + all.disk.free_bytes),
    ),
    gauge(
        &["raft_kv_state_bytes"],
        "Size of all keys and values, in memory or not",
        |all| store(all, |store| store.state_bytes),
    ),
    gauge(
        &["raft_kv_state_limit_bytes"],
        "Limit on the size of all keys and values (--state-max), above which a leader refuses new keys and longer values; missing if there is none",
        |all| {
            let limit = Some(all.node.store.state_max).filter(|max| *max > 0);
            limit.into_iter().flat_map(one).collect()
        },
    ),
    gauge(
        &["raft_kv_data_files"],
        "Number of files with the keys of a large state; each needs a file descriptor",
        |all| one(all.node.data_files.0 as u64),
    ),
    gauge(
        &["raft_kv_data_file_bytes"],
        "Size of the files with the keys of a large state",
        |all| one(all.node.data_files.1),
    ),
    gauge(
        &["raft_kv_history_bytes"],
        "Size of the files with old revisions",
        |all| one(all.node.history.bytes),
    ),
    gauge(
        &["raft_kv_history_limit_bytes"],
        "Limit on the files with old revisions (--history-max, or less after the disk was full), above which the oldest are discarded",
        |all| one(all.node.history.bytes_max),
    ),
    gauge(
        &["raft_kv_history_oldest_revision"],
        "Oldest revision that this node can read and watch; above the compacted one if the node has discarded revisions, or still fetches them",
        |all| one(all.node.history.oldest_revision),
    ),
    gauge(
        &[
            "raft_kv_history_compacted_revision",
            "etcd_debugging_mvcc_compact_revision",
        ],
        "Revision before which clients have compacted the history",
        |all| one(all.node.history.compacted_revision),
    ),
    gauge(
        &["raft_kv_share_used_percent"],
        "The highest use of a share of the data by a user, in percent; at 100, the leader refuses new keys and longer values of this user",
        |all| store(all, |store| store.share_percent),
    ),
    counter(
        &["raft_kv_requests_total"],
        "Requests of clients, by kind (read, write, watch, lease, admin) and result (ok, refused, unavailable, unknown)",
        |all| {
            let kinds = all.node.store.traffic.requests.iter();
            let of_kind = kinds.flat_map(|requests| {
                requests.results.iter().map(|(result, count)| {
                    let kind = requests.kind.name();
                    Sample::number(format!("kind=\"{kind}\",result=\"{result}\""), *count)
                })
            });
            of_kind.collect()
        },
    ),
    histogram(
        &["raft_kv_request_seconds"],
        "Time from a request to its answer",
        |all| {
            let kinds = all.node.store.traffic.requests.iter();
            let times = kinds.map(|requests| {
                let labels = format!("kind=\"{}\"", requests.kind.name());
                Sample::times(labels, requests.times.clone())
            });
            times.collect()
        },
    ),
    gauge(
        &["raft_kv_member_lag_entries"],
        "On the leader: log entries that a member lacks",
        |all| {
            let lag = |peer: &PeerMetrics| Some(Sample::number(to(peer), peer.lag?));
            all.node.peers.iter().filter_map(lag).collect()
        },
    ),
    gauge(
        &["raft_kv_slow_member_seconds"],
        "On the leader: how long a member waits for its disk or its processor if it is much slower than a majority, otherwise 0",
        |all| {
            let node = &all.node.node;
            let members = node.members.iter().filter(|_| node.is_leader());
            members
                .flat_map(|member| slow_member(all, member.id))
                .collect()
        },
    ),
    gauge(
        &["raft_kv_wake_up_delay_seconds"],
        "How late this process typically wakes up from a sleep; high if it gets too little processor time",
        |all| vec![Sample::micros(String::new(), all.node.wake_up_micros)],
    ),
    gauge(
        &["raft_kv_keys", "etcd_debugging_mvcc_keys_total"],
        "Keys in the store",
        |all| store(all, |store| store.keys as u64),
    ),
    gauge(
        &["raft_kv_revision", "etcd_debugging_mvcc_current_revision"],
        "Revision of the store",
        |all| store(all, |store| store.revision),
    ),
    gauge(&["raft_kv_leases"], "Leases in the store", |all| {
        store(all, |store| store.leases as u64)
    }),
    gauge(
        &["raft_kv_watches", "etcd_debugging_mvcc_watcher_total"],
        "Watches on this node",
        |all| store(all, |store| store.watches as u64),
    ),
    gauge(
        &["raft_kv_sessions"],
        "Client sessions in the store",
        |all| store(all, |store| store.sessions as u64),
    ),
    gauge(
        &["raft_kv_connections"],
        "Connections that others have opened to this node, by role (client, peer, and bulk for snapshots)",
        |all| {
            let count =
                |&(role, count): &(&str, u64)| Sample::number(format!("role=\"{role}\""), count);
            all.node.connections.iter().map(count).collect()
        },
    ),
    gauge(
        &["raft_kv_plain_connections"],
        "Connections that others have opened to this node without TLS",
        |all| one(all.node.plain_connections),
    ),
    gauge(
        &["raft_kv_certificate_ends_seconds"],
        "Unix time at which the certificate of this node, or its CA, ends; 0 without TLS",
        |all| one(all.node.certificate_ends.unwrap_or(0)),
    ),
    gauge(
        &["raft_kv_certificates_failed"],
        "1 while there are new certificates that this node cannot use; the log says why",
        |all| one(u64::from(all.node.certificates_failed)),
    ),
    gauge(
        &["raft_kv_unusable"],
        "1 while clients cannot connect to this node; the log says why",
        |all| one(u64::from(all.node.unusable)),
    ),
    gauge(
        &["raft_kv_repaired"],
        "1 if this process has found damage in its data directory; check the disk",
        |all| one(u64::from(all.node.repaired)),
    ),
    gauge(
        &["raft_kv_entries_lost"],
        "1 until the leader has sent this node what it lost to damage",
        |all| one(u64::from(all.node.lacks_entries)),
    ),
    gauge(
        &["raft_kv_last_backup_seconds"],
        "Unix time of the last backup fetched from this node since its start; 0 for none",
        |all| store(all, |store| store.traffic.last_backup_seconds),
    ),
    gauge(
        &["raft_kv_version_held_back"],
        "On the leader: 1 while something holds the next cluster version back",
        |all| one(u64::from(!all.node.node.held_back.is_empty())),
    ),
    gauge(
        &["raft_kv_standbys_ready"],
        "On the leader: standbys that could replace a dead voter now",
        |all| some(all.node.ready_standbys.map(|count| count as f64)),
    ),
    counter(
        &["raft_kv_replacements_total"],
        "Replacements of dead voters by standbys that this node has begun",
        |all| one(all.node.replacements),
    ),
    gauge(&["raft_kv_info"], "Always 1", |all| {
        let NodeMetrics { node, cluster, .. } = &all.node;
        let (version, id) = (escaped(&node.version), node.id);
        let labels = format!("version=\"{version}\",cluster=\"{cluster}\",node=\"{id}\"");
        vec![Sample::number(labels, 1)]
    }),
    gauge(
        &["process_resident_memory_bytes"],
        "Resident memory size",
        |all| some(all.process.resident_bytes.map(|bytes| bytes as f64)),
    ),
    counter(
        &["process_cpu_seconds_total"],
        "User and system CPU time spent",
        |all| some(all.process.cpu.map(|time| time.as_secs_f64())),
    ),
    gauge(&["process_open_fds"], "Open file descriptors", |all| {
        some(all.process.open_files.map(|files| files as f64))
    }),
    gauge(
        &["process_max_fds"],
        "Largest number of open file descriptors",
        |all| some(all.process.open_files_max.map(|files| files as f64)),
    ),
    gauge(
        &["process_start_time_seconds"],
        "Unix time of the start of the process",
        |all| some(all.process.started.map(|time| time.as_secs_f64())),
    ),
];

impl Sample {
    /// A time in seconds.
    fn micros(labels: String, micros: u32) -> Self {
        let value = Value::Number(f64::from(micros) / 1e6);
        Self { labels, value }
    }

    fn number(labels: String, value: u64) -> Self {
        let value = Value::Number(value as f64);
        Self { labels, value }
    }

    fn times(labels: String, value: Histogram) -> Self {
        let value = Value::Times(value);
        Self { labels, value }
    }
}

fn one(value: u64) -> Vec<Sample> {
    some(Some(value as f64))
}

fn some(value: Option<f64>) -> Vec<Sample> {
    let sample = |value| Sample {
        labels: String::new(),
        value: Value::Number(value),
    };
    value.map(sample).into_iter().collect()
}

fn store(all: &All, read: fn(&StoreMetrics) -> u64) -> Vec<Sample> {
    one(read(&all.node.store))
}

fn peers(all: &All, read: fn(&PeerMetrics) -> Sample) -> Vec<Sample> {
    all.node.peers.iter().map(read).collect()
}

/// One sample for each cause. Only the main cause of a slow member is above 0.
fn slow_member(all: &All, id: u64) -> [Sample; 2] {
    let slow = all.node.slow_members.iter().find(|(node, _)| node.0 == id);
    let (disk, processor) = match slow {
        Some((_, delays)) if delays.is_disk_slower() => (delays.sync_micros.unwrap_or(0), 0),
        Some((_, delays)) => (0, delays.wake_up_micros),
        None => (0, 0),
    };
    [("disk", disk), ("processor", processor)]
        .map(|(cause, micros)| Sample::micros(format!("member=\"{id}\",cause=\"{cause}\""), micros))
}

fn to(peer: &PeerMetrics) -> String {
    format!("To=\"{}\"", peer.node)
}

/// Escapes the value of a label.
fn escaped(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}

/// Writes all metrics in the text format.
pub(super) fn render(all: &All) -> String {
    let mut text = String::new();
    for metric in METRICS {
        let samples = (metric.read)(all);
        if samples.is_empty() {
            continue;
        }
        for name in metric.names {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "# HELP {name} {}", metric.help);
            let _ = writeln!(text, "# TYPE {name} {}", metric.kind);
            for sample in &samples {
                write_sample(&mut text, name, sample);
            }
        }
    }
    text
}

fn write_sample(text: &mut String, name: &str, Sample { labels, value }: &Sample) {
    let in_brackets = |labels: &str| match labels {
        "" => String::new(),
        labels => format!("{{{labels}}}"),
    };
    let histogram = match value {
        Value::Number(value) => {
            let _ = writeln!(text, "{name}{} {value}", in_brackets(labels));
            return;
        }
        Value::Times(histogram) => histogram,
    };
    let comma = if labels.is_empty() { "" } else { "," };
    let (mut end, mut count) = (histogram.first, 0);
    for (range, more) in histogram.counts.iter().enumerate() {
        // In Prometheus, each bucket includes all smaller ones.
        count += more;
        let end_seconds = match range + 1 == histogram.counts.len() {
            true => "+Inf".to_owned(),
            // One division rounds correctly. `as_secs_f64` would print 1.6383999999999999.
            false => (end.as_micros() as f64 / 1e6).to_string(),
        };
        let _ = writeln!(
            text,
            "{name}_bucket{{{labels}{comma}le=\"{end_seconds}\"}} {count}"
        );
        end *= 2;
    }
    let (labels, total) = (in_brackets(labels), histogram.total.as_secs_f64());
    let _ = writeln!(
        text,
        "{name}_sum{labels} {total}\n{name}_count{labels} {count}"
    );
}

/// Resources of this process. A field is none if the operating system does not report it.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub(super) resident_bytes: Option<u64>,
    pub(super) cpu: Option<Duration>,
    pub(super) open_files: Option<u64>,
    pub(super) open_files_max: Option<u64>,
    /// Unix time.
    pub(super) started: Option<Duration>,
}

impl Process {
    /// Reads `/proc`, see proc(5).
    pub(super) fn read() -> Self {
        let text = |path| fs::read_to_string(path).unwrap_or_default();
        let (stat, limits) = (text("/proc/self/stat"), text("/proc/self/limits"));
        // The second field is the name in parentheses. It may contain spaces, so start after it.
        let fields: Vec<u64> = stat.rsplit_once(") ").map_or_else(Vec::new, |(_, fields)| {
            let fields = fields.split(' ');
            fields.map(|field| field.parse().unwrap_or(0)).collect()
        });
        // proc(5) numbers the fields from 1, and the first two were skipped.
        let field = |number: usize| fields.get(number - 3).copied();
        let ticks = |ticks| {
            Duration::from_secs(ticks)
                / u32::try_from(rustix::param::clock_ticks_per_second()).unwrap_or(100)
        };
        let system = text("/proc/stat");
        let value = |text: &str, name| {
            let line = text.lines().find_map(|line| line.strip_prefix(name))?;
            line.split_whitespace().next()?.parse::<u64>().ok()
        };
        let booted = value(&system, "btime ").map(Duration::from_secs);
        Self {
            resident_bytes: field(24).map(|pages| pages * rustix::param::page_size() as u64),
            cpu: field(14)
                .zip(field(15))
                .map(|(user, system)| ticks(user + system)),
            open_files: fs::read_dir("/proc/self/fd")
                .ok()
                .map(|files| files.count() as u64),
            open_files_max: value(&limits, "Max open files "),
            started: booted
                .zip(field(22))
                .map(|(booted, since)| booted + ticks(since)),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::ClusterId;
    use raft_log::Counters;

    use super::*;
    use crate::api::{MemberStatus, NodeStatus};
    use crate::node::histogram::AtomicHistogram;
    use crate::node::server::metrics::Traffic;

    fn all(peers: u64) -> All {
        let peer = |node| PeerMetrics {
            node,
            sent_bytes: 1 << 50,
            dropped_frames: 1 << 50,
            received_bytes: 1 << 50,
            round_trips: Some(AtomicHistogram::default().histogram()),
            lag: Some(1 << 50),
        };
        All {
            node: NodeMetrics {
                data_files: (0, 0),
                node: NodeStatus {
                    version: "0.1.0 \"x\"\\".into(),
                    role: "leader".into(),
                    members: vec![MemberStatus::default(); 1 + peers as usize],
                    ..NodeStatus::default()
                },
                cluster: ClusterId([255; 16]),
                leader_changes: 1 << 50,
                proposals_failed: 1 << 50,
                proposals_pending: 1 << 50,
                replacements: 1 << 50,
                ready_standbys: Some(64),
                log: Counters::default(),
                peers: (2..2 + peers).map(peer).collect(),
                connections: [("client", 1), ("peer", 2), ("bulk", 3)],
                plain_connections: 6,
                certificate_ends: Some(1 << 50),
                certificates_failed: false,
                unusable: false,
                repaired: false,
                lacks_entries: false,
                slow_members: Vec::new(),
                wake_up_micros: 100,
                history: crate::node::monitoring::HistoryMetrics {
                    bytes: 1 << 50,
                    bytes_max: 1 << 50,
                    oldest_revision: 1 << 50,
                    compacted_revision: 1 << 50,
                },
                store: StoreMetrics {
                    revision: 7,
                    keys: 1 << 50,
                    state_bytes: 1 << 50,
                    state_max: 1 << 50,
                    share_percent: 100,
                    leases: 1 << 50,
                    sessions: 1 << 50,
                    watches: 1 << 50,
                    traffic: Traffic::default().metrics(),
                },
            },
            disk: DiskSpace::default(),
            process: Process::read(),
        }
    }

    #[test]
    fn a_cluster_of_nine_nodes_fits_into_64_kib() {
        let text = render(&all(8));
        assert!(text.len() < 64 << 10, "{} bytes", text.len());
        assert!(
            text.contains(r#"{version="0.1.0 \"x\"\\",cluster="ffff"#),
            "{text}"
        );
    }

    /// The table in the documentation. The labels are those of a leader with a follower.
    fn table() -> String {
        let all = all(1);
        let mut table =
            String::from("| name | type | also as | meaning |\n| --- | --- | --- | --- |\n");
        for metric in METRICS {
            let samples = (metric.read)(&all);
            let labels = samples[0]
                .labels
                .split(',')
                .filter_map(|label| label.split_once('='));
            let labels: Vec<&str> = labels.map(|(name, _)| name).collect();
            let labels = match labels.is_empty() {
                true => String::new(),
                false => format!("{{{}}}", labels.join(",")),
            };
            let in_etcd: Vec<String> = metric.names[1..]
                .iter()
                .map(|name| format!("`{name}`"))
                .collect();
            let in_etcd = in_etcd.join(", ");
            let (name, kind, help) = (metric.names[0], metric.kind, metric.help);
            writeln!(table, "| `{name}{labels}` | {kind} | {in_etcd} | {help} |").unwrap();
        }
        table
    }

    #[test]
    fn all_metrics_are_documented() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/metrics.md");
        let text = fs::read_to_string(file).unwrap();
        let (before, rest) = text.split_once("| name |").unwrap();
        let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
        let expected = format!("{before}{}\n{after}", table());
        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(file, &expected).unwrap();
        } else {
            assert_eq!(text, expected, "run this test with UPDATE_GOLDENFILES=1");
        }
    }

    #[test]
    fn the_ranges_of_a_histogram_add_up() {
        let times = AtomicHistogram::default();
        for micros in [50, 150, 10_000_000] {
            times.record(Duration::from_micros(micros));
        }
        let mut text = String::new();
        write_sample(
            &mut text,
            "x",
            &Sample::times("a=\"b\"".into(), times.histogram()),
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
