//! What a checkpoint writes, and what a node reads after a restart.

use xtask_testing::hex;

use super::*;

#[test]
#[ignore = "slow; use cargo xtask test"]
fn results_do_not_depend_on_checkpoints_restarts_and_evictions() {
    for seed in xtask_testing::seeds(0..5) {
        let mut rng = Rng::with_seed(seed);
        let mut node = Node::new();
        let mut expected = empty_store();
        for round in 0..40 {
            for _ in 0..rng.usize(0..20) {
                let operation = random_operation(&mut rng);
                let index = Index(node.applied + 1);
                let command = command(operation.clone());
                while let Some(item) = node.store.evicted_items_read_by(&command).first() {
                    item.load_value().unwrap();
                }
                let reads = node.disk.reads();
                assert!(
                    node.store.execute(index, &operation) == expected.execute(index, &operation)
                );
                assert_eq!(
                    node.disk.reads(),
                    reads,
                    "applying has read the disk: {operation:?}"
                );
                node.applied += 1;
            }
            node.checkpoint().unwrap();
            if round % 7 == 0 {
                node = node.restart(Keep::Random(seed)).unwrap();
            }
            node.assert_equals(&expected);
        }
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_checkpoint_survives_a_power_loss_at_every_operation() {
    for keep in [Keep::Nothing, Keep::All, Keep::Random(1), Keep::Random(2)] {
        for operation in 1.. {
            let mut node = node_with_garbage(&mut Rng::with_seed(3));
            let old = Node::start(node.copy_of_disk()).unwrap().store;
            let new = in_memory_copy(&node.store);
            let files = node.data_files();
            let at = node.disk.operations() + operation;
            node.disk.fail(at, Fault::PowerLoss);
            let is_recorded = node.checkpoint().is_some();
            if node.disk.operations() < at {
                assert!(
                    files.iter().any(|file| !node.data_files().contains(file)),
                    "no garbage"
                );
                break;
            }
            let node = node.restart(keep).unwrap();
            let is_new = is_recorded || node.store.revision() == new.revision();
            node.assert_equals(if is_new { &new } else { &old });
        }
    }
}

/// The log refers to the checksum of the corrupt file, and accepts no other one for that entry.
#[test]
fn retaken_snapshot_has_the_same_form_and_checksum() {
    let small = DataConfig {
        value_memory: 0,
        ..CONFIG
    };
    let mut node = Node::new();
    node.apply([put(0, 10)]);
    let whole = node.checkpoint().unwrap();

    // From now on, the node prefers checkpoints.
    let mut node = node.restart(Keep::All).unwrap();
    node.data.config = small;
    let snapshots = node.log.snapshots();
    let disk = node.disk.clone();
    node.worker = Worker::new(snapshots, node.data.clone().into(), disk, dir());

    let taken = node.run(WorkerJob::TakeSnapshot {
        request: SnapshotRequest {
            head: Box::new(snapshot_head(node.applied)),
            garbage: GarbagePolicy::RemoveSome,
        },
        image: node.store.store_image(),
    });
    let Some(WorkerResult::SnapshotTaken { finished, .. }) = taken else {
        panic!("no snapshot was taken");
    };
    assert_eq!(snapshot_file(finished.unwrap().id()), whole);
}

#[test]
fn snapshot_superseded_by_a_newer_one_is_not_reported_as_failed() {
    let mut node = Node::new();
    node.apply([put(0, 10)]);
    let older = WorkerJob::TakeSnapshot {
        request: SnapshotRequest {
            head: Box::new(snapshot_head(node.applied)),
            garbage: GarbagePolicy::RemoveSome,
        },
        image: node.store.store_image(),
    };

    node.checkpoint().unwrap();

    assert!(matches!(
        node.run(older),
        Some(WorkerResult::SnapshotSuperseded { .. })
    ));
}

#[test]
fn data_file_matches_its_golden_bytes() {
    let mut node = Node::new();
    node.apply([put(1, 2), put(2, LARGE_VALUE_BYTES)]);
    node.checkpoint().unwrap();
    let file = dir().join("data-0000000000000001-0000000001");
    let bytes = node.disk.content(&file).unwrap();
    let blocks = [
        "2800000000000000 0f053f4c",
        "020201000000056b3030303100020101 030301000000056b30303032018004b3d5f3d7b7ea9ba434 f1830830",
        &"02".repeat(LARGE_VALUE_BYTES),
        "954fdef1",
        "01 010c2c00 020402 94590a94",
        "3c02000000000000 9fa03227",
    ];
    assert_eq!(hex(&bytes), blocks.concat().replace(' ', ""));
}
