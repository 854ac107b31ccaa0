//! The list of the metrics that every node has. Its service adds further ones.
//!
//! A value that dashboards and alerts for etcd use has its etcd name as well. Labels contain node
//! ids and fixed words, never data or addresses.
//!
//! After a change of the list, `UPDATE_GOLDENFILES=1 cargo test --lib documented`
//! writes the first table in `docs/metrics.md`.

use std::time::Duration;

use raft_core::Slowness;
use raft_node_protocol::FileKind;
use raft_node_runtime::monitoring::{
    BudgetMetrics, Histogram, NodeMetrics, PeerMetrics, TaskMetrics,
};

use super::{All, Sample, Value};

/// A metric, and how to read its samples. A metric without samples is left out.
pub(super) struct Metric {
    pub(super) kind: &'static str,
    pub(super) names: Names,
    pub(super) help: &'static str,
    pub(super) read: Read,
}

/// Our name, then the names in etcd.
type Names = &'static [&'static str];
type Read = fn(&All) -> Vec<Sample>;

const fn metric(kind: &'static str, names: Names, help: &'static str, read: Read) -> Metric {
    Metric {
        kind,
        names,
        help,
        read,
    }
}

const fn gauge(names: Names, help: &'static str, read: Read) -> Metric {
    metric("gauge", names, help, read)
}

const fn counter(names: Names, help: &'static str, read: Read) -> Metric {
    metric("counter", names, help, read)
}

const fn histogram(names: Names, help: &'static str, read: Read) -> Metric {
    metric("histogram", names, help, read)
}

pub(super) const METRICS: &[Metric] = &[
    gauge(
        &["raft_kv_has_leader", "etcd_server_has_leader"],
        "1 if this node knows a leader",
        |all| one(u64::from(all.node.node.leader.is_some())),
    ),
    gauge(
        &["raft_kv_is_leader", "etcd_server_is_leader"],
        "1 if this node is the leader",
        |all| one(u64::from(all.node.node.is_leader())),
    ),
    gauge(
        &["raft_kv_is_learner", "etcd_server_is_learner"],
        "1 if this node is a learner (a non-voting member)",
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
        "Proposals waiting to be committed",
        |all| one(all.node.proposals_pending as u64),
    ),
    counter(
        &[
            "raft_kv_proposals_failed_total",
            "etcd_server_proposals_failed_total",
        ],
        "Proposals that were not applied or have an unknown outcome, excluding redirects to the leader",
        |all| one(all.node.proposals_failed),
    ),
    histogram(
        &[
            "raft_kv_log_sync_seconds",
            "etcd_disk_wal_fsync_duration_seconds",
        ],
        "Latency of log fsync",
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
        "On the leader: round-trip time (RTT) of a heartbeat to another node",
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
        "Messages to another node that could not be sent; Raft retries as needed",
        |all| peers(all, |peer| Sample::number(to(peer), peer.dropped_frames)),
    ),
    counter(
        &[
            "raft_kv_client_sent_bytes_total",
            "etcd_network_client_grpc_sent_bytes_total",
        ],
        "Bytes sent to clients",
        |all| one(all.node.traffic.sent_bytes),
    ),
    counter(
        &[
            "raft_kv_client_received_bytes_total",
            "etcd_network_client_grpc_received_bytes_total",
        ],
        "Bytes received from clients",
        |all| one(all.node.traffic.received_bytes),
    ),
    gauge(
        &["raft_kv_disk_bytes"],
        "Size of the data directory",
        |all| one(all.disk.used_bytes),
    ),
    gauge(
        &["raft_kv_disk_limit_bytes"],
        "Size of the data directory plus the free space of its file system",
        |all| {
            some(
                all.disk
                    .free_bytes
                    .map(|free| (all.disk.used_bytes + free) as f64),
            )
        },
    ),
    gauge(
        &[
            "raft_kv_quota_used_bytes",
            "etcd_mvcc_db_total_size_in_bytes",
        ],
        "Size of all keys and values; reported as at least the storage quota during a NOSPACE alarm (quota reached, disk full, or raised by an admin)",
        |all| one(all.node.node.quota_use().used_bytes),
    ),
    gauge(
        &["raft_kv_quota_bytes", "etcd_server_quota_backend_bytes"],
        "Storage quota; if no quota is set, missing except during a NOSPACE alarm, when it is the size of the data",
        |all| {
            let limit = Some(all.node.node.quota_use().limit_bytes).filter(|max| *max > 0);
            limit.into_iter().flat_map(one).collect()
        },
    ),
    gauge(
        &[
            "raft_kv_state_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
        ],
        "Size of all keys and values, in memory or on disk; at least the storage quota while the store is full",
        |all| one(all.node.node.state_bytes),
    ),
    gauge(
        &["raft_kv_state_limit_bytes"],
        "Storage quota, above which the leader rejects new keys and longer values; missing if no quota is set",
        |all| {
            let limit = Some(all.node.node.state_max).filter(|max| *max > 0);
            limit.into_iter().flat_map(one).collect()
        },
    ),
    counter(
        &["raft_kv_requests_total"],
        "Client requests, by kind (read, write, watch, lease, admin) and result (ok, refused, unavailable, unknown)",
        |all| {
            let kinds = all.node.traffic.requests.iter();
            let of_kind = kinds.flat_map(|requests| {
                let results = [
                    ("ok", requests.ok),
                    ("refused", requests.refused),
                    ("unavailable", requests.unavailable),
                    ("unknown", requests.unknown),
                ];
                results.map(|(result, count)| {
                    let kind = requests.name;
                    Sample::number(format!("kind=\"{kind}\",result=\"{result}\""), count)
                })
            });
            of_kind.collect()
        },
    ),
    histogram(
        &["raft_kv_request_seconds"],
        "Time from a request to its response",
        |all| {
            let kinds = all.node.traffic.requests.iter();
            let times = kinds.map(|requests| {
                let labels = format!("kind=\"{}\"", requests.name);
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
        "On the leader, for a member that is much slower than a majority: its fsync latency (cause disk) or its CPU wait per second (cause processor); otherwise 0",
        |all| {
            let node = &all.node.node;
            let members = node.members.iter().filter(|_| node.is_leader());
            members
                .flat_map(|member| slow_member(all, member.id))
                .collect()
        },
    ),
    gauge(
        &["raft_kv_processor_wait_ratio"],
        "Fraction of the last second in which this process was paused or waited for a CPU",
        |all| {
            vec![Sample::percent(
                String::new(),
                all.node.processor_wait_percent,
            )]
        },
    ),
    gauge(
        &["raft_kv_sessions"],
        "Client sessions, which deduplicate retried writes",
        |all| one(all.node.sessions as u64),
    ),
    gauge(
        &["raft_kv_connections"],
        "Inbound connections, by role (client, peer, and bulk for snapshots and repairs)",
        |all| {
            let count =
                |&(role, count): &(&str, u64)| Sample::number(format!("role=\"{role}\""), count);
            all.node.connections.iter().map(count).collect()
        },
    ),
    gauge(
        &["raft_kv_plain_connections"],
        "Inbound connections without TLS",
        |all| one(all.node.plain_connections),
    ),
    gauge(
        &["raft_kv_certificate_expiry_seconds"],
        "Unix time at which the certificate of this node, or its CA, expires; 0 without TLS",
        |all| one(all.node.certificate_expiry.unwrap_or(0)),
    ),
    gauge(
        &["raft_kv_certificate_renewal_deadline_seconds"],
        "Unix time at which the certificate of this node, or its CA, has a quarter of its lifetime left, but at most 30 days; 0 without TLS",
        |all| one(all.node.renewal_deadline.unwrap_or(0)),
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
        "1 if this process has found corruption in its data directory; check the disk",
        |all| one(u64::from(all.node.repaired)),
    ),
    gauge(
        &["raft_kv_damaged_files"],
        "Corrupt files that are not repaired yet; `status` names them",
        |all| one(all.node.damaged_files as u64),
    ),
    counter(
        &["raft_kv_repairs_total"],
        "Corrupt files that were repaired (segment, superblock, snapshot, data, history, members, database)",
        |all| {
            let repairs = all.node.repairs.iter();
            let label = |kind: &FileKind| format!("kind=\"{}\"", kind.name());
            repairs
                .map(|(kind, count)| Sample::number(label(kind), *count))
                .collect()
        },
    ),
    gauge(
        &["raft_kv_disk_hanging_seconds"],
        "Age of a disk operation that has not returned for three election timeouts; otherwise 0",
        |all| one(all.node.hanging_seconds),
    ),
    gauge(
        &["raft_kv_task_failing"],
        "1 while a background task fails (snapshot, send, transfer, receive, state, check, files); `status` says why",
        |all| tasks(all, |task| u64::from(task.is_failing)),
    ),
    counter(
        &["raft_kv_task_failures_total"],
        "Failures of a background task",
        |all| tasks(all, |task| task.failures),
    ),
    gauge(
        &["raft_kv_entries_lost"],
        "1 until the leader has sent this node the entries that it lost to corruption",
        |all| one(u64::from(all.node.lacks_entries)),
    ),
    gauge(
        &["raft_kv_diverged_members"],
        "Number of members whose state or command results differ from this node's (replica divergence); also 1 if this node got different results when it replayed its log",
        |all| one(all.node.diverged_members as u64),
    ),
    gauge(
        &["raft_kv_compared_index"],
        "Log index at which this node last compared the hash of its state with another member",
        |all| one(all.node.compared_index),
    ),
    gauge(
        &["raft_kv_state_not_comparable"],
        "1 while states cannot be checked for replica divergence: this node cannot hash its state, or a member uses a different hash format",
        |all| one(u64::from(!all.node.is_comparable)),
    ),
    gauge(
        &["raft_kv_budget_size_bytes"],
        "Size of a memory budget for clients",
        |all| budgets(all, |budget| budget.size_bytes),
    ),
    gauge(
        &["raft_kv_budget_used_bytes"],
        "Memory of a budget that clients are using",
        |all| budgets(all, |budget| budget.used_bytes),
    ),
    counter(
        &["raft_kv_budget_shortages_total"],
        "Times that a client was rejected or delayed because it had used up its share of a memory budget",
        |all| budgets(all, |budget| budget.shortages),
    ),
    gauge(
        &["raft_kv_last_backup_seconds"],
        "Unix time of the last backup fetched from this node since its start; 0 for none",
        |all| one(all.node.traffic.last_backup_seconds),
    ),
    gauge(
        &["raft_kv_version_held_back"],
        "On the leader: 1 while the upgrade to the next cluster version is blocked",
        |all| one(u64::from(!all.node.node.held_back.is_empty())),
    ),
    gauge(&["raft_kv_voters"], "Voters in the membership", |all| {
        one(all.node.node.voter_count() as u64)
    }),
    gauge(
        &["raft_kv_failure_tolerance"],
        "On the leader: how many more voters may fail before the cluster loses its quorum",
        |all| some(all.node.node.failure_tolerance().map(|count| count as f64)),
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
        let version = escaped(&node.version);
        let id = node.id;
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
        "Maximum number of open file descriptors",
        |all| some(all.process.open_files_max.map(|files| files as f64)),
    ),
    gauge(
        &["process_start_time_seconds"],
        "Unix time of the start of the process",
        |all| some(all.process.started.map(|time| time.as_secs_f64())),
    ),
];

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

fn peers(all: &All, read: fn(&PeerMetrics) -> Sample) -> Vec<Sample> {
    all.node.peers.iter().map(read).collect()
}

fn tasks(all: &All, read: fn(&TaskMetrics) -> u64) -> Vec<Sample> {
    let sample = |task: &TaskMetrics| Sample::number(format!("task=\"{}\"", task.name), read(task));
    all.node.tasks.iter().map(sample).collect()
}

fn budgets(all: &All, read: fn(&BudgetMetrics) -> u64) -> Vec<Sample> {
    let sample = |budget: &BudgetMetrics| {
        Sample::number(format!("budget=\"{}\"", budget.name), read(budget))
    };
    all.node.budgets.iter().map(sample).collect()
}

/// One sample for each cause. Only the main cause of a slow member is above 0.
fn slow_member(all: &All, id: u64) -> [Sample; 2] {
    let slow = all.node.slow_members.iter().find(|(node, _)| node.0 == id);
    let (sync_micros, time_percent) = match slow.map(|(_, why)| *why) {
        Some(Slowness::Disk { sync_micros }) => (sync_micros, 0),
        Some(Slowness::Processor { time_percent }) => (0, time_percent),
        None => (0, 0),
    };

    let labels = |cause| format!("member=\"{id}\",cause=\"{cause}\"");
    [
        Sample::micros(labels("disk"), sync_micros),
        Sample::percent(labels("processor"), time_percent),
    ]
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
