//! Detection of corrupt files: `raft-kv log verify` for a stopped node, and scrubbing for a running
//! node.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raft_kv::api::{FileKind, NodeRole, ScrubReport};
use raft_kv::client::Client;
use raft_kv::{Server, ServerConfig};
use serde_json::Value;
use tokio::task::block_in_place;

use crate::binary_harness::run;
use crate::http::get;
use crate::node_harness::{Nodes, wait_for_some, wait_until};

/// Sets small limits, so that a little data makes files of all kinds.
fn with_small_limits(mut config: ServerConfig) -> ServerConfig {
    config.value_memory = 0;
    config.node.snapshot_every = 10;
    config.history_max = 32 << 20;
    config
}

/// The complete files whose names contain a text, in the order of their names.
fn files(dir: &Path, part: &str) -> Vec<PathBuf> {
    let names = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let is_complete = |name: &String| !name.ends_with(".part") && !name.ends_with(".tmp");
    let names: BTreeSet<_> = names.filter(is_complete).collect();
    let named = names.iter().filter(|name| name.contains(part));
    named.map(|name| dir.join(name)).collect()
}

fn flip_bit(file: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}

/// Starts a cluster and fills it, until node 1 has files of all kinds and takes no more snapshots.
async fn cluster_with_all_file_kinds(count: u64) -> (Nodes, Client, PathBuf) {
    let mut nodes = Nodes::new(count);
    nodes.start_all(with_small_limits).await;
    let client = nodes.client();
    nodes.wait_for_versions(&client).await;
    for number in 0..35 {
        let value = vec![number; 40_000];
        client.put(format!("k{number}"), value).await.unwrap();
    }

    let dir = nodes.config(1).node.data_dir;
    wait_until(async || !files(&dir, "history-").is_empty() && files(&dir, "data-").len() > 1)
        .await;

    // Tests corrupt the first snapshot file. A stop during a snapshot may leave the earlier one
    // too.
    let address = nodes.cluster[&1].clone();
    wait_until(async || {
        let status = client.status(&address).await;
        let has_applied = status.is_ok_and(|status| status.applied == status.last);
        let names = fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let snapshots = names.filter(|name| name.to_string_lossy().contains(".snap"));
        has_applied && snapshots.count() == 1
    })
    .await;

    nodes.stop_all().await;
    (nodes, client, dir)
}

fn with_rare_snapshots(config: ServerConfig) -> ServerConfig {
    let mut config = with_small_limits(config);
    config.node.snapshot_every = 100_000;
    config
}

/// Corrupts files of all kinds, and returns their names.
fn corrupt_all_file_kinds(dir: &Path) -> BTreeSet<String> {
    let mut corrupt = BTreeSet::new();
    for (part, count, at) in [
        (".seg", 2, 520),
        ("superblock", 1, 20),
        (".snap", 1, 100),
        ("data-", 2, 5000),
        ("history-", 1, 100),
        ("members", 1, 20),
    ] {
        for file in &files(dir, part)[..count] {
            flip_bit(file, at);
            corrupt.insert(file.file_name().unwrap().to_str().unwrap().to_owned());
        }
    }
    corrupt
}

/// Waits until node 1 has all entries, and has recorded the last one in its superblock. That write
/// replaces one of the superblock's two copies, so it could undo a corruption.
async fn wait_until_log_is_idle(nodes: &Nodes, client: &Client, dir: &Path) {
    /// Where the two copies have the index of the last entry. See `raft-log/src/log_format.rs`.
    const LAST_INDEX_OFFSETS: [usize; 2] = [464, 4096 + 464];

    let mut last = 0;
    for address in nodes.cluster.values() {
        let status = wait_for_some(async || client.status(address).await.ok()).await;
        last = last.max(status.last);
    }

    wait_until(async || {
        let superblock = fs::read(dir.join("superblock")).unwrap();
        let index_at = |at: usize| u64::from_le_bytes(superblock[at..at + 8].try_into().unwrap());
        LAST_INDEX_OFFSETS
            .into_iter()
            .any(|at| index_at(at) >= last)
    })
    .await;
}

/// Starts a scrub, and waits until all corrupt files are repaired.
async fn scrub_and_repair(client: &Client, address: &str) -> ScrubReport {
    wait_for_some(async || client.scrub(address, true).await.ok()).await;
    wait_for_some(async || {
        let check = client.scrub(address, false).await.ok()??;
        (check.has_read_all && check.repaired_count == check.corrupt_count).then_some(check)
    })
    .await
}

/// Checks that `log verify` finds corruption, and gives this advice.
#[track_caller]
fn assert_verify_advises(dir: &Path, advice: &str) {
    let output = run(&["log", "verify", dir.to_str().unwrap()]);
    let output_text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{output_text}");
    assert!(output_text.contains(advice), "{output_text}");
}

fn repair_count(address: &str, kind: FileKind) -> u64 {
    let metrics = block_in_place(|| get(address, "/metrics")).body;
    let name = format!("raft_kv_repairs_total{{kind=\"{}\"}} ", kind.name());
    let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
    value.unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_verify_names_all_corrupt_files_and_gives_matching_advice() {
    let (nodes, _, dir) = cluster_with_all_file_kinds(1).await;
    let verify = ["log", "verify", dir.to_str().unwrap(), "-o", "json"];
    assert!(run(&verify).status.success());

    let data = files(&dir, "data-").remove(0);
    let aside = nodes.home.path().join("aside");
    fs::rename(&data, &aside).unwrap();
    assert_verify_advises(&dir, "put this node's own file back");
    assert_verify_advises(&dir, "If it is lost, try to start");
    fs::rename(&aside, &data).unwrap();

    // A node starts with a corrupt value, but not without the keys.
    for (at, advice) in [
        (5000, "may find one in old segments"),
        (5000, "Or start the node"),
        (20, "so restore a backup"),
    ] {
        flip_bit(&data, at);
        assert_verify_advises(&dir, advice);
        flip_bit(&data, at);
    }

    let corrupt = corrupt_all_file_kinds(&dir);
    let verdict: Value = serde_json::from_slice(&run(&verify).stdout).unwrap();
    let named = verdict["error"]["files"]
        .as_array()
        .unwrap()
        .iter()
        .map(|file| file["name"].as_str().unwrap().to_owned());
    assert_eq!(named.collect::<BTreeSet<_>>(), corrupt);
    assert_verify_advises(&dir, "so restore a backup");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_running_node_repairs_and_counts_corruption_in_all_its_files() {
    let (mut nodes, client, dir) = cluster_with_all_file_kinds(3).await;
    nodes.start_all(with_rare_snapshots).await;
    client.put("started", "").await.unwrap();
    let address = nodes.cluster[&1].clone();
    wait_until_log_is_idle(&nodes, &client, &dir).await;
    assert_eq!(scrub_and_repair(&client, &address).await.corrupt_count, 0);

    let corrupt = corrupt_all_file_kinds(&dir);
    let checked = scrub_and_repair(&client, &address).await;
    // The node may find and repair the file `members` before the scrub begins.
    let named = checked.corrupt_files.into_iter().map(|file| file.name);
    let named: BTreeSet<_> = named.chain(["members".to_owned()]).collect();
    assert_eq!(named, corrupt);
    for (kind, count) in FileKind::ALL.into_iter().zip([2, 1, 1, 2, 1, 1]) {
        assert_eq!(repair_count(&address, kind), count, "{kind:?}");
    }

    // Further corruption is repaired without a delay. The replaced snapshot must be deleted first,
    // or the test would corrupt that one.
    wait_until(async || files(&dir, ".snap").len() == 1).await;
    flip_bit(&files(&dir, ".snap")[0], 100);
    assert_eq!(scrub_and_repair(&client, &address).await.repaired_count, 1);

    nodes.stop_all().await;
    let verified = run(&["log", "verify", dir.to_str().unwrap()]);
    assert!(verified.status.success(), "{verified:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_voter_with_a_corrupt_log_reports_it_and_counts_the_repair_only_when_done() {
    let (mut nodes, client, dir) = cluster_with_all_file_kinds(3).await;
    flip_bit(&files(&dir, ".snap")[0], 100);
    let segment = File::options().write(true).open(&files(&dir, ".seg")[0]);
    segment.unwrap().write_all_at(&[7; 4096], 512).unwrap();

    let address = nodes
        .start_node_with(with_rare_snapshots(nodes.config(1)))
        .await;
    let status = wait_for_some(async || client.status(&address).await.ok()).await;
    assert_eq!((status.last, status.role), (0, NodeRole::Follower));
    assert!(
        status.problems_text().contains("not repaired yet"),
        "{status:?}"
    );
    assert_eq!(repair_count(&address, FileKind::Snapshot), 0);

    for id in [2, 3] {
        nodes
            .start_node_with(with_rare_snapshots(nodes.config(id)))
            .await;
    }
    wait_until(async || repair_count(&address, FileKind::Snapshot) == 1).await;
    assert_eq!(repair_count(&address, FileKind::Segment), 1);
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_works_although_all_its_segments_have_a_wrong_length() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    client.put("before", "1").await.unwrap();
    nodes.stop_all().await;

    for (id, change) in [(1, 1), (2, -5000)] {
        for path in files(&nodes.config(id).node.data_dir, ".seg") {
            let file = File::options().write(true).open(path).unwrap();
            let length = file.metadata().unwrap().len();
            file.set_len(length.saturating_add_signed(change)).unwrap();
        }
    }

    for id in [1, 2] {
        nodes.start_node(id).await;
    }
    wait_for_some(async || client.put("after", "2").await.ok()).await;
    assert!(client.get("before").await.unwrap().kv.is_some());
    nodes.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_segment_of_another_node_is_rejected_until_the_original_is_put_back() {
    let (mut nodes, _) = Nodes::start_with_key(2).await;
    nodes.stop_all().await;
    let [own, other] = [1, 2].map(|id| files(&nodes.config(id).node.data_dir, ".seg").remove(0));
    let bytes = fs::read(&own).unwrap();
    fs::copy(other, &own).unwrap();

    let advice = "put this node's own file back";
    assert_verify_advises(&nodes.config(1).node.data_dir, advice);
    let error = Server::start(nodes.config(1)).await.err().unwrap();
    assert!(error.to_string().contains(advice), "{error}");

    fs::write(own, bytes).unwrap();
    nodes.start_node(1).await;
    nodes.stop_all().await;
}
