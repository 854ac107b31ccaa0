//! Connects a [`Machine`] to sockets, the clock and the callers.
//!
//! Callers, connection tasks and a timer task lock the machine, call one of its inputs, and carry
//! out its outputs. So a request needs no task between its caller and the connection.
//!
//! Nothing waits for I/O while it holds the lock. Callers are notified after it is released,
//! because they usually send the next request at once.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft_net_tcp::{
    CloseReason, ConnectError, Dial, Frame, Link, Local, NetworkConfig, ProcessIdentity, Refusal,
    Role, SendError, Sender, Transport,
};
use raft_node_protocol::wire;
use raft_node_protocol::{AppError, Protocol, Request, Response};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep_until};

use super::client::OpenedStream;
use super::failure::{Cause, EndpointState, Failure};
use super::in_process::LocalNode;
use super::machine::{
    ConnectionId, End, Extension, Machine, Message, NotSent, Output, RequestKey, Stream, StreamKey,
    Time, WAIT_MAX,
};

/// The most responses that are passed to the machine at once. Their callers can then send the next
/// requests before the rest is processed, so the node stays busy and the lock is free often.
const RESPONSES_MAX: usize = 32;
/// Limit on the factor for the time of an attempt to connect.
const TIMEOUT_FACTOR_MAX: u32 = 8;

/// A machine with its connections. They close when it is dropped.
pub(super) struct ClientIo<P: Protocol, X: Extension<P>> {
    state: Mutex<IoState<P, X>>,
    start: Instant,
    connector: Connector<P>,
    /// The runtime for its tasks. Callers may be in another one.
    runtime: Handle,
    /// Wakes the timer task before its deadline.
    wake_timer: Arc<Notify>,
    this: Weak<ClientIo<P, X>>,
}

/// How the client connects.
pub(super) struct Connector<P: Protocol> {
    /// The time limit for an attempt.
    pub(super) timeout: Duration,
    pub(super) transport: Arc<dyn Transport>,
    /// What the client says about itself.
    pub(super) hello: Bytes,
    /// The node that runs in this process, if there is one.
    pub(super) node: Option<Arc<dyn LocalNode<P>>>,
}

struct IoState<P: Protocol, X: Extension<P>> {
    machine: Machine<P, X>,
    connections: HashMap<ConnectionId, Connection<P>>,
    replies: HashMap<RequestKey, oneshot::Sender<End<P>>>,
    readers: HashMap<StreamKey, futures_channel::mpsc::UnboundedSender<Message<P, X>>>,
    /// The results of completed requests. Their callers are notified after the lock is released.
    ended: Vec<(oneshot::Sender<End<P>>, End<P>)>,
    /// When the timer task wakes up next, if it does.
    timer_at: Option<Time>,
    /// A factor for the time that an attempt to connect may take.
    timeout_factor: u32,
    /// Whether all requests fail: after an abort, the end of the runtime, or a panic.
    closed: bool,
}

/// A connection that is open or being opened. Dropping it closes the connection.
struct Connection<P: Protocol> {
    requests: Option<Requests<P>>,
    task: AbortHandle,
}

/// Where the requests of an open connection go.
enum Requests<P: Protocol> {
    Socket(Sender, wire::ProtocolVersion),
    Process(mpsc::UnboundedSender<(u64, Request<P>)>),
}

impl<P: Protocol> Requests<P> {
    fn send(&self, request_id: u64, request: Request<P>) -> Result<(), NotSent> {
        let (sender, protocol) = match self {
            Self::Socket(sender, protocol) => (sender, *protocol),
            Self::Process(node) => {
                let sent = node.send((request_id, request));
                return sent.map_err(|_| NotSent::Later);
            }
        };

        let sent = sender.try_send(
            wire::kind::REQUEST,
            request_id,
            wire::encode_request(&request, protocol),
        );
        sent.map_err(|error| match error {
            SendError::TooLarge { body_bytes, max } => NotSent::TooLarge {
                bytes: body_bytes as u64,
                max: u64::from(max),
            },
            // The connection is closed, or its queue is full. Another attempt may succeed.
            _ => NotSent::Later,
        })
    }

    /// The requests that are certainly not sent, after the connection has ended.
    fn unsent(&self) -> Vec<u64> {
        match self {
            Self::Socket(sender, _) => sender.unsent(),
            // The node may have taken all of them.
            Self::Process(_) => Vec::new(),
        }
    }
}

impl<P: Protocol> Drop for Connection<P> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<P: Protocol, X: Extension<P>> Drop for ClientIo<P, X> {
    fn drop(&mut self) {
        // The timer task then finds that the I/O layer is gone, and ends.
        self.wake_timer.notify_one();
    }
}

/// The error of all calls after an abort, the end of the runtime, or a panic of the machine.
pub(super) struct Closed;

impl<P: Protocol, X: Extension<P>> ClientIo<P, X> {
    /// Starts the timer task.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub(super) fn start(machine: Machine<P, X>, connector: Connector<P>) -> Arc<ClientIo<P, X>> {
        // Its tasks hold it weakly, so that it ends with the last client.
        let io = Arc::new_cyclic(|this| ClientIo {
            state: Mutex::new(IoState {
                machine,
                connections: HashMap::new(),
                replies: HashMap::new(),
                readers: HashMap::new(),
                ended: Vec::new(),
                timer_at: None,
                timeout_factor: 1,
                closed: false,
            }),
            start: Instant::now(),
            connector,
            runtime: Handle::current(),
            wake_timer: Arc::default(),
            this: this.clone(),
        });

        let wake_timer = io.wake_timer.clone();
        tokio::spawn(run_timer(CloseAtEnd(Arc::downgrade(&io)), wake_timer));
        io
    }

    /// Passes a request to the machine with `submit`, which gets the time and the deadline. The
    /// result arrives at `deadline` at the latest.
    pub(super) fn request(
        &self,
        submit: impl FnOnce(&mut Machine<P, X>, Time, Time) -> RequestKey,
        deadline: Instant,
    ) -> Result<oneshot::Receiver<End<P>>, Closed> {
        let (reply, end) = oneshot::channel();
        let deadline = deadline.saturating_duration_since(self.start);
        self.update(|state, now| {
            let key = submit(&mut state.machine, now, deadline);
            // Inserted before the outputs are carried out, because the request may end at once.
            state.replies.insert(key, reply);
            end
        })
    }

    /// See [`Machine::open_stream`].
    pub(super) fn open_stream(&self, cursor: X::Stream) -> Result<OpenedStream<P, X>, Closed> {
        let (messages, receiver) = futures_channel::mpsc::unbounded();
        self.update(|state, now| {
            let key = state.machine.open_stream(now, cursor);
            state.readers.insert(key, messages);
            (key, receiver)
        })
    }

    /// See [`Machine::addresses`].
    pub(super) fn addresses(&self) -> Result<Vec<String>, Closed> {
        self.update(|state, _| state.machine.addresses())
    }

    /// See [`Machine::reason_to_stop`].
    pub(super) fn reason_to_stop(&self) -> Option<Cause<P::Error>> {
        let state = self.state();
        if state.closed {
            return Some(Cause::Closed);
        }
        state.machine.reason_to_stop()
    }

    /// See [`Machine::timed_out`].
    pub(super) fn timed_out(&self) -> Failure<P::Error> {
        self.state().machine.timed_out()
    }

    /// Reports that the caller has taken this many bytes of a stream.
    pub(super) fn taken(&self, key: StreamKey, bytes: usize) {
        let _ = self.update(|state, now| state.machine.taken(now, key, bytes));
    }

    /// See [`Machine::send_on_stream`].
    pub(super) fn send_on_stream(&self, key: StreamKey, request: impl FnOnce(u64) -> P::Request) {
        let _ = self.update(|state, now| state.machine.send_on_stream(now, key, request));
    }

    /// Ends a stream.
    pub(super) fn close_stream(&self, key: StreamKey) {
        let _ = self.update(|state, now| {
            state.readers.remove(&key);
            state.machine.close_stream(now, key);
        });
    }

    fn state(&self) -> MutexGuard<'_, IoState<P, X>> {
        self.state.lock().unwrap_or_else(|poisoned| {
            // The machine has panicked, so its state may be inconsistent. Dropping the senders
            // makes all waiting callers fail.
            let mut state = poisoned.into_inner();
            state.closed = true;
            state.ended.clear();
            state.replies.clear();
            state.readers.clear();
            state
        })
    }

    /// Calls an input of the machine, and carries out its outputs.
    fn update<T>(&self, input: impl FnOnce(&mut IoState<P, X>, Time) -> T) -> Result<T, Closed> {
        let mut state = self.state();
        if state.closed {
            return Err(Closed);
        }

        let now = self.start.elapsed();
        let result = input(&mut state, now);
        self.carry_out(&mut state, now);

        let ended = std::mem::take(&mut state.ended);
        let next = state.machine.next_deadline();
        // Only an earlier deadline matters. The timer task finds a later one by itself.
        let is_sooner = next.is_some_and(|next| state.timer_at.is_none_or(|at| next < at));
        if is_sooner {
            state.timer_at = next;
        }
        drop(state);

        if is_sooner {
            self.wake_timer.notify_one();
        }
        for (reply, end) in ended {
            // The caller may have stopped waiting.
            let _ = reply.send(end);
        }
        Ok(result)
    }

    /// Tells the machine the time. Returns the time of the next call.
    fn tick(&self) -> Option<Instant> {
        self.update(|state, now| state.machine.tick(now)).ok()?;
        let mut state = self.state();
        state.timer_at = state.machine.next_deadline();
        state.timer_at.map(|time| self.start + time)
    }

    fn carry_out(&self, state: &mut IoState<P, X>, now: Time) {
        while let Some(output) = state.machine.next_output() {
            match output {
                Output::Connect {
                    connection,
                    address,
                    cluster,
                } => {
                    let connecting =
                        self.connect(connection, address, cluster, state.timeout_factor);
                    state.connections.insert(connection, connecting);
                }
                Output::Disconnect { connection } => {
                    // Dropping the connection closes it.
                    state.connections.remove(&connection);
                }
                Output::Send {
                    connection,
                    request_id,
                    request,
                } => state.send(now, connection, request_id, request),
                Output::Streamed { key, message } => {
                    let ended = X::Stream::is_end(&message);
                    if let Some(reader) = state.readers.get(&key) {
                        // The reader may have been dropped.
                        let _ = reader.unbounded_send(message);
                    }
                    if ended {
                        state.readers.remove(&key);
                    }
                }
                Output::Complete { key, end } => {
                    if let Some(reply) = state.replies.remove(&key) {
                        state.ended.push((reply, end));
                    }
                }
            }
        }
    }

    /// `timeout_factor` multiplies the time limit.
    fn connect(
        &self,
        connection: ConnectionId,
        address: String,
        cluster: [u8; 16],
        timeout_factor: u32,
    ) -> Connection<P> {
        if let Some(node) = &self.connector.node
            && let Some(cluster) = node.cluster_at(&address)
        {
            let served = connect_here(connection, node.clone(), cluster, self.this.clone());
            let task = self.runtime.spawn(served);
            return Connection {
                requests: None,
                task: task.abort_handle(),
            };
        }

        let mut config = NetworkConfig::default();
        let timeout = self.connector.timeout.saturating_mul(timeout_factor);
        config.connect_timeout = timeout.min(WAIT_MAX);
        config.client.frame_bytes_max = wire::CLIENT_FRAME_BYTES_MAX;
        // A firewall may forget a connection to a leader that still works. The client asks for a
        // ping each second, so it notices that within a few seconds.
        config.client.silence_timeout = Duration::from_secs(3);
        config.client.ping_interval = Duration::from_secs(1);

        // With the id, a node of another cluster refuses the connection.
        let identity = ProcessIdentity {
            cluster,
            ..ProcessIdentity::default()
        };
        let hello = self.connector.hello.clone();
        let dial = Dial::new(config, Role::Client, move || Local {
            application: hello.clone(),
            ..Local::new(wire::PROTOCOL, identity)
        })
        .transport(self.connector.transport.clone());

        let io = self.this.clone();
        let task = self.runtime.spawn(async move {
            let ended = match dial.connect(&address).await {
                Ok(link) => Ok(receive(connection, link, &io).await),
                Err(error) => Err(error),
            };
            if let Some(io) = io.upgrade() {
                let _ = io.update(|state, now| match ended {
                    Ok(reason) => state.on_down(now, connection, &reason),
                    Err(error) => {
                        state.connections.remove(&connection);
                        // The nodes may be so far away that connecting takes longer.
                        if error.is_timeout() {
                            state.timeout_factor =
                                (2 * state.timeout_factor).min(TIMEOUT_FACTOR_MAX);
                        }
                        let answer = endpoint_state(&error);
                        state.machine.not_connected(now, connection, answer);
                    }
                });
            }
        });

        Connection {
            requests: None,
            task: task.abort_handle(),
        }
    }

    /// Passes received responses to the machine. Returns whether to keep the connection.
    fn on_frames(&self, connection: ConnectionId, frames: impl Iterator<Item = Frame>) -> bool {
        let mut responses = Vec::with_capacity(RESPONSES_MAX);
        let mut wrong = None;
        // Decoded before the state is locked, so that callers do not wait for it.
        for frame in frames {
            match response(frame) {
                Ok(response) => responses.push(response),
                Err(reason) => {
                    wrong = Some(reason);
                    break;
                }
            }
        }

        let updated = self.update(|state, now| {
            for (request_id, response) in responses {
                state
                    .machine
                    .received(now, connection, request_id, response);
            }
            // After the others, because the responses before the wrong one are valid.
            if let Some(reason) = &wrong {
                state.give_up(now, connection, reason);
            }
        });
        updated.is_ok() && wrong.is_none()
    }

    /// Ends all requests, streams and connections.
    pub(super) fn close(&self) {
        let _ = self.update(|state, _| {
            state.closed = true;
            state.machine.close();
        });
        self.state().connections.clear();
    }
}

impl<P: Protocol, X: Extension<P>> IoState<P, X> {
    fn on_up(
        &mut self,
        now: Time,
        connection: ConnectionId,
        requests: Requests<P>,
        cluster: [u8; 16],
    ) {
        // The machine may have given up this attempt meanwhile.
        if let Some(open) = self.connections.get_mut(&connection) {
            if let Requests::Socket(_, protocol) = requests {
                self.machine.set_protocol(connection, protocol);
            }
            open.requests = Some(requests);
            self.machine.connected(now, connection, cluster);
        }
    }

    /// Closes a connection after an error in its content. Queued requests are still sent, so they
    /// may be applied.
    fn give_up(&mut self, now: Time, connection: ConnectionId, reason: &str) {
        if self.connections.remove(&connection).is_some() {
            self.machine.disconnected(now, connection, reason);
        }
    }

    /// Handles a closed connection. The requests that were still queued were certainly not sent.
    /// Tells the machine before it treats all others as possibly applied.
    fn on_down(&mut self, now: Time, connection: ConnectionId, reason: &str) {
        if let Some(open) = self.connections.remove(&connection) {
            let requests = open.requests.as_ref();
            for request_id in requests.map(Requests::unsent).unwrap_or_default() {
                self.machine.not_sent(now, request_id, NotSent::Later);
            }
            self.machine.disconnected(now, connection, reason);
        }
    }

    fn send(&mut self, now: Time, connection: ConnectionId, request_id: u64, request: Request<P>) {
        let open = self.connections.get(&connection);
        // The connection may have closed while the machine decided to use it.
        let requests = open.and_then(|open| open.requests.as_ref());
        let sent = requests.map_or(Err(NotSent::Later), |to| to.send(request_id, request));
        if let Err(why) = sent {
            self.machine.not_sent(now, request_id, why);
        }
    }
}

/// Why a connection could not be opened.
fn endpoint_state<E: AppError>(error: &ConnectError) -> EndpointState<E> {
    let answer = match error {
        ConnectError::Silent { .. } => return EndpointState::Silent,
        ConnectError::Handshake { reason, .. } => match reason {
            CloseReason::Tls(_) | CloseReason::Remote(Refusal::TlsOnly | Refusal::NoTls) => {
                EndpointState::TlsMismatch
            }
            CloseReason::Remote(Refusal::WrongCluster { .. }) => {
                return EndpointState::OtherCluster;
            }
            // Any user's certificate would do, so this client has none, and no valid token.
            CloseReason::Remote(Refusal::WrongCertificate { .. }) => EndpointState::Unidentified,
            _ => EndpointState::Unreachable,
        },
        _ => EndpointState::Unreachable,
    };
    answer(error.reason())
}

/// Passes on the responses of a connection until it ends. Returns the reason, for error messages.
async fn receive<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    mut link: Link,
    io: &Weak<ClientIo<P, X>>,
) -> String {
    if let Some(io) = io.upgrade() {
        let protocol = wire::ProtocolVersion::negotiated(link.version);
        let requests = Requests::Socket(link.sender.clone(), protocol);
        let cluster = link.hello.identity.cluster;
        let _ = io.update(|state, now| state.on_up(now, connection, requests, cluster));
    }

    loop {
        match link.receiver.recv_many().await {
            Ok(frames) => {
                let mut frames = frames.into_iter();
                while frames.len() > 0 {
                    let responses = frames.by_ref().take(RESPONSES_MAX);
                    let goes_on = io
                        .upgrade()
                        .is_some_and(|io| io.on_frames(connection, responses));
                    if !goes_on {
                        // The machine already knows the reason.
                        return String::new();
                    }
                    // The notified callers run first, and can send their next requests.
                    if frames.len() > 0 {
                        yield_now().await;
                    }
                }
            }
            Err(reason) => return reason.to_string(),
        }
    }
}

/// Connects to the node in this process, until either side ends the connection.
async fn connect_here<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    node: Arc<dyn LocalNode<P>>,
    cluster: [u8; 16],
    io: Weak<ClientIo<P, X>>,
) {
    let (sender, requests) = mpsc::unbounded_channel();
    if let Some(io) = io.upgrade() {
        let requests = Requests::Process(sender);
        let _ = io.update(|state, now| state.on_up(now, connection, requests, cluster));
    }

    let to = io.clone();
    let respond = move |responses: Vec<(u64, Response<P>)>| {
        let Some(io) = to.upgrade() else { return };
        let _ = io.update(|state, now| {
            for (request_id, response) in responses {
                let machine = &mut state.machine;
                machine.received(now, connection, request_id, response);
            }
        });
    };
    node.serve(requests, Box::new(respond)).await;

    if let Some(io) = io.upgrade() {
        let ended = "the node in this process has ended the connection";
        let _ = io.update(|state, now| state.on_down(now, connection, ended));
    }
}

/// Decodes the response in a frame. Returns it with its request id, or an error message.
fn response<P: Protocol>(frame: Frame) -> Result<(u64, Response<P>), String> {
    if frame.kind != wire::kind::RESPONSE {
        return Err(format!(
            "it sent an unexpected frame of kind {}",
            frame.kind
        ));
    }

    let response = wire::decode_response(frame.body)
        .map_err(|error| format!("it sent a response that cannot be decoded: {error}"))?;
    Ok((frame.request_id, response))
}

/// Tells the machine the time, until the I/O layer is dropped.
async fn run_timer<P: Protocol, X: Extension<P>>(io: CloseAtEnd<P, X>, wake_timer: Arc<Notify>) {
    loop {
        // The I/O layer is released before the wait, so this task does not keep it alive.
        let Some(deadline) = io.0.upgrade().map(|io| io.tick()) else {
            return;
        };

        // Whatever comes first, `tick` finds out what is due.
        tokio::select! {
            () = wake(deadline) => {}
            () = wake_timer.notified() => {}
        }
    }
}

/// Closes the I/O layer when the timer task ends. While the I/O layer exists, that happens only
/// when the runtime ends. Without a timer, requests would never end.
struct CloseAtEnd<P: Protocol, X: Extension<P>>(Weak<ClientIo<P, X>>);

impl<P: Protocol, X: Extension<P>> Drop for CloseAtEnd<P, X> {
    fn drop(&mut self) {
        if let Some(io) = self.0.upgrade() {
            io.close();
        }
    }
}

async fn wake(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use raft_net_tcp::{Hello, Listener, Plain};
    use raft_node_protocol::{Custom, Header, NodeRole, NodeStatus, Opaque, Reply, SessionReply};
    use tokio::time::sleep;

    use super::super::machine::{self, Ask};
    use super::*;

    type Machine = machine::Machine<Opaque>;

    /// A leader that only counts.
    #[derive(Default)]
    struct Leader {
        applied: AtomicU64,
        connections_open: AtomicU64,
    }

    impl Leader {
        /// Returns the leader and its address.
        async fn start() -> (Arc<Leader>, String) {
            let local = || Local::new(wire::PROTOCOL, ProcessIdentity::default());
            let bound = Listener::bind(
                "127.0.0.1:0",
                NetworkConfig::default(),
                local,
                |_: &Hello| Ok(()),
            );
            let mut listener = bound.await.unwrap();
            let address = listener.local_addr().to_string();

            let leader = Arc::new(Leader::default());
            let serving = leader.clone();
            tokio::spawn(async move {
                loop {
                    let link = listener.accept().await;
                    tokio::spawn(serving.clone().serve(link));
                }
            });
            (leader, address)
        }

        async fn serve(self: Arc<Self>, mut link: Link) {
            self.connections_open.fetch_add(1, Ordering::Relaxed);
            while let Ok(frames) = link.receiver.recv_many().await {
                for frame in frames {
                    let request = wire::decode_request(frame.body).unwrap();
                    let response = Response {
                        header: Header::default(),
                        body: Ok(self.reply(&request)),
                    };
                    let body = wire::encode_response(&response, wire::ProtocolVersion::NEWEST);
                    let _ = link
                        .sender
                        .try_send(wire::kind::RESPONSE, frame.request_id, body);
                }
            }
            self.connections_open.fetch_sub(1, Ordering::Relaxed);
        }

        fn reply(&self, request: &Request<Opaque>) -> Reply<Opaque> {
            match request {
                Request::Write(command) if command.operation.is_some() => {
                    self.applied.fetch_add(1, Ordering::Relaxed);
                    Reply::Command(Bytes::new())
                }
                Request::Write(_) => Reply::Session(SessionReply::Registered { session: 1 }),
                _ => {
                    let mut status = NodeStatus::default();
                    status.role = NodeRole::Leader;
                    Reply::Status(Box::new(status))
                }
            }
        }
    }

    fn plain() -> Connector<Opaque> {
        Connector {
            timeout: Duration::from_secs(5),
            transport: Arc::new(Plain),
            hello: Bytes::new(),
            node: None,
        }
    }

    fn write(value: &'static str) -> impl FnOnce(&mut Machine, Time, Time) -> RequestKey {
        let command = Custom {
            version: 1,
            command: value.into(),
        };
        move |machine, now, deadline| machine.submit(now, Ask::Write(command), deadline)
    }

    /// With a single thread, requests are only sent while the test waits.
    #[tokio::test]
    async fn requests_queued_on_a_closing_connection_may_be_applied() {
        let (leader, address) = Leader::start().await;
        let machine = Machine::new(machine::Config::default(), [address], 1);
        let io = ClientIo::start(machine, plain());
        let later = Duration::from_secs(60);
        let first = io.request(write("first"), io.start + later);
        let first = first.ok().unwrap().await;
        assert!(matches!(first, Ok(End::Replied { .. })));

        let _second = io.request(write("second"), io.start + later);
        let connection = *io.state().connections.keys().next().unwrap();
        let unreadable = Frame {
            kind: wire::kind::RESPONSE,
            request_id: 1,
            body: Bytes::from_static(b"?"),
        };
        io.on_frames(connection, [unreadable].into_iter());
        {
            let mut state = io.state();
            state.machine.tick(later);
            io.carry_out(&mut state, later);
            assert!(matches!(state.ended.pop(), Some((_, End::Unknown(_)))));
        }
        // The second write is applied.
        while leader.applied.load(Ordering::Relaxed) < 2 {
            sleep(Duration::from_millis(2)).await;
        }
    }

    /// A client may exist longer than the runtime in which it was created.
    #[test]
    fn requests_end_with_the_runtime() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .unwrap();
        let io = runtime.block_on(async {
            let nowhere = ["127.0.0.1:1".to_owned()];
            let machine = Machine::new(machine::Config::default(), nowhere, 1);
            ClientIo::start(machine, plain())
        });
        let later = io.start + Duration::from_secs(60);
        let open = io.request(write("first"), later).ok().unwrap();
        drop(runtime);
        let end = open.blocking_recv();
        assert!(matches!(end, Ok(End::NotApplied(why)) if why.cause == Cause::Closed));
        assert!(io.request(write("second"), later).is_err());
    }

    /// Callers must not wait for a machine that has panicked.
    #[tokio::test]
    async fn requests_end_with_a_panic() {
        let nowhere = ["127.0.0.1:1".to_owned()];
        let machine = Machine::new(machine::Config::default(), nowhere, 1);
        let io = ClientIo::start(machine, plain());
        let later = io.start + Duration::from_secs(60);
        let open = io.request(write("first"), later).ok().unwrap();
        let panics = || io.update(|_, _| panic!("as a bug of the machine would"));
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(panics)).is_err());
        assert!(io.request(write("second"), later).is_err());
        assert!(open.await.is_err());
    }

    /// Dropping the last client closes its connections.
    #[tokio::test]
    async fn dropping_the_driver_closes_its_connections() {
        let (leader, address) = Leader::start().await;
        let machine = Machine::new(machine::Config::default(), [address], 1);
        let io = ClientIo::start(machine, plain());
        let later = io.start + Duration::from_secs(60);
        let answered = io.request(write("first"), later).ok().unwrap().await;
        assert!(matches!(answered, Ok(End::Replied { .. })));
        assert_eq!(leader.connections_open.load(Ordering::Relaxed), 1);
        let left = Arc::downgrade(&io);
        drop(io);
        assert!(left.upgrade().is_none());
        while leader.connections_open.load(Ordering::Relaxed) > 0 {
            sleep(Duration::from_millis(2)).await;
        }
    }
}
