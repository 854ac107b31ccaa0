//! The metrics of the store. The metrics that every node has are in `raft-node-http`.
//!
//! After a change of the list, `UPDATE_GOLDENFILES=1 cargo test --lib documented`
//! writes the second table in `docs/reference/metrics.md`.

use raft_kv_files::{HoldsStore, StoreBackend};
use raft_node_runtime::monitoring::{Gauge, StateSize};

/// The values of the store's metrics at one moment. [`gauges`](Self::gauges) describes each.
#[derive(Debug, Default)]
pub(crate) struct StoreMetrics {
    data_files: u64,
    data_file_bytes: u64,
    history_bytes: u64,
    history_bytes_max: u64,
    oldest_revision: u64,
    compacted_revision: u64,
    share_percent: u64,
    keys: u64,
    revision: u64,
    leases: u64,
    watches: u64,
}

impl StoreMetrics {
    pub(crate) fn collect(
        backend: &StoreBackend<impl HoldsStore>,
        size: StateSize,
        watches: usize,
    ) -> Self {
        let store = backend.store();
        let keeper = backend.history();
        let (data_files, data_file_bytes) = backend.catalog().count_and_bytes();

        Self {
            data_files: data_files as u64,
            data_file_bytes,
            history_bytes: keeper.archive().bytes(),
            history_bytes_max: keeper.bytes_max(),
            oldest_revision: keeper.archive().oldest_revision(store.history()),
            compacted_revision: store.history().compacted_revision(),
            share_percent: size.user_quota_percent,
            keys: store.key_count() as u64,
            revision: store.revision(),
            leases: store.lease_count() as u64,
            watches: watches as u64,
        }
    }

    pub(crate) fn gauges(&self) -> Vec<Gauge> {
        vec![
            gauge(
                &["raft_kv_data_files"],
                "Number of data files, which hold the keys of a large state; each needs a file descriptor",
                self.data_files,
            ),
            gauge(
                &["raft_kv_data_file_bytes"],
                "Size of the data files, which hold the keys of a large state",
                self.data_file_bytes,
            ),
            gauge(
                &["raft_kv_history_bytes"],
                "Size of the history files, which hold old revisions",
                self.history_bytes,
            ),
            gauge(
                &["raft_kv_history_limit_bytes"],
                "Size limit on the history files (as configured, or less after the disk was full), above which the oldest revisions are discarded",
                self.history_bytes_max,
            ),
            gauge(
                &["raft_kv_history_oldest_revision"],
                "Oldest revision that this node can read and watch; above the compacted revision if the node has discarded revisions, or is still fetching them",
                self.oldest_revision,
            ),
            gauge(
                &[
                    "raft_kv_history_compacted_revision",
                    "etcd_debugging_mvcc_compact_revision",
                ],
                "Revision before which clients have compacted the history",
                self.compacted_revision,
            ),
            gauge(
                &["raft_kv_share_used_percent"],
                "Highest usage of any per-user storage quota, in percent; at 100, the leader rejects that user's new keys and longer values",
                self.share_percent,
            ),
            gauge(
                &["raft_kv_keys", "etcd_debugging_mvcc_keys_total"],
                "Keys in the store",
                self.keys,
            ),
            gauge(
                &["raft_kv_revision", "etcd_debugging_mvcc_current_revision"],
                "Revision of the store",
                self.revision,
            ),
            gauge(&["raft_kv_leases"], "Leases in the store", self.leases),
            gauge(
                &["raft_kv_watches", "etcd_debugging_mvcc_watcher_total"],
                "Watches on this node",
                self.watches,
            ),
        ]
    }
}

fn gauge(names: &'static [&'static str], help: &'static str, value: u64) -> Gauge {
    let value = Some(value);
    Gauge { names, help, value }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::fs;

    use super::*;

    #[test]
    fn all_metrics_are_documented() {
        let mut rows = String::new();
        for Gauge { names, help, .. } in StoreMetrics::default().gauges() {
            let etcd_names: Vec<_> = names[1..].iter().map(|name| format!("`{name}`")).collect();
            let in_etcd = etcd_names.join(", ");
            writeln!(rows, "| `{}` | gauge | {in_etcd} | {help} |", names[0]).unwrap();
        }

        let file = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/metrics.md"
        );
        let text = fs::read_to_string(file).unwrap();
        let (before, rest) = text.rsplit_once("| --- |\n").unwrap();
        let after = rest.split_once("\n\n").map_or("", |(_, after)| after);
        let expected = format!("{before}| --- |\n{rows}\n{after}");

        if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
            fs::write(file, &expected).unwrap();
        } else {
            assert_eq!(text, expected, "run this test with UPDATE_GOLDENFILES=1");
        }
    }
}
