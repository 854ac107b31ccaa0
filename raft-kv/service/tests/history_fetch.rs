//! Nodes fetch the history that they lack, and repair their corrupt history files.

use raft_kv_api::{Compact, Operation, ProblemKind, Put, RequestError, Step, Transaction};
use raft_kv_files::history::HistoryConfig;
use raft_log_sim::{Fault, SimDisk};

use crate::history_harness::{Cluster, Node, SMALL, all, at, dir, empty_store, joined};

/// Flips a bit in each file of a node, at this share of its length, and lets the node find that.
fn damage_all_files(node: &Node, percent: usize) {
    for file in node.disk.files() {
        node.disk.rot(&file, |bytes| {
            let at = bytes.len() * percent / 100;
            bytes[at] ^= 1;
        });
    }
    assert_eq!(node.check(), node.disk.files().len());
}

/// Nodes whose files end at different revisions, some of which have many changes.
fn with_different_files(nodes: usize) -> Cluster {
    let mut cluster = Cluster::new(0, SMALL);
    for file_bytes in [8000, 11_000].into_iter().take(nodes) {
        let config = HistoryConfig {
            file_bytes,
            ..SMALL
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
fn damage_to_any_byte_is_an_error_until_another_member_has_repaired_it() {
    let mut cluster = Cluster::with_puts(2, SMALL, 12);
    let sound = cluster.nodes[0].disk.fork();
    let query = at(1, all());
    let file = sound.files().remove(0);
    let expected = cluster.expected_changes(&all(), 1);
    for byte in 0..sound.content(&file).unwrap().len() {
        let disk = sound.fork();
        disk.rot(&file, |bytes| bytes[byte] ^= 1 << (byte % 8));
        cluster.nodes[0] = Node::start(disk, SMALL, &cluster.nodes[0].store);
        cluster.settle();
        // The watcher waits.
        let read = cluster.nodes[0].query(&query);
        let changes = joined(cluster.nodes[0].watch(all(), 1).unwrap());
        assert!(read == Err(RequestError::ReadFailed) || read == cluster.expected(&query));
        assert!(expected.starts_with(&changes));
        // Readers skip the length blocks.
        if read.is_ok() && changes == expected {
            assert_eq!(cluster.nodes[0].check(), 1, "byte {byte}");
        }
        cluster.wait(1);
        assert_eq!(cluster.nodes[0].disk.content(&file), sound.content(&file));
        assert_eq!(cluster.nodes[0].oldest(), 1);
    }
}

#[test]
fn files_that_are_damaged_on_all_nodes_complete_each_other() {
    let mut cluster = Cluster::with_puts(3, SMALL, 60);
    let sound = cluster.nodes[0].disk.fork();
    // The first block of records, a later one, and the table.
    for (node, percent) in cluster.nodes.iter().zip([5, 40, 90]) {
        damage_all_files(node, percent);
    }

    cluster.wait(1);
    for nth in 0..3 {
        cluster.assert_history(nth, 1);
        assert_eq!(cluster.nodes[nth].check(), 0);
        assert!(cluster.nodes[nth].disk.files().len() <= sound.files().len());
    }
}

#[test]
fn files_with_different_revisions_complete_each_other() {
    let mut cluster = with_different_files(2);
    assert_ne!(cluster.nodes[0].disk.files(), cluster.nodes[1].disk.files());
    damage_all_files(&cluster.nodes[0], 20);
    // Only the tables.
    damage_all_files(&cluster.nodes[1], 97);

    cluster.wait(1);
    cluster.assert_history(0, 1);
    cluster.assert_history(1, 1);
}

#[test]
fn a_damaged_table_needs_no_other_member() {
    let mut cluster = with_different_files(1);
    damage_all_files(&cluster.nodes[0], 97);

    cluster.wait(1);
    cluster.assert_history(0, 1);
}

#[test]
fn a_damaged_file_stays_until_its_replacement_is_complete() {
    let mut cluster = Cluster::with_puts(2, SMALL, 60);
    let mut files = cluster.nodes[0].disk.files();
    // The node writes the newest one again from its memory.
    files.pop();
    damage_all_files(&cluster.nodes[0], 5);
    let away = cluster.nodes.pop().unwrap();

    cluster.wait(60);
    let oldest = cluster.nodes[0].oldest();
    assert!(oldest > 50, "{oldest}");
    cluster.assert_history(0, oldest);
    let left = cluster.nodes[0].disk.files();
    assert!(files.iter().all(|file| left.contains(file)));

    // The parts of its replacements stay too.
    cluster.nodes[0].restart();
    cluster.wait(1);
    assert_eq!(cluster.nodes[0].disk.files(), left);
    cluster.nodes[0].check();

    // Now each node has the only copy of some changes.
    damage_all_files(&away, 40);
    cluster.nodes.push(away);
    cluster.wait(120);
    for nth in 0..2 {
        cluster.assert_history(nth, 1);
    }
}

#[test]
fn a_change_without_a_copy_delays_no_other_repair_and_the_advice_works() {
    let mut cluster = Cluster::with_puts(2, SMALL, 60);
    let files = cluster.nodes[0].disk.files();
    for node in &cluster.nodes {
        node.disk.rot(&files[5], |bytes| bytes[15] ^= 1);
    }
    cluster.nodes[0].disk.rot(&files[1], |bytes| bytes[15] ^= 1);
    assert_eq!(cluster.nodes[0].check(), 2);

    cluster.nodes[1].hangs = true;
    cluster.wait(4000);
    let advice = cluster.nodes[0].keeper.missing_changes().unwrap();
    assert!(advice.text.contains("start node 1"), "{advice}");

    cluster.nodes[1].hangs = false;
    cluster.wait(60);
    assert_eq!(cluster.nodes[0].check(), 1);
    let advice = cluster.nodes[0].keeper.missing_changes().unwrap();
    assert_eq!(advice.kind, ProblemKind::HistoryLost { revision: 21 });

    cluster.apply(&Operation::Compact(Compact { revision: 22 }));
    cluster.wait(1);
    assert_eq!(cluster.nodes[0].check(), 0);
    cluster.assert_history(0, 22);
}

#[test]
fn changes_that_only_a_silent_member_has_delay_no_other_repair_for_good() {
    let mut cluster = Cluster::with_puts(3, SMALL, 60);
    let files = cluster.nodes[0].disk.files();
    for (node, file) in [(0, 1), (0, 4), (1, 4), (0, 7), (1, 7), (0, 10), (1, 10)] {
        (cluster.nodes[node].disk).rot(&files[file], |bytes| bytes[15] ^= 1);
    }
    assert_eq!(cluster.nodes[0].check(), 4);

    cluster.nodes[2].hangs = true;
    cluster.wait(100);
    assert_eq!(cluster.nodes[0].check(), 3);
}

#[test]
fn a_lost_file_that_no_member_has_counts_as_compacted() {
    let mut cluster = Cluster::with_puts(1, SMALL, 30);
    let node = &cluster.nodes[0];
    node.disk.lose(&node.disk.files()[1]);
    assert_eq!(node.query(&at(1, all())), Err(RequestError::ReadFailed));
    cluster.wait(1);
    cluster.assert_history(0, 9);
}

#[test]
fn errors_of_the_own_disk_lose_no_history_that_others_have() {
    let mut cluster = Cluster::with_puts(1, SMALL, 30);
    let new = cluster.join();
    let received = dir().join("history-received.part");
    cluster.nodes[new]
        .disk
        .fail_next(raft_log_sim::Operation::Create, &received, Fault::Io);
    cluster.settle();
    assert_eq!(
        cluster.nodes[new].query(&at(5, all())),
        Err(RequestError::ReadFailed)
    );
    cluster.wait(3);
    cluster.assert_history(new, 1);

    // After the directory is listed, its first file cannot be opened, however often it is tried.
    cluster.nodes[new].restart();
    let disk = &cluster.nodes[new].disk;
    (2..=3).for_each(|nth| disk.fail_read(disk.reads() + nth));
    cluster.settle();
    cluster.assert_history(new, 1);
}

#[test]
fn a_new_node_lets_readers_wait_while_it_fetches_from_a_member_that_answers() {
    let mut cluster = Cluster::with_puts(2, SMALL, 50);
    cluster.nodes[0].hangs = true;
    let new = cluster.join();
    cluster.settle();
    assert_eq!(
        cluster.nodes[new].query(&at(5, all())),
        Err(RequestError::ReadFailed)
    );
    assert_eq!(joined(cluster.nodes[new].watch(all(), 5).unwrap()), []);
    cluster.wait(3);
    cluster.assert_history(new, 1);
}

#[test]
fn a_node_that_was_away_receives_only_what_it_lacks() {
    let mut cluster = Cluster::with_puts(2, SMALL, 500);
    let away = cluster.nodes.remove(1);
    cluster.put_many(20);
    cluster.nodes.push(away);
    let snapshot = cluster.nodes[0].store.clone();
    cluster.nodes[1].install(&snapshot);
    cluster.settle();
    assert_eq!(cluster.nodes[1].oldest(), 1);
    assert!(cluster.sent_bytes as u64 * 10 < cluster.nodes[1].keeper.archive().bytes());
}

#[test]
fn a_member_with_a_damaged_file_is_asked_less_and_less_often() {
    let mut cluster = Cluster::with_puts(1, SMALL, 7);
    let disk = &cluster.nodes[0].disk;
    // All its records.
    disk.rot(&disk.files()[0], |bytes| bytes[..120].fill(0));
    let new = cluster.join();
    cluster.settle();
    cluster.assert_history(new, 5);
    let before = cluster.sent_bytes;
    cluster.wait(3600);
    assert!(cluster.sent_bytes < 12 * before);
    assert_eq!(
        cluster.nodes[new].disk.files().len(),
        1,
        "no part of it is left"
    );
}
