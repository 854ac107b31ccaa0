//! A test cluster of processes whose system calls hang or fail on demand.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use raft_kv::client::{Client, raw};
use raft_kv_api::NodeStatus;
use xtask_process::toolchain_command;

use crate::http::get;
use crate::node_harness::{wait_for_some, wait_until};
use crate::process_harness::Processes;

pub(super) const HANGS: i32 = 0;
pub(super) const IO_ERROR: i32 = 5;
pub(super) const NO_SPACE: i32 = 28;

/// A large value, which nodes keep only on disk after a checkpoint.
pub(super) const VALUE: [u8; 5000] = [7; 5000];

/// The compiled `faults.c`. Rust needs `cc` for linking, so it is installed.
static FAULT_LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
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
    pub(super) nodes: Processes,
    pub(super) client: Client,
}

impl Cluster {
    /// Prepares nodes that take a snapshot after `snapshot_every` entries, and starts none.
    pub(super) fn new(count: u8, snapshot_every: u64) -> Self {
        // With frequent snapshots, the log keeps only a short tail.
        let snapshot_kib = (snapshot_every * 50).min(64 << 10);

        let mut nodes = Processes::new(count);
        let home = nodes.home.path().to_owned();
        nodes.local.customize(move |id, serve| {
            serve
                .args(["--election-timeout", "600ms", "--segment-bytes", "1MiB"])
                .args(["--value-memory", "1KiB", "--history-max", "32MiB"])
                .arg(format!("--snapshot-every={snapshot_every}"))
                .arg(format!("--snapshot-bytes={snapshot_kib}KiB"))
                // A path in LD_PRELOAD cannot contain a space.
                .env("LD_LIBRARY_PATH", FAULT_LIBRARY.parent().unwrap())
                .env("LD_PRELOAD", FAULT_LIBRARY.file_name().unwrap())
                .env("FAULT", fault_file(&home, id));
        });

        let client = nodes.client();
        Self { nodes, client }
    }

    /// Starts a cluster, and puts [`VALUE`] at the key `k`.
    pub(super) async fn start_with_value(count: u8, snapshot_every: u64) -> Self {
        let mut cluster = Self::new(count, snapshot_every);
        (1..=count).for_each(|id| cluster.start(id));
        cluster.client.put("k", VALUE.to_vec()).await.unwrap();
        cluster
    }

    /// Like [`Cluster::start_with_value`], but all nodes have evicted the value.
    pub(super) async fn start_with_evicted_value(count: u8) -> Self {
        let cluster = Self::start_with_value(count, 20).await;
        cluster.write(20, 1).await;
        for id in 1..=count {
            cluster.nodes.wait_for_log_line(id, "snapshot taken");
        }
        cluster
    }

    pub(super) fn start(&mut self, id: u8) {
        self.nodes.local.start(id).unwrap();
    }

    /// Injects a fault: from now on, `call` has `outcome` for the files whose names contain `name`.
    pub(super) fn inject(&self, id: u8, call: &str, name: &str, outcome: i32) {
        let file = fault_file(self.nodes.home.path(), id);
        fs::write(file, format!("{call} {name} {outcome}")).unwrap();
    }

    pub(super) fn heal(&self, id: u8) {
        fs::remove_file(fault_file(self.nodes.home.path(), id)).unwrap();
    }

    /// Deletes the complete files whose names start with `prefix`, and returns their number.
    pub(super) fn delete(&self, id: u8, prefix: &str) -> usize {
        let entries = fs::read_dir(self.nodes.local.data_dir(id)).unwrap();
        let files = entries.map(Result::unwrap).filter(|file| {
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

    pub(super) async fn leader(&self) -> u8 {
        wait_for_some(async || self.client.leader().await)
            .await
            .node as u8
    }

    /// Kills a follower, and returns its id.
    pub(super) async fn kill_follower(&mut self) -> u8 {
        let follower = self.leader().await % 3 + 1;
        self.nodes.kill(follower);
        follower
    }

    pub(super) async fn status(&self, id: u8) -> NodeStatus {
        wait_for_some(async || {
            raw::status(&self.client, &self.nodes.address(id))
                .await
                .ok()
        })
        .await
    }

    /// Waits until the status, the health checks and a metric of a node show a fault.
    pub(super) async fn wait_for_fault_report(&self, id: u8, words: &str, metric: &str) {
        let has_words = |fault: String| fault.contains(words);
        wait_until(async || {
            raw::overview(&self.client)
                .await
                .disk_faults()
                .any(has_words)
        })
        .await;
        assert!(self.status(id).await.problems_text().contains(words));

        let address = &self.nodes.address(id);
        wait_until(async || {
            let health = get(address, "/health");
            health.status == 503 && health.body.contains("see `raft-cli status`")
        })
        .await;
        wait_until(async || {
            let metrics = get(address, "/metrics").body;
            let value = metrics.lines().find_map(|line| line.strip_prefix(metric));
            value.is_some_and(|value| value.trim() != "0")
        })
        .await;
    }

    /// Waits until etcd's commands for operators work at a node that cannot catch up.
    #[cfg(feature = "etcd")]
    pub(super) async fn wait_for_etcd_status_behind(&self, id: u8) {
        let address = self.nodes.address(id);
        let etcd = crate::etcd::json_client::Etcd { address };
        let post = |path| tokio::task::block_in_place(|| etcd.post(path, "{}"));

        wait_until(async || {
            let errors = post("maintenance/status").1["errors"].to_string();
            errors.contains("not caught up")
        })
        .await;
        wait_until(async || post("cluster/member/list").0 == 200).await;
    }

    pub(super) async fn wait_until_healthy(&self, id: u8) {
        wait_until(async || get(&self.nodes.address(id), "/health").status == 200).await;
    }
}

/// The file that tells `faults.c` what to do in a node.
fn fault_file(home: &Path, id: u8) -> PathBuf {
    home.join(format!("fault-{id}"))
}
