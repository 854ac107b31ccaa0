//! One connection as a synchronous state machine, for either side.
//!
//! It gets received bytes and the time, and returns frames, bytes to send and its next deadline. It
//! does no I/O, so a simulator can run the production code.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};

use crate::codec::{Decoder, Encoder};
use crate::config::{NetworkConfig, RoleConfig};
use crate::error::{CloseReason, SendError};
use crate::frame::{Body, Frame, HEADER_BYTES, KIND_CLOSE, KIND_HELLO, KIND_MAX, KIND_PING};
use crate::handshake::{HELLO_BYTES_MAX, Hello, Local, Role};
use crate::refusal::Refusal;

/// The minimum average interval between the pings of a client. Nodes are exempt: they may have
/// shorter timeouts, and trust each other.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The allowance for bursts: the pings of this much time may arrive together, because this side may
/// not have read for a while.
const PING_BURST_WINDOW: Duration = Duration::from_secs(60);

/// The interval between pings to a client that waits for a response. It can then use a short timeout
/// for its requests, although an idle connection has few pings.
const BUSY_PING_INTERVAL: Duration = Duration::from_secs(1);
/// How long those pings continue after a client's last bytes, which may need no response.
const BUSY_PINGS_DURATION: Duration = Duration::from_secs(10);

/// What happened on a [`Connection`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The other side's handshake message arrived.
    ///
    /// An acceptor must respond with [`Connection::admit`]. For a dialer, the connection is open
    /// now, and it may still [`refuse`](Connection::refuse).
    Hello(Hello),
    /// A frame arrived.
    Frame(Frame),
    /// The connection is closed. No event follows.
    Closed(CloseReason),
}

/// A connection as a sans-I/O state machine, without sockets or a clock.
///
/// After each call that changes it, call [`next_event`](Connection::next_event) until it returns
/// `None`, send what [`take_transmit`](Connection::take_transmit) returns, and set a timer to
/// [`deadline`](Connection::deadline).
///
/// Times are measured from any fixed start, and never go backwards.
///
/// ```
/// use std::sync::Arc;
/// use std::time::Duration;
/// use raft_net_tcp::advanced::{Connection, Event};
/// use raft_net_tcp::{AdmitAll, Local, NetworkConfig, Policy};
/// use raft_net_tcp::{ProcessIdentity, Role, Versions};
///
/// let config = Arc::new(NetworkConfig::default());
/// let now = Duration::ZERO;
/// let identity = |node| ProcessIdentity { node, ..ProcessIdentity::default() };
/// let me = |node| Local::new(Versions::only(1), identity(node));
///
/// let mut dialer = Connection::dial(config.clone(), Role::Peer, &me(1), Some(2), now);
/// let mut acceptor = Connection::accept(config, now);
///
/// for bytes in dialer.take_transmit(now) {
///     acceptor.receive(&bytes, now);
/// }
/// let Some(Event::Hello(hello)) = acceptor.next_event() else { panic!("no hello") };
/// assert_eq!(hello.identity.node, 1);
/// acceptor.admit(&me(2), |hello| AdmitAll.admit(hello), now);
///
/// for bytes in acceptor.take_transmit(now) {
///     dialer.receive(&bytes, now);
/// }
/// assert!(matches!(dialer.next_event(), Some(Event::Hello(_))));
/// dialer.send(7, 0, &"a frame".into())?;
///
/// for bytes in dialer.take_transmit(now) {
///     acceptor.receive(&bytes, now);
/// }
/// let Some(Event::Frame(frame)) = acceptor.next_event() else { panic!("no frame") };
/// assert_eq!((frame.kind, &frame.body[..]), (7, &b"a frame"[..]));
/// # Ok::<(), raft_net_tcp::SendError>(())
/// ```
pub struct Connection {
    config: Arc<NetworkConfig>,
    state: State,
    /// The result of a successful handshake. It is kept when the connection closes.
    negotiated: Option<NegotiatedSettings>,
    /// Whether the other side is a [`Peer`](crate::Peer), which discards the frames that it receives.
    pub(crate) is_other_side_send_only: bool,
    decoder: Decoder,
    encoder: Encoder,
    events: VecDeque<Event>,
    /// When bytes were last received. The silence timeout counts from here.
    last_received_at: Duration,
    /// When sending last made progress, or the last ping was queued. The stall timeout and the ping
    /// interval count from here.
    last_send_progress_at: Duration,
    /// Whether the caller reads from the socket.
    is_reading: bool,
    /// When the other side's next ping would be due at the allowed rate. A flood of pings moves
    /// this time far into the future.
    next_ping_due_at: Duration,
    /// From when to when a client has sent bytes to this acceptor, if no frame has followed them.
    unanswered: Option<(Duration, Duration)>,
}

enum State {
    /// The dialer waits for the response to its hello.
    AwaitingHelloResponse {
        our_hello: Hello,
        started: Duration,
    },
    /// The acceptor waits for the dialer's hello.
    AwaitingHello {
        started: Duration,
    },
    /// The acceptor has received the hello, and waits for the call of [`Connection::admit`].
    AwaitingAdmission {
        hello: Hello,
        started: Duration,
    },
    Open(Open),
    Closed(CloseReason),
}

/// The settings that follow from the handshake, and that outlast the open connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NegotiatedSettings {
    pub(crate) version: u16,
    /// The largest body that the other side accepts.
    pub(crate) send_bytes_max: u32,
    pub(crate) stall_timeout: Duration,
}

/// The role and the timeouts of an open connection.
#[derive(Clone, Debug)]
struct Open {
    role: Role,
    /// Whether this side has accepted the connection of a client.
    serves_client: bool,
    silence_timeout: Duration,
    ping_interval: Duration,
}

impl Connection {
    /// Creates the dialer's side of a connection, with its hello ready to send. If a node other
    /// than `expected_node` responds, the connection ends with [`Refusal::WrongNode`].
    pub fn dial(
        config: Arc<NetworkConfig>,
        role: Role,
        local: &Local,
        expected_node: Option<u64>,
        now: Duration,
    ) -> Connection {
        Connection::dial_with(config, role, local, expected_node, false, now)
    }

    /// Like [`dial`](Self::dial), but can tell the acceptor that this side discards all frames.
    pub(crate) fn dial_with(
        config: Arc<NetworkConfig>,
        role: Role,
        local: &Local,
        expected_node: Option<u64>,
        is_send_only: bool,
        now: Duration,
    ) -> Connection {
        let ours = build_hello(config.role(role), role, local, expected_node);
        let state = State::AwaitingHelloResponse {
            our_hello: ours.clone(),
            started: now,
        };
        let mut connection = Connection::new(config, state, now);

        // The dialer sends its hello first. The acceptor responds only after `admit`.
        connection.send_hello(&ours, is_send_only);
        connection
    }

    /// Creates the acceptor's side of a connection, which waits for the dialer's hello.
    pub fn accept(config: Arc<NetworkConfig>, now: Duration) -> Connection {
        Connection::new(config, State::AwaitingHello { started: now }, now)
    }

    fn new(config: Arc<NetworkConfig>, state: State, now: Duration) -> Connection {
        Connection {
            config,
            state,
            negotiated: None,
            is_other_side_send_only: false,
            // Before the handshake, the other side may send only a hello.
            decoder: Decoder::new(HELLO_BYTES_MAX),
            encoder: Encoder::default(),
            events: VecDeque::new(),
            last_received_at: now,
            last_send_progress_at: now,
            is_reading: true,
            next_ping_due_at: now,
            unanswered: None,
        }
    }

    // Properties.

    /// Why the connection was closed, or `None` if it is not closed.
    pub fn close_reason(&self) -> Option<&CloseReason> {
        match &self.state {
            State::Closed(reason) => Some(reason),
            _ => None,
        }
    }

    /// The newest version of the caller's protocol that both sides support. `None` until the
    /// handshake has succeeded. It does not change when the connection closes.
    pub fn version(&self) -> Option<u16> {
        self.negotiated.map(|negotiated| negotiated.version)
    }

    /// The role of the dialer. `None` during the handshake.
    pub(crate) fn role(&self) -> Option<Role> {
        self.open_state().map(|open| open.role)
    }

    /// The largest body that can be sent. `None` until the handshake has succeeded. It does not
    /// change when the connection closes.
    pub fn send_bytes_max(&self) -> Option<u32> {
        self.negotiated.map(|negotiated| negotiated.send_bytes_max)
    }

    /// The result of the handshake, which must have succeeded. The connection may have closed
    /// since.
    pub(crate) fn negotiated(&self) -> NegotiatedSettings {
        self.negotiated.expect("the handshake has succeeded")
    }

    pub(crate) fn last_received_at(&self) -> Duration {
        self.last_received_at
    }

    /// The number of bytes that wait to be sent.
    pub fn transmit_bytes(&self) -> usize {
        self.encoder.unsent_bytes()
    }

    /// When to call [`handle_timeout`](Connection::handle_timeout). Early or repeated calls do no
    /// harm.
    pub fn deadline(&self) -> Option<Duration> {
        match &self.state {
            State::AwaitingHelloResponse { started, .. }
            | State::AwaitingHello { started }
            | State::AwaitingAdmission { started, .. } => {
                Some(started.saturating_add(self.config.handshake_timeout))
            }
            State::Open(open) => {
                // The silence timeout does not apply while this side is not reading.
                let silence_deadline = self
                    .is_reading
                    .then(|| self.last_received_at.saturating_add(open.silence_timeout));

                // With unsent bytes, the stall timeout applies. Without any, the next ping is due.
                let send_deadline = if self.encoder.unsent_bytes() > 0 {
                    self.last_send_progress_at
                        .saturating_add(self.negotiated().stall_timeout)
                } else {
                    self.ping_due_at(open)
                };
                Some(silence_deadline.map_or(send_deadline, |silence_deadline| {
                    silence_deadline.min(send_deadline)
                }))
            }
            State::Closed(_) => None,
        }
    }

    fn open_state(&self) -> Option<&Open> {
        match &self.state {
            State::Open(open) => Some(open),
            _ => None,
        }
    }

    // Input.

    /// Processes received bytes, in chunks of any size.
    pub fn receive(&mut self, mut bytes: &[u8], now: Duration) {
        while !bytes.is_empty() && self.close_reason().is_none() {
            let mut buffer = self.decoder.read_buffer();
            let (first, rest) = bytes.split_at(bytes.len().min(buffer.remaining_mut()));
            buffer.put_slice(first);
            bytes = rest;
            self.handle_read(first.len(), now);
        }
    }

    /// A buffer for received bytes, which always has free capacity. Using it avoids the copy of
    /// [`receive`](Connection::receive). Report the number of bytes with
    /// [`handle_read`](Connection::handle_read).
    pub fn read_buffer(&mut self) -> impl BufMut + '_ {
        self.decoder.read_buffer()
    }

    /// Processes the bytes in the [`read_buffer`](Connection::read_buffer), and sends a ping if one
    /// is due.
    pub fn handle_read(&mut self, bytes: usize, now: Duration) {
        self.decoder.record_read(bytes);
        self.last_received_at = now;
        // A ping is only a header, and needs no response.
        if bytes > HEADER_BYTES && self.open_state().is_some_and(|open| open.serves_client) {
            let first = self.unanswered.map_or(now, |(first, _)| first);
            self.unanswered = Some((first, now));
        }
        self.decode_frames(now);

        // A receiver that always has bytes to read never gets to check its timer.
        self.ping_if_due(now);
    }

    /// Reports that the other side has closed its half of the connection (end of file).
    pub fn handle_end(&mut self) {
        let reason = self.decoder.close_reason_at_eof();
        self.close_with(reason);
    }

    /// Reports that the socket has failed.
    pub fn handle_error(&mut self, kind: std::io::ErrorKind) {
        self.close_with(CloseReason::Io(kind));
    }

    /// Reports a TLS error, which closes the connection.
    pub(crate) fn handle_tls_error(&mut self, reason: String) {
        self.close_with(CloseReason::Tls(reason));
    }

    /// Checks timeouts, and sends a ping if necessary. First process what has already arrived:
    /// otherwise, a process that was paused would mistake its own pause for silence of the other
    /// side.
    pub fn handle_timeout(&mut self, now: Duration) {
        let open = match &self.state {
            State::AwaitingHelloResponse { started, .. }
            | State::AwaitingHello { started }
            | State::AwaitingAdmission { started, .. } => {
                let after = self.config.handshake_timeout;
                if now >= started.saturating_add(after) {
                    self.close_with(CloseReason::HandshakeTimeout { after });
                }
                return;
            }
            State::Open(open) => open,
            State::Closed(_) => return,
        };

        let is_silent =
            self.is_reading && now >= self.last_received_at.saturating_add(open.silence_timeout);
        let stall_deadline = self
            .last_send_progress_at
            .saturating_add(self.negotiated().stall_timeout);
        let is_stalled = self.encoder.unsent_bytes() > 0 && now >= stall_deadline;

        if is_silent {
            let after = open.silence_timeout;
            self.close_with(CloseReason::Silence { after });
        } else if is_stalled {
            let after = self.negotiated().stall_timeout;
            self.close_with(CloseReason::Stalled { after });
        } else {
            self.ping_if_due(now);
        }
    }

    fn ping_due_at(&self, open: &Open) -> Duration {
        let idle_at = self
            .last_send_progress_at
            .saturating_add(open.ping_interval);
        let busy_at = self.last_send_progress_at + BUSY_PING_INTERVAL;

        match self.unanswered {
            // The client's requests wait in the socket.
            _ if open.serves_client && !self.is_reading => busy_at.min(idle_at),
            Some((first, last)) if busy_at <= last + BUSY_PINGS_DURATION => {
                busy_at.max(first + BUSY_PING_INTERVAL).min(idle_at)
            }
            _ => idle_at,
        }
    }

    fn ping_if_due(&mut self, now: Duration) {
        let Some(open) = self.open_state() else {
            return;
        };

        // Send no ping behind unsent bytes, because it would only wait for them.
        if self.encoder.unsent_bytes() == 0 && now >= self.ping_due_at(open) {
            self.encoder.push_frame(KIND_PING, 0, &Body::default());
            // Restart the stall timeout, so that the other side has all of it to read the ping.
            self.last_send_progress_at = now;
        }
    }

    /// Reports whether the caller reads from the socket. Pass `false` while it applies backpressure
    /// for a slow consumer: the silence timeout is then suspended.
    pub fn set_reading(&mut self, reading: bool, now: Duration) {
        // Nothing could be received while reading was paused, so that time does not count as
        // silence.
        if reading && !self.is_reading {
            self.last_received_at = now;
        }
        self.is_reading = reading;
    }

    /// Responds to [`Event::Hello`] as the acceptor. Checks the version and the expected node, then
    /// asks `policy`. Does nothing if no hello waits for a response.
    pub fn admit(
        &mut self,
        local: &Local,
        policy: impl FnOnce(&Hello) -> Result<(), Refusal>,
        now: Duration,
    ) {
        let State::AwaitingAdmission { hello, .. } = &self.state else {
            return;
        };

        let hello = hello.clone();
        let limits = self.config.role(hello.role).clone();
        let ours = build_hello(&limits, hello.role, local, None);

        let checked = check_hello(&hello, &ours, true);
        let version = match checked.and_then(|version| policy(&hello).map(|()| version)) {
            Ok(version) => version,
            Err(refusal) => return self.refuse(refusal),
        };

        self.send_hello(&ours, false);
        self.become_open(&hello, version, now);
        // Frames may have arrived together with the hello.
        self.decode_frames(now);
    }

    /// Closes the connection, and tells the other side why.
    pub fn refuse(&mut self, refusal: Refusal) {
        self.close_with(CloseReason::Refused(refusal));
    }

    /// Closes the connection after everything queued is sent.
    pub fn close(&mut self) {
        self.close_with(CloseReason::Local);
    }

    /// Queues a frame for sending.
    ///
    /// # Errors
    /// [`SendError::Closed`], [`SendError::ReservedKind`] or [`SendError::TooLarge`].
    pub fn send(&mut self, kind: u8, request_id: u64, body: &Body) -> Result<(), SendError> {
        if self.open_state().is_none() {
            return Err(SendError::Closed);
        }
        // The other side would mistake a reserved kind for a control frame, such as a ping.
        if kind > KIND_MAX {
            return Err(SendError::ReservedKind { kind });
        }

        let body_bytes = body.len();
        let max = self.negotiated().send_bytes_max;
        if body_bytes > max as usize {
            return Err(SendError::TooLarge { body_bytes, max });
        }

        self.encoder.push_frame(kind, request_id, body);
        self.unanswered = None;
        Ok(())
    }

    // Output.

    /// Removes and returns the next event. Call this method until it returns `None`.
    pub fn next_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// Removes and returns all bytes to send. After the connection is closed, they end with the
    /// frame that carries the close reason.
    pub fn take_transmit(&mut self, now: Duration) -> Vec<Bytes> {
        if self.encoder.unsent_bytes() > 0 {
            self.last_send_progress_at = now;
        }
        self.encoder.take_unsent()
    }

    /// Fills `slices` with the next bytes to send, for a vectored write. Returns the number of
    /// slices. Report the written bytes with [`handle_written`](Connection::handle_written).
    pub fn transmit_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        self.encoder.fill_slices(slices)
    }

    /// Reports that the first `bytes` bytes were written to the socket, and discards them.
    pub fn handle_written(&mut self, bytes: usize, now: Duration) {
        self.encoder.advance(bytes);
        self.last_send_progress_at = now;
    }

    // Internal.

    fn send_hello(&mut self, hello: &Hello, is_send_only: bool) {
        self.encoder.push_preamble();
        self.encoder
            .push_frame(KIND_HELLO, 0, &hello.encode(is_send_only).into());
    }

    fn become_open(&mut self, hello: &Hello, version: u16, now: Duration) {
        let is_acceptor = matches!(self.state, State::AwaitingAdmission { .. });
        let limits = self.config.role(hello.role);
        // The role's frame size limit replaces the small limit of the handshake.
        self.decoder.set_body_bytes_max(limits.frame_bytes_max);

        self.negotiated = Some(NegotiatedSettings {
            version,
            send_bytes_max: limits.frame_bytes_max.min(hello.frame_bytes_max),
            stall_timeout: limits.stall_timeout,
        });
        self.state = State::Open(Open {
            role: hello.role,
            serves_client: hello.role == Role::Client && is_acceptor,
            silence_timeout: limits.silence_timeout,
            // Send three pings within the other side's silence timeout. The lower bound keeps
            // clients with tiny timeouts from causing a flood of pings.
            ping_interval: limits
                .ping_interval
                .min(hello.silence_timeout / 3)
                .max(BUSY_PING_INTERVAL.min(limits.ping_interval / 10)),
        });

        self.last_received_at = now;
        self.last_send_progress_at = now;
    }

    fn decode_frames(&mut self, now: Duration) {
        // The bytes after the hello stay in the buffer until the caller has called `admit`.
        while !matches!(
            self.state,
            State::AwaitingAdmission { .. } | State::Closed(_)
        ) {
            match self.decoder.next_frame() {
                Ok(Some(frame)) => self.on_frame(frame, now),
                Ok(None) => return,
                Err(reason) => return self.close_with(reason),
            }
        }
    }

    fn on_frame(&mut self, frame: Frame, now: Duration) {
        match (&self.state, frame.kind) {
            (State::Closed(_), _) => {}
            // CLOSE is valid in any state: the other side may refuse before it has sent a hello.
            (_, KIND_CLOSE) => self.close_with(CloseReason::Remote(Refusal::decode(frame.body))),
            (State::Open(_), ..=KIND_MAX) => self.events.push_back(Event::Frame(frame)),
            // `handle_read` has already restarted the silence timeout. Only the rate is checked.
            (State::Open(open), KIND_PING) => {
                self.next_ping_due_at = self
                    .next_ping_due_at
                    .max(now)
                    .saturating_add(PING_INTERVAL_MIN);
                let is_flood = self.next_ping_due_at > now.saturating_add(PING_BURST_WINDOW);
                if open.role == Role::Client && is_flood {
                    self.close_with(CloseReason::TooManyPings);
                }
            }
            (State::AwaitingHelloResponse { .. } | State::AwaitingHello { .. }, KIND_HELLO) => {
                self.is_other_side_send_only = Hello::is_send_only(&frame.body);
                match Hello::decode(frame.body) {
                    Ok(hello) => self.on_hello(hello, now),
                    Err(error) => self.close_with(error.into()),
                }
            }
            (State::AwaitingHelloResponse { .. } | State::AwaitingHello { .. }, kind) => {
                self.close_with(CloseReason::NoHello { kind });
            }
            (_, kind) => self.close_with(CloseReason::UnexpectedKind { kind }),
        }
    }

    fn on_hello(&mut self, hello: Hello, now: Duration) {
        match &self.state {
            State::AwaitingHello { started } => {
                self.state = State::AwaitingAdmission {
                    hello: hello.clone(),
                    started: *started,
                };
                self.events.push_back(Event::Hello(hello));
            }
            State::AwaitingHelloResponse { our_hello, .. } => {
                match check_hello(&hello, our_hello, false) {
                    // The acceptor has already agreed, so the connection is open.
                    Ok(version) => {
                        self.become_open(&hello, version, now);
                        self.events.push_back(Event::Hello(hello));
                    }
                    Err(refusal) => self.refuse(refusal),
                }
            }
            _ => unreachable!("a hello is only handled during the handshake"),
        }
    }

    /// Closes the connection. This is the only transition to [`State::Closed`].
    fn close_with(&mut self, reason: CloseReason) {
        // Keep the first close reason. Later ones are only its consequences.
        if self.close_reason().is_some() {
            return;
        }

        // Before a valid frame has arrived, an acceptor sends nothing, because the other side may
        // use another protocol.
        let may_be_other_protocol = matches!(self.state, State::AwaitingHello { .. })
            && !matches!(
                reason,
                CloseReason::NoHello { .. } | CloseReason::BadHello(_)
            );

        if let Some(close_message) = reason.close_message()
            && !may_be_other_protocol
        {
            // Nothing was sent in these states, so the preamble is still missing.
            if matches!(
                self.state,
                State::AwaitingHello { .. } | State::AwaitingAdmission { .. }
            ) {
                self.encoder.push_preamble();
            }
            self.encoder
                .push_frame(KIND_CLOSE, 0, &close_message.encode().into());
        }

        self.state = State::Closed(reason.clone());
        self.events.push_back(Event::Closed(reason));
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = match &self.state {
            State::AwaitingHelloResponse { .. } => "greeting".to_owned(),
            State::AwaitingHello { .. } => "listening".to_owned(),
            State::AwaitingAdmission { .. } => "deciding".to_owned(),
            State::Open(open) => {
                format!(
                    "open as {}, version {}",
                    open.role,
                    self.negotiated().version
                )
            }
            State::Closed(reason) => format!("closed: {reason}"),
        };
        f.debug_struct("Connection")
            .field("state", &state)
            .field("transmit_bytes", &self.transmit_bytes())
            .finish()
    }
}

fn build_hello(
    limits: &RoleConfig,
    role: Role,
    local: &Local,
    expected_node: Option<u64>,
) -> Hello {
    Hello {
        role,
        versions: local.versions,
        identity: local.identity,
        expected_node,
        frame_bytes_max: limits.frame_bytes_max,
        silence_timeout: limits.silence_timeout,
        application: local.application.clone(),
    }
}

/// Checks the other side's hello. Returns the newest version that both support.
fn check_hello(theirs: &Hello, ours: &Hello, is_acceptor: bool) -> Result<u16, Refusal> {
    let Some(version) = theirs.versions.newest_common(ours.versions) else {
        return Err(Refusal::Version {
            ours: ours.versions,
        });
    };

    let (dialer, acceptor) = if is_acceptor {
        (theirs, ours)
    } else {
        (ours, theirs)
    };
    // Check that the acceptor is the expected node, because its address may have been reused.
    match dialer.expected_node {
        Some(expected) if expected != acceptor.identity.node => Err(Refusal::WrongNode {
            expected,
            actual: acceptor.identity.node,
        }),
        _ => Ok(version),
    }
}
