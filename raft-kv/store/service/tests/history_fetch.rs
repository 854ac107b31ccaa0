//! Nodes fetch the history that they lack, and repair their corrupt history files.

use raft_kv_api::{Compact, Operation, ProblemKind, Put, RequestError, Step, Transaction};
use raft_kv_files::history::HistoryConfig;
use raft_log_sim::{Fault, SimDisk};

use crate::history_harness::{
    Cluster, Node, SMALL_FILES, all_keys, dir, empty_store, join_changes, query_at,
};

/// Flips a bit in each file of a node, at this share of its length, and lets the node find that.
fn corrupt_all_files(node: &Node, percent: usize) {
    for file in node.disk.files() {
        node.disk.rot(&file, |bytes| {
            let at = bytes.len() * percent / 100;
            bytes[at] ^= 1;
        });
    }
    assert_eq!(node.scrub(), node.disk.files().len());
}

/// Nodes whose files end at different revisions, some of which have many changes.
fn cluster_with_different_file_boundaries(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(0, SMALL_FILES);
    for file_bytes in [8000, 11_000].into_iter().take(nodes) {
        let config = HistoryConfig {
            file_bytes,
            ..SMALL_FILES
        };
        (cluster.nodes).push(Node::start(SimDisk::new(), config, &empty_store(3)));
    }

    for round in 0..60 {
        let put = |nth| Step::Put(Put::new(format!("k{nth}"), format!("{round} {nth}")));
        cluster.apply(&Operation::Transaction(Transaction {
            then: (0..=round % 9).map(put).collect(),
            ..Transaction::default()
        }));
        cluster.settle();
    }
    cluster
}

#[test]
fn corruption_of_any_history_byte_is_detected_and_repaired_from_a_peer() {
    let mut cluster = Cluster::with_puts(2, SMALL_FILES, 12);
    let intact = cluster.nodes[0].disk.fork();
    let query = query_at(1, all_keys());
    let file = intact.files().remove(0);
    let expected = cluster.expected_changes(&all_keys(), 1);
    for byte in 0..intact.content(&file).unwrap().len() {
        let disk = intact.fork();
        disk.rot(&file, |bytes| bytes[byte] ^= 1 << (byte % 8));
        cluster.nodes[0] = Node::start(disk, SMALL_FILES, &cluster.nodes[0].store);
        cluster.settle();
        // The watcher waits.
        let read = cluster.nodes[0].query(&query);
        let changes = join_changes(cluster.nodes[0].watch(all_keys(), 1).unwrap());
        assert!(read == Err(RequestError::ReadFailed) || read == cluster.expected_reply(&query));
        assert!(expected.starts_with(&changes));
        // Readers skip the length blocks.
        if read.is_ok() && changes == expected {
            assert_eq!(cluster.nodes[0].scrub(), 1, "byte {byte}");
        }
        cluster.advance_seconds(1);
        assert_eq!(cluster.nodes[0].disk.content(&file), intact.content(&file));
        assert_eq!(cluster.nodes[0].oldest_revision(), 1);
    }
}

#[test]
fn history_that_is_corrupt_on_all_nodes_is_repaired_from_the_intact_blocks() {
    let mut cluster = Cluster::with_puts(3, SMALL_FILES, 60);
    let intact = cluster.nodes[0].disk.fork();
    // The first block of records, a later one, and the table.
    for (node, percent) in cluster.nodes.iter().zip([5, 40, 90]) {
        corrupt_all_files(node, percent);
    }

    cluster.advance_seconds(1);
    for nth in 0..3 {
        cluster.assert_history(nth, 1);
        assert_eq!(cluster.nodes[nth].scrub(), 0);
        assert!(cluster.nodes[nth].disk.files().len() <= intact.files().len());
    }
}

#[test]
fn corrupt_history_is_repaired_from_files_with_different_boundaries() {
    let mut cluster = cluster_with_different_file_boundaries(2);
    assert_ne!(cluster.nodes[0].disk.files(), cluster.nodes[1].disk.files());
    corrupt_all_files(&cluster.nodes[0], 20);
    // Only the tables.
    corrupt_all_files(&cluster.nodes[1], 97);

    cluster.advance_seconds(1);
    cluster.assert_history(0, 1);
    cluster.assert_history(1, 1);
}

#[test]
fn corrupt_history_table_is_repaired_without_a_peer() {
    let mut cluster = cluster_with_different_file_boundaries(1);
    corrupt_all_files(&cluster.nodes[0], 97);

    cluster.advance_seconds(1);
    cluster.assert_history(0, 1);
}

#[test]
fn corrupt_history_file_stays_until_its_replacement_is_complete() {
    let mut cluster = Cluster::with_puts(2, SMALL_FILES, 60);
    let mut files = cluster.nodes[0].disk.files();
    // The node writes the newest one again from its memory.
    files.pop();
    corrupt_all_files(&cluster.nodes[0], 5);
    let away = cluster.nodes.pop().unwrap();

    cluster.advance_seconds(60);
    let oldest = cluster.nodes[0].oldest_revision();
    assert!(oldest > 50, "{oldest}");
    cluster.assert_history(0, oldest);
    let left = cluster.nodes[0].disk.files();
    assert!(files.iter().all(|file| left.contains(file)));

    // The parts of its replacements stay too.
    cluster.nodes[0].restart();
    cluster.advance_seconds(1);
    assert_eq!(cluster.nodes[0].disk.files(), left);
    cluster.nodes[0].scrub();

    // Now each node has the only copy of some changes.
    corrupt_all_files(&away, 40);
    cluster.nodes.push(away);
    cluster.advance_seconds(120);
    for nth in 0..2 {
        cluster.assert_history(nth, 1);
    }
}

#[test]
fn lost_revision_does_not_block_other_repairs_and_compaction_clears_it() {
    let mut cluster = Cluster::with_puts(2, SMALL_FILES, 60);
    let files = cluster.nodes[0].disk.files();
    for node in &cluster.nodes {
        node.disk.rot(&files[5], |bytes| bytes[15] ^= 1);
    }
    cluster.nodes[0].disk.rot(&files[1], |bytes| bytes[15] ^= 1);
    assert_eq!(cluster.nodes[0].scrub(), 2);

    cluster.nodes[1].is_disk_hung = true;
    cluster.advance_seconds(4000);
    let advice = cluster.nodes[0].keeper.lost_history_problem().unwrap();
    assert!(advice.text.contains("start node 1"), "{advice}");

    cluster.nodes[1].is_disk_hung = false;
    cluster.advance_seconds(60);
    assert_eq!(cluster.nodes[0].scrub(), 1);
    let advice = cluster.nodes[0].keeper.lost_history_problem().unwrap();
    assert_eq!(advice.kind, ProblemKind::HistoryLost { revision: 21 });

    cluster.apply(&Operation::Compact(Compact { revision: 22 }));
    cluster.advance_seconds(1);
    assert_eq!(cluster.nodes[0].scrub(), 0);
    cluster.assert_history(0, 22);
}

#[test]
fn unresponsive_member_does_not_block_the_repair_of_other_history_files() {
    let mut cluster = Cluster::with_puts(3, SMALL_FILES, 60);
    let files = cluster.nodes[0].disk.files();
    for (node, file) in [(0, 1), (0, 4), (1, 4), (0, 7), (1, 7), (0, 10), (1, 10)] {
        (cluster.nodes[node].disk).rot(&files[file], |bytes| bytes[15] ^= 1);
    }
    assert_eq!(cluster.nodes[0].scrub(), 4);

    cluster.nodes[2].is_disk_hung = true;
    cluster.advance_seconds(100);
    assert_eq!(cluster.nodes[0].scrub(), 3);
}

#[test]
fn history_file_that_no_member_has_counts_as_compacted() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    let node = &cluster.nodes[0];
    node.disk.lose(&node.disk.files()[1]);
    assert_eq!(
        node.query(&query_at(1, all_keys())),
        Err(RequestError::ReadFailed)
    );
    cluster.advance_seconds(1);
    cluster.assert_history(0, 9);
}

#[test]
fn local_disk_errors_lose_no_history_that_peers_have() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    let new = cluster.add_node();
    let received = dir().join("history-received.part");
    cluster.nodes[new]
        .disk
        .fail_next(raft_log_sim::Operation::Create, &received, Fault::Io);
    cluster.settle();
    assert_eq!(
        cluster.nodes[new].query(&query_at(5, all_keys())),
        Err(RequestError::ReadFailed)
    );
    cluster.advance_seconds(3);
    cluster.assert_history(new, 1);

    // After the directory is listed, its first file cannot be opened, however often it is tried.
    cluster.nodes[new].restart();
    let disk = &cluster.nodes[new].disk;
    (2..=3).for_each(|nth| disk.fail_read(disk.reads() + nth));
    cluster.settle();
    cluster.assert_history(new, 1);
}

#[test]
fn new_node_delays_old_reads_until_it_has_fetched_the_history() {
    let mut cluster = Cluster::with_puts(2, SMALL_FILES, 50);
    cluster.nodes[0].is_disk_hung = true;
    let new = cluster.add_node();
    cluster.settle();
    assert_eq!(
        cluster.nodes[new].query(&query_at(5, all_keys())),
        Err(RequestError::ReadFailed)
    );
    assert_eq!(
        join_changes(cluster.nodes[new].watch(all_keys(), 5).unwrap()),
        []
    );
    cluster.advance_seconds(3);
    cluster.assert_history(new, 1);
}

#[test]
fn returning_node_fetches_only_the_revisions_that_it_lacks() {
    let mut cluster = Cluster::with_puts(2, SMALL_FILES, 500);
    let away = cluster.nodes.remove(1);
    cluster.put_many(20);
    cluster.nodes.push(away);
    let snapshot = cluster.nodes[0].store.clone();
    cluster.nodes[1].install(&snapshot);
    cluster.settle();
    assert_eq!(cluster.nodes[1].oldest_revision(), 1);
    assert!(cluster.sent_bytes as u64 * 10 < cluster.nodes[1].keeper.archive().bytes());
}

#[test]
fn fetching_from_a_member_with_a_corrupt_file_backs_off() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 7);
    let disk = &cluster.nodes[0].disk;
    // All its records.
    disk.rot(&disk.files()[0], |bytes| bytes[..120].fill(0));
    let new = cluster.add_node();
    cluster.settle();
    cluster.assert_history(new, 5);
    let before = cluster.sent_bytes;
    cluster.advance_seconds(3600);
    assert!(cluster.sent_bytes < 12 * before);
    assert_eq!(
        cluster.nodes[new].disk.files().len(),
        1,
        "no part of it is left"
    );
}
