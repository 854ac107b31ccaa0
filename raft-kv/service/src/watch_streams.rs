//! Connects the watchers of a node to its client connections. Also sends the addresses of the
//! members to all clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::connection::{Held, Outgoing, Responder};
use super::response::{PreparedResponse, not_done};
use super::watchers::{Bounds, Notification, WatchId, Watchers};
use super::{ClientRead, ClientWrite, Service};
use crate::access::Caller;
use crate::api::{
    Header, MemberAddresses, Reply, RequestError, Response, Revision, Watch, WatchReply,
};
use crate::node::NodeMachine;
use crate::node::history::Archive;
use crate::node::replica::Replica;
use crate::store::Store;
use crate::wire::NOT_ASKED;

/// The last message of a watch.
const ENDED: Reply = Reply::Watch(WatchReply::Ended);

/// The channel for the responses of a connection.
type Outlet = mpsc::UnboundedSender<Outgoing>;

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
    clients: BTreeMap<u64, ConnectedClient>,
    last_connection: u64,
    /// The addresses in the newest membership that this node has applied. None before the first.
    members: Option<MemberAddresses>,
    /// Whether the node is stopping, so that new watches are refused.
    stopping: bool,
    /// Notified when there is room for changes that had to wait, or old ones were read.
    has_capacity: Arc<Notify>,
}

#[derive(Debug)]
struct ConnectedClient {
    outlet: Outlet,
    /// None if the client has not proven who it is.
    caller: Option<Caller>,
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

    /// Adds a connection. Dropping the result ends its watches. `may_know_members` says whether the
    /// client may learn the addresses of the members.
    pub(super) fn connect(
        &self,
        header: Header,
        outlet: Outlet,
        caller: Option<Caller>,
        may_know_members: bool,
    ) -> ConnectionWatches {
        let mut shared = lock(&self.shared);
        shared.last_connection += 1;
        let connection = shared.last_connection;
        let client = ConnectedClient { outlet, caller };
        shared.clients.insert(connection, client);
        // The client may only know old addresses.
        if let Some(members) = shared.members.clone().filter(|_| may_know_members) {
            shared.send_members(connection, header, members);
        }
        ConnectionWatches(WatchHandle {
            shared: self.shared.clone(),
            connection,
        })
    }

    /// Sends the addresses of the members to every client that may know them.
    pub(super) fn announce_members(
        &self,
        header: Header,
        members: MemberAddresses,
        may_know: impl Fn(Option<&Caller>) -> bool,
    ) {
        let mut shared = lock(&self.shared);
        let clients = shared.clients.iter();
        let clients = clients.filter(|(_, client)| may_know(client.caller.as_ref()));
        let connections: Vec<u64> = clients.map(|(&connection, _)| connection).collect();
        for connection in connections {
            shared.send_members(connection, header, members.clone());
        }
        // For clients that connect later.
        shared.members = Some(members);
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
            let held = Held::Watch(InFlight {
                shared: self.shared.clone(),
                connection: watch.0,
                bytes,
            });
            shared.send(watch, header, body.map(Reply::Watch), held);
        }
        more
    }
}

impl Streams {
    fn send_members(&mut self, connection: u64, header: Header, members: MemberAddresses) {
        let body = Ok(Reply::Addresses(members));
        self.send((connection, NOT_ASKED), header, body, Held::Nothing);
    }

    fn send(
        &mut self,
        (connection, request_id): WatchId<u64>,
        header: Header,
        body: Result<Reply, RequestError>,
        held: Held,
    ) {
        let outgoing = Outgoing {
            request_id,
            response: PreparedResponse::Response(Response { header, body }),
            held,
        };
        let unsent = match self.clients.get(&connection) {
            Some(client) => client.outlet.send(outgoing).err().map(|unsent| unsent.0),
            None => Some(outgoing),
        };
        // The connection has closed. The message's drop handler would lock again, and the caller
        // holds the lock.
        if let Some(Held::Watch(in_flight)) = unsent.map(|unsent| unsent.held) {
            let bytes = in_flight.into_bytes();
            self.watches.taken(connection, bytes);
        }
    }
}

/// The watches of a connection. Dropping it ends them.
#[derive(Debug)]
pub(super) struct ConnectionWatches(WatchHandle);

impl ConnectionWatches {
    /// Returns a handle to start and end watches in the node loop.
    pub(super) fn handle(&self) -> WatchHandle {
        self.0.clone()
    }
}

impl Drop for ConnectionWatches {
    fn drop(&mut self) {
        let connection = self.0.connection;
        let mut shared = lock(&self.0.shared);
        let client = shared.clients.remove(&connection);
        shared.watches.end_connection(connection);
        drop(shared);
        // Drop it after the lock is released. The messages in the channel lock again when they are
        // dropped.
        drop(client);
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
pub(crate) struct WatchRequest {
    pub(super) watches: WatchHandle,
    pub(super) change: WatchChange,
}

pub(super) enum WatchChange {
    Begin {
        caller: Caller,
        watch: Watch,
        responder: Responder,
    },
    /// The answer is the last message of the watch.
    End { responder: Responder },
    /// Report the progress of the watch. The request gets no answer of its own, but holds its share
    /// of the quotas until it is processed.
    Progress {
        responder: Responder,
        revision: Revision,
    },
}

impl Service {
    /// Begins or ends a watch, or reports its progress.
    pub(in crate::node) fn on_watch(
        &self,
        WatchRequest { watches, change }: WatchRequest,
        replica: &Replica<NodeMachine, ClientWrite, ClientRead>,
    ) {
        let header = self.observed().header;
        let (caller, watch, responder) = match change {
            WatchChange::Begin {
                caller,
                watch,
                responder,
            } => (caller, watch, responder),
            WatchChange::End { responder } => return watches.end(responder, header),
            WatchChange::Progress {
                responder,
                revision,
            } => {
                return watches.request_progress(responder.request_id, revision);
            }
        };
        // A watch "from now" would begin in the past. Before the cluster is formed, the state may
        // be that of a backup, and the client still that of the old cluster.
        if let Some(why) = replica.reason_not_to_show() {
            return responder.send(header, Err(not_done(why)));
        }
        let cluster = replica.view().cluster.0;
        let header = Header { cluster, ..header };
        // Admission refuses watches of other state machines.
        if let Some(store) = replica.machine().store() {
            watches.begin(responder, &caller, watch, store, header);
        }
    }
}

impl WatchHandle {
    /// Starts a watch. Answers the request only if that fails.
    pub(super) fn begin(
        &self,
        responder: Responder,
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
    pub(super) fn end(&self, responder: Responder, header: Header) {
        let id = (self.connection, responder.request_id);
        lock(&self.shared).watches.end(id);
        responder.send(header, Ok(ENDED));
    }
}

/// The size of a message on its way to a watcher. Dropping it reports the message as sent.
#[derive(Debug)]
pub(super) struct InFlight {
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
