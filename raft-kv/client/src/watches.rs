//! Watches: which endpoint serves each, and where it continues.
//!
//! A watch starts on any connected endpoint. If that fails, the watch continues on another one,
//! from the first revision that was not received completely. If a part of it was received, the
//! machine skips that many events, because all nodes send them in the same order.
//!
//! An endpoint with watches must show that it is connected to the rest of the cluster: by sending
//! changes, or by knowing the leader and having applied what this client has already seen.
//! Otherwise its watches move to another endpoint, even if the connection works.
//!
//! The caller receives all changes from the requested revision on, once and in order. At most
//! [`Config::watch_bytes_max`](super::Config::watch_bytes_max) wait for the caller, or 16 times as
//! much within a large revision.

use std::collections::{BTreeMap, BTreeSet};

use super::backoff::Backoff;
use super::endpoint::{Endpoint, EndpointIndex};
use super::{Attempt, Config, ConnectionId, Machine, Output, Purpose, Time};
use crate::api::{
    Change, Event, KeyValue, Reply, Request, RequestError, Response, Revision, Watch, WatchReply,
};
use crate::failure::{Cause, Failure};

/// Identifies a watch of a machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatchKey(pub(super) u64);

/// A message of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchMessage {
    /// Changes in the order of their revisions, each once.
    Changes {
        /// The changes.
        changes: Vec<Change>,
        /// Whether the next message continues the last revision.
        unfinished: bool,
    },
    /// All changes up to a revision have been received. While the store is idle, the revision is
    /// repeated.
    Progress {
        /// The revision.
        revision: Revision,
    },
    /// The watch has ended: it was refused or [compacted](crate::api::RevisionError::Compacted),
    /// there are too many watches, waiting is [no use](super::Machine::reason_to_stop), or the
    /// machine is closed.
    Ended(Failure),
}

impl WatchMessage {
    /// The approximate size in memory, in bytes. It counts until the caller has
    /// [taken](super::Machine::taken) the message.
    pub fn bytes(&self) -> usize {
        match self {
            WatchMessage::Changes { changes, .. } => changes.iter().map(change_bytes).sum(),
            WatchMessage::Progress { .. } => FIXED,
            WatchMessage::Ended(_) => 0,
        }
    }
}

/// The approximate size of a message, a change or a key-value without its content, in bytes.
const FIXED: usize = 64;

fn change_bytes(change: &Change) -> usize {
    let kv = |kv: &KeyValue| FIXED + kv.key.len() + kv.value.len();
    let event = |event: &Event| match event {
        Event::Put { kv: now, previous } => kv(now) + previous.as_ref().map_or(0, kv),
        Event::Deleted { previous } => kv(previous),
    };
    FIXED + change.events.iter().map(event).sum::<usize>()
}

/// An open watch.
#[derive(Debug)]
struct OpenWatch {
    /// The request. `from` is the first revision that was not received completely.
    watch: Watch,
    /// The number of events of that revision that were received.
    received_events: usize,
    /// How many of these events the current endpoint still has to repeat.
    events_to_skip: usize,
    attempt: Option<u64>,
    /// An endpoint that has failed. It is used only if there is no other.
    avoid: Option<EndpointIndex>,
    /// The endpoint before a pause. The watch continues there, because another endpoint may lag
    /// behind.
    paused_at: Option<EndpointIndex>,
    heard_at: Time,
    /// The size of the messages that the caller has not taken yet, in bytes.
    pending_bytes: usize,
    /// Whether the watch is paused until the caller has taken more messages.
    is_paused: bool,
    /// The number of refusals since the watch last received something.
    refusals: u32,
}

/// All open watches.
#[derive(Debug)]
pub(super) struct Watches {
    all: BTreeMap<WatchKey, OpenWatch>,
    /// Watches that must be started.
    waiting: BTreeSet<WatchKey>,
    /// Attempts that must be ended.
    to_unwatch: BTreeSet<u64>,
    backoff: Backoff,
    /// The earliest time to start or end a watch.
    hold_until: Time,
}

impl Watches {
    pub(super) fn new(config: &Config) -> Watches {
        Watches {
            all: BTreeMap::new(),
            waiting: BTreeSet::new(),
            to_unwatch: BTreeSet::new(),
            backoff: Backoff::new(config.busy_wait.0, config.busy_wait.1),
            hold_until: Time::ZERO,
        }
    }

    pub(super) fn any_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// When the next delayed request can be sent.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let held = !(self.waiting.is_empty() && self.to_unwatch.is_empty());
        (held && self.hold_until > now).then_some(self.hold_until)
    }
}

impl OpenWatch {
    /// Removes the events that were received before, and updates the position of the watch. Returns
    /// false if nothing new remains. `continued` is the revision that the next message continues.
    fn advance(&mut self, change: &mut Change, continued: Option<Revision>) -> bool {
        // Another endpoint has sent it before.
        if change.revision < self.watch.from {
            return false;
        }
        // Nothing of this revision was received yet, so nothing is skipped.
        if change.revision > self.watch.from {
            self.received_events = 0;
            self.events_to_skip = 0;
        }
        let repeated = self.events_to_skip.min(change.events.len());
        change.events.drain(..repeated);
        self.events_to_skip -= repeated;
        // More events of this revision will follow. Another endpoint would have to repeat these.
        if continued == Some(change.revision) {
            self.watch.from = change.revision;
            self.received_events += change.events.len();
        } else {
            // The revision is complete, so the watch continues with the next one.
            self.watch.from = change.revision.saturating_add(1);
            self.received_events = 0;
            self.events_to_skip = 0;
        }
        !change.events.is_empty()
    }
}

/// After this number of failed checks, the watches of an endpoint move to another one.
const CHECKS_MAX: u32 = 3;

/// After this number of refusals, a watch is really not allowed. A follower may not know a new
/// right yet.
const DENIALS_MAX: u32 = 3;
/// After this number of attempts, no node has room for a watch. They take more than 10 s. Within
/// this time, a node notices that the connections of other watches are broken.
const CAPACITY_ATTEMPTS_MAX: u32 = 40;

/// Within a revision, this many times the usual number of bytes may wait for the caller.
const WITHIN_REVISION_TIMES: usize = 16;

impl Machine {
    /// Starts a watch. Its messages are [`Output::Watched`], until [`WatchMessage::Ended`] or
    /// [`unwatch`](Machine::unwatch). `watch.from` must not be 0, because then the watch could not
    /// continue on another endpoint without a gap.
    pub fn watch(&mut self, now: Time, watch: Watch) -> WatchKey {
        let key = WatchKey(self.fresh_id());
        let cause = if watch.from == 0 {
            let why = "the first revision of a watch must be at least 1";
            Some(Cause::Refused(RequestError::Invalid(why.to_owned())))
        } else if self.watches.all.len() >= self.config.watches_max {
            Some(Cause::Busy)
        } else {
            None
        };
        let watching = OpenWatch {
            watch,
            received_events: 0,
            events_to_skip: 0,
            attempt: None,
            avoid: None,
            paused_at: None,
            heard_at: now,
            pending_bytes: 0,
            is_paused: false,
            refusals: 0,
        };
        // Inserted in any case, because `end_watch` only reports known watches.
        self.watches.all.insert(key, watching);
        match cause {
            Some(cause) => self.end_watch(key, cause),
            None => {
                self.watches.waiting.insert(key);
            }
        }
        self.advance(now);
        key
    }

    /// Ends a watch. Earlier messages may still be among the outputs.
    pub fn unwatch(&mut self, now: Time, key: WatchKey) {
        if let Some(watching) = self.watches.all.remove(&key) {
            self.watches.waiting.remove(&key);
            if let Some(id) = watching.attempt {
                self.end_attempt(id);
            }
        }
        self.advance(now);
    }

    /// Asks for a [`WatchMessage::Progress`] at `revision` or later. There may be none, if the node
    /// or the watch is behind, so ask again after some time.
    pub fn request_progress(&mut self, now: Time, key: WatchKey, revision: Revision) {
        let watching = self.watches.all.get(&key);
        let id = watching.and_then(|watching| watching.attempt);
        if let Some((id, attempt)) = id.and_then(|id| Some((id, self.attempts.get(&id)?))) {
            let connection = attempt.connection;
            // The answer has the id of the watch.
            let request_id = self.fresh_id();
            self.outputs.push_back(Output::Send {
                connection,
                request_id,
                request: Request::WatchProgress {
                    request: id,
                    revision,
                },
            });
        }
        self.advance(now);
    }

    /// Reports that the caller has taken this many bytes of a watch, as [`WatchMessage::bytes`]
    /// counts them. Call it at least for each quarter of
    /// [`Config::watch_bytes_max`](super::Config::watch_bytes_max), because a watch with too many
    /// pending bytes pauses.
    pub fn taken(&mut self, now: Time, key: WatchKey, bytes: usize) {
        let enough = self.config.watch_bytes_max / 2;
        if let Some(watching) = self.watches.all.get_mut(&key) {
            watching.pending_bytes = watching.pending_bytes.saturating_sub(bytes);
            if watching.is_paused && watching.pending_bytes <= enough {
                watching.is_paused = false;
                self.watches.waiting.insert(key);
            }
        }
        self.advance(now);
    }

    /// The watch that an attempt belongs to, while it is active.
    pub fn watch_of(&self, request_id: u64) -> Option<WatchKey> {
        match self.attempts.get(&request_id)?.purpose {
            Purpose::Watch(key) => Some(key),
            _ => None,
        }
    }

    /// The number of open watches.
    pub fn open_watches(&self) -> usize {
        self.watches.all.len()
    }

    /// Starts the waiting watches, and repeats the requests to end watches that could not be sent.
    pub(super) fn flush_watches(&mut self, now: Time) {
        if now < self.watches.hold_until {
            return;
        }
        // End old watches first, because that frees capacity on the nodes.
        while let Some(id) = self.watches.to_unwatch.pop_first() {
            self.send_unwatch(id);
        }
        while let Some(&key) = self.watches.waiting.first() {
            let watching = self.watches.all.get(&key);
            let (avoid, paused) = watching.map_or((None, None), |w| (w.avoid, w.paused_at));
            // After a pause, the same node continues, because another one may lag behind.
            let found = paused
                .and_then(|index| Some((index, self.endpoints.get(index)?.connection()?)))
                .or_else(|| self.endpoint_for_watch(avoid));
            let Some((index, connection)) = found else {
                return;
            };
            self.watches.waiting.remove(&key);
            let Some(watching) = self.watches.all.get_mut(&key) else {
                continue;
            };
            // The endpoint sends the revision from its first event, so skip the events that have
            // already arrived.
            watching.events_to_skip = watching.received_events;
            watching.paused_at = None;
            watching.heard_at = now;
            let request = Request::Watch(watching.watch.clone());
            if let Some(endpoint) = self.endpoints.get_mut(index) {
                // Without watches, the endpoint was not checked.
                if endpoint.watches == 0 {
                    endpoint.proved_at = now;
                    endpoint.check_at = now + self.config.watch_check;
                }
                endpoint.watches += 1;
            }
            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: Purpose::Watch(key),
                bytes: 0,
                to_leader: false,
            };
            let id = self.start(now, attempt, request);
            if let Some(watching) = self.watches.all.get_mut(&key) {
                watching.attempt = Some(id);
            }
        }
    }

    /// The next connected endpoint, in turn. It is `avoid`, on which the watch has failed, only if
    /// there is no other.
    fn endpoint_for_watch(
        &mut self,
        avoid: Option<EndpointIndex>,
    ) -> Option<(EndpointIndex, ConnectionId)> {
        let index = self
            .endpoints
            .rotate_but(avoid)
            .or_else(|| self.endpoints.rotate_but(None))?;
        let connection = self.endpoints.get(index).and_then(Endpoint::connection)?;
        Some((index, connection))
    }

    /// Handles a response to a watch.
    pub(super) fn on_watch_response(
        &mut self,
        now: Time,
        request_id: u64,
        attempt: Attempt,
        response: Response,
    ) {
        let Purpose::Watch(key) = attempt.purpose else {
            // The watch is ending. The next attempt receives these changes again.
            if let Ok(Reply::Watch(WatchReply::Ended)) = response.body {
                self.drop_attempt(request_id);
            }
            return;
        };
        let applied = response.header.applied;
        match response.body {
            Ok(Reply::Watch(WatchReply::Changes {
                changes,
                unfinished,
            })) => {
                self.applied_max = self.applied_max.max(applied);
                // A node that is cut off has no new changes.
                if let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint) {
                    endpoint.proved_at = now;
                }
                self.watches.backoff.reset();
                self.on_changes(now, key, changes, unfinished);
            }
            Ok(Reply::Watch(WatchReply::Progress { revision })) => {
                self.applied_max = self.applied_max.max(applied);
                self.watches.backoff.reset();
                self.on_progress(now, key, revision);
            }
            Ok(Reply::Watch(WatchReply::Ended)) => {
                // The node is stopping, so the watch continues on another one.
                self.drop_attempt(request_id);
                self.move_watch(now, key, attempt.endpoint);
            }
            Ok(_) => {
                self.on_unexpected_response(now, attempt);
            }
            Err(
                error @ (RequestError::Revision(_)
                | RequestError::Invalid(_)
                | RequestError::TooLarge { .. }),
            ) => {
                // Other nodes would refuse the watch too, unless they keep more history.
                self.drop_attempt(request_id);
                self.end_watch(key, Cause::Refused(error));
            }
            Err(error) => {
                self.drop_attempt(request_id);
                let refusals_max = match error {
                    RequestError::TooManyWatches => CAPACITY_ATTEMPTS_MAX,
                    _ if error.is_denial() => DENIALS_MAX,
                    // Another error is a problem of the node, and not of the watch.
                    _ => u32::MAX,
                };
                if refusals_max < u32::MAX && self.count_refusal(key) >= refusals_max {
                    return self.end_watch(key, Cause::Refused(error));
                }
                self.move_watch(now, key, attempt.endpoint);
            }
        }
    }

    fn count_refusal(&mut self, key: WatchKey) -> u32 {
        let Some(watching) = self.watches.all.get_mut(&key) else {
            return 0;
        };
        watching.refusals += 1;
        watching.refusals
    }

    fn on_changes(&mut self, now: Time, key: WatchKey, mut changes: Vec<Change>, unfinished: bool) {
        let Some(watching) = self.watches.all.get_mut(&key) else {
            return;
        };
        watching.heard_at = now;
        watching.refusals = 0;
        let continued = changes
            .last()
            .filter(|_| unfinished)
            .map(|last| last.revision);
        changes.retain_mut(|change| watching.advance(change, continued));
        // Everything was received before.
        if changes.is_empty() {
            return;
        }
        // The last change may have been removed above.
        let unfinished = changes.last().map(|last| last.revision) == continued;
        let message = WatchMessage::Changes {
            changes,
            unfinished,
        };
        self.deliver(key, message);
    }

    /// Passes a message to the caller. Pauses the watch if too much is pending. Within a revision
    /// the limit is much higher, because the node would have to send the whole revision again.
    fn deliver(&mut self, key: WatchKey, message: WatchMessage) {
        let Some(watching) = self.watches.all.get_mut(&key) else {
            return;
        };
        watching.pending_bytes += message.bytes();
        let times = match watching.received_events {
            0 => 1,
            _ => WITHIN_REVISION_TIMES,
        };
        if watching.pending_bytes > self.config.watch_bytes_max.saturating_mul(times) {
            watching.is_paused = true;
            if let Some(id) = watching.attempt.take() {
                watching.paused_at = self.attempts.get(&id).map(|attempt| attempt.endpoint);
                // Otherwise the node would continue to send.
                self.end_attempt(id);
            }
        }
        self.outputs.push_back(Output::Watched { key, message });
    }

    fn on_progress(&mut self, now: Time, key: WatchKey, revision: Revision) {
        let Some(watching) = self.watches.all.get_mut(&key) else {
            return;
        };
        watching.heard_at = now;
        watching.refusals = 0;
        // A part of a revision was received, and the rest is still missing.
        if watching.received_events > 0 {
            return;
        }

        // Progress never goes back, so the caller cannot resume before the start of the watch. But
        // it is repeated while the store is idle, as a sign of life.
        let next = revision.saturating_add(1);
        if next < watching.watch.from {
            return;
        }

        // Another endpoint can then continue here, even if the history before is compacted.
        watching.watch.from = next;
        self.deliver(key, WatchMessage::Progress { revision });
    }

    /// Starts a watch again after its connection was lost or its request was not sent.
    pub(super) fn restart_watch(&mut self, key: WatchKey) {
        if let Some(watching) = self.watches.all.get_mut(&key) {
            watching.attempt = None;
            if !watching.is_paused {
                self.watches.waiting.insert(key);
            }
        }
    }

    /// Starts a watch again after an endpoint has refused it: after a delay, and on another
    /// endpoint if possible.
    fn move_watch(&mut self, now: Time, key: WatchKey, index: EndpointIndex) {
        self.hold_watches(now);
        if let Some(watching) = self.watches.all.get_mut(&key) {
            watching.avoid = Some(index);
        }
        self.restart_watch(key);
        // All connected endpoints may be partitioned from the cluster, so connect to others.
        if now >= self.next_round_at {
            self.run_round(now);
        }
    }

    fn hold_watches(&mut self, now: Time) {
        if now >= self.watches.hold_until {
            self.watches.hold_until = now + self.watches.backoff.next(&mut self.rng);
        }
    }

    /// Handles a request to start or end a watch that was not sent.
    pub(super) fn watch_not_sent(
        &mut self,
        now: Time,
        request_id: u64,
        purpose: Purpose,
        refused: Option<RequestError>,
    ) {
        let Purpose::Watch(key) = purpose else {
            self.hold_watches(now);
            // Sent later. Otherwise the node would send changes forever.
            self.watches.to_unwatch.insert(request_id);
            return;
        };
        self.drop_attempt(request_id);
        match refused {
            Some(error) => self.end_watch(key, Cause::Refused(error)),
            None => {
                self.hold_watches(now);
                self.restart_watch(key);
            }
        }
    }

    /// Checks the endpoints that have watches, each at its time.
    pub(super) fn check_watches(&mut self, now: Time) {
        for index in 0..self.endpoints.len() {
            let every = self.config.watch_check;
            let known = self.applied_max;
            let Some(endpoint) = self.endpoints.get_mut(index) else {
                continue;
            };
            if endpoint.watches == 0 || endpoint.connection().is_none() || now < endpoint.check_at {
                continue;
            }
            endpoint.check_at = now + every;
            if now >= endpoint.proved_at + every * CHECKS_MAX {
                endpoint.proved_at = now;
                // All of them, however recently they received something.
                self.move_watches(now, index, Time::ZERO);
                continue;
            }
            if now >= endpoint.proved_at + every {
                // Compare with what was known at the check before. A follower learns the newest
                // commit index only with the next append.
                endpoint.wanted_applied = std::mem::replace(&mut endpoint.known_applied, known);
                self.probe(now, index);
            }
            // A single watch can be silent although its node works.
            self.move_watches(now, index, self.config.watch_silence);
        }
    }

    /// Moves the watches that have received nothing from this endpoint for the given time.
    fn move_watches(&mut self, now: Time, index: EndpointIndex, silence: Time) {
        let silent = |watching: &OpenWatch| now >= watching.heard_at + silence;
        let here = |id: u64| self.attempts.get(&id).is_some_and(|a| a.endpoint == index);
        let moved: Vec<(WatchKey, u64)> = self
            .watches
            .all
            .iter()
            .filter(|(_, watching)| silent(watching))
            .filter_map(|(&key, watching)| Some((key, watching.attempt.filter(|&id| here(id))?)))
            .collect();
        for (key, id) in moved {
            self.end_attempt(id);
            self.move_watch(now, key, index);
        }
    }

    /// The time of the next [`check_watches`](Self::check_watches).
    pub(super) fn next_watch_check(&self) -> Option<Time> {
        let carries =
            |endpoint: &&Endpoint| endpoint.watches > 0 && endpoint.connection().is_some();
        self.endpoints
            .iter()
            .filter(carries)
            .map(|endpoint| endpoint.check_at)
            .min()
    }

    /// Ignores further messages of an attempt, and asks the node to end it.
    fn end_attempt(&mut self, id: u64) {
        let Some(attempt) = self.attempts.get_mut(&id) else {
            return;
        };
        // Kept until the node has confirmed the end, so that late changes are recognized.
        attempt.purpose = Purpose::Unwatch;
        let index = attempt.endpoint;
        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.watches -= 1;
        }
        self.send_unwatch(id);
    }

    /// Asks a node to end a watch. The answer has the same request id, so the attempt remains until
    /// then.
    fn send_unwatch(&mut self, id: u64) {
        if let Some(attempt) = self.attempts.get(&id) {
            self.outputs.push_back(Output::Send {
                connection: attempt.connection,
                request_id: id,
                request: Request::Unwatch { request: id },
            });
        }
    }

    fn end_watch(&mut self, key: WatchKey, cause: Cause) {
        if self.watches.all.remove(&key).is_some() {
            self.watches.waiting.remove(&key);
            let endpoints = self.endpoints.report();
            let message = WatchMessage::Ended(Failure { cause, endpoints });
            self.outputs.push_back(Output::Watched { key, message });
        }
    }

    /// Ends all watches.
    pub(super) fn end_watches(&mut self, cause: &Cause) {
        let keys: Vec<WatchKey> = self.watches.all.keys().copied().collect();
        for key in keys {
            self.end_watch(key, cause.clone());
        }
    }
}
