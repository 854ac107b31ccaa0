//! Compares the map with a `BTreeMap`.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::*;
use crate::item::Metadata;
use fastrand::Rng;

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

/// Checks the invariants of the chunks.
fn check(map: &CowMap<Item>) {
    let chunks: Vec<&Chunk<Item>> = map.chunks.iter().collect();
    assert!(chunks.is_sorted_by(|a, b| a.start < b.start));
    for (at, part) in chunks.iter().enumerate() {
        assert_eq!(part.len, part.items.len());
        assert!((1..=CHUNK_KEYS_MAX).contains(&part.len));
        let keys: Vec<&[u8]> = part.items.iter().map(Item::key).collect();
        assert!(keys.is_sorted_by(|a, b| a < b));
        for (place, &key) in keys.iter().enumerate() {
            assert!(at == 0 || *part.start <= *key);
            assert!(chunks.get(at + 1).is_none_or(|next| *key < *next.start));
            assert_eq!(part.items.find(key), Ok(place));
        }
    }
    let lengths: Vec<usize> = chunks.iter().map(|part| part.len).collect();
    assert_eq!(map.len(), lengths.iter().sum::<usize>());
    assert!(
        lengths
            .windows(2)
            .all(|pair| pair[0] + pair[1] > JOINED_KEYS_MAX),
        "small neighbours: {lengths:?}"
    );
}

fn same<'a>(
    found: impl Iterator<Item = &'a Item>,
    expected: impl Iterator<Item = (&'a Bytes, &'a u64)>,
) -> bool {
    found
        .map(|item| (item.key(), item.metadata().version))
        .eq(expected.map(|(key, number)| (&key[..], *number)))
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn it_behaves_like_a_btree_map() {
    let mut plain = BTreeMap::new();
    let mut map = CowMap::default();
    // With some other seeds, the map ends too small for the last assertion.
    let mut random = Rng::with_seed(1);
    for round in 0..20 {
        let picture = (map.clone(), plain.clone());
        for value in 0..1000 {
            let key = key(random.u64(..));
            if plain.insert(key.clone(), value).is_none() {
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
            map.extract(&from, Some(&to), |item| {
                gone.push((Bytes::copy_from_slice(item.key()), item.metadata().version));
            });
            let expected = plain.extract_if(from..to, |_, _| true);
            assert!(expected.eq(gone));
        }
        for _ in 0..300 {
            let from = key(random.u64(..));
            let to = Bytes::from([&from[..], &[0]].concat());
            map.extract(&from, Some(&to), |_| {});
            plain.remove(&from);
        }
        check(&map);
        for _ in 0..10 {
            let from = key(random.u64(..));
            let to = key(random.u64(..));
            let found = map.get(&from).map(|item| item.metadata().version);
            assert_eq!(found.as_ref(), plain.get(&from));
            if from <= to {
                let expected = || plain.range(from.clone()..to.clone());
                assert_eq!(map.count(&from, Some(&to)), expected().count());
                let range = || map.range(from.clone(), Some(to.clone()));
                assert!(same(range(), expected()));
                assert!(same(range().rev(), expected().rev()));
            }
            assert_eq!(map.count(&from, None), plain.range(from..).count());
        }
        assert!(same(map.iter(), plain.iter()));
        // The clone must not have changed.
        check(&picture.0);
        assert!(same(picture.0.iter(), picture.1.iter()));
    }
    assert!(map.chunks.len() > 10 && map.len() > 10_000);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn keys_of_all_lengths_and_beginnings_are_found() {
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
    let mut plain = BTreeMap::new();
    let mut map = CowMap::default();
    for round in 0..30_000 {
        let key = draw();
        match plain.remove(&key) {
            Some(_) if round % 2 == 0 => {
                let to = Bytes::from([&key[..], &[0]].concat());
                let mut count = 0;
                map.extract(&key, Some(&to), |_| count += 1);
                assert_eq!(count, 1);
            }
            before => {
                assert_eq!(map.get(&key).is_some(), before.is_some());
                if before.is_none() {
                    map.insert(item(&key, 0));
                }
                plain.insert(key, 0);
            }
        }
        let key = draw();
        let range = (Bound::Included(&key), Bound::Unbounded);
        assert_eq!(map.get(&key).is_some(), plain.contains_key(&key));
        if round % 100 == 0 {
            assert_eq!(
                map.count(&key, None),
                plain.range::<Bytes, _>(range).count()
            );
        }
        if round % 1000 == 0 {
            check(&map);
            assert!(same(map.iter(), plain.iter()));
        }
    }
    check(&map);
    assert!(map.chunks.len() > 10);
}

#[test]
fn keys_may_come_in_descending_order() {
    let mut map = CowMap::default();
    // The common prefix is long at first and gets shorter.
    let keys: Vec<Bytes> = (0..3000).rev().map(|n| format!("k{n:06}").into()).collect();
    for (at, key) in keys.iter().enumerate() {
        map.insert(item(key, 0));
        assert!(map.get(key).is_some());
        if at % 500 == 0 {
            check(&map);
            assert!(keys[..=at].iter().all(|key| map.get(key).is_some()));
        }
    }
    check(&map);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn chunks_stay_well_filled() {
    // Keys in ascending order fill the chunks.
    let mut map = CowMap::default();
    (0..60_000).for_each(|number| map.insert(item(&key(number), 0)));
    check(&map);
    assert_eq!(map.chunks.len(), 60_000_usize.div_ceil(CHUNK_KEYS_MAX));
    // Remove most of the keys.
    for number in (0..60_000).filter(|number| number % 100 != 0) {
        map.extract(&key(number), Some(&key(number + 1)), |_| {});
    }
    check(&map);
    assert_eq!(map.len(), 600);
    assert!(map.chunks.len() <= 2 * 600 / JOINED_KEYS_MAX + 1);
    map.extract(b"", None, |_| {});
    check(&map);
    assert_eq!((map.len(), map.chunks.len()), (0, 0));
    map.insert(item(&key(7), 0));
    assert_eq!(map.count(b"", None), 1);
}

#[test]
fn a_clone_shares_everything_except_written_chunks() {
    let mut map = CowMap::default();
    (0..10_000).for_each(|number| map.insert(item(&key(number), number)));
    let picture = map.clone();
    map.replace(&key(5000), |old| item(old.key(), 0)).unwrap();
    assert_eq!(map.unshared_chunks(&picture), 1);
    let items = map.iter().zip(picture.iter());
    assert_eq!(items.filter(|(a, b)| !a.is_same(b)).count(), 1);
}
