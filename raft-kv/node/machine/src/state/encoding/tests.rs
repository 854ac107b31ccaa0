//! The bytes and the limits. `raft-kv/node/tests/types` has the table of types and edits.

use std::collections::{BTreeSet, BinaryHeap, HashSet};

use proptest::prelude::*;
use serde::Deserialize;

use super::*;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Tree {
    Leaf,
    Pair(i8, f32),
    Named { a: Option<Option<()>> },
    Boxed(Box<Tree>),
}

fn tree(depth: usize) -> Tree {
    (0..depth).fold(Tree::Leaf, |inner, _| Tree::Boxed(Box::new(inner)))
}

#[track_caller]
fn assert_refused<T>(result: Result<T, StateError>, why: &str) {
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.ends_with(why) && error.len() < 1000, "{error}");
}

#[test]
fn the_bytes_are_as_specified() {
    let named = |a| Tree::Named { a };
    let samples: [(Tree, &[u8]); 5] = [
        (tree(1), b"\xbf\x65Boxed\x64Leaf\xff"),
        (
            Tree::Pair(-2, 1.0),
            b"\xbf\x64Pair\x9f\x21\xfa\x3f\x80\0\0\xff\xff",
        ),
        (named(None), b"\xbf\x65Named\xbf\x61a\xf6\xff\xff"),
        (named(Some(None)), b"\xbf\x65Named\xbf\x61a\xc6\xf6\xff\xff"),
        (
            named(Some(Some(()))),
            b"\xbf\x65Named\xbf\x61a\xc6\xc6\xf7\xff\xff",
        ),
    ];

    for (value, bytes) in samples {
        assert_eq!(encode(Subject::State, &value).unwrap(), bytes);
        assert_eq!(decode(Subject::State, bytes), Ok(value));
    }
}

#[test]
fn the_deepest_value_that_is_encoded_is_decoded() {
    for subject in [Subject::Command, Subject::Output, Subject::State] {
        let Depth(depth) = subject.depth_max();
        let deepest = encode(subject, &tree(depth)).unwrap();

        assert_eq!(decode(subject, &deepest), Ok(tree(depth)));
        assert_refused(encode(subject, &tree(depth + 1)), "nested too deeply");
    }
}

#[test]
fn deep_input_is_refused() {
    let deep = b"\xbf\x65Boxed".repeat(100_000);
    assert_refused(decode::<Tree>(Subject::State, &deep), "nested too deeply");
}

#[test]
fn a_type_that_nests_without_reading_is_stopped() {
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);

    assert_refused(decode::<Chain>(Subject::State, &[1]), "nested too deeply");
}

#[test]
fn a_change_in_deep_lists_is_found() {
    #[derive(Serialize, Deserialize)]
    struct Lists<F>(F, Option<Box<Self>>);

    let lists = (0..100).fold(Lists(0.1, None), |inner, _| Lists(1.0, Some(inner.into())));
    let stored = encode(Subject::State, &lists).unwrap();

    let read = decode::<Lists<f32>>(Subject::State, &stored);
    assert_refused(read, "0.1 would be read as 0.10000000149011612");
}

/// This would take many minutes if each element were compared with all others.
#[test]
fn a_large_set_of_edited_elements_is_read() {
    #[derive(PartialEq, Eq, Hash, Serialize)]
    struct Old {
        x: u32,
        y: u32,
    }
    #[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
    struct New {
        z: Option<u32>,
        y: u32,
        x: u32,
    }

    let old: HashSet<_> = (0..20_000).map(|x| Old { x, y: x % 7 }).collect();
    let stored = encode(Subject::State, &old).unwrap();

    let new: HashSet<New> = decode(Subject::State, &stored).unwrap();
    assert_eq!(new.len(), old.len());
}

#[test]
fn the_sets_of_the_standard_library_are_marked() {
    let set = Ok(b"\xd9\x01\x02\x9f\x01\xff".to_vec());
    assert_eq!(encode(Subject::State, &HashSet::from([1])), set);
    assert_eq!(encode(Subject::State, &BTreeSet::from([1])), set);
    assert_eq!(encode(Subject::State, &BinaryHeap::from([1])), set);
}

#[test]
fn a_value_that_would_return_as_another_is_found() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Ambiguous {
        Set { key: u8, value: Option<u8> },
        Get { key: u8 },
    }

    let written = encode(Subject::Command, &Ambiguous::Get { key: 1 }).unwrap();
    let verified = verify::<Ambiguous>(Subject::Command, &written);
    assert_refused(
        verified,
        "`value`: a value would appear that was not written",
    );
}

/// A test has the same stack as the threads of a node.
#[test]
fn large_structs_at_the_greatest_depth_fit_on_the_stack() {
    macro_rules! large {
        ($($field:ident)*) => {
            #[derive(Default, Serialize, Deserialize)]
            struct Large { $($field: String,)* next: Option<Box<Large>> }
        };
    }
    large!(a b c d e f g h i j k l m n o p q r s t);

    // The struct and the option are a level each.
    let mut value = Large::default();
    for _ in 1..Subject::State.depth_max().0 / 2 {
        let next = Some(Box::new(value));
        value = Large {
            next,
            ..Large::default()
        };
    }

    let written = encode(Subject::State, &value).unwrap();
    verify::<Large>(Subject::State, &written).unwrap();
}

proptest! {
    #[test]
    fn corrupt_bytes_cause_no_panic(position: prop::sample::Index, byte: u8) {
        let trees = [tree(2), Tree::Pair(-100, 0.5), Tree::Named { a: Some(None) }];
        let mut bytes = encode(Subject::State, &trees).unwrap();
        let (start, _) = bytes.split_at(position.index(bytes.len()));
        prop_assert!(decode::<Vec<Tree>>(Subject::State, start).is_err());

        *position.get_mut(&mut bytes) = byte;
        let _ = decode::<Vec<Tree>>(Subject::State, &bytes);
    }
}

#[test]
fn checking_a_small_value_allocates_nothing() {
    let stored = encode(Subject::Command, &(7, true)).unwrap();
    let check = || {
        verify::<(u8, bool)>(Subject::Command, &stored).unwrap();
        decode::<(u8, bool)>(Subject::Command, &stored).unwrap();
    };

    check();

    assert_eq!(allocation_counter::measure(check).count_total, 0);
}
