//! The definitions of the metrics that every node exports. The node's service adds further metrics.
//!
//! A value that dashboards and alerts for etcd use has its etcd name as well. Labels contain node
//! ids and fixed words, never data or addresses.
//!
//! After a change of the list, `UPDATE_GOLDENFILES=1 cargo test --lib documented`
//! writes the first table in `docs/reference/metrics.md`.

use std::time::Duration;

use raft_core::health::Slowness;
use raft_node_protocol::{FileKind, ProblemKind, SettingValue};
use raft_node_runtime::monitoring::{
    BudgetMetrics, Histogram, NodeMetrics, PeerMetrics, TaskMetrics,
};

use super::{MetricInputs, Sample, SampleValue};

/// A metric, and how to read its samples. A metric without samples is left out.
pub(super) struct Metric {
    pub(super) kind: &'static str,
    pub(super) names: MetricNames,
    pub(super) help: &'static str,
    pub(super) read_samples: ReadSamples,
}

/// The names of a metric: our own name first, then its names in etcd.
type MetricNames = &'static [&'static str];
type ReadSamples = fn(&MetricInputs) -> Vec<Sample>;

const fn metric(
    kind: &'static str,
    names: MetricNames,
    help: &'static str,
    read_samples: ReadSamples,
) -> Metric {
    Metric {
        kind,
        names,
        help,
        read_samples,
    }
}

const fn gauge(names: MetricNames, help: &'static str, read: ReadSamples) -> Metric {
    metric("gauge", names, help, read)
}

const fn counter(names: MetricNames, help: &'static str, read: ReadSamples) -> Metric {
    metric("counter", names, help, read)
}

const fn histogram(names: MetricNames, help: &'static str, read: ReadSamples) -> Metric {
    metric("histogram", names, help, read)
}

pub(super) const METRICS: &[Metric] = &[
    gauge(
        &["raft_kv_has_leader", "etcd_server_has_leader"],
        "1 if this node knows a leader",
        |inputs| single_sample(u64::from(inputs.node.node.leader.is_some())),
    ),
    gauge(
        &["raft_kv_is_leader", "etcd_server_is_leader"],
        "1 if this node is the leader",
        |inputs| single_sample(u64::from(inputs.node.node.is_leader())),
    ),
    gauge(
        &["raft_kv_is_learner", "etcd_server_is_learner"],
        "1 if this node is a learner (a non-voting member)",
        |inputs| single_sample(u64::from(inputs.node.node.is_learner())),
    ),
    counter(
        &[
            "raft_kv_leader_changes_total",
            "etcd_server_leader_changes_seen_total",
        ],
        "Leaders seen since the start",
        |inputs| single_sample(inputs.node.leader_changes),
    ),
    gauge(&["raft_kv_term"], "Current term", |inputs| {
        single_sample(inputs.node.node.term)
    }),
    gauge(
        &[
            "raft_kv_commit_index",
            "etcd_server_proposals_committed_total",
        ],
        "Last committed log entry",
        |inputs| single_sample(inputs.node.node.commit),
    ),
    gauge(
        &[
            "raft_kv_applied_index",
            "etcd_server_proposals_applied_total",
        ],
        "Last applied log entry",
        |inputs| single_sample(inputs.node.node.applied),
    ),
    gauge(
        &["raft_kv_proposals_pending", "etcd_server_proposals_pending"],
        "Proposals waiting to be committed",
        |inputs| single_sample(inputs.node.proposals_pending as u64),
    ),
    counter(
        &[
            "raft_kv_proposals_failed_total",
            "etcd_server_proposals_failed_total",
        ],
        "Proposals that were not applied or have an unknown outcome, excluding redirects to the leader",
        |inputs| single_sample(inputs.node.proposals_failed),
    ),
    histogram(
        &[
            "raft_kv_log_sync_seconds",
            "etcd_disk_wal_fsync_duration_seconds",
        ],
        "Latency of log fsync",
        |inputs| {
            vec![Sample::from_histogram(
                String::new(),
                Histogram {
                    first_bucket_bound: Duration::from_millis(1),
                    counts: inputs.node.log.sync_times.to_vec(),
                    total: inputs.node.log.sync_time,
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
        |inputs| {
            let times = |peer: &PeerMetrics| {
                Some(Sample::from_histogram(
                    to_peer_label(peer),
                    peer.round_trips.clone()?,
                ))
            };
            inputs.node.peers.iter().filter_map(times).collect()
        },
    ),
    counter(
        &[
            "raft_kv_peer_sent_bytes_total",
            "etcd_network_peer_sent_bytes_total",
        ],
        "Bytes sent to another node",
        |inputs| {
            peer_samples(inputs, |peer| {
                Sample::number(to_peer_label(peer), peer.sent_bytes)
            })
        },
    ),
    counter(
        &[
            "raft_kv_peer_received_bytes_total",
            "etcd_network_peer_received_bytes_total",
        ],
        "Bytes received from another node",
        |inputs| {
            peer_samples(inputs, |peer| {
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
        |inputs| {
            peer_samples(inputs, |peer| {
                Sample::number(to_peer_label(peer), peer.dropped_frames)
            })
        },
    ),
    counter(
        &[
            "raft_kv_client_sent_bytes_total",
            "etcd_network_client_grpc_sent_bytes_total",
        ],
        "Bytes sent to clients",
        |inputs| single_sample(inputs.node.traffic.sent_bytes),
    ),
    counter(
        &[
            "raft_kv_client_received_bytes_total",
            "etcd_network_client_grpc_received_bytes_total",
        ],
        "Bytes received from clients",
        |inputs| single_sample(inputs.node.traffic.received_bytes),
    ),
    gauge(
        &["raft_kv_disk_bytes"],
        "Size of the data directory",
        |inputs| single_sample(inputs.disk.used_bytes),
    ),
    gauge(
        &["raft_kv_disk_limit_bytes"],
        "Size of the data directory plus the free space of its file system",
        |inputs| {
            optional_sample(
                inputs
                    .disk
                    .free_bytes
                    .map(|free| (inputs.disk.used_bytes + free) as f64),
            )
        },
    ),
    gauge(
        &[
            "raft_kv_quota_used_bytes",
            "etcd_mvcc_db_total_size_in_bytes",
        ],
        "Size of all keys and values; reported as at least the storage quota during a NOSPACE alarm (quota reached, disk full, or raised by an admin)",
        |inputs| single_sample(inputs.node.node.quota_use().used_bytes),
    ),
    gauge(
        &["raft_kv_quota_bytes", "etcd_server_quota_backend_bytes"],
        "Storage quota; if no quota is set, missing except during a NOSPACE alarm, when it is the size of the data",
        |inputs| {
            let limit = Some(inputs.node.node.quota_use().limit_bytes).filter(|max| *max > 0);
            limit.into_iter().flat_map(single_sample).collect()
        },
    ),
    gauge(
        &[
            "raft_kv_state_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
        ],
        "Size of all keys and values, in memory or on disk; at least the storage quota while the store is full",
        |inputs| single_sample(inputs.node.node.state_bytes),
    ),
    gauge(
        &["raft_kv_state_limit_bytes"],
        "Storage quota, above which the leader rejects new keys and longer values; missing if no quota is set",
        |inputs| {
            let limit = Some(inputs.node.node.state_max).filter(|max| *max > 0);
            limit.into_iter().flat_map(single_sample).collect()
        },
    ),
    counter(
        &["raft_kv_requests_total"],
        "Client requests, by kind (read, write, watch, lease, admin) and result (ok, refused, unavailable, unknown)",
        |inputs| {
            let kinds = inputs.node.traffic.requests.iter();
            let of_kind = kinds.flat_map(|requests| {
                let results = [
                    ("ok", requests.ok),
                    ("refused", requests.rejected),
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
        |inputs| {
            let kinds = inputs.node.traffic.requests.iter();
            let times = kinds.map(|requests| {
                let labels = format!("kind=\"{}\"", requests.name);
                Sample::from_histogram(labels, requests.latencies.clone())
            });
            times.collect()
        },
    ),
    gauge(
        &["raft_kv_member_lag_entries"],
        "On the leader: log entries that a member lacks",
        |inputs| {
            let lag = |peer: &PeerMetrics| Some(Sample::number(to_peer_label(peer), peer.lag?));
            inputs.node.peers.iter().filter_map(lag).collect()
        },
    ),
    gauge(
        &["raft_kv_slow_member_seconds"],
        "On the leader, for a member that is much slower than a majority: its fsync latency (cause disk) or its CPU wait per second (cause processor); otherwise 0",
        |inputs| {
            let node = &inputs.node.node;
            let members = node.members.iter().filter(|_| node.is_leader());
            members
                .flat_map(|member| slow_member_samples(inputs, member.id))
                .collect()
        },
    ),
    gauge(
        &["raft_kv_processor_wait_ratio"],
        "Fraction of the last second in which this process was paused or waited for a CPU",
        |inputs| {
            vec![Sample::from_percent(
                String::new(),
                inputs.node.cpu_wait_percent,
            )]
        },
    ),
    gauge(
        &["raft_kv_sessions"],
        "Client sessions, which deduplicate retried writes",
        |inputs| single_sample(inputs.node.sessions as u64),
    ),
    gauge(
        &["raft_kv_connections"],
        "Inbound connections, by role (client, including etcd clients; peer; and bulk for log entries and files)",
        |inputs| {
            let count =
                |&(role, count): &(&str, u64)| Sample::number(format!("role=\"{role}\""), count);
            inputs.node.connections.iter().map(count).collect()
        },
    ),
    gauge(
        &["raft_kv_client_slots_used"],
        "Client connections of all protocols that count against the limit",
        |inputs| single_sample(inputs.node.client_slot_usage.0 as u64),
    ),
    gauge(
        &["raft_kv_client_slots_limit"],
        "The limit on client connections, which follows from the limits on open files and memory",
        |inputs| single_sample(inputs.node.client_slots_max as u64),
    ),
    gauge(
        &["raft_kv_clients_waiting"],
        "Client connections without a slot, because the node is full or their user has its share",
        |inputs| single_sample(inputs.node.client_slot_usage.1 as u64),
    ),
    gauge(
        &["raft_kv_plain_connections"],
        "Inbound connections without TLS",
        |inputs| single_sample(inputs.node.plaintext_connections),
    ),
    gauge(
        &["raft_kv_certificate_expiry_seconds"],
        "Unix time at which the certificate of this node, or its CA, expires; 0 without TLS",
        |inputs| single_sample(inputs.node.certificate_expiry.unwrap_or(0)),
    ),
    gauge(
        &["raft_kv_certificate_renewal_deadline_seconds"],
        "Unix time at which the certificate of this node, or its CA, has a quarter of its lifetime left, but at most 30 days; 0 without TLS",
        |inputs| single_sample(inputs.node.renewal_deadline.unwrap_or(0)),
    ),
    gauge(
        &["raft_kv_certificates_failed"],
        "1 while there are new certificates that this node cannot use; the log says why",
        |inputs| single_sample(u64::from(inputs.node.has_certificate_reload_failed)),
    ),
    gauge(
        &["raft_kv_clients_expiring"],
        "1 while a client's certificate or token is due for renewal; the status names the users",
        expiring_credential_samples,
    ),
    gauge(
        &["raft_kv_security_setting"],
        "A setting that should be equal on all nodes: 0 or 1, or for ca.crt a checksum of the CAs",
        security_setting_samples,
    ),
    gauge(
        &["raft_kv_unusable"],
        "1 while clients cannot connect to this node; the log says why",
        |inputs| single_sample(u64::from(inputs.node.is_unusable_for_clients)),
    ),
    gauge(
        &["raft_kv_repaired"],
        "1 if this process has found corruption in its data directory; check the disk",
        |inputs| single_sample(u64::from(inputs.node.has_found_corruption)),
    ),
    gauge(
        &["raft_kv_damaged_files"],
        "Corrupt files that are not repaired yet; `status` names them",
        |inputs| single_sample(inputs.node.corrupt_files as u64),
    ),
    counter(
        &["raft_kv_repairs_total"],
        "Corrupt files that were repaired (segment, superblock, snapshot, data, history, members, database)",
        |inputs| {
            let repairs = inputs.node.repairs.iter();
            let label = |kind: &FileKind| format!("kind=\"{}\"", kind.name());
            repairs
                .map(|(kind, count)| Sample::number(label(kind), *count))
                .collect()
        },
    ),
    gauge(
        &["raft_kv_disk_hanging_seconds"],
        "Age of a disk operation that has not returned for three election timeouts; otherwise 0",
        |inputs| single_sample(inputs.node.disk_hang_seconds),
    ),
    gauge(
        &["raft_kv_task_failing"],
        "1 while a background task fails (snapshot, send, transfer, receive, state, check, files); `status` says why",
        |inputs| task_samples(inputs, |task| u64::from(task.is_failing)),
    ),
    counter(
        &["raft_kv_task_failures_total"],
        "Failures of a background task",
        |inputs| task_samples(inputs, |task| task.failures),
    ),
    gauge(
        &["raft_kv_entries_lost"],
        "1 until the leader has sent this node the entries that it lost to corruption",
        |inputs| single_sample(u64::from(inputs.node.lacks_entries)),
    ),
    gauge(
        &["raft_kv_diverged_members"],
        "Number of members whose state or command results differ from this node's (replica divergence); also 1 if this node got different results when it replayed its log",
        |inputs| single_sample(inputs.node.diverged_members as u64),
    ),
    gauge(
        &["raft_kv_compared_index"],
        "Log index at which this node last compared the hash of its state with another member",
        |inputs| single_sample(inputs.node.compared_index),
    ),
    gauge(
        &["raft_kv_state_not_comparable"],
        "1 while states cannot be checked for replica divergence: this node cannot hash its state, or a member uses a different hash format",
        |inputs| single_sample(u64::from(!inputs.node.is_state_comparable)),
    ),
    gauge(
        &["raft_kv_budget_size_bytes"],
        "Size of a memory budget for clients",
        |inputs| budget_samples(inputs, |budget| budget.size_bytes),
    ),
    gauge(
        &["raft_kv_budget_used_bytes"],
        "Memory of a budget that clients are using",
        |inputs| budget_samples(inputs, |budget| budget.used_bytes),
    ),
    counter(
        &["raft_kv_budget_shortages_total"],
        "Times that a client was rejected or delayed because it had used up its share of a memory budget",
        |inputs| budget_samples(inputs, |budget| budget.shortages),
    ),
    gauge(
        &["raft_kv_last_backup_seconds"],
        "Unix time of the last backup fetched from this node since its start; 0 for none",
        |inputs| single_sample(inputs.node.traffic.last_backup_seconds),
    ),
    gauge(
        &["raft_kv_version_held_back"],
        "On the leader: 1 while the upgrade to the next cluster version is blocked",
        |inputs| single_sample(u64::from(!inputs.node.node.held_back.is_empty())),
    ),
    gauge(&["raft_kv_voters"], "Voters in the membership", |inputs| {
        single_sample(inputs.node.node.voter_count() as u64)
    }),
    gauge(
        &["raft_kv_failure_tolerance"],
        "On the leader: how many more voters may fail while the cluster still commits; only voters count that keep up and have usable links to each other",
        |inputs| {
            optional_sample(
                inputs
                    .node
                    .node
                    .failure_tolerance()
                    .map(|count| count as f64),
            )
        },
    ),
    gauge(
        &["raft_kv_voter_link_broken"],
        "On the leader, for each pair of voters: 1 if both respond to the leader, but their link is broken, too slow, or loses large packets",
        voter_link_samples,
    ),
    gauge(
        &["raft_kv_standbys_ready"],
        "On the leader: standbys that could replace a dead voter now",
        |inputs| optional_sample(inputs.node.ready_standbys.map(|count| count as f64)),
    ),
    counter(
        &["raft_kv_replacements_total"],
        "Replacements of dead voters by standbys that this node has begun",
        |inputs| single_sample(inputs.node.voter_replacements),
    ),
    gauge(&["raft_kv_info"], "Always 1", |inputs| {
        let NodeMetrics { node, cluster, .. } = &inputs.node;
        let version = escape_label_value(&node.version);
        let id = node.id;
        let labels = format!("version=\"{version}\",cluster=\"{cluster}\",node=\"{id}\"");
        vec![Sample::number(labels, 1)]
    }),
    gauge(
        &["process_resident_memory_bytes"],
        "Resident memory size",
        |inputs| optional_sample(inputs.process.resident_bytes.map(|bytes| bytes as f64)),
    ),
    counter(
        &["process_cpu_seconds_total"],
        "User and system CPU time spent",
        |inputs| optional_sample(inputs.process.cpu_time.map(|time| time.as_secs_f64())),
    ),
    gauge(&["process_open_fds"], "Open file descriptors", |inputs| {
        optional_sample(inputs.process.open_files.map(|files| files as f64))
    }),
    gauge(
        &["process_max_fds"],
        "Maximum number of open file descriptors",
        |inputs| optional_sample(inputs.process.open_files_max.map(|files| files as f64)),
    ),
    gauge(
        &["process_start_time_seconds"],
        "Unix time of the start of the process",
        |inputs| optional_sample(inputs.process.start_time.map(|time| time.as_secs_f64())),
    ),
];

fn single_sample(value: u64) -> Vec<Sample> {
    optional_sample(Some(value as f64))
}

fn optional_sample(value: Option<f64>) -> Vec<Sample> {
    let sample = |value| Sample {
        labels: String::new(),
        value: SampleValue::Number(value),
    };
    value.map(sample).into_iter().collect()
}

fn expiring_credential_samples(inputs: &MetricInputs) -> Vec<Sample> {
    let sample = |name, kind| {
        let is_due = inputs.node.node.problem(&kind).is_some();
        Sample::number(format!("credential=\"{name}\""), is_due.into())
    };
    vec![
        sample("certificate", ProblemKind::ClientCertificatesExpire),
        sample("token", ProblemKind::TokensExpire),
    ]
}

fn security_setting_samples(inputs: &MetricInputs) -> Vec<Sample> {
    let sample = |(name, value)| {
        let number = match value {
            SettingValue::Switch(is_on) => u64::from(is_on),
            SettingValue::Checksum(checksum) => checksum.into(),
        };
        Sample::number(format!("setting=\"{name}\""), number)
    };
    let settings = inputs.node.node.security.unwrap_or_default();
    settings.values().map(sample).into()
}

fn peer_samples(inputs: &MetricInputs, read: fn(&PeerMetrics) -> Sample) -> Vec<Sample> {
    inputs.node.peers.iter().map(read).collect()
}

fn task_samples(inputs: &MetricInputs, read: fn(&TaskMetrics) -> u64) -> Vec<Sample> {
    let sample = |task: &TaskMetrics| Sample::number(format!("task=\"{}\"", task.name), read(task));
    inputs.node.tasks.iter().map(sample).collect()
}

fn budget_samples(inputs: &MetricInputs, read: fn(&BudgetMetrics) -> u64) -> Vec<Sample> {
    let sample = |budget: &BudgetMetrics| {
        Sample::number(format!("budget=\"{}\"", budget.name), read(budget))
    };
    inputs.node.budgets.iter().map(sample).collect()
}

/// Returns a sample for each cause of slowness of member `id`: disk and CPU. Only the main cause of
/// a slow member is above 0.
fn slow_member_samples(inputs: &MetricInputs, id: u64) -> [Sample; 2] {
    let slow = inputs
        .node
        .slow_members
        .iter()
        .find(|(node, _)| node.0 == id);
    let (sync_micros, time_percent) = match slow.map(|(_, slowness)| *slowness) {
        Some(Slowness::Disk { sync_micros }) => (sync_micros, 0),
        Some(Slowness::Cpu { time_percent }) => (0, time_percent),
        None => (0, 0),
    };

    let labels = |cause| format!("member=\"{id}\",cause=\"{cause}\"");
    [
        Sample::from_micros(labels("disk"), sync_micros),
        Sample::from_percent(labels("processor"), time_percent),
    ]
}

/// On the leader: a sample for each pair of voters.
fn voter_link_samples(inputs: &MetricInputs) -> Vec<Sample> {
    let node = &inputs.node.node;
    if !node.is_leader() {
        return Vec::new();
    }

    let voters = || node.members.iter().filter(|member| member.voter);
    let mut samples = Vec::new();
    for first in voters() {
        for second in voters().filter(|other| first.id < other.id) {
            let is_broken = node.broken_links.contains(&(first.id, second.id));
            let labels = format!("member=\"{}\",peer=\"{}\"", first.id, second.id);
            samples.push(Sample::number(labels, is_broken.into()));
        }
    }
    samples
}

fn to_peer_label(peer: &PeerMetrics) -> String {
    format!("To=\"{}\"", peer.node)
}

/// Escapes the value of a label.
fn escape_label_value(value: &str) -> String {
    value
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('\n', "\\n")
}
