//! Processes whose calls of the operating system hang or fail when a test says so.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use raft_kv::client::{Client, raw};
use raft_kv_api::NodeStatus;
use tempfile::TempDir;
use xtask_fixtures::free_ports;
use xtask_process::toolchain_command;

use crate::binary::{Node, command};
use crate::http::get;
use crate::nodes::{found, patient, until};

pub(super) const HANGS: i32 = 0;
pub(super) const IO_ERROR: i32 = 5;
pub(super) const NO_SPACE: i32 = 28;

/// A large value, which nodes keep only on disk after a checkpoint.
pub(super) const VALUE: [u8; 5000] = [7; 5000];

/// The compiled `faults.c`. Rust needs `cc` for linking, so it is installed.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/failing_disk/faults.c");
    let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join("faults.so");
    // Another run of these tests may be using the library.
    let draft = library.with_extension(std::process::id().to_string());
    let mut cc = toolchain_command("cc");
    cc.args(["-shared", "-fPIC", source, "-ldl", "-o"]);
    assert!(cc.arg(&draft).status().unwrap().success());
    fs::rename(draft, &library).unwrap();
    library
});

pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<u64, Node>,
    pub(super) client: Client,
    addresses: BTreeMap<u64, String>,
    /// A node takes a snapshot after this number of entries.
    snapshot_every: u64,
    home: TempDir,
}

impl Cluster {
    /// No node runs yet.
    pub(super) fn new(count: u64, snapshot_every: u64) -> Self {
        let addresses = free_ports::addresses(count);
        Self {
            nodes: BTreeMap::new(),
            client: Client::connect(addresses.values().cloned(), patient()).unwrap(),
            addresses,
            snapshot_every,
            home: tempfile::tempdir().unwrap(),
        }
    }

    /// Starts a cluster, and puts [`VALUE`] at the key `k`.
    pub(super) async fn working(count: u64, snapshot_every: u64) -> Self {
        let mut cluster = Self::new(count, snapshot_every);
        (1..=count).for_each(|id| cluster.start(id));
        cluster.client.put("k", VALUE.to_vec()).await.unwrap();
        cluster
    }

    /// The same, but all nodes have evicted the value.
    pub(super) async fn evicted(count: u64) -> Self {
        let cluster = Self::working(count, 20).await;
        cluster.write(20, 1).await;
        for node in cluster.nodes.values() {
            node.says("snapshot taken");
        }
        cluster
    }

    pub(super) fn start(&mut self, id: u64) {
        let members = self.addresses.iter().map(|(id, at)| format!("{id}={at}"));
        let members = members.collect::<Vec<_>>().join(",");
        let mut serve = command();
        serve
            .args(["serve", "--id", &id.to_string(), "--cluster", &members])
            .args(["--election-timeout", "600ms", "--segment-bytes", "1MiB"])
            .args(["--value-memory", "1KiB", "--history-max", "32MiB"])
            .args(["--snapshot-every", &self.snapshot_every.to_string()])
            .args(["--snapshot-bytes", &self.snapshot_bytes()])
            .arg("--data-dir")
            .arg(self.home.path().join(id.to_string()))
            // A path in LD_PRELOAD cannot contain a space.
            .env("LD_LIBRARY_PATH", LIBRARY.parent().unwrap())
            .env("LD_PRELOAD", LIBRARY.file_name().unwrap())
            .env("FAULT", self.fault_file(id));
        self.nodes.insert(id, Node::spawn(&mut serve));
    }

    /// With frequent snapshots, the log keeps only a short tail.
    fn snapshot_bytes(&self) -> String {
        format!("{}KiB", (self.snapshot_every * 50).min(64 << 10))
    }

    fn fault_file(&self, id: u64) -> PathBuf {
        self.home.path().join(format!("fault-{id}"))
    }

    /// From now on, this call has this outcome for the files whose names contain `name`.
    pub(super) fn inject(&self, id: u64, call: &str, name: &str, outcome: i32) {
        fs::write(self.fault_file(id), format!("{call} {name} {outcome}")).unwrap();
    }

    pub(super) fn heal(&self, id: u64) {
        fs::remove_file(self.fault_file(id)).unwrap();
    }

    /// Deletes the complete files whose names start with `prefix`, and returns their number.
    pub(super) fn delete(&self, id: u64, prefix: &str) -> usize {
        let files = fs::read_dir(self.home.path().join(id.to_string())).unwrap();
        let files = files.map(Result::unwrap).filter(|file| {
            let name = file.file_name().into_string().unwrap();
            name.starts_with(prefix) && !name.ends_with(".part")
        });
        files.flat_map(|file| fs::remove_file(file.path())).count()
    }

    pub(super) async fn write(&self, count: usize, bytes: usize) {
        for _ in 0..count {
            self.client.put("other", vec![0; bytes]).await.unwrap();
        }
    }

    pub(super) async fn leader(&self) -> u64 {
        found(async || self.client.leader().await).await.node
    }

    /// Kills a follower, and returns its id.
    pub(super) async fn kill_follower(&mut self) -> u64 {
        let follower = self.leader().await % 3 + 1;
        self.nodes.remove(&follower);
        follower
    }

    pub(super) async fn status(&self, id: u64) -> NodeStatus {
        found(async || raw::status(&self.client, &self.addresses[&id]).await.ok()).await
    }

    /// Waits until the status, the health checks and a metric of a node show a fault.
    pub(super) async fn shows(&self, id: u64, words: &str, metric: &str) {
        let has_words = |fault: String| fault.contains(words);
        until(async || {
            raw::overview(&self.client)
                .await
                .disk_faults()
                .any(has_words)
        })
        .await;
        assert!(self.status(id).await.problems_text().contains(words));

        let address = &self.addresses[&id];
        until(async || {
            let health = get(address, "/health");
            health.status == 503 && health.body.contains("see `raft-cli status`")
        })
        .await;
        until(async || {
            let metrics = get(address, "/metrics").body;
            let value = metrics.lines().find_map(|line| line.strip_prefix(metric));
            value.is_some_and(|value| value.trim() != "0")
        })
        .await;
    }

    /// Waits until etcd's commands for operators work at a node that cannot catch up.
    #[cfg(feature = "etcd")]
    pub(super) async fn shows_etcd_that_it_is_behind(&self, id: u64) {
        let address = self.addresses[&id].clone();
        let etcd = crate::etcd::client::Etcd { address };
        let post = |path| tokio::task::block_in_place(|| etcd.post(path, "{}"));

        until(async || {
            let errors = post("maintenance/status").1["errors"].to_string();
            errors.contains("not caught up")
        })
        .await;
        until(async || post("cluster/member/list").0 == 200).await;
    }

    pub(super) async fn becomes_healthy(&self, id: u64) {
        until(async || get(&self.addresses[&id], "/health").status == 200).await;
    }
}
