//! Compares the map with a `BTreeMap`.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use fastrand::Rng;

use super::node::{MERGED_WIDTH_MAX, WIDTH_MAX};
use super::*;
use crate::item::Metadata;

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&(number as u16).to_be_bytes())
}

/// An item that can be identified by a number.
fn item(key: &[u8], number: u64) -> Item {
    let numbers = Metadata {
        step: 0,
        create_revision: 0,
        mod_revision: 0,
        version: number,
        lease: 0,
    };
    Item::new(key, b"", b"", numbers)
}

/// Checks the invariants of the tree, and returns its depth.
fn check_invariants(map: &CowMap<Item>) -> usize {
    let mut keys = Vec::new();
    let depth = check_node(&map.root, &mut keys);
    assert_eq!(map.len(), keys.len());
    assert!(keys.is_sorted_by(|a, b| a < b));
    depth
}

/// Checks a node, adds its keys to the keys before it, and returns its depth.
fn check_node<'a>(node: &'a Node<Item>, keys: &mut Vec<&'a [u8]>) -> usize {
    assert!(node.width() <= WIDTH_MAX);
    let children = match node {
        Node::Branch(children) => children,
        Node::Leaf(items) => {
            for (at, item) in items.iter().enumerate() {
                assert_eq!(items.find(item.key()), Ok(at));
                keys.push(item.key());
            }
            return 1;
        }
    };

    let mut depths = Vec::new();
    for (at, child) in children.iter().enumerate() {
        assert_eq!(children.find(&child.start), Ok(at));
        assert!(keys.last().is_none_or(|last| **last < *child.start));

        let first = keys.len();
        depths.push(check_node(&child.node, keys));
        assert_eq!(child.len, keys.len() - first);
        assert!(*child.start <= *keys[first]);
    }
    assert!(depths.iter().all(|depth| *depth == depths[0]));
    depths[0] + 1
}

fn leaf_count(map: &CowMap<Item>) -> usize {
    map.iter().leaves().count()
}

fn has_same_items<'a>(
    found: impl Iterator<Item = &'a Item>,
    expected: impl Iterator<Item = (&'a Bytes, &'a u64)>,
) -> bool {
    found
        .map(|item| (item.key(), item.metadata().version))
        .eq(expected.map(|(key, number)| (&key[..], *number)))
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn cow_map_behaves_like_a_btree_map() {
    let mut model = BTreeMap::new();
    let mut map = CowMap::default();
    // With some other seeds, the map ends too small for the last assertion.
    let mut random = Rng::with_seed(1);
    for round in 0..20 {
        let snapshot = (map.clone(), model.clone());
        for value in 0..1000 {
            let key = key(random.u64(..));
            if model.insert(key.clone(), value).is_none() {
                assert!(map.replace(&key, |_| unreachable!()).is_none());
                map.insert(item(&key, value));
            } else {
                map.replace(&key, |_| item(&key, value)).unwrap();
            }
        }
        // Sometimes remove a long range, and always some single keys.
        let from = key(random.u64(..));
        let to = key(random.u64(..));
        if from < to && round % 3 == 0 {
            let mut gone = Vec::new();
            map.remove_range(&from, Some(&to), |item| {
                gone.push((Bytes::copy_from_slice(item.key()), item.metadata().version));
            });
            let expected = model.extract_if(from..to, |_, _| true);
            assert!(expected.eq(gone));
        }
        for _ in 0..300 {
            let from = key(random.u64(..));
            assert_eq!(map.remove(&from).is_some(), model.remove(&from).is_some());
        }
        check_invariants(&map);
        for _ in 0..10 {
            let from = key(random.u64(..));
            let to = key(random.u64(..));
            let found = map.get(&from).map(|item| item.metadata().version);
            assert_eq!(found.as_ref(), model.get(&from));
            if from <= to {
                let expected = || model.range(from.clone()..to.clone());
                assert_eq!(map.range(&from, Some(&to)).len(), expected().count());
                let range = || map.range(&from, Some(&to));
                assert!(has_same_items(range(), expected()));
                assert!(has_same_items(range().rev(), expected().rev()));
            }
            assert_eq!(map.range(&from, None).len(), model.range(from..).count());
        }
        assert!(has_same_items(map.iter(), model.iter()));
        // The clone must not have changed.
        check_invariants(&snapshot.0);
        assert!(has_same_items(snapshot.0.iter(), snapshot.1.iter()));
    }
    assert_eq!(check_invariants(&map), 3);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn lookup_finds_keys_of_any_length_and_common_prefix() {
    let mut random = Rng::with_seed(xtask_testing::seed());
    let mut draw = || -> Bytes {
        // Use few different bytes, so that keys have long common prefixes, are prefixes of each
        // other, and end with zeros.
        let beginning = ["", "a", "long beginning/", "long beginnings/"][random.usize(0..4)];
        let tail = random.usize(0..12);
        let tail: Vec<u8> = (0..tail)
            .map(|_| [0, 0, 1, 255][random.usize(0..4)])
            .collect();
        [beginning.as_bytes(), &tail].concat().into()
    };
    let mut model = BTreeMap::new();
    let mut map = CowMap::default();
    for round in 0..30_000 {
        let key = draw();
        match model.remove(&key) {
            Some(_) if round % 2 == 0 => {
                let to = Bytes::from([&key[..], &[0]].concat());
                let mut count = 0;
                map.remove_range(&key, Some(&to), |_| count += 1);
                assert_eq!(count, 1);
            }
            before => {
                assert_eq!(map.get(&key).is_some(), before.is_some());
                if before.is_none() {
                    map.insert(item(&key, 0));
                }
                model.insert(key, 0);
            }
        }
        let key = draw();
        let range = (Bound::Included(&key), Bound::Unbounded);
        assert_eq!(map.get(&key).is_some(), model.contains_key(&key));
        if round % 100 == 0 {
            assert_eq!(
                map.range(&key, None).len(),
                model.range::<Bytes, _>(range).count()
            );
        }
        if round % 1000 == 0 {
            check_invariants(&map);
            assert!(has_same_items(map.iter(), model.iter()));
        }
    }
    check_invariants(&map);
    assert!(leaf_count(&map) > 10);
}

#[test]
fn keys_inserted_in_descending_order_are_found() {
    let mut map = CowMap::default();
    // The common prefix is long at first and gets shorter.
    let keys: Vec<Bytes> = (0..3000).rev().map(|n| format!("k{n:06}").into()).collect();
    for (at, key) in keys.iter().enumerate() {
        map.insert(item(key, 0));
        assert!(map.get(key).is_some());
        if at % 500 == 0 {
            check_invariants(&map);
            assert!(keys[..=at].iter().all(|key| map.get(key).is_some()));
        }
    }
    check_invariants(&map);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn leaves_stay_well_filled_after_inserts_and_removals() {
    // Keys in ascending order fill the leaves.
    let mut map = CowMap::default();
    (0..60_000).for_each(|number| map.insert(item(&key(number), 0)));
    check_invariants(&map);
    assert_eq!(leaf_count(&map), 60_000_usize.div_ceil(WIDTH_MAX));
    // Remove most of the keys.
    for number in (0..60_000).filter(|number| number % 100 != 0) {
        map.remove_range(&key(number), Some(&key(number + 1)), |_| {});
    }
    check_invariants(&map);
    assert_eq!(map.len(), 600);
    assert!(leaf_count(&map) <= 2 * 600 / MERGED_WIDTH_MAX + 1);
    map.remove_range(b"", None, |_| {});
    check_invariants(&map);
    assert_eq!((map.len(), leaf_count(&map)), (0, 0));
    map.insert(item(&key(7), 0));
    assert_eq!(map.range(b"", None).len(), 1);
}

#[test]
fn a_clone_shares_everything_except_written_leaves() {
    let mut map = CowMap::default();
    (0..10_000).for_each(|number| map.insert(item(&key(number), number)));
    let snapshot = map.clone();
    map.replace(&key(5000), |old| item(old.key(), 0)).unwrap();
    assert_eq!(map.unshared_leaves(&snapshot), 1);
    let items = map.iter().zip(snapshot.iter());
    assert_eq!(items.filter(|(a, b)| !a.shares_allocation(b)).count(), 1);
}

#[test]
fn iterating_from_both_ends_yields_each_item_once() {
    let mut random = Rng::with_seed(xtask_testing::seed());
    let mut map = CowMap::default();
    (0..5000).for_each(|number| map.push(item(&key(number), number)));
    assert_eq!(check_invariants(&map), 3);

    for _ in 0..100 {
        let from = random.u64(..5000);
        let mut expected = from..(from + random.u64(..300)).min(5000);
        let mut found = map.range(&key(expected.start), Some(&key(expected.end)));
        while !expected.is_empty() {
            assert_eq!(found.len() as u64, expected.end - expected.start);
            let (item, number) = if random.bool() {
                (found.next(), expected.next())
            } else {
                (found.next_back(), expected.next_back())
            };
            assert_eq!(item.map(|item| item.metadata().version), number);
        }
        assert!(found.next().is_none() && found.next_back().is_none());
    }
}

#[test]
fn tree_depth_shrinks_when_items_are_removed() {
    let mut map = CowMap::default();
    (0..10_000).for_each(|number| map.push(item(&key(number), number)));
    map.remove_range(&key(5), Some(&key(4500)), |_| {});
    assert_eq!(check_invariants(&map), 3);

    map.remove_range(&key(5), Some(&key(9000)), |_| {});
    assert_eq!(check_invariants(&map), 2);
    map.remove_range(&key(5), Some(&key(9995)), |_| {});
    assert_eq!((check_invariants(&map), map.len()), (1, 10));
}
