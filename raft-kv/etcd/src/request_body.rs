//! Decodes the messages in the body of an HTTP request, from gRPC or from JSON.
//!
//! Incoming data is always read. If it stayed in HTTP/2, it would fill the flow-control window that
//! all requests of a connection share, and many small frames would close the connection. So a
//! request that gets no memory fails, and does not wait.

use std::future::{poll_fn, ready};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::{Either, select};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming};
use prost::Message;
use raft_node_protocol::budget::{Account, Permit};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use crate::authentication::UserContext;
use crate::error::{
    COMPRESSION_UNSUPPORTED, MESSAGE_NOT_ALONE, MESSAGE_TRUNCATED, REQUEST_TOO_LARGE, STOPPING,
    STREAM_MESSAGE_TOO_LARGE, STREAM_OVERLOADED, Status, TIMED_OUT, TOO_MANY_REQUESTS,
};
use crate::response_body::{GRPC_PREFIX_BYTES, SMALL_MESSAGE_BYTES_MAX, WireFormat};
use crate::{discard_body, json_gateway};

/// The size limit of a request. The largest command of the store fits, also as Base64. It also
/// limits the unprocessed bytes of a stream, where it is enough for about 200,000 lease renewals.
const REQUEST_BYTES_MAX: usize = 3 << 20;
/// The size limit of a request message in a stream. Such messages contain two keys at most.
const STREAM_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The size above which a JSON request is decoded on a blocking thread.
const INLINE_JSON_DECODE_BYTES_MAX: usize = 64 << 10;
/// The size above which a gRPC request is decoded on a blocking thread. Decoding gRPC copies no
/// values.
const INLINE_GRPC_DECODE_BYTES_MAX: usize = 128 << 10;
/// The buffer of a request grows by up to this factor, so that a large value is seldom moved.
const BUFFER_GROWTH_FACTOR_MAX: usize = 8;
/// How long a request, or a message of a stream, may take to arrive.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Receives the body of an HTTP request, and decodes its messages.
pub(crate) struct RequestReader {
    body: Incoming,
    format: WireFormat,
    buffer: BytesMut,
    is_ended: bool,
    bytes_max: usize,
    /// Validates an encoded message before it is decoded.
    pub(crate) validate_encoded: fn(&[u8]) -> Result<(), Status>,
    /// Whether the call may stay open for as long as its client likes, as when it waits for a lock.
    pub(crate) is_long_lived: bool,
    account: Account,
    user: Arc<UserContext>,
    /// The memory reserved for a large request, until its response is ready.
    reservation: Option<Permit>,
    /// The length of the message of a unary request, once it has been received.
    unary_message_bytes: usize,
    /// Whether the body is read as a stream of messages.
    is_stream: bool,
    /// An error from [`buffer_while_awaiting`](Self::buffer_while_awaiting), to report after the buffered
    /// messages.
    deferred_error: Option<Status>,
}

impl RequestReader {
    /// Creates a reader for `body`. Large messages reserve their memory from `account`, and are
    /// decoded under the limits of `user`.
    pub(crate) fn new(
        body: Incoming,
        format: WireFormat,
        account: Account,
        user: Arc<UserContext>,
    ) -> Self {
        Self {
            body,
            format,
            buffer: BytesMut::new(),
            is_ended: false,
            bytes_max: REQUEST_BYTES_MAX,
            validate_encoded: |_| Ok(()),
            is_long_lived: false,
            account,
            user,
            reservation: None,
            unary_message_bytes: 0,
            is_stream: false,
            deferred_error: None,
        }
    }

    pub(crate) fn is_grpc(&self) -> bool {
        matches!(self.format, WireFormat::Grpc)
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the length of the message from [`read_unary`](Self::read_unary), if it is large and
    /// the call is not long-lived.
    pub(crate) fn large_request_bytes(&self) -> Option<usize> {
        (self.unary_message_bytes > SMALL_MESSAGE_BYTES_MAX && !self.is_long_lived)
            .then_some(self.unary_message_bytes)
    }

    /// Lowers the size limit, so that requests that would need a memory reservation are rejected.
    pub(crate) fn limit_to_small_messages(&mut self) {
        self.bytes_max = SMALL_MESSAGE_BYTES_MAX - GRPC_PREFIX_BYTES;
    }

    /// Receives and decodes the single message of a unary request. Waits for it until the caller's
    /// `deadline` at most.
    pub(crate) async fn read_unary<R: Message + Default + 'static>(
        &mut self,
        deadline: Option<Instant>,
    ) -> Result<R, Status> {
        // First take the frames that have arrived. Usually that is the whole body, and saves a
        // timer.
        while !self.is_ended
            && let Some(frame) = self.try_next_frame().await
        {
            self.buffer_frame(frame).await?;
        }
        if !self.is_ended {
            // Limit the wait for the rest, or a slow client would keep its memory from other
            // clients.
            let limit = Instant::now() + RECEIVE_TIMEOUT;
            let deadline = deadline.map_or(limit, |deadline| deadline.min(limit));
            let arrival = Box::pin(timeout_at(deadline, self.receive_whole_body()));
            arrival.await.map_err(|_| TIMED_OUT)??;
        }

        let format = self.format.clone();
        let check = self.validate_encoded;
        let mut received = std::mem::take(&mut self.buffer);
        self.unary_message_bytes = received.len();
        let is_large = match format {
            WireFormat::Grpc => received.len() > INLINE_GRPC_DECODE_BYTES_MAX,
            WireFormat::Json(_) => received.len() > INLINE_JSON_DECODE_BYTES_MAX,
        };
        let mut decode = move || {
            let message = match &format {
                WireFormat::Grpc => take_only_grpc_message(&mut received)?,
                WireFormat::Json(method) => json_gateway::to_protobuf(method.as_ref(), &received)?,
            };
            check(&message)?;
            R::decode(message).map_err(Status::invalid_argument)
        };

        if !is_large {
            return decode();
        }

        // Decode a large message on a blocking thread, because it takes milliseconds.
        let permit = self.user.decoding_permit.clone().acquire_owned().await;
        // Move the permit and the memory reservation to the decoding thread, which runs on even if
        // the client cancels its request.
        let reservation = self.reservation.take();
        let decoding = spawn_blocking(move || (decode(), reservation, permit));
        let (decoded, reservation, _permit) = decoding.await.map_err(|_| STOPPING)?;
        self.reservation = reservation;
        decoded
    }

    /// Receives and decodes the next message of a stream. None if the client has sent all of them.
    pub(crate) async fn next_stream_message<R: Message + Default>(
        &mut self,
    ) -> Result<Option<R>, Status> {
        // Drain HTTP/2 first, so that newer messages do not wait there while older ones are
        // buffered.
        self.buffer_while_awaiting(ready(())).await;

        let mut deadline = Instant::now() + RECEIVE_TIMEOUT;
        loop {
            let message = match &self.format {
                WireFormat::Grpc => take_grpc_message(
                    &mut self.buffer,
                    STREAM_MESSAGE_BYTES_MAX,
                    STREAM_MESSAGE_TOO_LARGE,
                )?,
                WireFormat::Json(method) => {
                    match json_gateway::first_document_end(&self.buffer, self.is_ended)? {
                        Some(end) if end > STREAM_MESSAGE_BYTES_MAX => {
                            return Err(STREAM_MESSAGE_TOO_LARGE);
                        }
                        Some(end) => {
                            let document = self.buffer.split_to(end);
                            Some(json_gateway::to_protobuf(method.as_ref(), &document)?)
                        }
                        None => None,
                    }
                }
            };

            if let Some(message) = message {
                return R::decode(message)
                    .map(Some)
                    .map_err(Status::invalid_argument);
            }
            if let Some(error) = self.deferred_error.take() {
                return Err(error);
            }

            // Some clients send a line break after each JSON document.
            let is_idle = match self.format {
                WireFormat::Grpc => self.buffer.is_empty(),
                WireFormat::Json(_) => self.buffer.iter().all(u8::is_ascii_whitespace),
            };
            if self.is_ended && !is_idle {
                return Err(MESSAGE_TRUNCATED);
            }
            if is_idle {
                // Free the buffer of an idle stream, which may stay open for months.
                self.buffer = BytesMut::new();
                self.reservation = None;
            }
            if self.is_ended {
                return Ok(None);
            }
            // Check the size of the incomplete message, which is all that the buffer holds now.
            if self.buffer.len() > STREAM_MESSAGE_BYTES_MAX {
                return Err(STREAM_MESSAGE_TOO_LARGE);
            }

            if is_idle {
                self.receive_frames().await?;
                deadline = Instant::now() + RECEIVE_TIMEOUT;
            } else {
                let arrival = timeout_at(deadline, self.receive_frames()).await;
                arrival.map_err(|_| TIMED_OUT)??;
            }
        }
    }

    /// Awaits `other`, and buffers the messages of the stream meanwhile. The body is polled first,
    /// so that it is also read if `other` is ready at once.
    pub(crate) async fn buffer_while_awaiting<T>(&mut self, other: impl Future<Output = T>) -> T {
        self.is_stream = true;
        let receiving = async {
            while !self.is_ended {
                if let Err(error) = self.receive_frames().await {
                    // `next` reports the error later, so that the work in progress ends first.
                    self.deferred_error.get_or_insert(error);
                }
            }
        };

        // `tokio::select!` would poll no branch once the task has exhausted its cooperative budget.
        match select(pin!(receiving), pin!(other)).await {
            Either::Left(((), other)) => other.await,
            Either::Right((done, _)) => done,
        }
    }

    /// Reads and discards the rest of the body, for at most `DISCARD_BODY_TIMEOUT`.
    pub(crate) async fn discard_remaining(&mut self) {
        discard_body(&mut self.body).await;
    }

    async fn receive_whole_body(&mut self) -> Result<(), Status> {
        while !self.is_ended {
            self.receive_frames().await?;
        }
        Ok(())
    }

    /// Waits for the next frame of the body, and buffers all frames that have arrived.
    async fn receive_frames(&mut self) -> Result<(), Status> {
        let mut next_frame = Some(self.body.frame().await);
        while let Some(frame) = next_frame {
            self.buffer_frame(frame).await?;
            next_frame = if self.is_ended {
                None
            } else {
                self.try_next_frame().await
            };
        }
        Ok(())
    }

    /// Polls the body once. None if neither a frame nor the end of the body has arrived.
    async fn try_next_frame(&mut self) -> Option<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let poll = |context: &mut Context<'_>| match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(frame) => Poll::Ready(Some(frame)),
            Poll::Pending => Poll::Ready(None),
        };
        poll_fn(poll).await
    }

    async fn buffer_frame(
        &mut self,
        frame: Option<Result<Frame<Bytes>, hyper::Error>>,
    ) -> Result<(), Status> {
        let Some(frame) = frame else {
            self.is_ended = true;
            return Ok(());
        };

        let frame = frame.map_err(|error| {
            self.is_ended = true;
            Status::invalid_argument(error)
        })?;
        // Ignore trailers, which have no meaning in a request, and the rest of a failed stream.
        let (Ok(data), None) = (frame.into_data(), &self.deferred_error) else {
            return Ok(());
        };

        let bytes = self.buffer.len() + data.len();
        if bytes > self.bytes_max + GRPC_PREFIX_BYTES {
            if self.is_stream {
                return Err(self.fail_overloaded());
            }
            Box::pin(discard_body(&mut self.body)).await;
            return Err(REQUEST_TOO_LARGE);
        }

        let bytes = self.bytes_to_reserve(bytes, &data);
        if bytes > SMALL_MESSAGE_BYTES_MAX
            && !self
                .reservation
                .as_ref()
                .is_some_and(|reservation| reservation.covers(bytes))
        {
            // Release the old permit first, because the new one includes its bytes.
            self.reservation = None;
            self.reservation = self.account.try_take(bytes);
            if self.reservation.is_none() {
                return Err(self.fail_overloaded());
            }
        }

        self.buffer.reserve(bytes - self.buffer.len());
        self.buffer.extend_from_slice(&data);
        Ok(())
    }

    /// Drops the buffered data, and returns the overload error after which the client retries.
    fn fail_overloaded(&mut self) -> Status {
        self.buffer = BytesMut::new();
        self.reservation = None;
        if self.is_stream {
            STREAM_OVERLOADED
        } else {
            TOO_MANY_REQUESTS
        }
    }

    /// Returns the buffer size to reserve once `bytes` have arrived, ending with `last`. A client
    /// cannot take much memory by only announcing a large message.
    fn bytes_to_reserve(&self, bytes: usize, last: &[u8]) -> usize {
        let start = if self.buffer.is_empty() {
            last
        } else {
            &self.buffer
        };
        let (WireFormat::Grpc, &[_, a, b, c, d, ..]) = (&self.format, start) else {
            return bytes;
        };

        let announced_bytes = (u32::from_be_bytes([a, b, c, d]) as usize).min(self.bytes_max);
        let wanted_bytes = if bytes <= self.buffer.capacity() {
            self.buffer.capacity()
        } else {
            BUFFER_GROWTH_FACTOR_MAX * bytes
        };
        wanted_bytes
            .min(GRPC_PREFIX_BYTES + announced_bytes)
            .max(bytes)
    }
}

/// Removes the gRPC message from the complete body of a unary request, which must have exactly one.
fn take_only_grpc_message(received: &mut BytesMut) -> Result<Bytes, Status> {
    match take_grpc_message(received, REQUEST_BYTES_MAX, REQUEST_TOO_LARGE)? {
        Some(message) if received.is_empty() => Ok(message),
        Some(_) => Err(MESSAGE_NOT_ALONE),
        None => Err(MESSAGE_TRUNCATED),
    }
}

/// Removes the first gRPC message from the buffer, if it has arrived completely.
fn take_grpc_message(
    received: &mut BytesMut,
    bytes_max: usize,
    too_large: Status,
) -> Result<Option<Bytes>, Status> {
    // A gRPC message begins with a compression flag and its length (gRPC over HTTP/2).
    let Some((&[is_compressed, a, b, c, d], rest)) = received.split_first_chunk() else {
        return Ok(None);
    };

    if is_compressed != 0 {
        return Err(COMPRESSION_UNSUPPORTED);
    }

    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > bytes_max {
        return Err(too_large);
    }
    if rest.len() < length {
        return Ok(None);
    }

    received.advance(GRPC_PREFIX_BYTES);
    Ok(Some(received.split_to(length).freeze()))
}
