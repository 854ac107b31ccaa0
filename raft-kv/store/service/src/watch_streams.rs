//! Connects the watchers of a node to its client connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft_kv_api::access::Caller;
use raft_kv_api::{Header, Kv, KvReply, Reply, Response, Revision, Watch, WatchReply};
use raft_kv_files::history::Archive;
use raft_kv_state::Store;
use raft_node_runtime::{
    HeldResources, InFlight, OnSentCallback, OutgoingResponse, PreparedResponse, Responder,
    ResponseSender, Scheduler,
};

use crate::admission::Omission;
use crate::watchers::{Notification, WatchId, WatchLimits, Watchers};

/// The first message of a watch.
const WATCH_STARTED: Reply = Reply::App(KvReply::Watch(WatchReply::Started));
/// The last message of a watch.
pub(super) const WATCH_ENDED: Reply = Reply::App(KvReply::Watch(WatchReply::Ended));

/// The watches of all connections. They are behind a lock, because a connection reports sent
/// messages and its own end outside the node loop. The lock is never held during I/O.
pub(super) struct WatchStreams {
    shared: Arc<Mutex<SharedWatchState>>,
    last_connection_id: u64,
}

struct SharedWatchState {
    watches: Watchers<u64>,
    clients: BTreeMap<u64, ClientConnection>,
}

struct ClientConnection {
    outlet: ResponseSender<Kv>,
    on_sent: OnSentCallback,
}

fn lock(shared: &Mutex<SharedWatchState>) -> MutexGuard<'_, SharedWatchState> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl WatchStreams {
    pub(super) fn new(limits: WatchLimits) -> Self {
        let streams = SharedWatchState {
            watches: Watchers::new(limits),
            clients: BTreeMap::new(),
        };
        Self {
            shared: Arc::new(Mutex::new(streams)),
            last_connection_id: 0,
        }
    }

    /// Registers a connection. Dropping the result ends its watches.
    pub(super) fn register_connection(
        &mut self,
        outlet: ResponseSender<Kv>,
        scheduler: &Scheduler,
    ) -> ConnectionWatches {
        self.last_connection_id += 1;
        let connection = self.last_connection_id;

        let shared = self.shared.clone();
        let scheduler = scheduler.clone();
        let on_sent: OnSentCallback = Arc::new(move |bytes| {
            if lock(&shared).watches.on_message_sent(connection, bytes) {
                scheduler.wake();
            }
        });

        let shared = self.shared.clone();
        let client = ClientConnection { outlet, on_sent };
        lock(&shared).clients.insert(connection, client);
        ConnectionWatches { shared, connection }
    }

    /// The number of active watches.
    pub(super) fn watch_count(&self) -> usize {
        lock(&self.shared).watches.count()
    }

    /// The oldest revision that watchers still need in memory. See
    /// [`Watchers::oldest_needed_revision`].
    pub(super) fn oldest_needed_revision(&self) -> Revision {
        lock(&self.shared).watches.oldest_needed_revision()
    }

    /// Ends all watches. Clients continue them on other nodes.
    pub(super) fn end_all_watches(&self, header: Header) {
        let mut shared = lock(&self.shared);
        for watch in shared.watches.end_all_watches() {
            // Exempt the final message of a watch from flow control, because it is small and sent
            // only once.
            let ended = Notification {
                body: Ok(WatchReply::Ended),
                bytes: 0,
            };
            shared.send_notification(watch, header, ended);
        }
    }

    /// Sends new changes to the watchers. Returns whether work is left for the next round.
    pub(super) fn send_notifications(
        &self,
        store: &Store,
        archive: &Archive,
        header: Header,
        scheduler: &Scheduler,
    ) -> bool {
        let now_ms = u64::try_from(scheduler.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut shared = lock(&self.shared);
        let (notifications, has_more_work) = shared.watches.poll(store, archive, now_ms);

        if let Some(read) = shared.watches.take_background_read() {
            let shared = self.shared.clone();
            let waker = scheduler.clone();
            scheduler.spawn(move || {
                let result = read.run();
                lock(&shared).watches.finish_background_read(result);
                waker.wake();
            });
        }

        for (watch, notification) in notifications {
            shared.send_notification(watch, header, notification);
        }
        has_more_work
    }
}

impl SharedWatchState {
    fn send_notification(
        &mut self,
        (connection, request_id): WatchId<u64>,
        header: Header,
        Notification { body, bytes }: Notification,
    ) {
        let client = self
            .clients
            .get(&connection)
            .expect("the watches of a connection end with it");

        let body = body.map(|reply| KvReply::Watch(reply).into());
        let on_sent = client.on_sent.clone();
        let sent = client.outlet.send(Box::new(OutgoingResponse {
            request_id,
            response: PreparedResponse::Response(Response { header, body }),
            held: HeldResources::Stream(InFlight { bytes, on_sent }),
        }));

        // If the connection is closing, release the message's in-flight bytes here. Its drop
        // handler would deadlock, because the caller holds the lock.
        if let Err(unsent) = sent
            && let HeldResources::Stream(in_flight) = unsent.0.held
        {
            in_flight.cancel();
            self.watches.on_message_sent(connection, bytes);
        }
    }
}

/// The watches of a connection. Dropping it ends them.
pub struct ConnectionWatches {
    shared: Arc<Mutex<SharedWatchState>>,
    connection: u64,
}

impl ConnectionWatches {
    /// Starts a watch, and tells the client whether it has started.
    pub(super) fn start_watch(
        &self,
        responder: Responder<Kv>,
        caller: &Caller,
        watch: Watch,
        omission: Option<Omission>,
        store: &Store,
        header: Header,
    ) {
        let id = (self.connection, responder.request_id);
        // A watch from a compacted revision soon ends with an error, so it gets no `Started`.
        let is_compacted = (1..store.history().compacted_revision()).contains(&watch.from);

        let mut shared = lock(&self.shared);
        let started = shared.watches.start_watch(id, caller, watch, store);
        match omission {
            Some(Omission::OtherKeys(filter)) => shared.watches.set_filter(id, Some(filter)),
            Some(Omission::BeforeKey(key)) => shared.watches.set_resume_key(id, &key),
            None => {}
        }
        // Release the lock before responding. A response may drop the channel, whose messages take
        // the lock when they are dropped.
        drop(shared);

        match started {
            Err(error) => responder.send(header, Err(error)),
            Ok(()) if is_compacted => {}
            Ok(()) => responder.without_metrics().send(header, Ok(WATCH_STARTED)),
        }
    }

    /// Asks for a progress notification on a watch. See [`Watchers::request_progress`].
    pub(super) fn request_progress(&self, request_id: u64, revision: Revision) {
        let id = (self.connection, request_id);
        lock(&self.shared).watches.request_progress(id, revision);
    }

    /// Ends a watch, and confirms that to the client even if the watch does not exist.
    pub(super) fn end_watch(&self, request_id: u64, mut responder: Responder<Kv>, header: Header) {
        lock(&self.shared)
            .watches
            .end_watch((self.connection, request_id));

        // The response is the last message of the watch, so it carries the watch's request id.
        responder.request_id = request_id;
        responder.without_metrics().send(header, Ok(WATCH_ENDED));
    }
}

impl Drop for ConnectionWatches {
    fn drop(&mut self) {
        let mut shared = lock(&self.shared);
        let client = shared.clients.remove(&self.connection);
        shared.watches.end_connection(self.connection);
        drop(shared);
        // Drop the client after the lock is released. The messages in its channel take the lock
        // when they are dropped.
        drop(client);
    }
}
