//! A cluster of real processes with default settings, and a distance between them.
#![allow(dead_code, reason = "without the etcd API, the tests need less of it")]

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::client::Client;
use tempfile::TempDir;
use tokio::task::block_in_place;
use xtask_cluster::local::Forwarder;
use xtask_fixtures::free_ports;
use xtask_process::usage::resident_kib;

use crate::binary::Node;
use crate::http::get;
use crate::nodes::{found, patient};

/// The longest round trip that `docs/operations/install.md` allows for the default settings.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(300);

/// Dropping this kills the processes.
pub(crate) struct Processes {
    pub(crate) nodes: BTreeMap<u8, Node>,
    pub(crate) network: Forwarder,
    addresses: BTreeMap<u64, String>,
    _home: TempDir,
}

impl Processes {
    /// Starts one node, and waits until it leads.
    pub(crate) async fn alone() -> Self {
        Self::start(1, Duration::ZERO).await
    }

    /// Starts three nodes, and waits for a leader. Clients have no distance.
    pub(crate) async fn apart(round_trip: Duration) -> Self {
        Self::start(3, round_trip).await
    }

    async fn start(count: u8, round_trip: Duration) -> Self {
        let home = tempfile::tempdir().unwrap();
        let addresses = free_ports::addresses(count.into());
        let members = addresses.iter().map(|(id, at)| format!("{id}={at}"));
        let members = Vec::from_iter(members).join(",");
        let network = Forwarder::new();
        network.delay(round_trip / 2);

        let start = |id: u8| {
            let dir = home.path().join(id.to_string());
            let mut arguments = vec![
                "serve".to_owned(),
                format!("--id={id}"),
                format!("--data-dir={}", dir.display()),
                format!("--cluster={members}"),
            ];

            let link = |to: u8| {
                let target = addresses[&to.into()].parse().unwrap();
                format!("{to}={}", network.open(id, to, target).unwrap())
            };
            let links = Vec::from_iter((1..=count).filter(|to| *to != id).map(link));
            if !links.is_empty() {
                arguments.push(format!("--dial-override={}", links.join(",")));
            }
            (id, crate::binary::start(&arguments))
        };

        let cluster = Self {
            nodes: (1..=count).map(start).collect(),
            network,
            addresses,
            _home: home,
        };
        cluster.client().put("started", "").await.unwrap();
        cluster
    }

    pub(crate) fn address(&self, id: u8) -> &str {
        &self.addresses[&id.into()]
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.addresses.values().cloned(), patient()).unwrap()
    }

    pub(crate) async fn leader_and_follower(&self) -> [u8; 2] {
        let client = self.client();
        let leader = found(async || client.leader().await).await.node as u8;
        [leader, leader % 3 + 1]
    }

    /// A metric of a budget at a node: `used_bytes` or `shortages_total`.
    pub(crate) fn budget(&self, id: u8, budget: &str, metric: &str) -> u64 {
        let name = format!("raft_kv_budget_{metric}{{budget=\"{budget}\"}}");
        self.metric(id, &name)
    }

    /// The metric of a node that has this name, with its labels.
    pub(crate) fn metric(&self, id: u8, name: &str) -> u64 {
        let metrics = block_in_place(|| get(self.address(id), "/metrics")).body;
        let name = format!("{name} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&name).parse().unwrap()
    }

    pub(crate) fn resident_mib(&self, id: u8) -> u64 {
        resident_kib(self.nodes[&id].process.id()).unwrap() >> 10
    }
}
