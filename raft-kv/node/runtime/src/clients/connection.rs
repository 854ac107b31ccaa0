//! The connection of a client: checks its requests, passes them to the node loop, and holds what
//! they may take.
//!
//! [`socket`](super::socket) and [`in_process`](super::in_process) carry the requests and the
//! responses.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::admission::{Admission, Admitted, MachineKind, has_no_user};
use super::metrics::{Kind, RequestStart};
use super::quota::{ConnectionQuota, Permit};
use super::reads::StoreRead;
use super::requests::{LoopRequest, RequestQueue, StatusRequest};
use super::response::PreparedResponse;
use super::watch_streams::{ConnectionWatches, InFlight, WatchChange, WatchRequest};
use super::{ClientRead, ClientWrite, PendingRead, Service, admin};
use crate::access::{Caller, Rules};
use crate::api::{
    Admin, CommandReply, Header, QueryReply, Reply, Request, RequestError, Response, StepReply,
};
use crate::node::handshake::MAY_LACK_USERS;
use crate::node::replica::ReadRequest;

/// How often the end of a token is checked, while its client sends nothing.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a client that may do nothing may take to ask for something, and so learn why it is
/// refused.
const REASON_MAX: Duration = Duration::from_secs(2);

/// A response for the task that encodes and sends it.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) request_id: u64,
    pub(super) response: PreparedResponse,
    pub(super) held: Held,
}

/// What a response keeps until it is sent.
#[derive(Debug)]
#[allow(dead_code, reason = "held to be dropped")]
pub(super) enum Held {
    /// The request's share of the quotas, and its data for the metrics.
    Request(Permit, Option<RequestStart>),
    /// The size of a message to a watcher.
    Watch(InFlight),
    /// Nothing, because the response is small and sent only once.
    Nothing,
}

/// Sends the response to one request. Holds the request's share of the quotas.
#[derive(Debug)]
pub(crate) struct Responder {
    pub(super) request_id: u64,
    outgoing: mpsc::UnboundedSender<Outgoing>,
    permit: Permit,
    /// Data for the metrics. None if the request could not be decoded, or was counted before.
    start: Option<RequestStart>,
}

impl Responder {
    /// Whether the connection has ended, so that nobody gets the response.
    pub(super) fn is_closed(&self) -> bool {
        self.outgoing.is_closed()
    }

    /// Sends the response.
    pub(super) fn send(self, header: Header, body: Result<Reply, RequestError>) {
        self.respond(PreparedResponse::Response(Response { header, body }));
    }

    /// Sends the response, or an error if there is no room for it. It is dropped if the connection
    /// has ended.
    pub(super) fn respond(self, response: PreparedResponse) {
        let Self {
            request_id,
            outgoing,
            mut permit,
            start,
        } = self;
        let response = if permit.grow_to(content_bytes(&response)) {
            response
        } else {
            without_capacity(response)
        };
        let _ = outgoing.send(Outgoing {
            request_id,
            response,
            held: Held::Request(permit, start),
        });
    }
}

/// About how much memory the key-values in a response take. Other requests have counted their
/// largest reply already.
fn content_bytes(response: &PreparedResponse) -> usize {
    let body = match response {
        PreparedResponse::Applied(_, reply) => return reply.byte_count(),
        PreparedResponse::Response(response) => &response.body,
    };
    match body {
        Ok(Reply::Query(found)) => found_bytes(found),
        Ok(Reply::Transaction(Ok(reply))) => read_bytes(&reply.steps),
        Ok(Reply::Command(CommandReply::Custom(reply))) => reply.len(),
        _ => 0,
    }
}

fn found_bytes(found: &QueryReply) -> usize {
    let sizes = found.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
    sizes.sum()
}

/// The size of the replies to the steps of a transaction that only reads.
fn read_bytes(steps: &[StepReply]) -> usize {
    let content = steps.iter().map(|step| match step {
        StepReply::Got(found) => found_bytes(found),
        StepReply::Transaction { steps, .. } => read_bytes(steps),
        StepReply::Put { .. } | StepReply::Deleted { .. } => 0,
    });
    size_of_val(steps) + content.sum::<usize>()
}

/// The error for a client that has too many unread replies. A command was applied, so the client
/// has to repeat it with the same number.
fn without_capacity(response: PreparedResponse) -> PreparedResponse {
    let (header, error) = match response {
        PreparedResponse::Applied(header, _) => (header, RequestError::Unknown),
        PreparedResponse::Response(Response { header, body }) => match body {
            Ok(Reply::Command(_)) => (header, RequestError::Unknown),
            _ => (header, RequestError::Busy),
        },
    };
    let body = Err(error);
    PreparedResponse::Response(Response { header, body })
}

/// The requests of one batch of frames that go to the node loop.
#[derive(Default)]
struct Batch {
    writes: Vec<(Bytes, ClientWrite)>,
    reads: Vec<ReadRequest<ClientRead>>,
    statuses: Vec<Responder>,
}

/// A request that has arrived.
pub(super) struct Arrived {
    pub(super) request_id: u64,
    pub(super) request: Result<Request, RequestError>,
    /// The command as the log will hold it, if the request has one.
    pub(super) command: Bytes,
    /// The size of the request, in bytes.
    pub(super) bytes: usize,
}

/// Where the requests of a connection come from.
pub(super) trait Source {
    /// Waits for the next requests. None if there will be no more. The iterator decodes them, so
    /// that nothing is decoded for a client that is refused.
    fn next(&mut self)
    -> impl Future<Output = Option<impl Iterator<Item = Arrived> + Send>> + Send;
}

/// Why a connection ends.
#[derive(PartialEq, Eq)]
pub(super) enum End {
    /// The node or the client has stopped. Open requests are still answered.
    Stopped,
    /// The client may do nothing any more.
    LockedOut,
}

/// Waits until a client may do nothing: its user was removed or is not known, or its token was
/// revoked or has ended.
async fn locked_out(
    machine: MachineKind,
    caller: Option<Caller>,
    mut rules: watch::Receiver<Option<Arc<Rules>>>,
) {
    let Some(caller) = caller else {
        // The first request gets the answer that says why, and nothing else.
        return sleep(REASON_MAX).await;
    };
    if !machine.is_store() && has_no_user(&caller) {
        return std::future::pending().await;
    }
    // Whether this node had time to learn of the user.
    let mut had_time = false;
    loop {
        let is_known = {
            let rules = rules.borrow_and_update();
            rules.as_ref().is_some_and(|rules| rules.knows(&caller))
        };
        match (is_known, caller.token) {
            (true, None) => drop(rules.changed().await),
            (true, Some(_)) => drop(timeout(TOKEN_CHECK_INTERVAL, rules.changed()).await),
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
pub(super) struct Connection {
    /// None if the client has not proven who it is.
    caller: Option<Caller>,
    service: Arc<Service>,
    quota: ConnectionQuota,
    inbox: RequestQueue,
    watcher: ConnectionWatches,
    outgoing: mpsc::UnboundedSender<Outgoing>,
}

/// The node has stopped, or no more responses can be sent.
struct Closed;

impl Connection {
    /// `outgoing` takes the responses. Returns none if the node stops, or if the user has too many
    /// connections.
    pub(super) async fn open(
        service: Arc<Service>,
        inbox: RequestQueue,
        caller: Option<Caller>,
        outgoing: mpsc::UnboundedSender<Outgoing>,
    ) -> Option<Self> {
        let mut closing = service.closing.clone();
        let mut rules = service.rules.subscribe();
        // The access rules are unknown until the first round of the node loop.
        tokio::select! {
            _ = rules.wait_for(Option::is_some) => {}
            _ = closing.wait_for(|closing| *closing) => return None,
        }
        // All unauthenticated clients share the slots of one user.
        let user = caller
            .as_ref()
            .map_or(Bytes::from_static(b"?"), |caller| caller.user.clone());
        let quota = ConnectionQuota::new(service.quota.clone(), user);
        if !quota.has_slot() {
            return None;
        }
        let header = service.observed().header;
        let may_know_members = service.may_know_members(caller.as_ref());
        let watches = &service.watch_streams;
        Some(Self {
            quota,
            watcher: watches.connect(header, outgoing.clone(), caller.clone(), may_know_members),
            caller,
            service,
            inbox,
            outgoing,
        })
    }

    /// Processes requests until the connection ends.
    pub(super) async fn run(&self, source: &mut impl Source) -> End {
        let mut closing = self.service.closing.clone();
        let rules = self.service.rules.subscribe();
        let locked_out = locked_out(self.service.machine, self.caller.clone(), rules);
        let mut locked_out = pin!(locked_out);
        loop {
            let requests = tokio::select! {
                requests = source.next() => requests,
                _ = closing.wait_for(|closing| *closing) => return End::Stopped,
                // This also ends the watches of the connection.
                () = &mut locked_out => return End::LockedOut,
            };
            let Some(requests) = requests else {
                return End::Stopped;
            };
            let processed = tokio::select! {
                processed = self.process(requests) => processed,
                // Requests that wait for their turn are not carried out any more.
                () = &mut locked_out => return End::LockedOut,
            };
            // The node has stopped, or the client no longer reads responses.
            if processed.is_err() {
                return End::Stopped;
            }
        }
    }

    /// Passes requests to the node loop, or answers them at once.
    async fn process(&self, requests: impl Iterator<Item = Arrived>) -> Result<(), Closed> {
        let mut batch = Batch {
            writes: Vec::with_capacity(requests.size_hint().0),
            ..Batch::default()
        };
        let now = Instant::now();
        // Without a caller, a denial does not depend on the rules.
        let may_lack_user = self.caller.is_some() && self.service.may_lack_users();
        for Arrived {
            request_id,
            request,
            command,
            bytes,
        } in requests
        {
            let rules = self.rules();
            let kind = request.as_ref().ok().map(Kind::of);
            let admission = self.admission(&rules);
            let mut admitted = admission.and_then(|admission| admission.admit(command, request?));
            let bytes = bytes + admitted.as_ref().map_or(0, Admitted::reply_bytes);
            let permit = match self.quota.try_take(bytes) {
                Some(permit) => permit,
                None => {
                    // The connection has reached its limit. Pass on what was read, because only its
                    // responses make room.
                    self.forward(std::mem::take(&mut batch)).await?;
                    let permit = self.quota.take(bytes).await.ok_or(Closed)?;
                    if !Arc::ptr_eq(&rules, &self.rules()) {
                        let why = "the rights of users have changed meanwhile";
                        admitted = Err(RequestError::NotNow(why.into()));
                    }
                    permit
                }
            };
            let busy = permit.is_busy();
            let responder = Responder {
                request_id,
                outgoing: self.outgoing.clone(),
                permit,
                start: kind.map(|kind| RequestStart { kind, at: now }),
            };

            let is_stranger = matches!(&admitted, Err(error) if error.is_about_stranger());
            if may_lack_user && admitted.as_ref().is_err_and(RequestError::is_denial) {
                admitted = Err(RequestError::NotNow(MAY_LACK_USERS.into()));
            }
            match admitted {
                // Answer once, then close. A stranger must not keep the node busy.
                Err(error) if is_stranger => {
                    responder.send(self.service.observed().header, Err(error));
                    self.forward(batch).await?;
                    return Err(Closed);
                }
                _ if busy => {
                    responder.send(self.service.observed().header, Err(RequestError::Busy));
                }
                admitted => self.pass_on(admitted, responder, &mut batch).await?,
            }
        }
        self.forward(batch).await
    }

    /// Adds a request to the batch for the node loop, or begins to answer it.
    async fn pass_on(
        &self,
        admitted: Result<Admitted, RequestError>,
        responder: Responder,
        batch: &mut Batch,
    ) -> Result<(), Closed> {
        match admitted {
            Ok(Admitted::Write(payload)) => {
                batch.writes.push((payload, ClientWrite::Client(responder)));
            }
            Ok(Admitted::Read {
                request,
                freshness,
                min_applied,
            }) => batch.reads.push(ReadRequest {
                freshness,
                min_applied,
                waiter: self.reader(request, responder),
            }),
            Ok(Admitted::Status) => batch.statuses.push(responder),
            // These two may take long. They run in other tasks, so the connection keeps serving
            // requests.
            Ok(Admitted::Admin(admin)) => self.administer(admin, responder),
            Ok(Admitted::Backup { id, offset, base }) => self.back_up(id, offset, base, responder),
            Ok(Admitted::Watch(watch)) => {
                self.service.traffic.watched();
                // It is counted now, and not when it is answered.
                let responder = Responder {
                    start: None,
                    ..responder
                };
                let caller = self.caller();
                let begin = WatchChange::Begin {
                    caller,
                    watch,
                    responder,
                };
                self.pass_watch(begin).await?;
            }
            Ok(Admitted::Unwatch { request }) => {
                // The answer is the last message of the watch.
                let last = Responder {
                    request_id: request,
                    start: None,
                    ..responder
                };
                self.pass_watch(WatchChange::End { responder: last })
                    .await?;
            }
            Ok(Admitted::WatchProgress { request, revision }) => {
                // Progress is a message of the watch, so it has the id of that request.
                let responder = Responder {
                    request_id: request,
                    ..responder
                };
                let progress = WatchChange::Progress {
                    responder,
                    revision,
                };
                self.pass_watch(progress).await?;
            }
            Err(error) => {
                let header = self.service.observed().header;
                responder.send(header, Err(error));
            }
        }
        Ok(())
    }

    /// The newest rules that this node knows.
    fn rules(&self) -> Arc<Rules> {
        self.service.rules.borrow().clone().unwrap_or_default()
    }

    fn admission<'a>(&'a self, rules: &'a Rules) -> Result<Admission<'a>, RequestError> {
        let caller = self.caller.as_ref();
        Ok(Admission {
            caller: caller.ok_or(RequestError::Unauthenticated)?,
            rules,
            observed: *self.service.observed(),
            machine: self.service.machine,
        })
    }

    fn reader(&self, request: StoreRead, responder: Responder) -> ClientRead {
        ClientRead::Client(PendingRead {
            request,
            user: self.user(),
            responder,
        })
    }

    /// Admission refuses all requests if there is none.
    fn caller(&self) -> Caller {
        self.caller.clone().unwrap_or_default()
    }

    /// The name of the user; empty without TLS.
    fn user(&self) -> Bytes {
        let caller = self.caller.as_ref();
        caller.map_or_else(Bytes::new, |caller| caller.user.clone())
    }

    /// Passes a request about watches to the node loop, which has the store. So the requests of a
    /// client take effect in order.
    async fn pass_watch(&self, change: WatchChange) -> Result<(), Closed> {
        let watches = self.watcher.handle();
        let request = LoopRequest::Watch(WatchRequest { watches, change });
        self.inbox.send(request).await.map_err(|_| Closed)
    }

    /// Runs a command of an operator in a separate task, because it may take long.
    fn administer(&self, admin: Admin, responder: Responder) {
        let service = self.service.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();
        tokio::spawn(async move {
            // Each command depends on the members that the one before has left.
            let turn = service.operator.lock().await;
            let done = admin::run(&service, &inbox, &caller, admin).await;
            drop(turn);
            let header = service.observed().header;
            responder.send(header, done.map(Reply::Admin));
        });
    }

    /// Answers with a chunk of a backup in a separate task, because the chunk may not be encoded
    /// yet.
    fn back_up(&self, id: u64, offset: u64, base: u64, responder: Responder) {
        let service = self.service.clone();
        let inbox = self.inbox.clone();
        let caller = self.caller();
        tokio::spawn(async move {
            let chunk = service
                .backups
                .chunk(&inbox, caller, id, offset, base)
                .await;
            if chunk.as_ref().is_ok_and(|chunk| chunk.end) {
                service.traffic.backed_up();
            }
            let header = service.observed().header;
            responder.send(header, chunk.map(Reply::Backup));
        });
    }

    /// Passes a batch to the node loop. Waits while the loop's queue is full.
    async fn forward(&self, batch: Batch) -> Result<(), Closed> {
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
            // Measured here, because the node loop must not wait for the disk.
            let request = LoopRequest::Status(StatusRequest {
                user: self.user(),
                disk_bytes: self.service.disk_use.bytes().await,
                responders: statuses,
            });
            self.inbox.send(request).await.map_err(|_| Closed)?;
        }
        // The responses could not be delivered any more.
        if self.outgoing.is_closed() {
            return Err(Closed);
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::super::quota::Quota;
    use super::super::watch_streams::WatchStreams;
    use super::*;
    use crate::access::Token;
    use crate::api::{KeyRange, KeyValue, Watch};
    use crate::node::NodeConfig;
    use crate::store::{Settings, Store};

    pub(in super::super) fn responder(
        request_id: u64,
        outgoing: &mpsc::UnboundedSender<Outgoing>,
    ) -> Responder {
        let quota = ConnectionQuota::new(Arc::new(Quota::new(1)), Bytes::new());
        Responder {
            request_id,
            outgoing: outgoing.clone(),
            permit: quota.try_take(0).unwrap(),
            start: None,
        }
    }

    /// Otherwise, small commands that return large values could fill the memory of the node.
    #[test]
    fn a_client_that_does_not_read_gets_errors_instead_of_large_replies() {
        let quota = ConnectionQuota::new(Arc::new(Quota::new(1)), "eve".into());
        let (outgoing, mut responses) = mpsc::unbounded_channel();
        let header = Header::default();
        let value = Bytes::from(vec![0; 1 << 20]);
        let ask = |response| {
            let responder = Responder {
                request_id: 7,
                outgoing: outgoing.clone(),
                permit: quota.try_take(0).unwrap(),
                start: None,
            };
            responder.respond(response);
        };
        for _ in 0..100 {
            ask(PreparedResponse::Applied(header, value.clone().into()));
            let found = KeyValue {
                key: "k".into(),
                value: value.clone(),
                create_revision: 2,
                mod_revision: 2,
                version: 1,
                lease: 0,
            };
            let reply = Reply::Query(QueryReply {
                kvs: vec![found],
                ..QueryReply::default()
            });
            let body = Ok(reply);
            ask(PreparedResponse::Response(Response { header, body }));
        }
        let unread: Vec<Outgoing> = std::iter::from_fn(|| responses.try_recv().ok()).collect();
        let errors: Vec<_> = unread
            .iter()
            .filter_map(|all| all.response.error())
            .collect();
        assert_eq!((unread.len(), errors.len()), (200, 104));
        // The command was applied, and the read can be repeated.
        assert_eq!(errors[..2], [&RequestError::Unknown, &RequestError::Busy]);

        drop(unread);
        ask(PreparedResponse::Applied(header, value.into()));
        assert_eq!(responses.try_recv().unwrap().response.error(), None);
    }

    /// Otherwise, a client could send them faster than the node loop processes them.
    #[tokio::test]
    async fn a_request_for_progress_counts_until_the_loop_has_processed_it() {
        let (_closing, closing) = watch::channel(false);
        let service = Service::new(
            &NodeConfig::joining(1, "", ""),
            Duration::from_secs(1),
            &Store::new(Settings::default()),
            closing,
            mpsc::channel(1).0,
        );
        service.rules.send_replace(Some(Arc::default()));
        let (inbox, mut arrivals) = mpsc::channel(1);
        let (outgoing, _responses) = mpsc::unbounded_channel();
        let caller = Some(Caller::default());
        let connection = Connection::open(Arc::new(service), inbox, caller, outgoing).await;
        let connection = connection.unwrap();
        let progress = Request::WatchProgress {
            request: 1,
            revision: 0,
        };
        let arrived = Arrived {
            request_id: 2,
            request: Ok(progress),
            command: Bytes::new(),
            bytes: 0,
        };
        assert!(connection.process([arrived].into_iter()).await.is_ok());
        let is_free = || connection.quota.try_take(1 << 30).is_some();
        assert!(!is_free());
        drop(arrivals.try_recv().ok().unwrap());
        assert!(is_free());
    }

    /// Otherwise, a client that does not read its answers could fill the memory of the node.
    #[test]
    fn answers_about_watches_count_for_the_quota_until_they_are_sent() {
        let quota = ConnectionQuota::new(Arc::new(Quota::new(1)), Bytes::new());
        let is_free = || quota.try_take(1 << 30).is_some();
        let (outgoing, mut responses) = mpsc::unbounded_channel();
        let responder = || Responder {
            request_id: 7,
            outgoing: outgoing.clone(),
            permit: quota.try_take(0).unwrap(),
            start: None,
        };
        let streams = WatchStreams::new(Duration::from_secs(5));
        let header = Header::default();
        let watcher = streams.connect(header, outgoing.clone(), None, false);
        let handle = watcher.handle();
        let store = Store::new(Settings::default());
        let begin = |caller: &Caller| {
            let watch = Watch {
                keys: KeyRange::Key("a".into()),
                from: 0,
                want_previous: false,
            };
            handle.begin(responder(), caller, watch, &store, header);
        };

        let revoked = Caller {
            user: "eve".into(),
            token: Some(Token::generate("eve").unwrap().hash()),
            is_node: false,
        };
        begin(&revoked);
        assert!(!is_free());
        let refusal = responses.try_recv().unwrap();
        assert!(refusal.response.error().is_some());
        drop(refusal);
        assert!(is_free());

        // A watch that has started gets no answer, only changes.
        begin(&Caller::default());
        assert!(is_free() && responses.try_recv().is_err());
        assert_eq!(streams.count(), 1);
        handle.end(responder(), header);
        assert!(!is_free());
        assert_eq!(responses.try_recv().unwrap().request_id, 7);
        assert!(is_free());
        assert_eq!(streams.count(), 0);
    }
}
