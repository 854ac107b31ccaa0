//! Test harness: clusters of real processes, observed through the client library and the metrics.
#![allow(dead_code, reason = "without the etcd API, the tests need less of it")]

use std::path::PathBuf;
use std::time::Duration;

use raft_kv::client::Client;
use tempfile::TempDir;
use tokio::task::block_in_place;
use xtask_cluster::cargo::Binaries;
use xtask_cluster::local::{LocalCluster, Settings};
use xtask_process::usage::resident_kib;

use crate::binary_harness::WAIT_TIMEOUT;
use crate::http::get;
use crate::node_harness::{long_timeout_options, wait_for_some};

/// The longest round trip that `docs/operations/install.md` allows for the default settings.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

/// A cluster of `raft-kv` processes. Dropping it kills them.
pub(crate) struct Processes {
    pub(crate) local: LocalCluster,
    pub(crate) home: TempDir,
}

impl Processes {
    /// Prepares directly connected nodes with default settings, and starts none.
    pub(crate) fn new(count: u8) -> Self {
        Self::prepare(count, None)
    }

    /// Starts one node, and waits until it leads.
    pub(crate) async fn single_node() -> Self {
        Self::new(1).started().await
    }

    /// Starts three nodes behind the forwarder, and waits for a leader. Only the links between
    /// nodes have latency.
    pub(crate) async fn multi_region(round_trip: Duration) -> Self {
        Self::prepare(3, Some(round_trip)).started().await
    }

    fn prepare(count: u8, round_trip: Option<Duration>) -> Self {
        let binaries = Binaries {
            server: env!("CARGO_BIN_EXE_raft-kv").into(),
            // Cargo does not build raft-cli for the tests of this package.
            client: PathBuf::new(),
        };
        let home = tempfile::tempdir().unwrap();
        let mut settings = Settings::new(binaries, home.path(), count).unwrap();
        settings.forwarded = round_trip.is_some();

        let local = LocalCluster::new(settings).unwrap();
        if let Some(round_trip) = round_trip {
            local.network().delay(round_trip / 2);
        }
        Self { local, home }
    }

    /// Starts all nodes, and waits until they have acknowledged a write.
    pub(crate) async fn started(mut self) -> Self {
        self.local.start_all().unwrap();
        self.client().put("started", "").await.unwrap();
        self
    }

    pub(crate) fn kill(&mut self, id: u8) {
        self.local.node(id).unwrap().kill().unwrap();
    }

    pub(crate) fn address(&self, id: u8) -> String {
        self.local.endpoint(id)
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.local.endpoints(), long_timeout_options()).unwrap()
    }

    pub(crate) async fn leader_and_follower(&self) -> [u8; 2] {
        let client = self.client();
        let leader = wait_for_some(async || client.leader().await).await.node as u8;
        [leader, leader % 3 + 1]
    }

    /// Waits until the log of a node has a line that contains `text`, and returns that line.
    pub(crate) fn wait_for_log_line(&self, id: u8, text: &str) -> String {
        block_in_place(|| self.local[id].journal.wait_for_line(text, WAIT_TIMEOUT)).unwrap()
    }

    /// A metric of a budget at a node: `used_bytes` or `shortages_total`.
    pub(crate) fn budget_metric(&self, id: u8, budget: &str, metric: &str) -> u64 {
        let name = format!("raft_kv_budget_{metric}{{budget=\"{budget}\"}}");
        self.metric(id, &name)
    }

    /// The metric of a node that has this name, with its labels.
    pub(crate) fn metric(&self, id: u8, name: &str) -> u64 {
        let metrics = block_in_place(|| get(&self.address(id), "/metrics")).body;
        let name = format!("{name} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&name).parse().unwrap()
    }

    pub(crate) fn resident_mib(&self, id: u8) -> u64 {
        resident_kib(self.local[id].pid().unwrap()).unwrap() >> 10
    }
}
