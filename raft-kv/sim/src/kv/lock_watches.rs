//! The watches of a client that waits for a lock or holds it. Its [`Position`] decides what to
//! watch and what an event means, as in the client library.

use std::collections::BTreeMap;

use raft_kv_client::raw::lock_queue::Position;
use raft_kv_client::raw::machine::{Machine, WatchKey, WatchMessage};

use super::watch_user::WatchRecord;
use crate::event_queue::Time;

/// The watches of a client, with everything that they received.
#[derive(Default)]
pub(super) struct QueueWatches {
    /// The open watches, with their indexes in `streams`.
    open: BTreeMap<WatchKey, usize>,
    streams: Vec<WatchRecord>,
}

impl QueueWatches {
    /// Starts the watches that a position needs.
    pub(super) fn start(&mut self, now: Time, position: &Position, machine: &mut Machine) {
        for watch in position.watches() {
            let key = machine.open_stream(now, watch.clone());
            self.open.insert(key, self.streams.len());
            self.streams.push(WatchRecord::new(watch));
        }
    }

    /// Ends all watches.
    pub(super) fn stop(&mut self, now: Time, machine: &mut Machine) {
        for (key, stream) in std::mem::take(&mut self.open) {
            self.streams[stream].stopped = true;
            machine.close_stream(now, key);
        }
    }

    /// Returns everything that the watches received.
    pub(super) fn streams(&self) -> &[WatchRecord] {
        &self.streams
    }

    /// Records that the request machine has sent a watch request to a node.
    pub(super) fn on_watch_requested(&mut self, now: Time, key: WatchKey, address: &str) {
        if let Some(&stream) = self.open.get(&key) {
            self.streams[stream]
                .requests
                .push((now, address.to_owned()));
        }
    }

    /// Records a message of a watch, and passes it to the position.
    pub(super) fn on_watch_message(
        &mut self,
        now: Time,
        key: WatchKey,
        message: WatchMessage,
        position: &mut Position,
    ) {
        let Some(&stream) = self.open.get(&key) else {
            return;
        };

        match &message {
            WatchMessage::Changes {
                changes,
                unfinished,
            } => {
                for (nth, change) in (1..).zip(changes) {
                    let is_complete = !unfinished || nth < changes.len();
                    position.on_events(change.revision, &change.events, is_complete);
                }
            }
            WatchMessage::Ended(_) => {
                self.open.remove(&key);
                position.on_watch_gap();
            }
            WatchMessage::Started | WatchMessage::Progress { .. } => {}
        }
        self.streams[stream].messages.push((now, message));
    }
}
