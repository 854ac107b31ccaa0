//! Flow control for watches: limits the memory for messages in flight, and chooses which unsynced
//! watcher receives changes next.
//!
//! A message is in flight until its connection has queued it for sending. Each connection has a
//! window: the most bytes that may be in flight before it has to wait. All windows become smaller
//! when much is in flight to all connections together. But a connection without messages in flight
//! may always receive one revision. So a client that does not read delays nobody else.
//!
//! Users share the node by fair queueing. The connections of each user, and the watchers of each
//! connection, are served round-robin.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;

use super::WatchLimits;
use crate::fair_queue::FairQueue;

/// Identifies a watch by its connection and the id of the request that started it.
pub type WatchId<C> = (C, u64);

/// A connection's window is at most the free part of the node's in-flight limit, divided by this
/// number.
const FREE_BYTES_TO_WINDOW_RATIO: u64 = 16;

/// The flow control state of all connections that have unsynced watchers or messages in flight.
#[derive(Debug)]
pub(super) struct FlowControl<C> {
    flows: BTreeMap<C, ConnectionFlow>,
    /// The fair queue of connections that have unsynced watchers and a free window. A connection
    /// that no longer qualifies is removed when it reaches the front.
    ready: FairQueue<C>,
    /// The bytes in flight to all connections. Each counts with at most one window, so that a huge
    /// revision does not stop the others.
    in_flight_bytes: u64,
    limits: WatchLimits,
}

/// The unsynced watchers of one connection, and its bytes in flight.
#[derive(Debug, Default)]
struct ConnectionFlow {
    user: Bytes,
    /// Whether the connection is in the queue.
    is_queued: bool,
    in_flight_bytes: u64,
    /// The bytes in flight up to the end of the last regular progress message.
    bytes_up_to_progress: u64,
    /// The request ids of the connection's unsynced watchers.
    unsynced: BTreeSet<u64>,
    /// The request id of the watcher that was served last.
    last_served: Option<u64>,
}

impl<C> FlowControl<C> {
    pub(super) fn new(limits: WatchLimits) -> Self {
        Self {
            flows: BTreeMap::new(),
            ready: FairQueue::default(),
            in_flight_bytes: 0,
            limits,
        }
    }

    /// The current window: a connection with more bytes in flight must wait.
    pub(super) fn window_bytes(&self) -> u64 {
        let bytes_left = self
            .limits
            .in_flight_bytes_max
            .saturating_sub(self.in_flight_bytes);
        self.limits
            .window_bytes
            .min(bytes_left / FREE_BYTES_TO_WINDOW_RATIO)
    }
}

impl<C: Ord + Copy> FlowControl<C> {
    /// Adds an unsynced watcher of a user.
    pub(super) fn add_unsynced_watcher(
        &mut self,
        (connection, request_id): WatchId<C>,
        user: &Bytes,
    ) {
        let flow = self.flows.entry(connection).or_default();
        flow.user = user.clone();
        flow.unsynced.insert(request_id);
        self.requeue_or_forget_connection(connection);
    }

    /// Removes a watcher that has ended or is synced.
    pub(super) fn remove_unsynced_watcher(&mut self, (connection, request_id): WatchId<C>) {
        if let Some(flow) = self.flows.get_mut(&connection) {
            flow.unsynced.remove(&request_id);
            self.requeue_or_forget_connection(connection);
        }
    }

    /// Counts a new message of `bytes` as in flight to a connection.
    pub(super) fn on_message_queued(&mut self, connection: C, bytes: u64) {
        let flow = self.flows.entry(connection).or_default();
        let window = self.limits.window_bytes;
        self.in_flight_bytes -= flow.in_flight_bytes.min(window);
        flow.in_flight_bytes += bytes;
        self.in_flight_bytes += flow.in_flight_bytes.min(window);
    }

    /// Records that the connection's newest message in flight is a regular progress message.
    pub(super) fn on_progress_queued(&mut self, connection: C) {
        if let Some(flow) = self.flows.get_mut(&connection) {
            flow.bytes_up_to_progress = flow.in_flight_bytes;
        }
    }

    /// Whether the last regular progress message is still in flight.
    pub(super) fn has_progress_in_flight(&self, connection: C) -> bool {
        let flow = self.flows.get(&connection);
        flow.is_some_and(|flow| flow.bytes_up_to_progress > 0)
    }

    /// Records that a message is no longer in flight. Returns whether that has unblocked an
    /// unsynced watcher.
    pub(super) fn on_message_sent(&mut self, connection: C, bytes: u64) -> bool {
        let Some(flow) = self.flows.get_mut(&connection) else {
            return false;
        };
        let window = self.limits.window_bytes;
        self.in_flight_bytes -= flow.in_flight_bytes.min(window);
        flow.in_flight_bytes -= bytes;
        flow.bytes_up_to_progress = flow.bytes_up_to_progress.saturating_sub(bytes);
        self.in_flight_bytes += flow.in_flight_bytes.min(window);
        self.requeue_or_forget_connection(connection)
    }

    /// Whether a connection may receive another message with changes.
    pub(super) fn has_capacity(&self, connection: C) -> bool {
        self.bytes_in_flight_to(connection) <= self.window_bytes()
    }

    /// Whether a client reads too slowly even for small messages: more than two windows are in
    /// flight to it. One window would be too low, because other watches of the connection may keep
    /// it full.
    pub(super) fn is_client_too_slow(&self, connection: C) -> bool {
        self.bytes_in_flight_to(connection) > 2 * self.limits.window_bytes
    }

    fn bytes_in_flight_to(&self, connection: C) -> u64 {
        self.flows
            .get(&connection)
            .map_or(0, |flow| flow.in_flight_bytes)
    }

    /// Whether an unsynced watcher can receive changes now.
    pub(super) fn has_ready_watcher(&mut self) -> bool {
        while let Some(&connection) = self.ready.peek() {
            let has_capacity = self.has_capacity(connection);
            let Some(flow) = self.flows.get_mut(&connection) else {
                return false;
            };
            if has_capacity && !flow.unsynced.is_empty() {
                return true;
            }

            // The connection's watchers have ended or are synced, or its window has shrunk. In the
            // last case, it is queued again when a message is sent.
            flow.is_queued = false;
            self.ready.pop();
            self.requeue_or_forget_connection(connection);
        }
        false
    }

    /// Returns the unsynced watcher to serve next, and its user. Report the cost of serving it with
    /// [`charge_user`](Self::charge_user).
    pub(super) fn next_watcher(&mut self) -> Option<(Bytes, WatchId<C>)> {
        if !self.has_ready_watcher() {
            return None;
        }
        let (user, connection) = self.ready.pop()?;
        let flow = self.flows.get_mut(&connection)?;

        // The watches of a connection are served round-robin.
        let request_id = next_round_robin(&flow.unsynced, flow.last_served)?;
        flow.last_served = Some(request_id);
        self.ready.push(&user, connection);
        Some((user, (connection, request_id)))
    }

    /// Charges a user for serving one of its watchers, for fair queueing.
    pub(super) fn charge_user(&mut self, user: &Bytes, work: usize) {
        self.ready.charge_user(user, work as u64);
    }

    /// Queues a connection that has become ready, or forgets it if it has neither unsynced watchers
    /// nor messages in flight. Returns whether it was queued.
    fn requeue_or_forget_connection(&mut self, connection: C) -> bool {
        let has_capacity = self.has_capacity(connection);
        let Some(flow) = self.flows.get_mut(&connection) else {
            return false;
        };

        // Forget the connection only when nothing is in flight to it, so that its bytes stay
        // counted.
        if flow.unsynced.is_empty() && flow.in_flight_bytes == 0 && !flow.is_queued {
            self.flows.remove(&connection);
            return false;
        }

        let should_queue = has_capacity && !flow.unsynced.is_empty() && !flow.is_queued;
        if should_queue {
            flow.is_queued = true;
            self.ready.push(&flow.user, connection);
        }
        should_queue
    }
}

/// The first element after `last`, wrapping around to the first of all.
fn next_round_robin<T: Ord + Copy>(all: &BTreeSet<T>, last: Option<T>) -> Option<T> {
    let later = last.and_then(|last| all.range((Bound::Excluded(last), Bound::Unbounded)).next());
    later.or(all.first()).copied()
}
