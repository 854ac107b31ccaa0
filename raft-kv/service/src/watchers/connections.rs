//! Chooses which unsynced watcher receives changes next, and limits the memory for messages.
//!
//! A message is in flight until its connection has queued it for sending. Each connection has a
//! window: the most bytes that may be in flight before it has to wait. All windows become smaller
//! when much is in flight to all connections together. But a connection without messages in flight
//! may always receive one revision. So a client that does not read delays nobody else.
//!
//! Users take turns, and so do the connections of each user and the watchers of each connection.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::Bounds;
use crate::fair_queue::FairQueue;

/// Identifies a watch by its connection and the id of the request that started it.
pub type WatchId<C> = (C, u64);

/// A window is at most this part of the memory that is left for all connections.
const WINDOW_SHARE: u64 = 16;

/// The connections that wait for changes, or have messages in flight.
#[derive(Debug)]
pub(super) struct Connections<C> {
    flows: BTreeMap<C, Flow>,
    /// The connections that have unsynced watchers and a free window. Others may still be in the
    /// queue too, until it is their turn.
    ready: FairQueue<C>,
    /// The bytes in flight to all connections. One that exceeds its window counts only once, so
    /// that a huge revision does not stop the others.
    in_flight: u64,
    bounds: Bounds,
}

/// The watches and messages of a connection.
#[derive(Debug, Default)]
struct Flow {
    user: Bytes,
    /// Whether the connection is in the queue.
    is_queued: bool,
    in_flight: u64,
    /// The part of these bytes up to the end of the last regular progress message.
    up_to_progress: u64,
    /// The request ids of its unsynced watchers.
    unsynced: BTreeSet<u64>,
    /// The request id of the watcher that had the last turn.
    last_turn: Option<u64>,
}

impl<C> Connections<C> {
    pub(super) fn new(bounds: Bounds) -> Self {
        Self {
            flows: BTreeMap::new(),
            ready: FairQueue::default(),
            in_flight: 0,
            bounds,
        }
    }

    /// The most bytes in flight to a connection that may receive more.
    pub(super) fn window(&self) -> u64 {
        let left = self
            .bounds
            .in_flight_bytes_max
            .saturating_sub(self.in_flight);
        self.bounds.window_bytes.min(left / WINDOW_SHARE)
    }
}

impl<C: Ord + Copy> Connections<C> {
    /// Adds an unsynced watcher of a user.
    pub(super) fn add(&mut self, (connection, request_id): WatchId<C>, user: &Bytes) {
        let flow = self.flows.entry(connection).or_default();
        flow.user = user.clone();
        flow.unsynced.insert(request_id);
        self.update(connection);
    }

    /// Removes a watcher that has ended or is synced.
    pub(super) fn remove(&mut self, (connection, request_id): WatchId<C>) {
        if let Some(flow) = self.flows.get_mut(&connection) {
            flow.unsynced.remove(&request_id);
            self.update(connection);
        }
    }

    /// Reports that a message is in flight.
    pub(super) fn sent(&mut self, connection: C, bytes: u64) {
        let flow = self.flows.entry(connection).or_default();
        let window = self.bounds.window_bytes;
        self.in_flight -= flow.in_flight.min(window);
        flow.in_flight += bytes;
        self.in_flight += flow.in_flight.min(window);
    }

    /// Reports that the last message in flight is a regular progress message.
    pub(super) fn sent_progress(&mut self, connection: C) {
        if let Some(flow) = self.flows.get_mut(&connection) {
            flow.up_to_progress = flow.in_flight;
        }
    }

    /// Whether the last regular progress message is still in flight.
    pub(super) fn has_progress_in_flight(&self, connection: C) -> bool {
        let flow = self.flows.get(&connection);
        flow.is_some_and(|flow| flow.up_to_progress > 0)
    }

    /// Reports that a message is no longer in flight. Returns whether a watcher can receive changes
    /// that had to wait.
    pub(super) fn taken(&mut self, connection: C, bytes: u64) -> bool {
        let Some(flow) = self.flows.get_mut(&connection) else {
            return false;
        };
        let window = self.bounds.window_bytes;
        self.in_flight -= flow.in_flight.min(window);
        flow.in_flight -= bytes;
        flow.up_to_progress = flow.up_to_progress.saturating_sub(bytes);
        self.in_flight += flow.in_flight.min(window);
        self.update(connection)
    }

    /// Whether a connection may receive another message with changes.
    pub(super) fn has_capacity(&self, connection: C) -> bool {
        self.in_flight_to(connection) <= self.window()
    }

    /// Whether a client reads too slowly even for small messages. Other watches of its connection
    /// may fill the window again and again, so this limit is higher.
    pub(super) fn is_stuck(&self, connection: C) -> bool {
        self.in_flight_to(connection) > 2 * self.bounds.window_bytes
    }

    fn in_flight_to(&self, connection: C) -> u64 {
        self.flows.get(&connection).map_or(0, |flow| flow.in_flight)
    }

    /// Whether an unsynced watcher can receive changes now.
    pub(super) fn has_ready(&mut self) -> bool {
        while let Some(&connection) = self.ready.next() {
            let has_capacity = self.has_capacity(connection);
            let Some(flow) = self.flows.get_mut(&connection) else {
                return false;
            };
            if has_capacity && !flow.unsynced.is_empty() {
                return true;
            }

            // Its watchers have ended or are synced, or its window has become smaller. Then it
            // waits until a message is taken.
            flow.is_queued = false;
            self.ready.pop();
            self.update(connection);
        }
        false
    }

    /// Returns the unsynced watcher whose turn it is, and its user. Report the work for it with
    /// [`add_work`](Self::add_work).
    pub(super) fn next(&mut self) -> Option<(Bytes, WatchId<C>)> {
        if !self.has_ready() {
            return None;
        }
        let (user, connection) = self.ready.pop()?;
        let flow = self.flows.get_mut(&connection)?;

        // The watches of a connection take turns, too.
        let request_id = after(&flow.unsynced, flow.last_turn)?;
        flow.last_turn = Some(request_id);
        self.ready.push(&user, connection);
        Some((user, (connection, request_id)))
    }

    /// Adds the work that a user has caused.
    pub(super) fn add_work(&mut self, user: &Bytes, work: usize) {
        self.ready.add_work(user, work as u64);
    }

    /// Queues a connection if it is ready, and forgets it if nothing is left. Returns whether it
    /// was queued.
    fn update(&mut self, connection: C) -> bool {
        let has_capacity = self.has_capacity(connection);
        let Some(flow) = self.flows.get_mut(&connection) else {
            return false;
        };

        // As long as messages are in flight, their bytes must be known.
        if flow.unsynced.is_empty() && flow.in_flight == 0 && !flow.is_queued {
            self.flows.remove(&connection);
            return false;
        }

        let is_new = has_capacity && !flow.unsynced.is_empty() && !flow.is_queued;
        if is_new {
            flow.is_queued = true;
            self.ready.push(&flow.user, connection);
        }
        is_new
    }
}

/// The first element after the last one, or else the first of all.
fn after<T: Ord + Copy>(all: &BTreeSet<T>, last: Option<T>) -> Option<T> {
    let later = last.and_then(|last| all.range((Bound::Excluded(last), Bound::Unbounded)).next());
    later.or(all.first()).copied()
}
