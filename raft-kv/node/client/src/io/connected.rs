//! Runs an open connection: sends its requests, and passes its responses to the machine.

use std::sync::{Arc, Weak};

use raft_net_tcp::advanced::{LastReceived, last_received};
use raft_net_tcp::{CloseReason, Frame, Link, SendError, Sender};
use raft_node_protocol::{Protocol, Request, Response, wire};
use tokio::sync::mpsc;
use tokio::task::yield_now;

use super::{ClientIo, IoState, update};
use crate::connector::{OpenedConnection, lost_state};
use crate::failure::EndpointState;
use crate::in_process::LocalNode;
use crate::machine::{ConnectionId, Extension, NodeProcess, SendFailure, Time};

/// The maximum number of responses that are passed to the machine at once. Their callers can then
/// send the next requests before the rest is processed, so the node stays busy and the lock is free
/// often.
const RESPONSE_BATCH_MAX: usize = 32;
/// Sends the requests of an open connection, to a socket or to the node in this process.
pub(super) enum RequestSender<P: Protocol> {
    Socket {
        sender: Sender,
        /// The protocol version of the node that serves the requests.
        version: u16,
        last_received: Arc<LastReceived>,
    },
    InProcess(mpsc::UnboundedSender<(u64, Box<Request<P>>)>),
}

impl<P: Protocol> RequestSender<P> {
    fn send(&self, request_id: u64, request: Request<P>) -> Result<(), SendFailure> {
        let (sender, version) = match self {
            Self::Socket {
                sender, version, ..
            } => (sender, *version),
            Self::InProcess(node) => {
                let sent = node.send((request_id, Box::new(request)));
                return sent.map_err(|_| SendFailure::Retryable);
            }
        };

        let request = match request {
            Request::App(request) => Request::App(P::for_version(request, version)),
            request => request,
        };
        let sent = sender.try_send(
            wire::kind::REQUEST,
            request_id,
            wire::encode_request(&request),
        );
        sent.map_err(|error| match error {
            SendError::TooLarge { body_bytes, max } => SendFailure::TooLarge {
                bytes: body_bytes as u64,
                max: u64::from(max),
            },
            // The connection is closed, or its queue is full. Another attempt may succeed.
            _ => SendFailure::Retryable,
        })
    }

    /// The ids of the requests that were certainly not sent, once the connection has ended.
    fn unsent_request_ids(&self) -> Vec<u64> {
        match self {
            Self::Socket { sender, .. } => sender.unsent(),
            // The node may have received every request.
            Self::InProcess(_) => Vec::new(),
        }
    }
}

impl<P: Protocol, X: Extension<P>> ClientIo<P, X> {
    /// Passes received responses to the machine. Returns whether to keep the connection.
    pub(super) fn on_frames(
        &self,
        connection: ConnectionId,
        frames: impl Iterator<Item = Frame>,
    ) -> bool {
        let mut responses = Vec::with_capacity(RESPONSE_BATCH_MAX);
        let mut decode_error = None;
        // Decode before locking the state, so that callers do not wait for the decoding.
        for frame in frames {
            match decode_response_frame(frame) {
                Ok(response) => responses.push(response),
                Err(reason) => {
                    decode_error = Some(reason);
                    break;
                }
            }
        }

        let updated = self.update(|state, now| {
            for (request_id, response) in responses {
                state
                    .machine
                    .on_response(now, connection, request_id, response);
            }
            // Close the connection last, because the responses before the invalid frame are valid.
            if let Some(reason) = &decode_error {
                state.close_invalid_connection(now, connection, reason);
            }
        });
        updated.is_ok() && decode_error.is_none()
    }
}

impl<P: Protocol, X: Extension<P>> IoState<P, X> {
    /// Closes a connection after it has delivered an invalid frame. Queued requests are still sent,
    /// so they may be applied.
    fn close_invalid_connection(&mut self, now: Time, connection: ConnectionId, reason: &str) {
        if self.connections.remove(&connection).is_some() {
            self.machine.disconnected(now, connection, reason);
        }
    }

    /// Handles a closed connection. The requests that were still queued were certainly not sent.
    /// Tells the machine before it treats all others as possibly applied.
    fn on_disconnected(
        &mut self,
        now: Time,
        connection: ConnectionId,
        state: EndpointState<P::Error>,
    ) {
        if let Some(open) = self.connections.remove(&connection) {
            let requests = open.request_sender.as_ref();
            for request_id in requests
                .map(RequestSender::unsent_request_ids)
                .unwrap_or_default()
            {
                self.machine
                    .not_sent(now, request_id, SendFailure::Retryable);
            }
            self.machine.not_connected(now, connection, state);
            self.stop_forwarding_through(now, &open.target.address);
        }
    }

    pub(super) fn send(
        &mut self,
        now: Time,
        connection: ConnectionId,
        request_id: u64,
        request: Request<P>,
    ) {
        let open = self.connections.get(&connection);
        // If the connection has closed meanwhile, report a failure that the machine retries.
        let requests = open.and_then(|open| open.request_sender.as_ref());
        let sent = requests.map_or(Err(SendFailure::Retryable), |sender| {
            sender.send(request_id, request)
        });
        if let Err(failure) = sent {
            self.machine.not_sent(now, request_id, failure);
        }
    }
}

/// Reports an open connection, and passes on its responses until it ends.
pub(super) async fn run_connection<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    opened: OpenedConnection,
    io: &Weak<ClientIo<P, X>>,
) {
    let requests = RequestSender::Socket {
        sender: opened.link.sender.clone(),
        version: opened.link.version,
        last_received: last_received(&opened.link),
    };
    let cluster = opened.link.hello.identity.cluster;
    let process = NodeProcess::from_hello(&opened.link.hello);
    let is_used = update(io, |state, now| {
        state.slow_until = state.slow_until.max(now + 2 * opened.connect_time);
        state.on_connected(
            now,
            connection,
            requests,
            cluster,
            process,
            opened.is_forwarded,
        )
    });

    if is_used {
        let reason = receive_responses(connection, opened.link, io).await;
        update(io, |state, now| {
            state.on_disconnected(now, connection, lost_state(&reason));
        });
    }
}

/// Passes on the responses of a connection until it ends. Returns the reason.
async fn receive_responses<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    mut link: Link,
    io: &Weak<ClientIo<P, X>>,
) -> CloseReason {
    loop {
        match link.receiver.recv_many().await {
            Ok(frames) => {
                let mut frames = frames.into_iter();
                while frames.len() > 0 {
                    let responses = frames.by_ref().take(RESPONSE_BATCH_MAX);
                    let keeps_connection = io
                        .upgrade()
                        .is_some_and(|io| io.on_frames(connection, responses));
                    if !keeps_connection {
                        // The machine already knows why the connection ends.
                        return CloseReason::Local;
                    }
                    // Yield between batches, so that the notified callers can send their next
                    // requests first.
                    if frames.len() > 0 {
                        yield_now().await;
                    }
                }
            }
            Err(reason) => return reason,
        }
    }
}

/// Connects to the node in this process, until either side ends the connection.
pub(super) async fn connect_in_process<P: Protocol, X: Extension<P>>(
    connection: ConnectionId,
    node: Arc<dyn LocalNode<P>>,
    cluster: [u8; 16],
    io: Weak<ClientIo<P, X>>,
) {
    let (sender, requests) = mpsc::unbounded_channel();
    update(&io, |state, now| {
        state.on_connected(
            now,
            connection,
            RequestSender::InProcess(sender),
            cluster,
            None,
            false,
        )
    });

    let weak_io = io.clone();
    let respond = move |responses: Vec<(u64, Response<P>)>| {
        update(&weak_io, |state, now| {
            for (request_id, response) in responses {
                let machine = &mut state.machine;
                machine.on_response(now, connection, request_id, response);
            }
        });
    };
    node.serve(requests, Box::new(respond)).await;

    let reason = "the node in this process has ended the connection";
    update(&io, |state, now| {
        state.on_disconnected(now, connection, EndpointState::Lost(reason.into()));
    });
}

/// Decodes the response in a frame. Returns it with its request id, or an error message.
fn decode_response_frame<P: Protocol>(frame: Frame) -> Result<(u64, Response<P>), String> {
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
