//! Compatibility of a `State`'s Rust types across releases: their shapes, edits and versions.

mod collection_order;
mod compatibility_table;
mod sample_types;
mod type_edits;
mod undecodable_states;
mod versions;

use std::fmt::Display;

use raft_node::{Replicated, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A state that stores each command, and returns it as the output.
#[derive(Serialize, Deserialize)]
struct Values<V>(Vec<V>);

type Node<V> = Replicated<Values<V>>;

impl<V> Default for Values<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V: Clone + Serialize + DeserializeOwned + Send + 'static> State for Values<V> {
    type Command = V;
    type Output = V;

    fn apply(&mut self, value: V) -> V {
        self.0.push(value.clone());
        value
    }
}

async fn values<V>(node: &Node<V>) -> Vec<V>
where
    V: Clone + Serialize + DeserializeOwned + Send + 'static,
{
    node.read(|values| values.0.clone()).await.unwrap()
}

/// Asserts that `result` is an error that contains `why`, and that does not blame the disk.
#[track_caller]
fn assert_fails<T>(result: Result<T, impl Display>, why: &str) {
    let Err(error) = result else {
        panic!("no failure with: {why}");
    };
    let error = error.to_string();
    assert!(error.contains(why), "`{why}` is missing in: {error}");
    assert!(!error.contains("check the disk"), "{error}");
}
