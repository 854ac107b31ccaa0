//! Nodes that evict large values from memory: reads, repair of corrupt values, and recovery.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use raft_kv::api::{Event, KeyRange, SortBy, StepReply};
use raft_kv::backup::recover;
use raft_kv::client::{Client, WriteError};
use raft_kv::{Exit, Server, ServerConfig};
use raft_kv_state::backup::{Backup, BackupWriter};
use xtask_process::hermetic_command;

use crate::binary_harness::{assert_fails, run};
use crate::node_harness::{Nodes, client_of, restore_node, wait_until, with_timeout};

const KEYS: u8 = 20;

fn without_value_memory(mut config: ServerConfig) -> ServerConfig {
    config.value_memory = 0;
    config.node.snapshot_every = 10;
    config.node.snapshot_tail = 0;
    config
}

fn with_value_memory(config: ServerConfig) -> ServerConfig {
    let mut config = without_value_memory(config);
    config.value_memory = 64 << 20;
    config
}

fn key(number: u8) -> String {
    format!("k{number:02}")
}

/// Returns the value of a key. Later keys have lower values. The length crosses a block of a
/// backup.
fn value(number: u8) -> Vec<u8> {
    (0..5000)
        .map(|at: u32| (100 - number) + (at % 7) as u8)
        .collect()
}

fn all() -> KeyRange {
    KeyRange::Prefix("k".into())
}

/// Writes until a checkpoint has evicted all earlier values, and the log no longer has them.
async fn evict(client: &Client) {
    for number in 0..70 {
        // A small value comes last, so that the data files stay small.
        let bytes = if number < 40 { 80_000 } else { 0 };
        client.put("other", vec![0; bytes]).await.unwrap();
    }
}

async fn cluster_with_evicted_values(count: u64) -> (Nodes, Client) {
    let mut nodes = Nodes::new(count);
    nodes.start_all(without_value_memory).await;
    let client = nodes.client();
    for number in 0..KEYS {
        client.put(key(number), value(number)).await.unwrap();
    }
    evict(&client).await;
    for id in 1..=count {
        wait_until(async || file_with(&nodes.config(id).node.data_dir, &value(KEYS - 1)).is_some())
            .await;
    }
    (nodes, client)
}

fn name_of(file: &Path) -> &str {
    file.file_name().unwrap().to_str().unwrap()
}

/// The data files that contain a value, and the offset in each.
fn files_with(dir: &Path, value: &[u8]) -> impl Iterator<Item = (PathBuf, usize)> {
    let files = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files =
        files.filter(|file| name_of(file).starts_with("data-") && file.extension().is_none());
    files.filter_map(move |file| {
        let at = fs::read(&file)
            .ok()?
            .windows(value.len())
            .position(|window| window == value)?;
        Some((file, at))
    })
}

fn file_with(dir: &Path, value: &[u8]) -> Option<(PathBuf, usize)> {
    files_with(dir, value).next()
}

/// Corrupts each copy of the value of a key, and returns their files. The node may be running.
fn corrupt_all_copies(dir: &Path, number: u8) -> Vec<PathBuf> {
    let value = value(number);
    let mut corrupt = Vec::new();
    for (path, at) in files_with(dir, &value) {
        // A running node may have removed the file as garbage.
        let Ok(file) = fs::File::options().write(true).open(&path) else {
            continue;
        };
        file.write_all_at(&[value[9] ^ 1], at as u64 + 9).unwrap();
        corrupt.push(path);
    }
    corrupt
}

/// Corrupts the value of a key on a node that has stopped, and returns its file.
fn corrupt_value(dir: &Path, number: u8) -> PathBuf {
    let (file, at) = file_with(dir, &value(number)).unwrap();
    let mut bytes = fs::read(&file).unwrap();
    bytes[at + 9] ^= 1;
    fs::write(&file, bytes).unwrap();
    file
}

/// Waits until a node has all keys with their first values.
async fn wait_for_all_keys(address: &str) {
    let client = client_of(address);
    wait_until(async || {
        let found = client.range(all()).stale().await.unwrap().kvs;
        found
            .into_iter()
            .map(|kv| kv.value)
            .eq((0..KEYS).map(value))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn reads_commands_and_watches_get_evicted_values() {
    let (mut nodes, client) = cluster_with_evicted_values(1).await;
    // After a start, no value is in memory.
    nodes
        .start_node_with(without_value_memory(nodes.config(1)))
        .await;
    wait_for_all_keys(&nodes.cluster[&1]).await;
    assert_eq!(
        client.get(key(3)).await.unwrap().kv.unwrap().value,
        value(3)
    );
    let lowest = client.range(all()).sort_by(SortBy::Value).limit(1).await;
    assert_eq!(lowest.unwrap().kvs[0].value, value(KEYS - 1));
    let one = client
        .range(KeyRange::Key(key(4).into()))
        .sort_by(SortBy::Value);
    assert_eq!(one.await.unwrap().kvs[0].value, value(4));

    let mut watch = client.watch(all()).previous().begin().await.unwrap();
    client.put(key(1), "new").await.unwrap();
    client
        .put(key(2), "new")
        .if_value(value(3))
        .await
        .unwrap_err();
    let swapped = client.put(key(2), "new").if_value(value(2)).previous();
    assert_eq!(swapped.await.unwrap().previous.unwrap().value, value(2));
    client.delete(KeyRange::Prefix("k1".into())).await.unwrap();
    let mut previous = Vec::new();
    while previous.len() < 12 {
        for event in with_timeout(watch.next()).await.unwrap().events {
            previous.push(match event {
                Event::Put { previous, .. } => previous.unwrap().value,
                Event::Deleted { previous } => previous.value,
            });
        }
    }
    assert!(
        previous
            .into_iter()
            .eq([1, 2].into_iter().chain(10..20).map(value))
    );
    nodes.stop_all().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn verify_names_the_file_with_a_corrupt_value() {
    let (mut nodes, _client) = cluster_with_evicted_values(1).await;
    nodes.stop_all().await;
    let dir = nodes.config(1).node.data_dir;
    let verify = ["log", "verify", dir.to_str().unwrap()];
    assert!(run(&verify).status.success());
    let file = corrupt_value(&dir, 0);
    assert_fails(&verify, 3, &[file.to_str().unwrap()]);
}

/// The keys fit into the memory, but newer values of the history have taken it.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_corrupt_value_of_a_small_state_is_fetched_before_a_command_reads_it() {
    let (mut nodes, client) = cluster_with_evicted_values(3).await;
    nodes.stop_all().await;
    corrupt_value(&nodes.config(1).node.data_dir, 0);
    let roomy = |config| {
        let mut config = without_value_memory(config);
        config.value_memory = 1 << 20;
        config
    };
    nodes.start_all(roomy).await;
    let swapped = client.put(key(0), "new").if_value(value(0));
    swapped.await.unwrap();
    let node_1_client = client_of(&nodes.cluster[&1]);
    wait_until(async || {
        let found = node_1_client.get(key(0)).stale().await;
        found.is_ok_and(|found| found.kv.unwrap().value == "new")
    })
    .await;
    nodes.stop_all().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn running_nodes_fetch_their_corrupt_values_from_each_other() {
    let (mut nodes, client) = cluster_with_evicted_values(3).await;
    nodes.stop_all().await;
    // Key 0 is left only on node 3.
    let corruptions = [(1, 0), (2, 0), (3, 1)];
    let files =
        corruptions.map(|(id, number)| corrupt_value(&nodes.config(id).node.data_dir, number));
    nodes.start_all(without_value_memory).await;
    // This command cannot be applied without the value.
    let unchanged = client.put(key(0), value(0)).if_value(value(0));
    unchanged.await.unwrap();
    // A read finds the other corruption, and the checkpoint that replaces the file needs the value.
    for id in 1..=3 {
        wait_for_all_keys(&nodes.cluster[&id]).await;
    }
    wait_until(async || {
        evict(&client).await;
        files.iter().all(|file| !file.exists())
    })
    .await;
    nodes.stop_all().await;
}

/// Reads a key in a command, if another one has its first value.
async fn get_if_unchanged(client: &Client, other: u8, read: u8) -> Result<(), WriteError> {
    let unchanged = client.transaction().if_value(key(other), value(other));
    // Without a step that writes, it would be a read.
    let command = unchanged.then_get(key(read)).otherwise_delete("none");
    command.await.map(drop)
}

#[tokio::test]
async fn a_transaction_that_only_reads_waits_for_evicted_values() {
    let (mut nodes, client) = cluster_with_evicted_values(1).await;
    let unchanged = client.transaction().if_value(key(1), value(1));
    let done = unchanged.then_get(key(2)).await.unwrap();

    assert!(matches!(&done.steps[..], [StepReply::Got(found)] if found.kvs[0].value == value(2)));
    nodes.stop_all().await;
}

/// Waits until a node shows a problem with these words.
async fn wait_for_problem(address: &str, words: &str) {
    let client = client_of(address);
    wait_until(async || {
        let status = client.status(address).await;
        status.is_ok_and(|status| status.problems_text().contains(words))
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_value_that_is_corrupt_on_all_nodes_affects_only_its_key() {
    let (mut nodes, client) = cluster_with_evicted_values(3).await;
    nodes.stop_all().await;
    let mut files = [1, 2, 3]
        .map(|id| corrupt_value(&nodes.config(id).node.data_dir, 0))
        .to_vec();
    // This value has an intact copy, and comes later in the search.
    files.push(corrupt_value(&nodes.config(1).node.data_dir, 1));
    // With memory for all values, a start finds the corruption.
    nodes.start_all(with_value_memory).await;
    evict(&client).await;
    let lost = "the value of \"k00\" is corrupt, and no node that answers has a copy";
    for address in nodes.cluster.values() {
        wait_for_problem(address, lost).await;
    }
    let repaired = client_of(&nodes.cluster[&1]).get(key(1)).stale().await;
    assert_eq!(repaired.unwrap().kv.unwrap().value, value(1));
    let read = client.get(key(0)).await.unwrap_err();
    let compared = client.put(key(0), "").if_value(value(0)).await.unwrap_err();
    assert!(read.to_string().contains(lost) && compared.to_string().contains(lost));
    // Only another evicted value shows that this command would read the lost one.
    let indirect = get_if_unchanged(&client, 2, 0).await.unwrap_err();
    assert!(indirect.to_string().contains(lost), "{indirect}");

    // Follow the advice in the error messages.
    client.put(key(0), value(0)).await.unwrap();
    wait_for_problem(&nodes.cluster[&1], "with the current revision").await;
    let revision = client.get(key(0)).await.unwrap().header.revision;
    client.compact(revision).await.unwrap();
    wait_until(async || files.iter().all(|file| !file.exists())).await;
    wait_for_all_keys(&nodes.cluster[&1]).await;
    nodes.stop_all().await;
}

/// The value is only in a corrupt data file, and in a compacted segment that waits for its reuse.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_a_corrupt_value_keeps_the_segment_from_which_recover_saves_it() {
    const SEGMENT_BYTES: usize = 512 << 10;
    let with_small_segments = |mut config: ServerConfig| {
        config.node.segment_bytes = SEGMENT_BYTES as u64;
        config
    };
    let mut nodes = Nodes::new(1);
    let dir = nodes.config(1).node.data_dir;
    nodes
        .start_all(|config| with_small_segments(without_value_memory(config)))
        .await;
    let client = nodes.client();
    client.put(key(0), value(0)).await.unwrap();
    // Fill the first segment and compact it, without beginning the third.
    for _ in 0..3 {
        client.put("a", vec![0; SEGMENT_BYTES / 3]).await.unwrap();
    }
    let first_kept = client.status(&nodes.cluster[&1]).await.unwrap().last;
    wait_until(async || {
        client.put("b", "").await.unwrap();
        let status = client.status(&nodes.cluster[&1]).await.unwrap();
        status.first > first_kept && file_with(&dir, &value(0)).is_some()
    })
    .await;
    nodes.stop_all().await;
    corrupt_value(&dir, 0);

    nodes
        .start_all(|config| with_small_segments(with_value_memory(config)))
        .await;
    wait_for_problem(&nodes.cluster[&1], "the value of \"k00\" is corrupt").await;
    for _ in 0..20 {
        client.put("a", vec![0; SEGMENT_BYTES / 3]).await.unwrap();
    }
    nodes.stop_all().await;

    let recovered = recover(&[dir], &nodes.home.path().join("backup"), false).unwrap();
    assert!(recovered.is_complete(), "{recovered:?}");
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn recover_saves_all_other_keys_when_a_command_is_blocked_by_a_lost_value() {
    for count in [1, 3] {
        let (mut nodes, client) = cluster_with_evicted_values(count).await;
        nodes.stop_all().await;
        let dirs: Vec<_> = (1..=count)
            .map(|id| nodes.config(id).node.data_dir)
            .collect();
        for dir in &dirs {
            corrupt_value(dir, 0);
        }
        // No node knows of the corruption yet, so the command is committed.
        nodes.start_all(without_value_memory).await;
        let blocked = async || {
            for address in nodes.cluster.values() {
                wait_for_problem(
                    address,
                    "cannot be applied, because it reads the corrupt value",
                )
                .await;
            }
        };
        tokio::select! {
            () = blocked() => {}
            result = get_if_unchanged(&client, 1, 0) => panic!("{result:?}"),
        }
        // A restart gives up nothing, even if all other values fit into the memory.
        nodes.stop_all().await;
        nodes.start_all(with_value_memory).await;
        wait_for_problem(&nodes.cluster[&1], "`raft-kv recover`").await;
        nodes.stop_all().await;
        let recovered = recover(&dirs, &nodes.home.path().join("backup"), false).unwrap();
        assert_eq!(recovered.lost.named, [key(0)]);
        assert_eq!(
            recovered.report.unapplied.map(|entries| entries.first),
            Some(recovered.backup.last.index.next())
        );
        // The filler takes the place of the lost key.
        assert_eq!(recovered.backup.keys, Some(KEYS.into()));
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_fetches_a_snapshot_if_the_others_no_longer_have_a_value_that_it_needs() {
    let (mut nodes, client) = cluster_with_evicted_values(3).await;
    nodes.stop_all().await;
    let with_long_log = |config| {
        let mut config = without_value_memory(config);
        config.node.snapshot_tail = 10_000;
        config
    };
    nodes.start_all(with_long_log).await;
    // If node 3 were behind, it would get a snapshot, and would never need the value.
    client.put("other", "before").await.unwrap();
    let third = client_of(&nodes.cluster[&3]);
    wait_until(async || {
        let found = third.get("other").stale().await;
        found.is_ok_and(|found| found.kv.is_some_and(|kv| kv.value == "before"))
    })
    .await;
    nodes.stop(3).await;
    let swapped = client.put(key(0), "small").if_value(value(0)).await;
    client.compact(swapped.unwrap().revision).await.unwrap();
    client.delete(key(0)).await.unwrap();
    let revision = client.put("other", "").await.unwrap().revision;
    client.compact(revision).await.unwrap();
    evict(&client).await;
    for id in [1, 2] {
        corrupt_all_copies(&nodes.config(id).node.data_dir, 0);
    }
    assert!(!corrupt_all_copies(&nodes.config(3).node.data_dir, 0).is_empty());
    let config = with_long_log(nodes.config(3));
    let exit = with_timeout(Server::start(config.clone()).await.unwrap().ended()).await;
    assert!(
        matches!(&exit, Exit::PartsLost(why) if why.contains("data-")),
        "{exit}"
    );
    let lock = fs::File::open(config.node.data_dir.join("lock")).unwrap();
    lock.try_lock().expect("the directory is free at the end");
    lock.unlock().unwrap();

    client.put(key(0), value(0)).await.unwrap();
    let address = nodes.start_node_with(config).await;
    wait_until(async || client_of(&address).get(key(0)).stale().await.is_ok()).await;
    wait_for_all_keys(&address).await;
    nodes.stop_all().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_missing_data_file_can_be_put_back() {
    let (mut nodes, _) = cluster_with_evicted_values(3).await;
    nodes.stop(1).await;
    let config = without_value_memory(nodes.config(1));
    let (file, _) = file_with(&config.node.data_dir, &value(0)).unwrap();
    let aside = nodes.home.path().join("aside");
    fs::rename(&file, &aside).unwrap();
    let Err(rejected) = Server::start(config.clone()).await else {
        panic!("it has started")
    };
    assert!(
        rejected.to_string().contains("put the file back"),
        "{rejected}"
    );
    fs::rename(&aside, &file).unwrap();
    wait_for_all_keys(&nodes.start_node_with(config).await).await;
    nodes.stop_all().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_backup_of_data_files_is_restored() {
    let (mut nodes, _) = cluster_with_evicted_values(1).await;
    nodes.stop_all().await;
    let backup = nodes.home.path().join("backup");
    let recovered = recover(&[nodes.config(1).node.data_dir], &backup, false).unwrap();
    assert!(recovered.lost.is_empty());

    let mut new = Nodes::new(1);
    restore_node(&new.config(1), &backup);
    // The first start reads the values from the restored state, and the second from data files.
    for _ in 0..2 {
        wait_for_all_keys(
            &new.start_node_with(without_value_memory(new.config(1)))
                .await,
        )
        .await;
        new.client().put("other", "").await.unwrap();
    }
    new.stop_all().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn recover_takes_each_value_from_a_directory_in_which_it_is_intact() {
    let (mut nodes, _) = cluster_with_evicted_values(2).await;
    nodes.stop_all().await;
    let dirs = [1, 2].map(|id| nodes.config(id).node.data_dir);
    for (dir, number) in [(0, 1), (1, 2), (0, 3), (1, 3)] {
        corrupt_value(&dirs[dir], number);
    }
    let recovered = recover(&dirs, &nodes.home.path().join("backup"), false).unwrap();
    assert_eq!(recovered.lost.named, [key(3)]);
    // The filler takes the place of the lost key.
    assert_eq!(recovered.backup.keys, Some(KEYS.into()));
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn recover_prefers_a_snapshot_after_the_command_that_reads_a_lost_value() {
    let (mut nodes, client) = cluster_with_evicted_values(1).await;
    let dirs = ["1", "copy"].map(|name| nodes.home.path().join(name));
    // Each start adds the same no-op to the log of its directory.
    let start = async |nodes: &mut Nodes, dir: usize, snapshot_every| {
        let mut config = without_value_memory(nodes.config(1));
        config.node.data_dir = dirs[dir].clone();
        config.node.snapshot_every = snapshot_every;
        nodes.start_node_with(config).await;
        client.get("other").await.unwrap();
    };
    start(&mut nodes, 0, 10_000).await;
    let swapped = client.put(key(0), "small").if_value(value(0)).await;
    let reader = swapped.unwrap().header.applied;
    nodes.stop_all().await;
    let copied = hermetic_command("cp").arg("-a").args(&dirs).status();
    assert!(copied.unwrap().success());
    start(&mut nodes, 1, 1).await;
    wait_until(async || client.status(&nodes.cluster[&1]).await.unwrap().first > reader).await;
    start(&mut nodes, 0, 10_000).await;
    nodes.stop_all().await;
    for dir in &dirs {
        corrupt_value(dir, 0);
    }
    let backup = nodes.home.path().join("backup");
    let recovered = recover(&dirs, &backup, false).unwrap();
    assert_eq!(
        recovered.report.used_directories[0].last,
        recovered.report.used_directories[1].last
    );
    assert!(recovered.report.snapshot.unwrap().index.0 >= reader && recovered.is_complete());

    // Now the first log is newer. It continues the snapshot of the other directory.
    let address = nodes
        .start_node_with(without_value_memory(nodes.config(1)))
        .await;
    wait_until(async || {
        client.status(&address).await.unwrap().commit > recovered.backup.last.index.0
    })
    .await;
    nodes.stop_all().await;
    let later = recover(&dirs, &backup, true).unwrap();
    assert!(later.backup.last > recovered.backup.last && later.is_complete());
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_backup_that_a_client_has_fetched_restores_everything() {
    let (mut nodes, client) = cluster_with_evicted_values(1).await;
    let file = nodes.home.path().join("backup");

    let mut stream = client.backup().await.unwrap();
    let mut draft = BackupWriter::create(&file, false).unwrap();
    while let Some(bytes) = stream.next().await.unwrap() {
        draft.write_all(&bytes).unwrap();
    }
    let backup: Backup = draft.finish().unwrap();
    assert!(backup.summary().bytes > 3_000_000);
    nodes.stop_all().await;

    let mut new = Nodes::new(1);
    restore_node(&new.config(1), &file);
    wait_for_all_keys(
        &new.start_node_with(without_value_memory(new.config(1)))
            .await,
    )
    .await;
    new.stop_all().await;
}

/// The node still has the deleted files open, but the next start would not find them.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_running_node_replaces_files_that_were_deleted() {
    for kind in ["data-", ".snap", ".seg"] {
        let (mut nodes, client) = cluster_with_evicted_values(1).await;
        let dir = nodes.config(1).node.data_dir;
        // Otherwise, a checkpoint in progress could replace the files by chance.
        nodes
            .start_node_with(without_value_memory(nodes.config(1)))
            .await;
        client.put("other", "last").await.unwrap();
        for file in fs::read_dir(&dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            if name_of(&file).contains(kind) {
                let _ = fs::remove_file(file);
            }
        }

        // The directory is locked, so a copy shows when it is complete again.
        let address = nodes.cluster[&1].clone();
        let copy = tempfile::tempdir().unwrap();
        let data_dir = copy.path().join("copy");
        wait_until(async || {
            let _ = fs::remove_dir_all(&data_dir);
            let mut cp = hermetic_command("cp");
            cp.arg("-r").arg(&dir).arg(&data_dir).output().unwrap();
            let verified = run(&["log", "verify", data_dir.to_str().unwrap()]);
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            verified.status.success()
        })
        .await;

        nodes
            .start_node_with(without_value_memory(nodes.config(1)))
            .await;
        wait_for_all_keys(&address).await;
        assert_eq!(client.get("other").await.unwrap().kv.unwrap().value, "last");
    }
}

#[cfg(all(feature = "tls", feature = "http"))]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_json_status_names_a_lost_key_only_while_authentication_is_disabled() {
    let (mut nodes, _) = cluster_with_evicted_values(1).await;
    nodes.stop_all().await;
    let ca = xtask_testing::certificates::Authority::new(&nodes.home.path().join("certs"));
    let mut config = with_value_memory(nodes.config(1));
    config.node.tls_dir = Some(ca.node(1));
    corrupt_value(&config.node.data_dir, 0);
    let address = nodes.start_node_with(config).await;

    let certificates = ca.user("admin");
    let status =
        || crate::web_ui::permissions::fetch(&address, "/status.json", &certificates, None);
    wait_until(async || status().contains(&key(0))).await;

    let options = crate::node_harness::long_timeout_options().tls_dir(&certificates);
    let admin = Client::connect([&address], options).unwrap();
    crate::access_control::change_access(&admin, |access| access.auth_enabled = true).await;

    wait_until(async || status().contains("a value is corrupt, and no node")).await;
    assert!(!status().contains(&key(0)));
    nodes.stop_all().await;
}
