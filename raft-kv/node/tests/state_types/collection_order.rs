//! Type changes that would turn the arbitrary order of a hash map or hash set into a meaningful
//! one.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

use raft_node::{LogId, Machine, OldState, State, StateError, StateMachine, assert_convertible};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Node, Values, assert_fails, values};
use crate::helpers::new_cluster;

/// A map that keeps its insertion order, like the one in the crate indexmap.
#[derive(Clone, Debug, Default)]
struct IndexMap(Vec<(u8, u8)>);

impl IntoIterator for &IndexMap {
    type Item = (u8, u8);
    type IntoIter = std::vec::IntoIter<(u8, u8)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.clone().into_iter()
    }
}

impl Serialize for IndexMap {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_map(self)
    }
}

impl<'de> Deserialize<'de> for IndexMap {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for IndexMap {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Self, A::Error> {
        while let Some(entry) = entries.next_entry()? {
            self.0.push(entry);
        }
        Ok(self)
    }
}

const ACCIDENTAL_ORDER_ERROR: &str = "the stored order of this set or map is accidental";

fn map<M: FromIterator<(u8, u8)>>() -> M {
    (0..20).map(|key| (key, key)).collect()
}

/// Returns the snapshot of a state after one command.
fn snapshot<T: State>(command: &T::Command) -> Vec<u8> {
    let mut machine = Machine::<T>::default();
    let command = Machine::<T>::encode_command(command).unwrap();
    machine.apply(LogId::new(1, 1), &command).unwrap();

    let mut bytes = Vec::new();
    machine.snapshot().write_to(&mut bytes).unwrap();
    bytes
}

fn restore<T: State>(mut snapshot: &[u8]) -> std::io::Result<()> {
    Machine::<T>::default().restore(LogId::new(1, 1), &mut snapshot)
}

#[tokio::test]
async fn a_node_rejects_reading_a_stored_hash_map_as_an_index_map() {
    let mut cluster = new_cluster(1);
    let old = cluster
        .start(1, Node::<HashMap<u8, u8>>::start)
        .await
        .unwrap();
    old.apply(map()).await.unwrap();

    assert_fails(
        cluster.restart(1, Node::<IndexMap>::start).await,
        ACCIDENTAL_ORDER_ERROR,
    );

    let sorted = cluster
        .start(1, Node::<BTreeMap<u8, u8>>::start)
        .await
        .unwrap();
    assert_eq!(values(&sorted).await, [map()]);
    // A node that has started from a snapshot marks its maps too.
    assert_fails(
        cluster.restart(1, Node::<IndexMap>::start).await,
        ACCIDENTAL_ORDER_ERROR,
    );
}

#[test]
fn reading_a_stored_set_as_a_list_is_rejected() {
    let stored = snapshot::<Values<HashSet<u8>>>(&(0..20).collect());
    assert_fails(restore::<Values<Vec<u8>>>(&stored), ACCIDENTAL_ORDER_ERROR);
}

#[test]
fn a_conversion_may_pass_sets_and_maps_through_json() {
    type Groups = HashMap<String, HashSet<u8>>;

    #[derive(Default, Serialize, Deserialize)]
    struct ThroughJson(Vec<Groups>);

    impl State for ThroughJson {
        type Command = ();
        type Output = ();
        const VERSION: u16 = 2;

        fn apply(&mut self, (): ()) {}

        fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
            serde_json::from_value(old.decode()?).map_err(StateError::new)
        }
    }

    let stored = snapshot::<Values<Groups>>(&[("a".into(), [1, 2].into())].into());
    restore::<ThroughJson>(&stored).unwrap();
}

#[test]
fn maps_are_stored_with_a_tag_and_restored_with_or_without_it() {
    type Nested = Values<BTreeSet<BTreeMap<u8, u8>>>;
    let start = &[1, 0, 1, 0, 0x9f, 0xd9, 1, 2, 0x9f][..];
    let tag = &[0xd9, 1, 3];
    let map = &[0xbf, 5, 6, 0xff, 0xff, 0xff];

    let stored = snapshot::<Nested>(&[[(5, 6)].into()].into());
    assert_eq!(stored, [start, tag, map].concat());
    restore::<Nested>(&stored).unwrap();
    restore::<Nested>(&[start, map].concat()).unwrap();
}

#[derive(Default, Serialize, Deserialize)]
struct Workers(HashMap<u8, u8>);

impl State for Workers {
    type Command = Vec<(u8, u8)>;
    type Output = ();

    fn apply(&mut self, workers: Self::Command) {
        self.0.extend(workers);
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Queued<const SORTS: bool>(IndexMap);

impl<const SORTS: bool> State for Queued<SORTS> {
    type Command = Vec<(u8, u8)>;
    type Output = ();
    const VERSION: u16 = 2;

    fn apply(&mut self, workers: Self::Command) {
        self.0.0.extend(workers);
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        let mut workers = Vec::from_iter(old.decode::<Workers>()?.0);
        if SORTS {
            workers.sort_unstable();
        }
        Ok(Self(IndexMap(workers)))
    }
}

#[test]
fn converting_a_hash_map_to_an_ordered_map_requires_sorting() {
    let stored = snapshot::<Workers>(&map());

    assert_fails(restore::<Queued<false>>(&stored), "another state each time");
    restore::<Queued<true>>(&stored).unwrap();
    assert_convertible::<Workers, Queued<true>>([map()]);
}

#[test]
#[should_panic(expected = "`convert` returns another state than the new program has")]
fn assert_convertible_detects_commands_that_give_another_order_than_convert() {
    assert_convertible::<Workers, Queued<true>>([vec![(2, 0), (1, 0)]]);
}
