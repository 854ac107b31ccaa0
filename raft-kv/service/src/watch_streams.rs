//! Connects the watchers of a node to its client connections.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft_kv_api::access::Caller;
use raft_kv_api::{Header, KvReply, Reply, RequestError, Response, Revision, Watch, WatchReply};
use raft_kv_files::history::Archive;
use raft_kv_store::Store;
use raft_node_runtime::{Held, Outgoing, Outlet, PreparedResponse, ReplicaOf, Responder, not_done};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::KvService;
use crate::admission::WatchRequest;
use crate::watchers::{Bounds, Notification, WatchId, Watchers};

/// The last message of a watch.
const ENDED: Reply = Reply::App(KvReply::Watch(WatchReply::Ended));

/// The watches of all connections. The node loop and the connections share them. The lock is held
/// only while messages are created, never during I/O.
#[derive(Debug)]
pub(super) struct WatchStreams {
    shared: Arc<Mutex<Streams>>,
    begun: Instant,
}

#[derive(Debug, Default)]
struct Streams {
    watches: Watchers<u64>,
    clients: BTreeMap<u64, Outlet<KvService>>,
    last_connection: u64,
    /// Whether the node is stopping, so that new watches are refused.
    stopping: bool,
    /// Notified when there is room for changes that had to wait, or old ones were read.
    has_capacity: Arc<Notify>,
}

fn lock(shared: &Mutex<Streams>) -> MutexGuard<'_, Streams> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl WatchStreams {
    /// Idle watchers receive their progress at this interval.
    pub(super) fn new(progress_interval: Duration) -> Self {
        let progress_every_ms = u64::try_from(progress_interval.as_millis()).unwrap_or(u64::MAX);
        let streams = Streams {
            watches: Watchers::new(Bounds {
                progress_every_ms,
                ..Bounds::default()
            }),
            ..Streams::default()
        };

        Self {
            shared: Arc::new(Mutex::new(streams)),
            begun: Instant::now(),
        }
    }

    /// Adds a connection. Dropping the result ends its watches.
    pub(super) fn connect(&self, outlet: Outlet<KvService>) -> ConnectionWatches {
        let mut shared = lock(&self.shared);
        shared.last_connection += 1;
        let connection = shared.last_connection;
        shared.clients.insert(connection, outlet);

        ConnectionWatches(WatchHandle {
            shared: self.shared.clone(),
            connection,
        })
    }

    /// Waits until there is room for changes that had to wait.
    pub(super) async fn has_capacity(&self) {
        let has_capacity = lock(&self.shared).has_capacity.clone();
        has_capacity.notified().await;
    }

    /// The number of active watches.
    pub(super) fn count(&self) -> usize {
        lock(&self.shared).watches.count()
    }

    /// Ends all watches, because the node is stopping. Clients continue them on other nodes.
    pub(super) fn stop(&self, header: Header) {
        lock(&self.shared).stopping = true;
        self.end_all(header);
    }

    /// Ends all watches. Clients continue them on other nodes.
    pub(super) fn end_all(&self, header: Header) {
        let mut shared = lock(&self.shared);
        for watch in shared.watches.end_all() {
            shared.send(watch, header, Ok(ENDED), Held::Nothing);
        }
    }

    /// Sends new changes to the watchers. Returns whether there is more than one round has time
    /// for.
    pub(super) fn notify(&self, store: &Store, archive: &Archive, header: Header) -> bool {
        let now_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        let mut shared = lock(&self.shared);
        let (notifications, more) = shared.watches.poll(store, archive, now_ms);

        if let Some(read) = shared.watches.take_read() {
            let shared = self.shared.clone();
            spawn_blocking(move || {
                let result = read.run();
                let mut shared = lock(&shared);
                shared.watches.finish_read(result);
                shared.has_capacity.notify_one();
            });
        }

        for (watch, Notification { body, bytes }) in notifications {
            let held = Held::Stream(InFlight {
                shared: self.shared.clone(),
                connection: watch.0,
                bytes,
            });
            shared.send(
                watch,
                header,
                body.map(|reply| KvReply::Watch(reply).into()),
                held,
            );
        }
        more
    }
}

impl Streams {
    fn send(
        &mut self,
        (connection, request_id): WatchId<u64>,
        header: Header,
        body: Result<Reply, RequestError>,
        held: Held<KvService>,
    ) {
        let outgoing = Outgoing {
            request_id,
            response: PreparedResponse::Response(Response { header, body }),
            held,
        };
        let unsent = match self.clients.get(&connection) {
            Some(outlet) => outlet.send(outgoing).err().map(|unsent| unsent.0),
            None => Some(outgoing),
        };

        // The connection has closed. The message's drop handler would lock again, and the caller
        // holds the lock.
        if let Some(Held::Stream(in_flight)) = unsent.map(|unsent| unsent.held) {
            let bytes = in_flight.into_bytes();
            self.watches.taken(connection, bytes);
        }
    }
}

/// The watches of a connection. Dropping it ends them.
#[derive(Debug)]
pub struct ConnectionWatches(WatchHandle);

impl ConnectionWatches {
    /// Prepares a request of this connection for the node loop.
    pub(super) fn request(
        &self,
        caller: Caller,
        request: WatchRequest,
        mut responder: Responder<KvService>,
    ) -> WatchChange {
        // The response is the last message of the watch, so it has the id of that.
        if let WatchRequest::End { request } = request {
            responder.request_id = request;
            responder = responder.uncounted();
        }

        WatchChange {
            watches: self.handle(),
            caller,
            request,
            responder,
        }
    }

    /// Returns a handle to start and end watches in the node loop.
    pub(super) fn handle(&self) -> WatchHandle {
        self.0.clone()
    }
}

impl Drop for ConnectionWatches {
    fn drop(&mut self) {
        let connection = self.0.connection;
        let mut shared = lock(&self.0.shared);
        let outlet = shared.clients.remove(&connection);
        shared.watches.end_connection(connection);
        drop(shared);
        // Drop it after the lock is released. The messages in the channel lock again when they are
        // dropped.
        drop(outlet);
    }
}

/// Starts and ends watches of a connection. The node loop uses it, because the loop owns the store.
/// So the requests of a client take effect in order.
#[derive(Clone, Debug)]
pub(super) struct WatchHandle {
    shared: Arc<Mutex<Streams>>,
    connection: u64,
}

/// What a client changes about its watches.
#[derive(Debug)]
pub struct WatchChange {
    watches: WatchHandle,
    caller: Caller,
    request: WatchRequest,
    /// Holds the request's share of the quotas until it is processed, even if it gets no response.
    responder: Responder<KvService>,
}

impl WatchChange {
    /// Begins or ends a watch, or reports its progress.
    pub(super) fn carry_out(self, header: Header, replica: &ReplicaOf<KvService>) {
        let Self {
            watches,
            caller,
            request,
            responder,
        } = self;
        let watch = match request {
            WatchRequest::Begin(watch) => watch,
            WatchRequest::End { .. } => return watches.end(responder, header),
            WatchRequest::Progress { request, revision } => {
                return watches.request_progress(request, revision);
            }
        };

        // A watch "from now" would begin in the past. Before the cluster is formed, the state may
        // be that of a backup, and the client still that of the old cluster.
        if let Some(why) = replica.reason_not_to_show() {
            return responder.send(header, Err(not_done(why)));
        }

        let cluster = replica.view().cluster.0;
        let header = Header { cluster, ..header };
        watches.begin(responder, &caller, watch, replica.backend().store(), header);
    }
}

impl WatchHandle {
    /// Starts a watch. Answers the request only if that fails.
    pub(super) fn begin(
        &self,
        responder: Responder<KvService>,
        caller: &Caller,
        watch: Watch,
        store: &Store,
        header: Header,
    ) {
        let id = (self.connection, responder.request_id);
        let mut shared = lock(&self.shared);
        let failure = if shared.stopping {
            Some(Ok(ENDED))
        } else if shared.clients.contains_key(&id.0) {
            let begun = shared.watches.begin(id, caller, watch, store);
            begun.err().map(Err)
        } else {
            // The connection has closed meanwhile. Do not leave a watch behind.
            None
        };

        // With the answer, the channel may be dropped. The messages in it lock again.
        drop(shared);
        if let Some(body) = failure {
            responder.send(header, body);
        }
    }

    /// See [`Watchers::request_progress`].
    pub(super) fn request_progress(&self, request_id: u64, revision: Revision) {
        let id = (self.connection, request_id);
        lock(&self.shared).watches.request_progress(id, revision);
    }

    /// Ends the watch that the answer is for, and confirms that to the client even if the watch
    /// does not exist.
    pub(super) fn end(&self, responder: Responder<KvService>, header: Header) {
        let id = (self.connection, responder.request_id);
        lock(&self.shared).watches.end(id);
        responder.send(header, Ok(ENDED));
    }
}

/// The size of a message on its way to a watcher. Dropping it reports the message as sent.
#[derive(Debug)]
pub struct InFlight {
    shared: Arc<Mutex<Streams>>,
    connection: u64,
    bytes: u64,
}

impl InFlight {
    /// Returns the size, and does not report the message.
    fn into_bytes(mut self) -> u64 {
        std::mem::take(&mut self.bytes)
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if self.bytes > 0 {
            let mut shared = lock(&self.shared);
            if shared.watches.taken(self.connection, self.bytes) {
                shared.has_capacity.notify_one();
            }
        }
    }
}
