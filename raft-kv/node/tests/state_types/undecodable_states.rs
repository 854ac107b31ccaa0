//! States that cannot be written, or could not be read again.

use raft_node::{Replicated, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::assert_fails;
use crate::helpers::new_cluster;

/// A state that cannot be decoded if its text is empty: the field is omitted, but has no default.
#[derive(Default, Serialize, Deserialize)]
struct Note {
    #[serde(skip_serializing_if = "String::is_empty")]
    text: String,
}

impl State for Note {
    type Command = String;
    type Output = ();

    fn apply(&mut self, text: String) {
        self.text = text;
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Notes(Vec<Note>);

impl State for Notes {
    type Command = String;
    type Output = ();

    fn apply(&mut self, text: String) {
        self.0.push(Note { text });
    }
}

#[tokio::test]
async fn an_undecodable_default_state_is_rejected_at_the_first_start() {
    let started = new_cluster(1).start(1, Replicated::<Note>::start).await;
    assert_fails(started, "missing field `text`");
}

#[tokio::test]
async fn an_undecodable_state_fails_snapshots_and_backups_and_keeps_the_log() {
    let mut cluster = new_cluster(1);
    let node = cluster.start(1, Replicated::<Notes>::start).await.unwrap();
    node.apply(String::new()).await.unwrap();

    let backup = cluster.path().join("backup");
    assert_fails(node.backup(&backup).await, "missing field `text`");
    assert!(!backup.exists());
    assert_fails(cluster.snapshot().await, "missing field `text`");

    cluster.stop_all().await;
    let node = cluster.start(1, Replicated::<Notes>::start).await.unwrap();
    assert_eq!(node.read(|notes| notes.0.len()).await, Ok(1));
}

/// A nested JSON state. A command sets the depth of the state and of the output.
#[derive(Default, Serialize, Deserialize)]
struct Deep(Value);

impl State for Deep {
    type Command = u16;
    type Output = Value;

    fn apply(&mut self, depth: u16) -> Value {
        self.0 = (0..depth).fold(json!(1), |inner, _| Value::Array(vec![inner]));
        self.0.clone()
    }
}

#[tokio::test]
async fn too_deeply_nested_state_or_output_fails_without_stopping_the_node() {
    let mut cluster = new_cluster(1);
    let node = cluster.start(1, Replicated::<Deep>::start).await.unwrap();
    node.apply(255).await.unwrap();
    cluster.snapshot().await.unwrap();

    assert_fails(
        node.apply(300).await,
        "was applied, but the output cannot be encoded",
    );
    assert_fails(cluster.snapshot().await, "nested too deeply");

    assert_eq!(node.apply(1).await, Ok(json!([1])));
}
