//! Transfers of checkpoints between nodes.

use super::*;

#[test]
fn a_follower_receives_only_the_items_that_it_lacks() {
    let mut leader = Node::new();
    let mut follower = Node::new();
    for node in [&mut leader, &mut follower] {
        node.apply((0..200).map(|key| put(key, 1000)));
        node.checkpoint().unwrap();
    }
    let delete = Delete {
        keys: KeyRange::Prefix("k001".into()),
        want_previous: false,
    };
    leader.apply([
        put(3, 1000),
        put(4, 999),
        Operation::Delete(delete, vec![]),
        put(3, 998),
    ]);
    let file = leader.checkpoint().unwrap();
    let (bytes, is_installed) = follower.fetch_checkpoint(&mut leader, file, usize::MAX, |_, _| {});
    // The history has one more.
    assert!(is_installed && (2997..3100).contains(&bytes), "{bytes}");
    follower
        .restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&leader.store);
}

#[test]
fn a_transfer_reports_a_full_disk_and_continues_later() {
    let mut leader = Node::new();
    leader.apply((0..80).map(|key| put(key, 1000)));
    let file = leader.checkpoint().unwrap();
    let mut follower = Node::new();
    // No space for the checkpoint, and then for only some of its items.
    for capacity in [0, 70_000] {
        follower.disk.set_capacity(Some(capacity));
        assert!(
            !follower
                .fetch_checkpoint(&mut leader, file, 999, |_, _| {})
                .1
        );
    }
    follower.disk.set_capacity(None);
    let (received, is_installed) = follower.fetch_checkpoint(&mut leader, file, 999, |_, _| {});
    assert!(is_installed && received < 70_000, "{received}");
    follower.assert_equals(&leader.store);
}

#[test]
fn interrupted_transfer_resumes_with_a_newer_checkpoint_of_another_leader() {
    let mut rng = Rng::with_seed(2);
    let mut leaders = [Node::new(), Node::new()];
    let mut follower = Node::new();
    for leader in &mut leaders {
        leader.apply((0..100).map(|key| put(key, 1000)));
    }
    let mut received = 0;
    for round in 0..100 {
        let operation = random_operation(&mut rng);
        let files = leaders.each_mut().map(|leader| {
            leader.apply([operation.clone()]);
            leader.checkpoint().unwrap()
        });
        let leader = &mut leaders[round % 2];
        let (bytes, is_installed) =
            follower.fetch_checkpoint(leader, files[round % 2], 3, |_, _| {});
        received += bytes;
        follower = follower.restart(Keep::Nothing).unwrap();
        if is_installed {
            assert!(round > 5 && received < 130_000, "{round}, {received}");
            return follower.assert_equals(&leader.store);
        }
    }
    panic!("the transfer makes no progress");
}

/// Clients overwrite most keys between two attempts, but each attempt leaves some items that stay.
#[test]
fn interrupted_transfers_accumulate_no_garbage() {
    let mut rng = Rng::with_seed(1);
    let mut leader = Node::new();
    let mut follower = Node::new();
    leader.apply((0..100).map(|key| put(key, 1000)));

    for round in 0..30 {
        let keys: Vec<usize> = (0..100).filter(|_| rng.u8(0..10) > 0).collect();
        leader.apply(keys.into_iter().map(|key| put(key, 1000)));
        let file = leader.checkpoint().unwrap();

        assert!(
            !follower
                .fetch_checkpoint(&mut leader, file, 30, |_, _| {})
                .1
        );
        let (_, bytes) = follower.data.catalog.count_and_bytes();
        assert!((30_000..90_000).contains(&bytes), "round {round}: {bytes}");
        if rng.bool() {
            follower = follower.restart(Keep::Nothing).unwrap();
        }
    }

    // Space for the state, a quarter more, and the snapshot.
    let length = |file: &PathBuf| follower.disk.content(file).unwrap().len() as u64;
    let used: u64 = follower.disk.files().iter().map(length).sum();
    let others = used - follower.data.catalog.count_and_bytes().1;
    follower.disk.set_capacity(Some(others + 140_000));

    let file = leader.checkpoint().unwrap();
    assert!(
        follower
            .fetch_checkpoint(&mut leader, file, usize::MAX, |_, _| {})
            .1
    );
    assert_eq!(follower.data.catalog.staged_revision(), None);
    let follower = follower.restart(Keep::Nothing).unwrap();
    follower.assert_equals(&leader.store);
}

#[test]
fn no_checkpoint_relies_on_the_items_of_an_incomplete_transfer() {
    let mut leader = Node::new();
    let mut follower = Node::new();
    leader.apply((0..40).map(|key| put(key, 1000)));
    let file = leader.checkpoint().unwrap();
    assert!(
        !follower
            .fetch_checkpoint(&mut leader, file, 10, |_, _| {})
            .1
    );

    // The follower catches up by the log instead.
    let mut follower = follower.restart(Keep::Nothing).unwrap();
    assert!(follower.data.catalog.staged_revision().is_some());
    follower.apply((0..40).map(|key| put(key, 1000)));
    follower.checkpoint().unwrap();
    follower.run_store_job(StoreJob::RemoveStaged);

    let follower = follower.restart(Keep::All).unwrap();
    assert_eq!(follower.data_files().len(), leader.data_files().len());
    follower.assert_equals(&leader.store);
}

/// A new leader may have an older checkpoint than the last one.
#[test]
fn a_transfer_of_an_older_checkpoint_keeps_newer_items() {
    let [mut old, mut new, mut follower] = [Node::new(), Node::new(), Node::new()];
    old.apply((0..30).map(|key| put(key, 1000)));
    new.apply((0..60).map(|key| put(key % 30, 1000)));
    let old_file = old.checkpoint().unwrap();
    let new_file = new.checkpoint().unwrap();

    let (before, _) = follower.fetch_checkpoint(&mut new, new_file, 12, |_, _| {});
    follower.fetch_checkpoint(&mut old, old_file, 1, |_, _| {});
    let (after, is_installed) =
        follower.fetch_checkpoint(&mut new, new_file, usize::MAX, |_, _| {});
    assert!(
        is_installed && before > 12_000 && before + after < 35_000,
        "{before}, {after}"
    );
}

#[test]
fn garbage_collection_on_both_sides_does_not_disturb_a_transfer() {
    let mut leader = node_with_garbage(&mut Rng::with_seed(4));
    let mut follower = node_with_garbage(&mut Rng::with_seed(4));
    leader.apply((20..100).map(|key| put(key, 700)));
    let file = leader.checkpoint().unwrap();
    let expected = in_memory_copy(&leader.store);

    let mut has_collected = [false; 2];
    let (_, is_installed) =
        follower.fetch_checkpoint(&mut leader, file, usize::MAX, |follower, leader| {
            leader.apply((0..100).map(|key| put(key, 600)));
            for (side, node) in [leader, follower].into_iter().enumerate() {
                let files = node.data_files();
                node.checkpoint().unwrap();
                has_collected[side] |= files.iter().any(|file| !node.data_files().contains(file));
            }
        });

    assert_eq!(has_collected, [true; 2], "a side has removed no file");
    assert!(is_installed);
    follower
        .restart(Keep::Nothing)
        .unwrap()
        .assert_equals(&expected);
}
