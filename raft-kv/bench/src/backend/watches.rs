//! Watches of the numbered keys, with raft-kv's own protocol.

use anyhow::Result;
use raft_kv_client::Client;
use raft_kv_client::api::{Event, KeyRange};

use super::key;
use crate::load::{ObservedValue, value};

/// A watch of one key.
pub(crate) struct Watch {
    key: u64,
    updates: raft_kv_client::Watch,
}

impl Watch {
    /// Starts a watch. It reports all writes after this call.
    pub(crate) async fn start(client: &Client, number: u64) -> Result<Watch> {
        let updates = client.watch(KeyRange::Key(key(number))).await?;
        Ok(Watch {
            key: number,
            updates,
        })
    }

    /// Waits for the next writes of the key, in the order of their revisions. Returns none after
    /// any other event, or if the watch has ended.
    pub(crate) async fn next(&mut self) -> Option<Vec<ObservedValue>> {
        let update = self.updates.next().await.ok()?;
        let found = |event: &Event| match event {
            Event::Put { kv, .. } if kv.mod_revision == update.revision => Some(ObservedValue {
                revision: kv.mod_revision,
                write_number: value::decode(self.key, &kv.value),
            }),
            _ => None,
        };
        update.events.iter().map(found).collect()
    }
}
