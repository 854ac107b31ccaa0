//! Corrupt data files, and their repair.

use super::*;

#[test]
#[ignore = "slow; use cargo xtask test"]
fn no_corrupt_byte_in_a_data_file_causes_a_wrong_value() {
    let mut node = Node::new();
    node.apply([put(1, 10), put(2, 520), put(3, 520)]);
    node.checkpoint().unwrap();
    let [file] = &node.data_files()[..] else {
        panic!("several files")
    };
    let expected = in_memory_copy(&node.store);
    for at in 0..node.disk.content(file).unwrap().len() {
        let disk = node.copy_of_disk();
        disk.rot(file, |bytes| bytes[at] ^= 1 << (at % 8));
        let node = match Node::start(disk) {
            Ok(node) => node,
            Err(error) => {
                let LoadError::MissingParts(missing) = error else {
                    panic!("{error}");
                };
                assert!(missing.absent_file.is_none() && missing.why.contains("data-"));
                continue;
            }
        };
        for (item, expected) in node.store.items().zip(expected.items()) {
            assert!(
                item.read_value()
                    .map_or(true, |value| *value == *expected.read_value().unwrap())
            );
        }
        node.data.verify(|_| true);
        assert!(node.data.catalog.corruption().is_some(), "byte {at}");
    }
}

#[test]
fn checkpoint_replaces_a_corrupt_data_file_from_memory() {
    let mut node = Node::new();
    node.apply((0..100).map(|key| put(key, 10)));
    node.checkpoint().unwrap();
    node.disk.rot(&node.data_files()[0], |bytes| bytes[50] ^= 1);
    node.data.verify(|_| true);
    assert!(node.data.catalog.corruption().is_some());
    node.checkpoint().unwrap();
    assert_eq!(node.data.catalog.corruption(), None);
    let expected = node.store.clone();
    node.restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&expected);
}

#[test]
fn corrupt_data_file_table_loses_no_item() {
    let mut node = Node::new();
    node.apply((0..6).map(|key| put(key, [10, 1000][key % 2])));
    node.checkpoint().unwrap();
    let expected = in_memory_copy(&node.store);
    node.disk.rot(&node.data_files()[0], |bytes| {
        bytes.truncate(bytes.len() - 20);
    });
    let node = node.restart(Keep::All).unwrap();
    assert!(node.data.catalog.corruption().is_some());
    node.assert_equals(&expected);
}

#[test]
fn follower_fetches_only_corrupt_and_unapplied_items() {
    let [mut leader, mut follower] = [Node::new(), Node::new()];
    for node in [&mut leader, &mut follower] {
        node.apply((0..20).map(|key| put(key, 1000)));
        node.checkpoint().unwrap();
        node.apply((20..40).map(|key| put(key, 1000)));
    }
    follower
        .disk
        .rot(&follower.data_files()[0], |bytes| bytes[500] ^= 1);
    follower.data.verify(|_| true);
    leader.apply([put(40, 1000)]);
    let file = leader.checkpoint().unwrap();
    let (bytes, is_installed) = follower.fetch_checkpoint(&mut leader, file, usize::MAX, |_, _| {});
    assert!(is_installed && (2000..2100).contains(&bytes), "{bytes}");
    follower.assert_equals(&leader.store);
}

#[test]
fn lost_old_value_does_not_stop_eviction_of_new_values() {
    let mut node = Node::new();
    node.apply([put(0, 1000)]);
    node.checkpoint().unwrap();
    node.disk
        .rot(&node.data_files()[0], |bytes| bytes[500] ^= 1);
    node.data.verify(|_| true);
    node.apply((1..20).map(|key| put(key, 1000)));
    assert!(node.checkpoint().is_none());
    let is_in_memory = |item: &Item| item.value_location().unwrap().is_in_memory;
    assert!(!node.store.items().any(is_in_memory));
}

#[test]
fn start_rejects_a_corrupt_value_only_after_its_repair_was_abandoned() {
    let mut node = Node::new();
    node.apply((0..3).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    node.disk
        .rot(&node.data_files()[0], |bytes| bytes[500] ^= 1);
    let mut node = node.restart(Keep::All).unwrap();
    let items = node.store.items().cloned().collect();
    let loaded = node.run_store_job(StoreJob::LoadValues { items });
    let Some(WorkerResult::Backend(StoreResult::ValuesLoaded(Err(lost)))) = loaded else {
        panic!("no value is lost");
    };
    assert_eq!(lost.items.len(), 1);
    let mut node = node.restart(Keep::All).unwrap();
    node.data.verify(|_| true);
    node.run_store_job(StoreJob::AbandonCorruptValues {
        reason: String::new(),
    });
    let error = node.restart(Keep::All).err().unwrap();
    assert!(
        error.to_string().contains("lack 1 of the snapshot's keys"),
        "{error}"
    );
}
