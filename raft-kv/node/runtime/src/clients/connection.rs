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
use raft_node_protocol::access::Caller;
use raft_node_protocol::budget::UNAUTHENTICATED_USER;
use raft_node_protocol::connection_limit::Place;
use raft_node_protocol::{Admin, Protocol, Reply, Request, RequestError};
use raft_node_replica::ReadRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::admission::{Admission, Admitted};
use super::backup::BackupRequest;
use super::member_announcements::Subscription;
use super::metrics::RequestStart;
use super::node_loop_requests::{
    LoopRequest, PendingRead, ReadWaiter, RequestQueue, StatusRequest, StreamRequest, Write,
    WriteWaiter,
};
use super::quota::ConnectionQuota;
use super::responder::{Responder, ResponseSender};
use super::{Clients, admin};
use crate::port::handshake::NOT_CAUGHT_UP_MESSAGE;
use crate::service::{Admit, Authentication, ErrorOf, ProtocolOf, Service};

/// How often a connection checks whether its token has expired, even if the client is idle.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long the connection of an unauthenticated client stays open, so that the client can send a
/// request and learn why it is rejected.
const LOCKOUT_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The requests of one batch of frames that go to the node loop.
struct RequestBatch<S: Service> {
    writes: Vec<Write<ProtocolOf<S>>>,
    reads: Vec<ReadRequest<ReadWaiter<S>>>,
    status_responders: Vec<Responder<ProtocolOf<S>>>,
}

impl<S: Service> Default for RequestBatch<S> {
    fn default() -> Self {
        Self {
            writes: Vec::new(),
            reads: Vec::new(),
            status_responders: Vec::new(),
        }
    }
}

/// A request as it was received from a client, before admission.
pub(super) struct IncomingRequest<P: Protocol> {
    pub(super) request_id: u64,
    pub(super) request: Result<Request<P>, RequestError<P::Error>>,
    /// The command as the log will hold it, if the request has one.
    pub(super) command: Bytes,
    /// The size of the request, in bytes.
    pub(super) bytes: usize,
}

/// A stream of incoming requests: a socket, or a channel within this process.
pub(super) trait RequestSource<P: Protocol> {
    /// Waits for the next requests. Returns `None` if there will be no more. The iterator decodes
    /// lazily, so that nothing is decoded for a rejected client.
    fn next_requests(
        &mut self,
    ) -> impl Future<Output = Option<impl Iterator<Item = IncomingRequest<P>> + Send>> + Send;
}

/// Why a connection ends.
#[derive(PartialEq, Eq)]
pub(super) enum ConnectionEnd {
    /// The node or the client has stopped. Requests in progress still get their responses.
    Stopped,
    /// The client is not authenticated, or no longer: its user or its token is invalid.
    LockedOut,
}

/// Waits until a client is locked out: its user was removed or is unknown, or its token was revoked
/// or has expired.
async fn wait_for_lockout<A: Admit>(caller: Option<Caller>, mut rules: watch::Receiver<Option<A>>) {
    let Some(caller) = caller else {
        // Give the client time to send one request. The response explains the rejection.
        return sleep(LOCKOUT_GRACE_PERIOD).await;
    };

    // The grace period gives this node time to learn of a newly created user.
    let mut is_grace_period_over = false;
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
            (false, _) if is_grace_period_over => return,
            (false, _) => {
                // Wait once before the lockout, because a follower may not know a new user yet.
                is_grace_period_over = true;
                sleep(LOCKOUT_GRACE_PERIOD).await;
                continue;
            }
        }
        is_grace_period_over = true;
    }
}

/// Processes the requests of a connection.
pub(super) struct Connection<S: Service> {
    /// The client's identity. `None` if the client is unauthenticated.
    caller: Option<Caller>,
    clients: Arc<Clients<S>>,
    quota: ConnectionQuota,
    /// The connection's place within the node's limit. Members and in-process clients need none.
    place: Option<Place>,
    inbox: RequestQueue<S>,
    streams: Arc<S::Streams>,
    _announcements: Subscription<S>,
    outgoing: ResponseSender<ProtocolOf<S>>,
}

/// The node has stopped, or no more responses can be sent.
struct ConnectionClosed;

impl<S: Service> Connection<S> {
    /// Opens a connection that sends its responses to `outgoing`, and allows `requests_max`
    /// requests in progress. Returns `None` if the node stops.
    pub(super) async fn open(
        clients: Arc<Clients<S>>,
        inbox: RequestQueue<S>,
        caller: Option<Caller>,
        outgoing: ResponseSender<ProtocolOf<S>>,
        requests_max: usize,
    ) -> Option<Self> {
        clients.wait_for_rules().await?;

        let user = caller
            .as_ref()
            .map_or(UNAUTHENTICATED_USER, |caller| caller.user.clone());
        let quota = ConnectionQuota::open(clients.quota.clone(), user, requests_max);

        Some(Self {
            quota,
            place: None,
            streams: Arc::default(),
            _announcements: Subscription::new(&clients, outgoing.clone(), caller.clone()),
            caller,
            clients,
            inbox,
            outgoing,
        })
    }

    pub(super) fn with_place(self, place: Option<Place>) -> Self {
        Self { place, ..self }
    }

    /// Processes requests until the connection ends.
    pub(super) async fn run(
        &self,
        source: &mut impl RequestSource<ProtocolOf<S>>,
    ) -> ConnectionEnd {
        let mut closing = self.clients.closing.clone();
        let rules = self.clients.rules.subscribe();
        let locked_out = wait_for_lockout(self.caller.clone(), rules);
        let mut locked_out = pin!(locked_out);

        loop {
            let requests = tokio::select! {
                requests = source.next_requests() => requests,
                _ = closing.wait_for(|closing| *closing) => return ConnectionEnd::Stopped,
                // End the connection, with its streams, when the client's credentials become
                // invalid.
                () = &mut locked_out => return ConnectionEnd::LockedOut,
            };
            let Some(requests) = requests else {
                return ConnectionEnd::Stopped;
            };

            let processed = tokio::select! {
                processed = self.process_requests(requests) => processed,
                // A lockout drops the requests that still wait for a permit.
                () = &mut locked_out => return ConnectionEnd::LockedOut,
            };
            // The node has stopped, or the client no longer reads responses.
            if processed.is_err() {
                return ConnectionEnd::Stopped;
            }
        }
    }

    /// Admits requests and passes them to the node loop. A rejected request gets its error at once.
    async fn process_requests(
        &self,
        requests: impl Iterator<Item = IncomingRequest<ProtocolOf<S>>>,
    ) -> Result<(), ConnectionClosed> {
        let mut batch = RequestBatch {
            writes: Vec::with_capacity(requests.size_hint().0),
            ..RequestBatch::default()
        };
        let now = Instant::now();
        // While this node may lack users, denials become retryable, but only for a client that has
        // identified itself. Other denials do not depend on the access rules.
        let may_lack_user = self.caller.is_some() && self.clients.may_lack_users();

        for IncomingRequest {
            request_id,
            request,
            command,
            bytes,
        } in requests
        {
            let rules = self.rules();
            let kind = request.as_ref().ok().map(Protocol::request_kind);
            let mut admitted = self.admit(&rules, command, request);
            let bytes = bytes + admitted.as_ref().map_or(0, Admitted::extra_memory_bytes);

            let permit = match self.quota.try_take(bytes) {
                Some(permit) => permit,
                None => {
                    // The connection has reached its limit. Submit the batch first, because only
                    // responses to earlier requests free capacity.
                    self.submit_batch(std::mem::take(&mut batch)).await?;
                    let permit = self.quota.take(bytes).await;
                    if rules != self.rules() {
                        let reason = "permissions have changed in the meantime";
                        admitted = Err(RequestError::NotNow(reason.into()));
                    }
                    permit
                }
            };

            let start = kind.map(|kind| RequestStart {
                kind,
                received_at: now,
            });
            let responder = Responder::new(request_id, self.outgoing.clone(), permit, start);

            let is_unauthenticated =
                matches!(&admitted, Err(error) if error.is_authentication_failure());
            if may_lack_user && admitted.as_ref().is_err_and(RequestError::is_denial) {
                admitted = Err(RequestError::NotNow(NOT_CAUGHT_UP_MESSAGE.into()));
            }

            match admitted {
                // Respond once, then close: an unauthenticated client must not keep the node busy.
                Err(error) if is_unauthenticated => {
                    responder.send(self.clients.observed().header, Err(error));
                    self.submit_batch(batch).await?;
                    return Err(ConnectionClosed);
                }
                admitted => self.dispatch(admitted, responder, &mut batch).await?,
            }
        }

        self.submit_batch(batch).await
    }

    /// Adds a request to the batch for the node loop, or starts to serve it separately.
    async fn dispatch(
        &self,
        admitted: Result<Admitted<S::Rules>, ErrorOf<S>>,
        mut responder: Responder<ProtocolOf<S>>,
        batch: &mut RequestBatch<S>,
    ) -> Result<(), ConnectionClosed> {
        match admitted {
            Ok(Admitted::Write(payload)) => {
                batch.writes.push((payload, WriteWaiter::Client(responder)));
            }
            Ok(Admitted::Read {
                request,
                freshness,
                min_applied,
                ..
            }) => batch.reads.push(ReadRequest {
                freshness,
                min_applied,
                waiter: self.read_waiter(request, responder),
            }),
            Ok(Admitted::Confirm {
                freshness,
                min_applied,
            }) => batch.reads.push(ReadRequest {
                freshness,
                min_applied,
                waiter: ReadWaiter::Confirm {
                    caller: self.caller(),
                    responder,
                },
            }),
            Ok(Admitted::Status) => batch.status_responders.push(responder),
            // Admin commands and backups may take long. They run in their own tasks, so that the
            // connection keeps serving requests.
            Ok(Admitted::Admin(admin)) => self.spawn_admin_command(admin, responder),
            Ok(Admitted::Backup(request)) => self.spawn_backup_request(request, responder),
            Ok(Admitted::OpenStream(request)) => {
                if let Some(start) = responder.start.take() {
                    self.clients.traffic.record_stream_opened(start.kind);
                }
                self.submit_stream_request(request, responder).await?;
            }
            Ok(Admitted::Stream(request)) => self.submit_stream_request(request, responder).await?,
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

    /// Checks a request, and then whether its connection must wait for a slot.
    fn admit(
        &self,
        rules: &S::Rules,
        command: Bytes,
        request: Result<Request<ProtocolOf<S>>, ErrorOf<S>>,
    ) -> Result<Admitted<S::Rules>, ErrorOf<S>> {
        let admission = self.admission(rules)?;
        let request = request?;
        let Some(place) = self.place.as_ref().filter(|place| place.needs_check()) else {
            return admission.admit(command, request);
        };

        let priority = Protocol::priority(&request);
        let admitted = admission.admit(command, request)?;
        match place.check(priority) {
            Ok(()) => Ok(admitted),
            Err(problem) => Err(RequestError::NotNow(problem.into())),
        }
    }

    fn admission<'a>(&'a self, rules: &'a S::Rules) -> Result<Admission<'a, S::Rules>, ErrorOf<S>> {
        Ok(Admission {
            caller: self.caller.as_ref().ok_or(RequestError::Unauthenticated)?,
            rules,
            observed: *self.clients.observed(),
        })
    }

    fn read_waiter(
        &self,
        request: <S::Rules as Admit>::Read,
        responder: Responder<ProtocolOf<S>>,
    ) -> ReadWaiter<S> {
        ReadWaiter::Client(PendingRead {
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
    async fn submit_stream_request(
        &self,
        request: <S::Rules as Admit>::Stream,
        responder: Responder<ProtocolOf<S>>,
    ) -> Result<(), ConnectionClosed> {
        let request = LoopRequest::Stream(StreamRequest {
            request,
            caller: self.caller(),
            responder,
            streams: Arc::downgrade(&self.streams),
        });
        self.inbox.send(request).await.map_err(|_| ConnectionClosed)
    }

    /// Runs an admin command in a separate task, because it may take long.
    fn spawn_admin_command(&self, admin: Admin, responder: Responder<ProtocolOf<S>>) {
        let clients = self.clients.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();

        tokio::spawn(async move {
            // Admin commands run one at a time, because each builds on the previous membership.
            let admin_guard = clients.admin_lock.lock().await;
            let result = admin::run(&clients, &inbox, &caller, admin).await;
            drop(admin_guard);

            let header = clients.observed().header;
            responder.send(header, result.map(Reply::Admin));
        });
    }

    /// Responds with a backup chunk from a separate task, because the chunk may not be encoded yet.
    fn spawn_backup_request(&self, request: BackupRequest, responder: Responder<ProtocolOf<S>>) {
        let clients = self.clients.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();

        tokio::spawn(async move {
            let is_auth_enabled = clients.is_auth_enabled.load(Ordering::Relaxed);
            let traffic = clients.traffic.clone();
            let chunk = clients
                .backups
                .fetch_chunk(&inbox, caller, request, is_auth_enabled, traffic)
                .await;

            let header = clients.observed().header;
            responder.send(header, chunk.map(Reply::Backup));
        });
    }

    /// Passes a batch to the node loop. Waits while the loop's queue is full.
    async fn submit_batch(&self, batch: RequestBatch<S>) -> Result<(), ConnectionClosed> {
        let RequestBatch {
            writes,
            reads,
            status_responders,
        } = batch;

        if !writes.is_empty() || !reads.is_empty() {
            let request = LoopRequest::Batch { writes, reads };
            self.inbox
                .send(request)
                .await
                .map_err(|_| ConnectionClosed)?;
        }

        if !status_responders.is_empty() {
            // Measure the disk usage here, because the node loop must not wait for the disk.
            let request = LoopRequest::Status(StatusRequest {
                user: self.user(),
                disk_bytes: self.clients.disk_use.used_bytes().await,
                responders: status_responders,
            });
            self.inbox
                .send(request)
                .await
                .map_err(|_| ConnectionClosed)?;
        }

        // Stop if responses can no longer be delivered.
        if self.outgoing.is_closed() {
            return Err(ConnectionClosed);
        }
        Ok(())
    }
}
