//! The bytes and the limits. `raft-kv/node/tests/state_types` has the table of types and edits.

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
fn assert_rejected<T>(result: Result<T, StateError>, reason: &str) {
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.ends_with(reason) && error.len() < 1000, "{error}");
}

#[test]
fn cbor_encoding_matches_golden_bytes() {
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
        assert_eq!(encode(ValueKind::State, &value).unwrap(), bytes);
        assert_eq!(decode(ValueKind::State, bytes), Ok(value));
    }
}

#[test]
fn value_at_the_depth_limit_round_trips_and_a_deeper_value_is_rejected() {
    for kind in [ValueKind::Command, ValueKind::Output, ValueKind::State] {
        let RemainingDepth(depth) = kind.depth_max();
        let deepest = encode(kind, &tree(depth)).unwrap();

        assert_eq!(decode(kind, &deepest), Ok(tree(depth)));
        assert_rejected(encode(kind, &tree(depth + 1)), "nested too deeply");
    }
}

#[test]
fn decoder_rejects_deeply_nested_input() {
    let deep = b"\xbf\x65Boxed".repeat(100_000);
    assert_rejected(decode::<Tree>(ValueKind::State, &deep), "nested too deeply");
}

#[test]
fn recursive_type_that_consumes_no_input_hits_the_depth_limit() {
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);

    assert_rejected(decode::<Chain>(ValueKind::State, &[1]), "nested too deeply");
}

#[test]
fn float_rounding_in_deeply_nested_lists_is_detected() {
    #[derive(Serialize, Deserialize)]
    struct Lists<F>(F, Option<Box<Self>>);

    let lists = (0..100).fold(Lists(0.1, None), |inner, _| Lists(1.0, Some(inner.into())));
    let stored = encode(ValueKind::State, &lists).unwrap();

    let read = decode::<Lists<f32>>(ValueKind::State, &stored);
    assert_rejected(read, "0.1 would be read as 0.10000000149011612");
}

/// This would take many minutes if each element were compared with all others.
#[test]
fn large_set_decodes_after_its_element_type_gains_a_field() {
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
    let stored = encode(ValueKind::State, &old).unwrap();

    let new: HashSet<New> = decode(ValueKind::State, &stored).unwrap();
    assert_eq!(new.len(), old.len());
}

#[test]
fn standard_library_sets_are_encoded_with_the_set_tag() {
    let set = Ok(b"\xd9\x01\x02\x9f\x01\xff".to_vec());
    assert_eq!(encode(ValueKind::State, &HashSet::from([1])), set);
    assert_eq!(encode(ValueKind::State, &BTreeSet::from([1])), set);
    assert_eq!(encode(ValueKind::State, &BinaryHeap::from([1])), set);
}

#[test]
fn untagged_variant_that_decodes_as_another_variant_is_rejected() {
    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Ambiguous {
        Set { key: u8, value: Option<u8> },
        Get { key: u8 },
    }

    let written = encode(ValueKind::Command, &Ambiguous::Get { key: 1 }).unwrap();
    let verified = verify_round_trip::<Ambiguous>(ValueKind::Command, &written);
    assert_rejected(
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
    for _ in 1..ValueKind::State.depth_max().0 / 2 {
        let next = Some(Box::new(value));
        value = Large {
            next,
            ..Large::default()
        };
    }

    let written = encode(ValueKind::State, &value).unwrap();
    verify_round_trip::<Large>(ValueKind::State, &written).unwrap();
}

proptest! {
    #[test]
    fn corrupt_bytes_cause_no_panic(position: prop::sample::Index, byte: u8) {
        let trees = [tree(2), Tree::Pair(-100, 0.5), Tree::Named { a: Some(None) }];
        let mut bytes = encode(ValueKind::State, &trees).unwrap();
        let (start, _) = bytes.split_at(position.index(bytes.len()));
        prop_assert!(decode::<Vec<Tree>>(ValueKind::State, start).is_err());

        *position.get_mut(&mut bytes) = byte;
        let _ = decode::<Vec<Tree>>(ValueKind::State, &bytes);
    }
}

#[test]
fn verifying_and_decoding_a_small_value_allocates_nothing() {
    let stored = encode(ValueKind::Command, &(7, true)).unwrap();
    let check = || {
        verify_round_trip::<(u8, bool)>(ValueKind::Command, &stored).unwrap();
        decode::<(u8, bool)>(ValueKind::Command, &stored).unwrap();
    };

    check();

    assert_eq!(allocation_counter::measure(check).count_total, 0);
}
