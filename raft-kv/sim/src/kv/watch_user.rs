//! A client with several watches. They start at revisions of any age. Some clients are slow, so
//! that their watches have to pause.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::{KeyRange, KvRequest, Revision, Watch};
use raft_kv_client::raw::lock_queue as queue;
use raft_kv_client::raw::machine::{Machine, WatchKey, WatchMessage};

use super::lock_requests::LOCKS;
use crate::event_queue::Time;
use crate::random::random_delay;

/// A watch, and everything that it received.
pub(super) struct WatchRecord {
    pub(super) watch: Watch,
    pub(super) messages: Vec<(Time, WatchMessage)>,
    /// Whether the client ended the watch.
    pub(super) stopped: bool,
    /// When and to which node each request for this watch was sent.
    pub(super) requests: Vec<(Time, String)>,
    /// How many times the watch exceeded its limit and had to pause.
    pub(super) pause_count: u64,
    /// The received bytes that the client has not processed yet.
    unprocessed_bytes: usize,
}

/// Starts and ends watches, and processes their events.
pub(super) struct WatchUser {
    rng: Rng,
    pause: Duration,
    next_at: Time,
    /// How long it takes to process an event.
    processing_time: Duration,
    open_max: usize,
    bytes_max: usize,
    streams: Vec<WatchRecord>,
    open: BTreeMap<WatchKey, usize>,
    unprocessed_messages: VecDeque<(Time, WatchKey, usize)>,
    /// The newest known revision.
    newest: Revision,
}

impl WatchUser {
    pub(super) fn new(mut rng: Rng) -> Self {
        Self {
            pause: Duration::from_millis(rng.u64(500..4000)),
            next_at: Time::ZERO,
            processing_time: Duration::from_millis([0, 0, 300, 2000][rng.usize(0..4)]),
            open_max: rng.usize(1..=4),
            bytes_max: if rng.bool() {
                rng.usize(1500..6000)
            } else {
                1 << 20
            },
            streams: Vec::new(),
            open: BTreeMap::new(),
            unprocessed_messages: VecDeque::new(),
            newest: 0,
            rng,
        }
    }

    /// Returns how many bytes of a watch may wait for this client.
    pub(super) fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub(super) fn streams(&self) -> &[WatchRecord] {
        &self.streams
    }

    /// Returns when the watcher acts next.
    pub(super) fn next_at(&self, is_paused: bool) -> Time {
        let take = self
            .unprocessed_messages
            .front()
            .map(|(at, ..)| if is_paused { Time::ZERO } else { *at });
        let own = (!is_paused).then_some(self.next_at);
        take.into_iter().chain(own).min().unwrap_or(Time::MAX)
    }

    /// Processes received events, and starts and ends watches.
    pub(super) fn act(&mut self, now: Time, is_paused: bool, machine: &mut Machine) {
        // At the end of a run, everything is processed at once.
        let is_due = |(at, ..): &mut (Time, WatchKey, usize)| is_paused || *at <= now;
        while let Some((_, key, bytes)) = self.unprocessed_messages.pop_front_if(is_due) {
            if let Some(&number) = self.open.get(&key) {
                let stream = &mut self.streams[number];
                stream.unprocessed_bytes = stream.unprocessed_bytes.saturating_sub(bytes);
                machine.report_consumed(now, key, bytes);
            }
        }

        if is_paused || now < self.next_at {
            return;
        }
        self.next_at = now + random_delay(&mut self.rng, self.pause);

        // Ends a watch now and then, even if there is capacity for more.
        if self.open.len() >= self.open_max || self.rng.u8(0..8) == 0 {
            let which = self.rng.usize(0..self.open.len().max(1));
            if let Some((&key, &number)) = self.open.iter().nth(which) {
                self.open.remove(&key);
                self.streams[number].stopped = true;
                machine.close_stream(now, key);
            }
        }

        for &key in self.open.keys() {
            let revision = self.newest;
            machine.send_on_stream(now, key, |request| KvRequest::WatchProgress {
                request,
                revision,
            });
        }

        while self.open.len() < self.open_max {
            let watch = self.draw();
            let key = machine.open_stream(now, watch.clone());
            self.open.insert(key, self.streams.len());
            self.streams.push(WatchRecord::new(watch));
        }
    }

    /// Records that the request machine has sent a watch request to a node.
    pub(super) fn on_watch_requested(&mut self, now: Time, key: WatchKey, address: &str) {
        if let Some(&number) = self.open.get(&key) {
            self.streams[number]
                .requests
                .push((now, address.to_owned()));
        }
    }

    /// Records a message that a watch has received.
    pub(super) fn on_watch_message(&mut self, now: Time, key: WatchKey, message: WatchMessage) {
        let Some(&number) = self.open.get(&key) else {
            return;
        };

        let revision = match &message {
            WatchMessage::Changes { changes, .. } => {
                changes.last().map_or(0, |change| change.revision)
            }
            WatchMessage::Progress { revision } => *revision,
            WatchMessage::Started | WatchMessage::Ended(_) => 0,
        };
        self.newest = self.newest.max(revision);

        let stream = &mut self.streams[number];
        let bytes = message.bytes();
        if bytes > 0 {
            self.unprocessed_messages
                .push_back((now + self.processing_time, key, bytes));
            stream.unprocessed_bytes += bytes;
            stream.pause_count += u64::from(stream.unprocessed_bytes > self.bytes_max);
        }

        if let WatchMessage::Ended(_) = message {
            self.open.remove(&key);
        }
        stream.messages.push((now, message));
    }

    fn draw(&mut self) -> Watch {
        // Continue a watch that ended earlier.
        if self.rng.u8(0..3) == 0 && !self.streams.is_empty() {
            let which = self.rng.usize(0..self.streams.len());
            let before = &self.streams[which];
            if !before.has_failed() {
                return Watch {
                    from: before.next_revision(),
                    ..before.watch.clone()
                };
            }
        }

        let key = |name: &'static str| Bytes::from_static(name.as_bytes());
        let keys = match self.rng.u8(0..8) {
            0 => KeyRange::Key(key("key0")),
            1 => KeyRange::Key(key("many1")),
            2 => KeyRange::Prefix(key("many")),
            3 => KeyRange::Prefix(Bytes::new()),
            4 => KeyRange::Range(key("key1"), Some(key("many2"))),
            5 => KeyRange::Prefix(key("member")),
            which => queue::queue_range(LOCKS[usize::from(which) % LOCKS.len()].as_bytes()),
        };

        let from = match self.rng.u8(0..4) {
            0 => 1,
            1 => self.newest.saturating_sub(self.rng.u64(0..60)) + 1,
            // A watch may also begin in the future.
            2 => self.newest + self.rng.u64(1..20),
            _ => self.newest + 1,
        };

        Watch {
            keys,
            from,
            want_previous: self.rng.bool(),
        }
    }
}

impl WatchRecord {
    pub(super) fn new(watch: Watch) -> Self {
        Self {
            watch,
            messages: Vec::new(),
            stopped: false,
            requests: Vec::new(),
            pause_count: 0,
            unprocessed_bytes: 0,
        }
    }

    /// Returns the first revision that the watch has not received completely.
    pub(super) fn next_revision(&self) -> Revision {
        let mut messages = self.messages.iter().rev();
        let reached = messages.find_map(|(_, message)| match message {
            WatchMessage::Changes {
                changes,
                unfinished,
            } => Some(changes.last()?.revision + u64::from(!unfinished)),
            WatchMessage::Progress { revision } => Some(revision + 1),
            WatchMessage::Started | WatchMessage::Ended(_) => None,
        });
        reached.unwrap_or(self.watch.from)
    }

    fn has_failed(&self) -> bool {
        matches!(self.messages.last(), Some((_, WatchMessage::Ended(_))))
    }
}
