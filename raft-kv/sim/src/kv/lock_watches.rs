//! The watches of a client that waits for a lock or holds it: of its own key in the queue, and of
//! the key before it. [`queue`] decides what an event means, as in the client library.

use raft_kv_api::{KeyRange, KeyValue, Revision, Watch};
use raft_kv_client::raw::lock_queue as queue;
use raft_kv_client::raw::machine::{Machine, WatchKey, WatchMessage};

use super::watcher::Stream;
use crate::event_queue::Time;

/// What the client must do after an event.
#[derive(Clone, Copy, Debug)]
pub(super) enum News {
    /// Its key was deleted or replaced, or lost its lease. It does not hold the lock any more.
    Lost,
    /// Some changes of its key are no longer available. It must read the key.
    Missed,
    /// The key before its own has changed, or may have. It must look at the queue again.
    Look,
}

/// The watches of a client, with everything that they received.
#[derive(Default)]
pub(super) struct KeyWatches {
    own: Option<KeyWatch>,
    before: Option<KeyWatch>,
    streams: Vec<Stream>,
}

struct KeyWatch {
    kv: KeyValue,
    /// `None` if the watch has ended, because some changes were compacted.
    key: Option<WatchKey>,
    stream: usize,
}

impl KeyWatches {
    /// Watches the client's own key. `seen` is the revision at which the key was as given.
    pub(super) fn guard(
        &mut self,
        now: Time,
        own: KeyValue,
        seen: Revision,
        machine: &mut Machine,
    ) {
        self.own = Some(self.begin(now, own, seen, machine));
    }

    /// Watches the key before the client's own.
    pub(super) fn wait_for(
        &mut self,
        now: Time,
        before: KeyValue,
        seen: Revision,
        machine: &mut Machine,
    ) {
        self.before = Some(self.begin(now, before, seen, machine));
    }

    fn begin(
        &mut self,
        now: Time,
        kv: KeyValue,
        seen: Revision,
        machine: &mut Machine,
    ) -> KeyWatch {
        let watch = Watch {
            keys: KeyRange::Key(kv.key.clone()),
            from: seen + 1,
            want_previous: false,
        };

        let key = Some(machine.open_stream(now, watch.clone()));
        self.streams.push(Stream::new(watch));
        let stream = self.streams.len() - 1;
        KeyWatch { kv, key, stream }
    }

    /// Ends both watches.
    pub(super) fn stop(&mut self, now: Time, machine: &mut Machine) {
        for watch in [self.own.take(), self.before.take()].into_iter().flatten() {
            if let Some(key) = watch.key {
                self.streams[watch.stream].stopped = true;
                machine.close_stream(now, key);
            }
        }
    }

    /// Returns the key that the client waits for, or `None` after it has changed.
    pub(super) fn before(&self) -> Option<&KeyValue> {
        self.before.as_ref().map(|watch| &watch.kv)
    }

    /// Returns the client's own key if its watch missed some changes.
    pub(super) fn missed(&self) -> Option<&KeyValue> {
        let missed = self.own.as_ref().filter(|own| own.key.is_none());
        missed.map(|own| &own.kv)
    }

    /// Returns everything that the watches received.
    pub(super) fn streams(&self) -> &[Stream] {
        &self.streams
    }

    /// The machine asks a node for a watch.
    pub(super) fn sent(&mut self, now: Time, key: WatchKey, address: &str) {
        let all = self.own.iter().chain(&self.before);
        if let Some(watch) = all.into_iter().find(|watch| watch.key == Some(key)) {
            let stream = &mut self.streams[watch.stream];
            stream.at.push((now, address.to_owned()));
        }
    }

    /// The machine reports something about a watch.
    pub(super) fn on_watch_message(
        &mut self,
        now: Time,
        key: WatchKey,
        message: WatchMessage,
        machine: &mut Machine,
    ) -> Option<News> {
        let is_it = |watch: &&mut KeyWatch| watch.key == Some(key);
        let (watch, is_own) = match self.own.as_mut().filter(is_it) {
            Some(own) => (own, true),
            None => (self.before.as_mut().filter(is_it)?, false),
        };

        let changed = match &message {
            WatchMessage::Changes { changes, .. } => changes
                .iter()
                .any(|change| queue::is_changed(&watch.kv, &change.events)),
            WatchMessage::Started | WatchMessage::Progress { .. } | WatchMessage::Ended(_) => false,
        };
        let ended = matches!(message, WatchMessage::Ended(_));

        let stream = &mut self.streams[watch.stream];
        stream.messages.push((now, message));
        if ended {
            watch.key = None;
        }

        if is_own {
            return match (changed, ended) {
                (true, _) => Some(News::Lost),
                (_, true) => Some(News::Missed),
                _ => None,
            };
        }

        // One change is enough, because the client then looks at the queue again.
        if changed {
            stream.stopped = true;
            machine.close_stream(now, key);
        }
        (changed || ended).then(|| {
            self.before = None;
            News::Look
        })
    }
}
