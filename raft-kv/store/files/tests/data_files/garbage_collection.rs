//! Garbage collection in data files.

use super::*;

#[test]
fn a_checkpoint_writes_only_new_items_and_garbage_stays_limited() {
    let mut node = Node::new();
    let mut rng = Rng::with_seed(1);
    node.apply((0..200).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    let (_, whole) = node.data.catalog.count_and_bytes();
    node.apply([put(7, 1000)]);
    assert!(node.checkpoint().unwrap().bytes < 6000 + TRAILER_BYTES);
    assert!(node.data.catalog.count_and_bytes().1 < whole + 1200);

    let mut written = 0;
    let mut seen = node.data_files();
    for _ in 0..200 {
        node.apply((0..6).map(|_| put(rng.usize(0..200), 1000)));
        node.checkpoint().unwrap();
        let files = node.data_files();
        let new = files.iter().filter(|file| !seen.contains(file));
        written += new
            .map(|file| node.disk.content(file).unwrap().len())
            .sum::<usize>();
        seen = files;
        assert!(node.data.catalog.count_and_bytes().1 < 2 * whole + 2 * CONFIG.file_bytes);
    }
    assert!(written < 200 * 6 * 1000 * 3 / 2, "{written}");

    let delete = Delete {
        keys: query_all_keys().keys,
        want_previous: false,
    };
    node.apply([Operation::Delete(delete, vec![])]);
    // The history needs the deleted values, but the checkpoint does not contain them.
    assert!(node.checkpoint().unwrap().bytes < 10_000 + TRAILER_BYTES);
    let mut node = node.restart(Keep::Nothing).unwrap();
    let before = Query {
        revision: node.store.revision() - 1,
        ..query_all_keys()
    };
    let copy = node.store.clone();
    let (_, evicted) =
        read_skipping_evicted(|fetch| node.store.query_with_fetch(&before, usize::MAX, fetch));
    assert_eq!(evicted.len(), 200);
    node.apply([put(1, 1), put(1, 1), put(1, 1)]);
    node.checkpoint().unwrap();
    assert_eq!(node.data_files().len(), 1);
    // A backup or a long read may still use the removed files.
    assert_eq!(
        copy.query(&before, usize::MAX).unwrap().kvs[199].value,
        vec![199; 1000]
    );
}

/// With many keys, a node takes checkpoints less often, so each writes many files.
#[test]
fn garbage_stays_limited_with_rare_checkpoints() {
    let mut node = Node::new();
    // A fifth of the keys in each file stays, between keys that are overwritten.
    let key = |round: usize, nth: usize| {
        if nth.is_multiple_of(5) {
            1000 * round + nth
        } else {
            nth
        }
    };
    for round in 1..9 {
        node.apply((0..300).map(|nth| put(key(round, nth), 1000)));
        node.checkpoint().unwrap();
        let current = node.store.key_count() as u64 * 1100;
        let (_, bytes) = node.data.catalog.count_and_bytes();
        assert!(bytes < 2 * current + CONFIG.file_bytes, "round {round}");
    }
}

#[test]
fn small_data_files_are_merged() {
    let mut node = Node::new();
    for key in 0..100 {
        node.apply([put(key, 600)]);
        node.checkpoint().unwrap();
        assert!(node.data_files().len() < 30);
    }
}

#[test]
fn on_a_full_disk_a_checkpoint_copies_nothing_and_still_frees_space() {
    let mut node = Node::new();
    node.apply((0..80).map(|key| put(key, 1000)));
    node.checkpoint().unwrap();
    // The first files have only garbage, and the others one key each.
    let deleted = (0..80).filter(|key| *key < 40 || key % 8 > 0);
    let keys = deleted.map(|key| KeyRange::Key(format!("k{key:04}").into()));
    node.apply(keys.map(|keys| {
        Operation::Delete(
            Delete {
                keys,
                want_previous: false,
            },
            vec![],
        )
    }));
    node.apply([put(99, 5), put(99, 5), put(99, 5000)]);
    let used = |node: &Node| {
        let length = |file: &PathBuf| node.disk.content(file).unwrap().len() as u64;
        node.disk.files().iter().map(length).sum::<u64>()
    };
    let before = used(&node);
    // The new item fits, and so would the copies instead of it.
    node.disk.set_capacity(Some(before + 7000 + TRAILER_BYTES));
    node.checkpoint().unwrap();
    assert!(used(&node) < before - 25_000);
    let expected = in_memory_copy(&node.store);
    let node = node.restart(Keep::Nothing).unwrap();
    node.assert_equals(&expected);
}

#[test]
fn a_defragmentation_removes_the_garbage_that_other_checkpoints_leave() {
    let mut node = Node::new();
    node.apply((0..8).map(|key| put(key, 900)));
    node.checkpoint().unwrap();
    node.apply((0..5).map(|_| put(1, 0)));
    let has_old_value = |node: &Node| {
        let files = node.data_files().into_iter();
        let mut contents = files.map(|file| node.disk.content(&file).unwrap());
        contents.any(|bytes| bytes.windows(900).any(|window| window == [1; 900]))
    };

    node.checkpoint().unwrap();
    assert!(has_old_value(&node));
    node.checkpoint_with(GarbagePolicy::RemoveAll).unwrap();
    assert!(!has_old_value(&node));

    let hash = node.store.state_hash();
    assert_eq!(
        node.restart(Keep::Nothing).unwrap().store.state_hash(),
        hash
    );
}
