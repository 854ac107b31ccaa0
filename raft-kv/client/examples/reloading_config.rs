//! Keeps an application's configuration up to date with the cluster.
//!
//! Start a cluster (`cargo xtask cluster`) and this example, then run `raft-cli put
//! example/config/colour red`:
//! `cargo run -p raft-kv-client --example reloading_config -- [ENDPOINTS]`

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_client::api::{Event, KeyRange};
use raft_kv_client::{Client, Options, ReadError, WatchError};
use tokio::sync::watch;

/// All settings by their keys.
pub(crate) type Settings = BTreeMap<Bytes, Bytes>;

/// Updates `settings` with all changes of the keys under `prefix`, until all its receivers are
/// dropped.
pub(crate) async fn follow(
    client: Client,
    prefix: &str,
    settings: watch::Sender<Settings>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let keys = KeyRange::prefix(prefix);
    'read_again: loop {
        let listed = match client.range(keys.clone()).await {
            Ok(listed) => listed,
            // Keep the current settings until the cluster responds again.
            Err(ReadError::Unavailable(error)) => {
                println!("the settings cannot be read: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            Err(other) => return Err(other.into()),
        };
        let all = listed.kvs.into_iter().map(|kv| (kv.key, kv.value));
        settings.send_replace(all.collect());
        let mut watcher = client
            .watch(keys.clone())
            .from(listed.header.revision + 1)
            .await?;
        let mut events = Vec::new();
        loop {
            let update = tokio::select! {
                update = watcher.next() => update,
                () = settings.closed() => return Ok(()),
            };
            match update {
                Ok(update) => {
                    // Apply all changes of a revision at once, so that readers see no intermediate
                    // state. A large one has several updates.
                    events.extend(update.events);
                    if update.complete {
                        settings.send_modify(|settings| apply(settings, events.drain(..)));
                    }
                }
                // Some changes are no longer available, so read all settings again.
                Err(WatchError::Compacted { .. }) => continue 'read_again,
                Err(other) => return Err(other.into()),
            }
        }
    }
}

fn apply(settings: &mut Settings, events: impl Iterator<Item = Event>) {
    for event in events {
        match event {
            Event::Put { kv, .. } => {
                settings.insert(kv.key, kv.value);
            }
            Event::Deleted { previous } => {
                settings.remove(&previous.key);
            }
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let argument = std::env::args().nth(1);
    let endpoints = argument
        .as_deref()
        .unwrap_or("127.0.0.1:7101,127.0.0.1:7102");
    let client = Client::connect(endpoints.split(','), Options::default())?;
    let (sender, mut settings) = watch::channel(Settings::new());
    let following = tokio::spawn(follow(client, "example/config/", sender));
    while settings.changed().await.is_ok() {
        println!("{:?}", *settings.borrow_and_update());
    }
    following.await?
}
