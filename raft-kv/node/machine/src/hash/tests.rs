//! Which values and types have equal hashes.

use std::collections::hash_map::Keys;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use super::*;
use crate::{Machine, State, StateMachine};

fn hash_shape<T: DeserializeOwned + 'static>() -> u64 {
    TypeShape::of::<T>().hash
}

fn hash_value<T: Serialize + DeserializeOwned + 'static>(value: &T) -> Option<u64> {
    super::hash_value(value, &TypeShape::of::<T>())
}

#[derive(Serialize, Deserialize)]
struct Old {
    id: u32,
    name: String,
}

#[derive(Serialize, Deserialize)]
struct Reordered {
    name: String,
    id: i64,
}

#[derive(Serialize, Deserialize)]
struct Extended {
    id: u32,
    name: String,
    tries: u8,
}

#[derive(Serialize, Deserialize)]
enum Tree<T> {
    Empty,
    Fork(Box<Self>, Box<Self>),
    Leaf {
        jobs: BTreeMap<IpAddr, Vec<(String, Old, Option<T>)>>,
    },
}

/// Otherwise, members of two releases would report a difference during an upgrade.
#[test]
fn value_hash_is_stable_across_releases() {
    let old = Old {
        id: 300,
        name: "name".into(),
    };
    let job = (
        "job".to_owned(),
        old,
        Some((-1_i64, 0.5_f64, true, BTreeSet::from(['a', 'b']))),
    );
    let jobs = [(IpAddr::from([10, 0, 0, 1]), vec![job])].into();
    let tree = Tree::Fork(Tree::Empty.into(), Tree::Leaf { jobs }.into());

    assert_eq!(hash_value(&tree), Some(7_497_026_096_081_643_755));
}

#[test]
fn value_hash_ignores_the_order_of_maps_and_sets() {
    let random: HashMap<u8, HashSet<u8>> = (0..30).map(|n| (n, (0..n).collect())).collect();
    let sorted: BTreeMap<u8, BTreeSet<u8>> = (0..30).map(|n| (n, (0..n).collect())).collect();
    assert_eq!(hash_value(&random), hash_value(&sorted));

    assert!(value::is_unordered_collection::<
        std::iter::Copied<Keys<'_, u8, u8>>,
    >());
    assert!(!value::is_unordered_collection::<&Vec<HashSet<u8>>>());
}

#[test]
fn different_values_have_different_hashes() {
    #[track_caller]
    fn assert_hashes_differ<T: Serialize + DeserializeOwned + 'static>(one: T, other: T) {
        assert_ne!(hash_value(&one), hash_value(&other));
    }

    assert_hashes_differ(vec![1, 2], vec![2, 1]);
    assert_hashes_differ(vec![0], vec![0, 0]);
    assert_hashes_differ(vec![vec![1], vec![]], vec![vec![], vec![1]]);
    assert_hashes_differ(None, Some(0));
    assert_hashes_differ(Some(None), Some(Some(0)));
    assert_ne!(hash_value(&true), hash_value(&1));
    assert_ne!(hash_value(&String::new()), hash_value(&0));
    assert_hashes_differ(Ok(0), Err(0));
    assert_hashes_differ(HashSet::from([1, 4]), HashSet::from([2, 3]));
    assert_hashes_differ(HashMap::from([(1, 0)]), HashMap::new());
    assert_hashes_differ(
        HashMap::from([(1, 2), (3, 4)]),
        HashMap::from([(1, 4), (3, 2)]),
    );
}

#[test]
fn compatible_type_edits_keep_the_value_hash() {
    let name = || "job".to_owned();
    let old = hash_value(&Old {
        id: 7,
        name: name(),
    });
    let extended = |tries| {
        hash_value(&Extended {
            id: 7,
            name: name(),
            tries,
        })
    };

    assert_eq!(
        old,
        hash_value(&Reordered {
            name: name(),
            id: 7
        })
    );
    assert_eq!(old, extended(0));
    assert_ne!(old, extended(1));
    assert_eq!(hash_value(&f64::NAN), hash_value(&-f32::NAN));
}

#[test]
fn type_edits_that_may_change_value_hashes_change_the_shape_hash() {
    assert_eq!(hash_shape::<Tree<Old>>(), hash_shape::<Tree<Reordered>>());

    assert_ne!(hash_shape::<Tree<Old>>(), hash_shape::<Tree<Extended>>());
    assert_ne!(hash_shape::<Vec<u8>>(), hash_shape::<HashSet<u8>>());
    assert_ne!(hash_shape::<u8>(), hash_shape::<Option<u8>>());
    assert_ne!(hash_shape::<f32>(), hash_shape::<f64>());
    assert_ne!(hash_shape::<()>(), hash_shape::<u8>());
}

#[test]
fn edit_inside_an_untraceable_type_changes_the_shape_hash() {
    #[derive(Serialize, Deserialize)]
    struct Flat<T> {
        #[serde(flatten)]
        inner: T,
    }

    assert_eq!(hash_shape::<Flat<Old>>(), hash_shape::<Flat<Old>>());
    assert_ne!(hash_shape::<Flat<Old>>(), hash_shape::<Flat<Extended>>());
    assert_ne!(
        hash_shape::<(IpAddr, Old)>(),
        hash_shape::<(IpAddr, Extended)>()
    );
}

#[test]
fn output_hash_ignores_chunk_boundaries() {
    assert_eq!(hash_chunks(["a", "bc"]), hash_chunks(["ab", "", "c"]));
    assert_ne!(hash_chunks(["abc"]), hash_chunks(["abd"]));
}

#[test]
fn set_serialized_as_a_list_is_hashed_without_its_order() {
    #[derive(Serialize, Deserialize)]
    struct Jobs {
        #[serde(serialize_with = "as_list")]
        done: HashSet<u8>,
        queue: Vec<u8>,
        other: Option<Untraced>,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Untraced {
        Only,
    }

    fn as_list<S: Serializer>(set: &HashSet<u8>, out: S) -> Result<S::Ok, S::Error> {
        Vec::from_iter(set).serialize(out)
    }

    let hash = |done, queue| {
        hash_value(&Jobs {
            done: (0..done).collect(),
            queue,
            other: None,
        })
    };
    assert_eq!(hash(30, vec![1, 2]), hash(30, vec![1, 2]));
    assert_ne!(hash(30, vec![1, 2]), hash(31, vec![1, 2]));
    assert_ne!(hash(30, vec![1, 2]), hash(30, vec![2, 1]));

    let beside_a_set = |list: Vec<u8>| hash_value(&(HashSet::from([1]), list));
    assert_ne!(beside_a_set(vec![1, 2]), beside_a_set(vec![2, 1]));
}

#[test]
fn different_empty_json_values_in_a_field_have_different_hashes() {
    #[derive(Serialize, Deserialize)]
    struct Field<T> {
        value: T,
    }

    let empty = [json!(null), json!(0), json!(""), json!([]), json!({})];
    let hashes = empty.map(|value| hash_value(&Field { value }));
    assert_eq!(BTreeSet::from(hashes).len(), hashes.len());
}

#[test]
fn adding_skip_serializing_if_changes_the_hash_format() {
    #[derive(Default, Serialize, Deserialize)]
    enum Mode {
        #[default]
        Open,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Door<const SKIPS: bool> {
        #[serde(default, skip_serializing_if = "skips::<SKIPS>")]
        mode: Mode,
    }

    fn skips<const SKIPS: bool>(_: &Mode) -> bool {
        SKIPS
    }

    impl<const SKIPS: bool> State for Door<SKIPS> {
        type Command = ();
        type Output = ();

        fn apply(&mut self, (): ()) {}
    }

    let old = Machine::<Door<false>>::default();
    let new = Machine::<Door<true>>::default();
    assert_ne!(old.content_hash(), new.content_hash());
    assert_ne!(old.hash_format(), new.hash_format());
}

#[allow(dead_code, reason = "the types are only traced")]
mod outputs {
    use serde::Deserialize;
    use serde::de::DeserializeOwned;

    use crate::hash::{BuildInfo, component_hashes};

    #[derive(Deserialize)]
    enum Reply {
        Done(u8),
        Moved { to: String },
    }

    #[derive(Deserialize)]
    enum Extended {
        Rejected,
        Copied { to: u8 },
        All(Vec<Self>),
        Done(u64),
        Moved { to: String },
    }

    #[derive(Deserialize)]
    enum Renamed {
        #[serde(alias = "Done")]
        Finished(u8),
        Moved {
            to: String,
        },
    }

    #[derive(Deserialize)]
    enum WithField {
        Done(u8),
        Moved { to: String, since: u8 },
    }

    #[derive(Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Done,
    }

    fn is_replay_compared<Old: DeserializeOwned, New: DeserializeOwned>() -> bool {
        let build = |output_shape| BuildInfo {
            id: 0,
            output_shape,
        };
        build(component_hashes::<New>()).has_output_shape_of(&build(component_hashes::<Old>()))
    }

    #[test]
    fn replay_outputs_are_compared_only_if_old_outputs_keep_their_hashes() {
        assert!(is_replay_compared::<Reply, Extended>());
        assert!(is_replay_compared::<Result<u8, Reply>, Result<u8, Extended>>());
        assert!(is_replay_compared::<Renamed, Renamed>());
        assert!(is_replay_compared::<Tagged, Tagged>());

        assert!(!is_replay_compared::<Reply, Result<Reply, u8>>());
        assert!(!is_replay_compared::<(u8, String), (String, u8)>());
        assert!(!is_replay_compared::<Reply, Renamed>());
        assert!(!is_replay_compared::<Reply, WithField>());
        assert!(!is_replay_compared::<Tagged, Reply>());
        assert!(!is_replay_compared::<u8, Option<u8>>());
        assert!(!is_replay_compared::<(u8, u8), (u8, u8, u8)>());
    }

    /// Otherwise, an upgrade of the toolkit would leave its replay unchecked.
    #[test]
    fn output_shape_hashes_are_stable_across_releases() {
        assert_eq!(
            component_hashes::<Reply>(),
            [
                3_920_752_045_555_366_974,
                12_730_500_927_384_621_118,
                15_044_742_854_036_942_968,
                16_749_469_206_614_698_080
            ]
        );
    }
}
