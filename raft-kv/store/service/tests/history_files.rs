//! Tests of history files: the keeper, its worker and the readers, on simulated disks and without
//! Raft. All replies are compared with plain maps. The tests cover crashes, corruption, full and
//! slow disks, and what reads and writes cost.

use std::collections::BTreeMap;

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{ClusterId, Index};
use raft_kv_api::access::Caller;
use raft_kv_api::{
    Compact, KeyRange, KeyValue, Operation, Put, Query, RequestError, Revision, SortBy, Step,
    Transaction, Watch,
};
use raft_kv_files::history::{HistoryConfig, HistoryTask};
use raft_kv_service::watchers::Watchers;
use raft_log_sim::SimDisk;
use xtask_testing::hex;

use crate::history_harness::{
    Cluster, Node, SMALL_FILES, all_keys, delete, dir, empty_store, join_changes, put, query_at,
};

fn random_key(rng: &mut Rng) -> Bytes {
    format!("{}{}", rng.char('a'..='d'), rng.u8(0..4)).into()
}

fn random_range(rng: &mut Rng) -> KeyRange {
    match rng.u8(0..4) {
        0 => KeyRange::Key(random_key(rng)),
        1 => KeyRange::Prefix(random_key(rng).slice(..rng.usize(0..2))),
        2 => KeyRange::Range(random_key(rng), None),
        _ => KeyRange::Range(random_key(rng), Some(random_key(rng))),
    }
}

fn random_step(rng: &mut Rng) -> Step {
    match rng.u8(0..10) {
        0 => Step::Delete(delete(random_range(rng))),
        // One key changes often enough to fill blocks of the index.
        1..=4 => Step::Put(Put::new("b1", rng.u64(..).to_string())),
        _ => Step::Put(Put::new(
            random_key(rng),
            vec![rng.u8(..); rng.usize(0..99)],
        )),
    }
}

fn random_query(rng: &mut Rng, revision: Revision) -> Query {
    Query {
        limit: rng.u64(0..4),
        reverse: rng.bool(),
        keys_only: rng.u8(0..4) == 0,
        count_only: rng.u8(0..8) == 0,
        sort_by: [SortBy::Key, SortBy::Key, SortBy::Value, SortBy::Version][rng.usize(0..4)],
        min_mod_revision: [0, 0, revision / 2][rng.usize(0..3)],
        ..query_at(revision, random_range(rng))
    }
}

/// Restarts and snapshots interrupt writes and transfers at any point. Deleted keys must not come
/// back, and files of different nodes overlap.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn reads_at_every_revision_match_a_reference_map() {
    for seed in xtask_testing::seeds(0..8) {
        let rng = &mut Rng::with_seed(seed);
        let mut cluster = Cluster::new(3, SMALL_FILES);
        let mut maps = BTreeMap::<Revision, Vec<KeyValue>>::from([(1, Vec::new())]);
        for _ in 0..200 {
            let then = (0..rng.usize(1..4)).map(|_| random_step(rng)).collect();
            cluster.apply(&Operation::Transaction(Transaction {
                then,
                ..Transaction::default()
            }));
            let newest = cluster.reference.revision();
            maps.insert(
                newest,
                cluster
                    .expected_reply(&query_at(0, all_keys()))
                    .unwrap()
                    .kvs,
            );
            let node = &mut cluster.nodes[rng.usize(1..3)];
            match rng.u8(0..100) {
                0..=5 => node.restart(),
                6..=8 => *node = Node::start(SimDisk::new(), SMALL_FILES, &node.store),
                9..=14 => node.install(&node.store.clone()),
                15 => cluster.apply(&Operation::Compact(Compact {
                    revision: rng.u64(1..=newest),
                })),
                _ => {}
            }
            for _ in 0..rng.u8(0..4) {
                cluster.step();
            }
        }
        cluster.advance_seconds(60);
        let compacted = cluster.reference.oldest_revision();
        for (number, node) in cluster.nodes.iter().enumerate() {
            cluster.assert_history(number, compacted);
            for (&revision, map) in maps.range(compacted..) {
                assert_eq!(
                    &node.query(&query_at(revision, all_keys())).unwrap().kvs,
                    map
                );
                let query = random_query(rng, revision);
                assert_eq!(
                    node.query(&query),
                    cluster.expected_reply(&query),
                    "{seed}: {query:?}"
                );
            }
            for _ in 0..10 {
                let keys = random_range(rng);
                let from = compacted + rng.u64(0..100);
                let changes = join_changes(node.watch(keys.clone(), from).unwrap());
                assert_eq!(changes, cluster.expected_changes(&keys, from), "{seed}");
            }
        }
    }
}

/// What the keeper calls saved must survive, because a snapshot then replaces the log. The files
/// may also be ahead of the snapshot.
#[test]
fn saved_changes_survive_a_power_loss_at_every_operation() {
    let mut cluster = Cluster::new(1, SMALL_FILES);
    let mut snapshot = cluster.nodes[0].store.clone();
    let mut log = Vec::new();
    for number in 0..14 {
        log.push(put("k", number.to_string()));
        cluster.apply(&log[number]);
        let mut is_busy = true;
        while is_busy {
            cluster.nodes[0].disk.record();
            is_busy = cluster.step();
            let node = &cluster.nodes[0];
            for disk in node.disk.recorded().into_iter().chain([node.disk.fork()]) {
                for keep in disk.power_losses(1, 0) {
                    let disk = disk.fork();
                    disk.restart(keep);
                    let mut after = Cluster::new(0, SMALL_FILES);
                    after.reference = cluster.reference.clone();
                    let mut node = Node::start(disk, SMALL_FILES, &snapshot);
                    for operation in &log[snapshot.revision() as usize - 1..] {
                        node.store.execute(Index(1), operation);
                    }
                    after.nodes.push(node);
                    after.settle();
                    after.assert_history(0, 1);
                }
            }
            let memory = node.store.history();
            if node.keeper.has_saved(memory, memory.first_replicated()) {
                snapshot = node.store.clone();
            }
        }
    }
    assert_eq!(snapshot.revision(), 15);
}

#[test]
fn transient_read_error_causes_no_wrong_reply_and_discards_no_history_file() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    let query = query_at(7, all_keys());
    let mut failures = 0;
    let expected = cluster.expected_changes(&all_keys(), 1);
    for nth in 0..200 {
        cluster.nodes[0].restart();
        cluster.settle();
        let node = &cluster.nodes[0];
        node.disk.fail_read(node.disk.reads() + nth);
        match node.query(&query) {
            Err(RequestError::ReadFailed) => failures += 1,
            read => assert_eq!(read, cluster.expected_reply(&query)),
        }
        assert!(expected.starts_with(&join_changes(node.watch(all_keys(), 1).unwrap())));
        cluster.advance_seconds(1);
        assert_eq!(cluster.nodes[0].oldest_revision(), 1);
    }
    assert!(failures > 0);
}

#[test]
fn read_of_a_removed_history_file_fails() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    let node = &cluster.nodes[0];
    let store = node.store.clone();
    let archive = node.keeper.archive().clone();
    cluster.apply(&Operation::Compact(Compact { revision: 31 }));
    cluster.settle();
    assert!(cluster.nodes[0].disk.files().is_empty());
    let read = archive.query(
        &store,
        &query_at(5, all_keys()),
        usize::MAX,
        &mut |_| unreachable!(),
    );
    assert_eq!(read, Err(RequestError::ReadFailed));
}

#[test]
fn history_files_of_another_cluster_are_not_used() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    cluster.nodes[0].restart();
    cluster.nodes[0].cluster = ClusterId([8; 16]);
    cluster.settle();
    cluster.assert_history(0, 29);
    assert!(cluster.nodes[0].disk.files().is_empty());
}

#[test]
fn size_limit_discards_the_oldest_revisions_and_compaction_still_succeeds() {
    let config = HistoryConfig {
        bytes_max: 5000,
        ..SMALL_FILES
    };
    let mut cluster = Cluster::with_puts(1, config, 200);
    let bytes = cluster.nodes[0].keeper.archive().bytes();
    assert!((4000..=5000).contains(&bytes), "{bytes}");
    let oldest = cluster.nodes[0].oldest_revision();
    assert!((100..190).contains(&oldest), "{oldest}");
    // The reply equals that of a store that has discarded nothing.
    cluster.apply(&Operation::Compact(Compact { revision: 50 }));
    cluster.assert_history(0, oldest);
}

#[test]
fn history_shrinks_on_a_full_disk() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 1000);
    let bytes = |cluster: &Cluster| cluster.nodes[0].keeper.archive().bytes();
    let before = bytes(&cluster);
    cluster.nodes[0].disk.set_capacity(Some(before));
    cluster.put_many(10);
    let node = &cluster.nodes[0];
    assert!(!node.keeper.is_behind());
    assert!(
        node.keeper.has_saved(node.store.history(), Revision::MAX),
        "snapshots go on"
    );
    cluster.advance_seconds(3);
    assert!((before / 3..=before / 2).contains(&bytes(&cluster)));
    cluster.nodes[0].keeper.set_log_full(true);
    cluster.advance_seconds(10);
    assert!(cluster.nodes[0].disk.files().is_empty());
    let operations = cluster.nodes[0].disk.operations();
    cluster.put_many(20);
    assert_eq!(cluster.nodes[0].disk.operations(), operations);
    cluster.nodes[0].keeper.set_log_full(false);
    cluster.assert_history(0, cluster.nodes[0].oldest_revision());
    cluster.advance_seconds(3600);
    assert_eq!(cluster.nodes[0].keeper.bytes_max(), SMALL_FILES.bytes_max);
}

#[test]
fn hung_disk_keeps_history_memory_bounded_and_dropped_changes_are_fetched() {
    let config = HistoryConfig {
        unsaved_bytes_max: 15_000,
        ..SMALL_FILES
    };
    let mut cluster = Cluster::with_puts(2, config, 10);
    cluster.nodes[0].is_disk_hung = true;
    cluster.put_many(30);
    assert!(cluster.nodes[0].keeper.is_behind());
    cluster.advance_seconds(2);
    assert!(
        !cluster.nodes[0].keeper.is_behind(),
        "clients wait only briefly"
    );
    for _ in 0..300 {
        cluster.put_many(1);
        let bytes = cluster.nodes[0]
            .store
            .history()
            .size_bytes(0, Revision::MAX);
        assert!(bytes < 50_000, "{bytes}");
    }
    cluster.nodes[0].is_disk_hung = false;
    cluster.advance_seconds(10);
    cluster.assert_history(0, 1);
}

#[test]
fn slow_history_disk_causes_backpressure_only_once() {
    let config = HistoryConfig {
        unsaved_bytes_max: 30_000,
        ..SMALL_FILES
    };
    let mut cluster = Cluster::with_puts(1, config, 10);
    cluster.nodes[0].is_disk_hung = true;
    cluster.put_many(150);
    assert!(cluster.nodes[0].keeper.is_behind());
    cluster.advance_seconds(2);
    cluster.nodes[0].is_disk_hung = false;
    while cluster.step() {
        assert!(!cluster.nodes[0].keeper.is_behind());
    }
    cluster.assert_history(0, 1);
}

#[test]
fn deletions_above_the_limit_on_unsaved_changes_are_saved() {
    let config = HistoryConfig {
        unsaved_bytes_max: 20_000,
        ..SMALL_FILES
    };
    let mut cluster = Cluster::new(1, config);
    for number in 0..21 {
        cluster.apply(&put(format!("{}{number}", number % 2), vec![0; 3000]));
        cluster.settle();
    }
    cluster.nodes[0].is_disk_hung = true;
    for prefix in ["0", "1"] {
        cluster.apply(&Operation::Delete(
            delete(KeyRange::Prefix(prefix.into())),
            vec![],
        ));
        cluster.put_many(4);
        assert!(!cluster.nodes[0].keeper.is_behind());
    }
    cluster.nodes[0].is_disk_hung = false;
    cluster.advance_seconds(1);
    cluster.assert_history(0, 1);
}

/// Puts keys, and deletes up to 10,000 of them at each revision. Returns the revision in between.
fn cluster_with_large_deletion(value_bytes: usize, count: usize) -> (Cluster, Revision) {
    let mut cluster = Cluster::new(1, HistoryConfig::new(u64::MAX));
    for first in (0..count).step_by(100) {
        let key = |number| Put::new(format!("k{number:06}"), vec![1; value_bytes]);
        cluster.apply(&Operation::Transaction(Transaction {
            then: (first..first + 100)
                .map(|number| Step::Put(key(number)))
                .collect(),
            ..Transaction::default()
        }));
    }
    let before = cluster.reference.revision();
    for prefix in 0..=count / 10_000 {
        let keys = KeyRange::Prefix(format!("k{prefix:02}").into());
        cluster.apply(&Operation::Delete(delete(keys), vec![]));
    }
    (0..4).for_each(|_| cluster.apply(&put("z", "")));
    cluster.settle();
    cluster.nodes[0].restart();
    cluster.settle();
    (cluster, before)
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn large_deletion_is_read_from_history_files_in_chunks() {
    let (cluster, before) = cluster_with_large_deletion(1000, 6000);
    let node = &cluster.nodes[0];
    for reverse in [false, true] {
        let query = Query {
            reverse,
            ..query_at(before, all_keys())
        };
        assert!(node.query(&query) == cluster.expected_reply(&query));
    }
    let replies = node.watch(all_keys(), before + 1).unwrap();
    let changes = join_changes(replies);
    assert!(changes == cluster.expected_changes(&all_keys(), before + 1));
    assert!(changes[0].events.is_sorted_by_key(raft_kv_api::Event::key));

    // However many watchers there are, one small part of it is in memory.
    let mut watchers = Watchers::default();
    for id in 0..400 {
        let watch = Watch {
            keys: all_keys(),
            from: before + 1,
            want_previous: true,
        };
        watchers
            .start_watch((id, 1), &Caller::default(), watch, &node.store)
            .unwrap();
    }
    let mut reads = (0..5).filter_map(|_| {
        watchers.poll(&node.store, node.keeper.archive(), 0);
        watchers.take_background_read()
    });
    let chunk = reads.next().unwrap().run().unwrap();
    assert!(chunk.changes[0].events.len() < 200);
    assert!(reads.next().is_none());
}

/// Otherwise, each watcher would hold up the node, and need memory for the whole revision.
#[test]
fn large_revision_in_memory_is_sent_to_a_watcher_in_chunks() {
    let mut cluster = Cluster::new(0, SMALL_FILES);
    for number in 0..12_000 {
        cluster.apply(&put(format!("k{number}"), "v"));
    }
    let mut node = Node::start(SimDisk::new(), SMALL_FILES, &cluster.reference);
    let mut watchers = Watchers::default();
    let watch = Watch {
        keys: all_keys(),
        from: 0,
        want_previous: true,
    };
    let caller = Caller::default();
    watchers
        .start_watch((1, 1), &caller, watch, &node.store)
        .unwrap();

    let deletion = Operation::Delete(delete(all_keys()), vec![]);
    for operation in [put("z", "v"), deletion] {
        cluster.apply(&operation);
        node.store.execute(Index(1), &operation);
    }

    let mut replies = Vec::new();
    let mut has_more = true;
    while has_more {
        let (sent, more) = watchers.poll(&node.store, node.keeper.archive(), 0);
        let bytes: u64 = sent.iter().map(|(_, message)| message.bytes).sum();
        assert!(bytes < 200_000, "{bytes} bytes in one round");
        for (_, message) in sent {
            watchers.on_message_sent(1, message.bytes);
            replies.push(message.body.unwrap());
        }

        let read = watchers.take_background_read();
        has_more = more || read.is_some();
        if let Some(read) = read {
            watchers.finish_background_read(read.run());
        }
    }
    assert!(join_changes(replies) == cluster.expected_changes(&all_keys(), 12_002));
}

#[test]
fn a_compaction_at_a_deletion_frees_the_space_of_the_deleted_values() {
    let rng = &mut Rng::with_seed(1);
    let mut cluster = Cluster::new(1, SMALL_FILES);
    for number in 0..10 {
        let value: Vec<u8> = (0..2000).map(|_| rng.u8(..)).collect();
        cluster.apply(&put(format!("k{number}"), value));
    }
    cluster.apply(&Operation::Delete(delete(all_keys()), vec![]));
    let revision = cluster.reference.revision();
    // Only a file has the deletion afterwards.
    cluster.put_many(20);
    let before = cluster.nodes[0].store.clone();
    let old_files = cluster.nodes[0].disk.fork();

    cluster.apply(&Operation::Compact(Compact { revision }));
    let has_freed = |node: &Node| node.keeper.has_freed_compacted(node.store.history());
    while !has_freed(&cluster.nodes[0]) {
        assert!(cluster.step());
    }
    let disk = cluster.nodes[0].disk.fork();
    let files = disk.files().into_iter();
    let bytes: usize = files.map(|file| disk.content(&file).unwrap().len()).sum();
    assert!(bytes < 5000, "{bytes}");
    cluster.assert_history(0, revision);

    // A node that has not applied the compaction has that file, and fetches the older ones.
    cluster.nodes = vec![
        Node::start(disk, SMALL_FILES, &before),
        Node::start(old_files, SMALL_FILES, &before),
    ];
    cluster.advance_seconds(5);
    let query = query_at(revision - 1, all_keys());
    assert_eq!(cluster.nodes[0].oldest_revision(), 1);
    assert_eq!(
        cluster.nodes[0].query(&query),
        Err(RequestError::ReadFailed)
    );
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn sorted_reads_of_old_revisions_have_limits() {
    for (value_bytes, count) in [(0, 100_100), (700_000, 100)] {
        let (cluster, before) = cluster_with_large_deletion(value_bytes, count);
        let mut query = Query {
            limit: 1,
            ..query_at(before, all_keys())
        };
        assert_eq!(cluster.nodes[0].query(&query).unwrap().count, count as u64);
        query.sort_by = SortBy::Version;
        let rejected = cluster.nodes[0].query(&query);
        assert!(matches!(rejected, Err(RequestError::Invalid(_))));
    }
}

#[test]
fn background_read_is_discarded_if_its_watch_was_replaced() {
    let cluster = Cluster::with_puts(1, SMALL_FILES, 30);
    let store = &cluster.nodes[0].store;
    let archive = cluster.nodes[0].keeper.archive();
    let mut watchers = Watchers::default();
    let begin = |watchers: &mut Watchers<u8>, keys| {
        let watch = Watch {
            keys,
            from: 1,
            want_previous: false,
        };
        watchers
            .start_watch((1, 1), &Caller::default(), watch, store)
            .unwrap();
        watchers.poll(store, archive, 0);
    };
    begin(&mut watchers, all_keys());
    let read = watchers.take_background_read().unwrap();
    begin(&mut watchers, KeyRange::Key("other".into()));
    watchers.finish_background_read(read.run());
    assert_eq!(watchers.poll(store, archive, 0).0, []);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn old_reads_and_idle_watches_do_not_scan_all_history_blocks() {
    let config = HistoryConfig::new(2 << 30);
    let node = Node::start(SimDisk::new(), config, &empty_store(20_000));
    let mut cluster = Cluster::new(0, config);
    cluster.nodes.push(node);
    let count = 60_000;
    for number in 0..count {
        let key = match number % 2 {
            0 => "hot".into(),
            _ => format!("k{:04}", number % 10_000),
        };
        cluster.nodes[0]
            .store
            .execute(Index(1), &put(key, vec![0; 256]));
        if number % 100 == 0 {
            cluster.settle();
        }
    }
    let node = &cluster.nodes[0];
    let files = node.disk.files().len() as u64;
    let bytes = node.keeper.archive().bytes();
    assert!(
        files >= 5 && bytes < count * 256 * 9 / 4,
        "{files}, {bytes}"
    );
    let reads = |read: &dyn Fn()| {
        let before = node.disk.reads();
        read();
        // Each block is opened and read.
        (node.disk.reads() - before) / 2
    };
    let key = query_at(15_000, KeyRange::Key("k0101".into()));
    let one = reads(&|| assert_eq!(node.query(&key).unwrap().count, 1));
    let quiet = reads(&|| drop(node.watch(KeyRange::Key("k0100".into()), 1).unwrap()));
    let count = Query {
        count_only: true,
        ..query_at(15_000, all_keys())
    };
    let counted = reads(&|| assert_eq!(node.query(&count).unwrap().count, 5001));
    let page = Query {
        limit: 3,
        ..query_at(15_000, KeyRange::Prefix("k".into()))
    };
    let paged = reads(&|| assert_eq!(node.query(&page).unwrap().kvs.len(), 3));
    // These values compress to an eighth.
    let blocks = bytes / (2 << 10);
    assert!(paged < blocks / 10, "{paged} of {blocks}");
    assert!(one <= 5 * files && quiet <= 3 * files, "{one}, {quiet}");
    assert!(counted < blocks / 10, "{counted} of {blocks}");
}

#[test]
fn history_file_matches_its_golden_bytes() {
    let mut cluster = Cluster::new(1, SMALL_FILES);
    cluster.apply(&put("k", "aaaaaaaaaaaaaaaa"));
    cluster.apply(&put("k", "b"));
    cluster.apply(&Operation::Delete(delete(all_keys()), vec![]));
    cluster.settle();
    let name = "history-07070707-00000000000000000001-00000000000000000004";
    let file = cluster.nodes[0].disk.content(&dir().join(name));
    // Two compressed blocks of records and a plain one, each after its length. Then the index, the
    // table, and its offset.
    let blocks = [
        "2300000000000000773835a4",
        "f50102000151016b000102020100000010610100606161616161611f0000001b00000055b7e590",
        "25000000000000006659c23e",
        "fb0003000153016b010202010000001061010090010203020000000162270000001d0000003fa02cdb",
        "18000000000000004c0b0d49",
        "04000142016b01020302000000016200100000000000000000f670f0",
        "016b020001016b030100016b0402ffba9661e8",
        "01030c2702003f290300741c040001900113016b016b00b5fb15db",
        "a300000000000000eb7c7ab5",
    ];
    assert_eq!(hex(&file.unwrap()), blocks.concat());
}

#[test]
fn compaction_does_not_hide_the_corruption_of_a_history_file() {
    let mut cluster = Cluster::with_puts(1, SMALL_FILES, 60);
    let node = &mut cluster.nodes[0];
    node.disk.rot(&node.disk.files()[0], |bytes| bytes[15] ^= 1);
    assert_eq!(node.scrub(), 1);
    node.is_disk_hung = true;

    // The file ends with one of these revisions, and is removed with the next.
    for revision in 1..60 {
        cluster.apply(&Operation::Compact(Compact { revision }));
        cluster.step();

        let node = &cluster.nodes[0];
        if node.keeper.corrupt_files().is_empty() {
            assert!(matches!(node.tasks.back(), Some(HistoryTask::Remove(..))));
            return;
        }
    }
    panic!("the file was never removed");
}

#[test]
fn page_at_a_past_revision_reads_only_the_blocks_of_its_keys() {
    let config = HistoryConfig::new(2 << 30);
    let mut cluster = Cluster::new(1, config);
    let put_all = |cluster: &mut Cluster, value_bytes| {
        for first in (0..6000).step_by(100) {
            let put = |number| Step::Put(Put::new(format!("k{number:04}"), vec![1; value_bytes]));
            cluster.apply(&Operation::Transaction(Transaction {
                then: (first..first + 100).map(put).collect(),
                ..Transaction::default()
            }));
        }
    };
    put_all(&mut cluster, 10);
    let past = cluster.reference.revision();
    put_all(&mut cluster, 20);
    // These changes fill the file.
    (0..20).for_each(|_| cluster.apply(&put("z", vec![0; 1 << 20])));
    cluster.settle();
    let node = &cluster.nodes[0];
    assert!(node.store.history().first_in_memory() > past + 60);

    let blocks_read_for_page = |first: &str| {
        let page = Query {
            limit: 500,
            ..query_at(past, KeyRange::between(first, "l"))
        };
        let before = node.disk.reads();
        assert!(node.query(&page) == cluster.expected_reply(&page));
        // Each block is opened and read.
        (node.disk.reads() - before) / 2
    };
    blocks_read_for_page("k0000");

    let blocks = blocks_read_for_page("k0500");
    assert!(blocks < 40, "{blocks}");
}

#[test]
fn resumed_watch_does_not_repeat_a_large_revision() {
    let mut cluster = Cluster::new(1, HistoryConfig::new(u64::MAX));
    for number in 0..100 {
        cluster.apply(&put(format!("k{number:02}"), vec![1; 100_000]));
    }
    cluster.apply(&Operation::Delete(delete(all_keys()), vec![]));
    let deletion = cluster.reference.revision();
    let expected = cluster.expected_changes(&all_keys(), deletion).remove(0);

    for is_in_memory in [true, false] {
        let node = &cluster.nodes[0];
        let first_in_memory = node.store.history().first_in_memory();
        assert_eq!(first_in_memory <= deletion, is_in_memory);

        let replies = node.resume_watch(all_keys(), deletion, Some(&"k90".into()));
        let events = join_changes(replies.unwrap()).remove(0).events;
        assert_eq!(events.len(), 10);
        assert!(expected.events.ends_with(&events));

        cluster.put_many(5);
        cluster.nodes[0].restart();
        cluster.settle();
    }
}
