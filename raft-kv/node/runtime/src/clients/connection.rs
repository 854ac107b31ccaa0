//! A client connection: admits its requests, enforces its quota, and passes the requests to the
//! node loop.
//!
//! [`socket`](super::socket) and [`in_process`](super::in_process) carry the requests and the
//! responses.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft_node_budget::STRANGERS;
use raft_node_protocol::access::Caller;
use raft_node_protocol::wire::ProtocolVersion;
use raft_node_protocol::{Admin, Protocol, Reply, Request, RequestError};
use raft_node_replica::ReadRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::admission::{Admission, Admitted};
use super::announcements::Subscription;
use super::backup::BackupRequest;
use super::metrics::RequestStart;
use super::quota::ConnectionQuota;
use super::requests::{
    ClientRead, ClientWrite, LoopRequest, PendingRead, RequestQueue, StatusRequest, StreamRequest,
    Write,
};
use super::responder::{Outlet, Responder};
use super::{Clients, admin};
use crate::port::handshake::MAY_LACK_USERS;
use crate::service::{Admit, Authentication, ErrorOf, ProtocolOf, Service};

/// How often a connection checks whether its token has expired, even if the client is idle.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long the connection of an unauthenticated client stays open, so that the client can send a
/// request and learn why it is rejected.
const REASON_MAX: Duration = Duration::from_secs(2);

/// The requests of one batch of frames that go to the node loop.
struct Batch<S: Service> {
    writes: Vec<Write<ProtocolOf<S>>>,
    reads: Vec<ReadRequest<ClientRead<S>>>,
    statuses: Vec<Responder<ProtocolOf<S>>>,
}

impl<S: Service> Default for Batch<S> {
    fn default() -> Self {
        Self {
            writes: Vec::new(),
            reads: Vec::new(),
            statuses: Vec::new(),
        }
    }
}

/// A request as it was received from a client, before admission.
pub(super) struct Arrived<P: Protocol> {
    pub(super) request_id: u64,
    pub(super) request: Result<Request<P>, RequestError<P::Error>>,
    /// The command as the log will hold it, if the request has one.
    pub(super) command: Bytes,
    /// The size of the request, in bytes.
    pub(super) bytes: usize,
}

/// A stream of incoming requests: a socket, or a channel within this process.
pub(super) trait Source<P: Protocol> {
    /// Waits for the next requests. Returns `None` if there will be no more. The iterator decodes
    /// lazily, so that nothing is decoded for a rejected client.
    fn next(
        &mut self,
    ) -> impl Future<Output = Option<impl Iterator<Item = Arrived<P>> + Send>> + Send;
}

/// Why a connection ends.
#[derive(PartialEq, Eq)]
pub(super) enum End {
    /// The node or the client has stopped. Requests in progress still get their responses.
    Stopped,
    /// The client is not authenticated, or no longer: its user or its token is invalid.
    LockedOut,
}

/// Waits until a client is locked out: its user was removed or is unknown, or its token was revoked
/// or has expired.
async fn locked_out<A: Admit>(caller: Option<Caller>, mut rules: watch::Receiver<Option<A>>) {
    let Some(caller) = caller else {
        // Give the client time to send one request. The response explains the rejection.
        return sleep(REASON_MAX).await;
    };

    // Whether this node had time to learn of the user.
    let mut had_time = false;
    loop {
        let is_known = {
            let rules = rules.borrow_and_update();
            rules
                .as_ref()
                .is_some_and(|rules| rules.authenticate(&caller) == Authentication::Known)
        };

        match (is_known, caller.token) {
            (true, None) => {
                let _ = rules.changed().await;
            }
            (true, Some(_)) => {
                let _ = timeout(TOKEN_CHECK_INTERVAL, rules.changed()).await;
            }
            (false, _) if had_time => return,
            (false, _) => {
                // A follower may not know a new user yet.
                had_time = true;
                sleep(REASON_MAX).await;
                continue;
            }
        }
        had_time = true;
    }
}

/// Processes the requests of a connection.
pub(super) struct Connection<S: Service> {
    /// The client's identity. `None` if the client is unauthenticated.
    caller: Option<Caller>,
    protocol: ProtocolVersion,
    clients: Arc<Clients<S>>,
    quota: ConnectionQuota,
    inbox: RequestQueue<S>,
    streams: Arc<S::Streams>,
    _announcements: Subscription<S>,
    outgoing: Outlet<ProtocolOf<S>>,
}

/// The node has stopped, or no more responses can be sent.
struct Closed;

impl<S: Service> Connection<S> {
    /// Opens a connection that sends its responses to `outgoing`, and allows `requests_max`
    /// requests in progress. Returns `None` if the node stops, or if the user has too many
    /// connections.
    pub(super) async fn open(
        clients: Arc<Clients<S>>,
        inbox: RequestQueue<S>,
        caller: Option<Caller>,
        protocol: ProtocolVersion,
        outgoing: Outlet<ProtocolOf<S>>,
        requests_max: usize,
    ) -> Option<Self> {
        let mut closing = clients.closing.clone();
        let mut rules = clients.rules.subscribe();

        // The access rules are unknown until the first round of the node loop.
        tokio::select! {
            _ = rules.wait_for(Option::is_some) => {}
            _ = closing.wait_for(|closing| *closing) => return None,
        }

        let user = caller
            .as_ref()
            .map_or(STRANGERS, |caller| caller.user.clone());
        let quota = ConnectionQuota::open(clients.quota.clone(), user, requests_max)?;

        Some(Self {
            quota,
            streams: Arc::default(),
            _announcements: Subscription::new(&clients, outgoing.clone(), caller.clone()),
            caller,
            protocol,
            clients,
            inbox,
            outgoing,
        })
    }

    /// Processes requests until the connection ends.
    pub(super) async fn run(&self, source: &mut impl Source<ProtocolOf<S>>) -> End {
        let mut closing = self.clients.closing.clone();
        let rules = self.clients.rules.subscribe();
        let locked_out = locked_out(self.caller.clone(), rules);
        let mut locked_out = pin!(locked_out);

        loop {
            let requests = tokio::select! {
                requests = source.next() => requests,
                _ = closing.wait_for(|closing| *closing) => return End::Stopped,
                // A lockout also ends the connection's streams.
                () = &mut locked_out => return End::LockedOut,
            };
            let Some(requests) = requests else {
                return End::Stopped;
            };

            let processed = tokio::select! {
                processed = self.process(requests) => processed,
                // A lockout drops the requests that still wait for a permit.
                () = &mut locked_out => return End::LockedOut,
            };
            // The node has stopped, or the client no longer reads responses.
            if processed.is_err() {
                return End::Stopped;
            }
        }
    }

    /// Admits requests and passes them to the node loop. A rejected request gets its error at once.
    async fn process(
        &self,
        requests: impl Iterator<Item = Arrived<ProtocolOf<S>>>,
    ) -> Result<(), Closed> {
        let mut batch = Batch {
            writes: Vec::with_capacity(requests.size_hint().0),
            ..Batch::default()
        };
        let now = Instant::now();
        // Without a caller, a denial does not depend on the rules.
        let may_lack_user = self.caller.is_some() && self.clients.may_lack_users();

        for Arrived {
            request_id,
            request,
            command,
            bytes,
        } in requests
        {
            let rules = self.rules();
            let kind = request.as_ref().ok().map(Protocol::kind);
            let admission = self.admission(&rules);
            let mut admitted = admission.and_then(|admission| admission.admit(command, request?));
            let bytes = bytes + admitted.as_ref().map_or(0, Admitted::extra_bytes);

            let permit = match self.quota.try_take(bytes) {
                Some(permit) => permit,
                None => {
                    // The connection has reached its limit. Submit the batch first, because only
                    // responses to earlier requests free capacity.
                    self.forward(std::mem::take(&mut batch)).await?;
                    let permit = self.quota.take(bytes).await;
                    if rules != self.rules() {
                        let why = "permissions have changed in the meantime";
                        admitted = Err(RequestError::NotNow(why.into()));
                    }
                    permit
                }
            };

            let start = kind.map(|kind| RequestStart { kind, at: now });
            let responder = Responder::new(request_id, self.outgoing.clone(), permit, start);

            let is_stranger = matches!(&admitted, Err(error) if error.is_about_stranger());
            if may_lack_user && admitted.as_ref().is_err_and(RequestError::is_denial) {
                admitted = Err(RequestError::NotNow(MAY_LACK_USERS.into()));
            }

            match admitted {
                // Respond once, then close: an unauthenticated client must not keep the node busy.
                Err(error) if is_stranger => {
                    responder.send(self.clients.observed().header, Err(error));
                    self.forward(batch).await?;
                    return Err(Closed);
                }
                admitted => self.pass_on(admitted, responder, &mut batch).await?,
            }
        }

        self.forward(batch).await
    }

    /// Adds a request to the batch for the node loop, or starts to serve it separately.
    async fn pass_on(
        &self,
        admitted: Result<Admitted<S::Rules>, ErrorOf<S>>,
        mut responder: Responder<ProtocolOf<S>>,
        batch: &mut Batch<S>,
    ) -> Result<(), Closed> {
        match admitted {
            Ok(Admitted::Write(payload)) => {
                batch.writes.push((payload, ClientWrite::Client(responder)));
            }
            Ok(Admitted::Read {
                request,
                freshness,
                min_applied,
                ..
            }) => batch.reads.push(ReadRequest {
                freshness,
                min_applied,
                waiter: self.reader(request, responder),
            }),
            Ok(Admitted::Confirm {
                freshness,
                min_applied,
            }) => batch.reads.push(ReadRequest {
                freshness,
                min_applied,
                waiter: ClientRead::Confirm {
                    caller: self.caller(),
                    responder,
                },
            }),
            Ok(Admitted::Status) => batch.statuses.push(responder),
            // Admin commands and backups may take long. They run in their own tasks, so that the
            // connection keeps serving requests.
            Ok(Admitted::Admin(admin)) => self.administer(admin, responder),
            Ok(Admitted::Backup(request)) => self.back_up(request, responder),
            Ok(Admitted::OpenStream(request)) => {
                if let Some(start) = responder.start.take() {
                    self.clients.traffic.opened_stream(start.kind);
                }
                self.pass_stream(request, responder).await?;
            }
            Ok(Admitted::Stream(request)) => self.pass_stream(request, responder).await?,
            Err(error) => {
                let header = self.clients.observed().header;
                responder.send(header, Err(error));
            }
        }
        Ok(())
    }

    /// Returns the newest access rules that this node has applied.
    fn rules(&self) -> S::Rules {
        self.clients
            .rules()
            .expect("a connection opens after the first round")
    }

    fn admission<'a>(&'a self, rules: &'a S::Rules) -> Result<Admission<'a, S::Rules>, ErrorOf<S>> {
        Ok(Admission {
            caller: self.caller.as_ref().ok_or(RequestError::Unauthenticated)?,
            rules,
            observed: *self.clients.observed(),
        })
    }

    fn reader(
        &self,
        request: <S::Rules as Admit>::Read,
        responder: Responder<ProtocolOf<S>>,
    ) -> ClientRead<S> {
        ClientRead::Client(PendingRead {
            request,
            caller: self.caller(),
            responder,
        })
    }

    /// Returns the client's identity. Call it only for an admitted request.
    fn caller(&self) -> Caller {
        self.caller.clone().expect("admission needs a caller")
    }

    /// The name of the user; empty without TLS.
    fn user(&self) -> Bytes {
        self.caller
            .as_ref()
            .map_or_else(Bytes::new, |caller| caller.user.clone())
    }

    /// Passes a stream request to the node loop, which owns the state.
    async fn pass_stream(
        &self,
        request: <S::Rules as Admit>::Stream,
        responder: Responder<ProtocolOf<S>>,
    ) -> Result<(), Closed> {
        let request = LoopRequest::Stream(StreamRequest {
            request,
            caller: self.caller(),
            protocol: self.protocol,
            responder,
            streams: Arc::downgrade(&self.streams),
        });
        self.inbox.send(request).await.map_err(|_| Closed)
    }

    /// Runs an admin command in a separate task, because it may take long.
    fn administer(&self, admin: Admin, responder: Responder<ProtocolOf<S>>) {
        let clients = self.clients.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();

        tokio::spawn(async move {
            // Admin commands run one at a time, because each builds on the previous membership.
            let turn = clients.operator.lock().await;
            let done = admin::run(&clients, &inbox, &caller, admin).await;
            drop(turn);

            let header = clients.observed().header;
            responder.send(header, done.map(Reply::Admin));
        });
    }

    /// Responds with a backup chunk from a separate task, because the chunk may not be encoded yet.
    fn back_up(&self, request: BackupRequest, responder: Responder<ProtocolOf<S>>) {
        let clients = self.clients.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();

        tokio::spawn(async move {
            let is_closed = clients.is_closed.load(Ordering::Relaxed);
            let traffic = clients.traffic.clone();
            let chunk = clients
                .backups
                .chunk(&inbox, caller, request, is_closed, traffic)
                .await;

            let header = clients.observed().header;
            responder.send(header, chunk.map(Reply::Backup));
        });
    }

    /// Passes a batch to the node loop. Waits while the loop's queue is full.
    async fn forward(&self, batch: Batch<S>) -> Result<(), Closed> {
        let Batch {
            writes,
            reads,
            statuses,
        } = batch;

        if !writes.is_empty() || !reads.is_empty() {
            let request = LoopRequest::Batch { writes, reads };
            self.inbox.send(request).await.map_err(|_| Closed)?;
        }

        if !statuses.is_empty() {
            // Measure the disk usage here, because the node loop must not wait for the disk.
            let request = LoopRequest::Status(StatusRequest {
                user: self.user(),
                disk_bytes: self.clients.disk_use.bytes().await,
                responders: statuses,
            });
            self.inbox.send(request).await.map_err(|_| Closed)?;
        }

        // Stop if responses can no longer be delivered.
        if self.outgoing.is_closed() {
            return Err(Closed);
        }
        Ok(())
    }
}
