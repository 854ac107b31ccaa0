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
use raft_node_budget::{Account, Permit};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::body::{Format, HEAD_BYTES, SMALL_BYTES};
use crate::error::{
    REQUEST_TOO_LARGE, STOPPING, STREAM_OVERLOADED, Status, TIMED_OUT, TOO_MANY_REQUESTS,
};
use crate::login::Agent;
use crate::{discard, json};

/// The size limit of a request. The largest command of the store fits, also as Base64. It also
/// limits the unprocessed bytes of a stream, where it is enough for about 200,000 lease renewals.
const REQUEST_BYTES_MAX: usize = 3 << 20;
/// The size limit of a request message in a stream. Such messages contain two keys at most.
const STREAM_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// The size above which a JSON request is decoded on a blocking thread.
const LARGE_DOCUMENT_BYTES: usize = 64 << 10;
/// The size above which a gRPC request is decoded on a blocking thread. Decoding gRPC copies no
/// values.
const LARGE_MESSAGE_BYTES: usize = 128 << 10;
/// The buffer of a request grows by up to this factor, so that a large value is seldom moved.
const GROWTH_MAX: usize = 8;
/// How long a request, or a message of a stream, may take to arrive.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);

/// Receives the body of an HTTP request, and decodes its messages.
pub(crate) struct Requests {
    body: Incoming,
    format: Format,
    received: BytesMut,
    is_ended: bool,
    bytes_max: usize,
    /// Validates an encoded message before it is decoded.
    pub(crate) check: fn(&[u8]) -> Result<(), Status>,
    /// Whether the call may stay open for as long as its client likes, as when it waits for a lock.
    pub(crate) may_stay_open: bool,
    account: Account,
    agent: Arc<Agent>,
    /// The memory reserved for a large request, until its response is ready.
    held: Option<Permit>,
    /// The length of the message of a unary request, once it has been received.
    only_bytes: usize,
    /// Whether the body is read as a stream of messages.
    is_stream: bool,
    /// An error from [`receive_during`](Self::receive_during), to report after the buffered
    /// messages.
    failed: Option<Status>,
}

impl Requests {
    /// Creates a reader for `body`. Large messages reserve their memory from `account`, and are
    /// decoded under the limits of `user`.
    pub(crate) fn new(body: Incoming, format: Format, account: Account, agent: Arc<Agent>) -> Self {
        Self {
            body,
            format,
            received: BytesMut::new(),
            is_ended: false,
            bytes_max: REQUEST_BYTES_MAX,
            check: |_| Ok(()),
            may_stay_open: false,
            account,
            agent,
            held: None,
            only_bytes: 0,
            is_stream: false,
            failed: None,
        }
    }

    pub(crate) fn is_grpc(&self) -> bool {
        matches!(self.format, Format::Grpc)
    }

    pub(crate) fn account(&self) -> &Account {
        &self.account
    }

    /// Returns the length of the message from [`read_unary`](Self::read_unary), if it is large and
    /// the call is not long-lived.
    pub(crate) fn large_bytes(&self) -> Option<usize> {
        (self.only_bytes > SMALL_BYTES && !self.may_stay_open).then_some(self.only_bytes)
    }

    /// Lowers the size limit, so that requests that would need a memory reservation are rejected.
    pub(crate) fn only_small(&mut self) {
        self.bytes_max = SMALL_BYTES - HEAD_BYTES;
    }

    /// Receives and decodes the single message of a unary request.
    pub(crate) async fn only<R: Message + Default + 'static>(&mut self) -> Result<R, Status> {
        // Usually the whole body has arrived, and no timer is necessary.
        while !self.is_ended
            && let Some(frame) = self.arrived().await
        {
            self.add(frame).await?;
        }
        if !self.is_ended {
            // Without a timeout, a slow client would keep its memory from other clients.
            let arrival = Box::pin(timeout(ARRIVAL_MAX, self.receive_all()));
            arrival.await.map_err(|_| TIMED_OUT)??;
        }

        let format = self.format.clone();
        let check = self.check;
        let mut received = std::mem::take(&mut self.received);
        self.only_bytes = received.len();
        let is_large = match format {
            Format::Grpc => received.len() > LARGE_MESSAGE_BYTES,
            Format::Json(_) => received.len() > LARGE_DOCUMENT_BYTES,
        };
        let mut decode = move || {
            let message = match &format {
                // Without a frame, all fields have their defaults.
                Format::Grpc => take_frame(&mut received, REQUEST_BYTES_MAX)?.unwrap_or_default(),
                Format::Json(method) => json::to_protobuf(method.as_ref(), &received)?,
            };
            check(&message)?;
            R::decode(message).map_err(Status::invalid)
        };

        if !is_large {
            return decode();
        }

        // Decoding takes milliseconds, which would block all other tasks of the thread.
        let permit = self.agent.decoding.clone().acquire_owned().await;
        // A client can cancel its request, but not the decoding thread, which needs its permit and
        // its memory until it is done.
        let held = self.held.take();
        let decoding = spawn_blocking(move || (decode(), held, permit));
        let (decoded, held, _permit) = decoding.await.map_err(|_| STOPPING)?;
        self.held = held;
        decoded
    }

    /// Receives and decodes the next message of a stream. None if the client has sent all of them.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        // Drain HTTP/2 first, so that newer messages do not wait there while older ones are
        // buffered.
        self.receive_during(ready(())).await;

        let mut ends = Instant::now() + ARRIVAL_MAX;
        loop {
            let message = match &self.format {
                Format::Grpc => take_frame(&mut self.received, STREAM_MESSAGE_BYTES_MAX)?,
                Format::Json(method) => {
                    match json::first_document(&self.received, self.is_ended)? {
                        Some(end) if end > STREAM_MESSAGE_BYTES_MAX => {
                            return Err(REQUEST_TOO_LARGE);
                        }
                        Some(end) => {
                            let document = self.received.split_to(end);
                            Some(json::to_protobuf(method.as_ref(), &document)?)
                        }
                        None => None,
                    }
                }
            };

            if let Some(message) = message {
                return R::decode(message).map(Some).map_err(Status::invalid);
            }
            if let Some(error) = self.failed.take() {
                return Err(error);
            }

            // Some clients send a line break after each JSON document.
            let is_idle = self.received.iter().all(u8::is_ascii_whitespace);
            if is_idle || self.is_ended {
                // The stream may stay open for months, so it must not hold memory for its requests.
                self.received = BytesMut::new();
                self.held = None;
            }
            if self.is_ended {
                return Ok(None);
            }
            // The buffer now holds only an incomplete message.
            if self.received.len() > STREAM_MESSAGE_BYTES_MAX {
                return Err(REQUEST_TOO_LARGE);
            }

            if is_idle {
                self.receive().await?;
                ends = Instant::now() + ARRIVAL_MAX;
            } else {
                let arrival = timeout_at(ends, self.receive()).await;
                arrival.map_err(|_| TIMED_OUT)??;
            }
        }
    }

    /// Awaits `other`, and buffers the messages of the stream meanwhile. The body is polled first,
    /// so that it is also read if `other` is ready at once.
    pub(crate) async fn receive_during<T>(&mut self, other: impl Future<Output = T>) -> T {
        self.is_stream = true;
        let receiving = async {
            while !self.is_ended {
                if let Err(error) = self.receive().await {
                    // `next` reports the error later, so that the work in progress ends first.
                    self.failed.get_or_insert(error);
                }
            }
        };

        // `tokio::select!` would poll no branch once the task has exhausted its cooperative budget.
        match select(pin!(receiving), pin!(other)).await {
            Either::Left(((), other)) => other.await,
            Either::Right((done, _)) => done,
        }
    }

    /// Reads and discards the rest of the body.
    pub(crate) async fn discard(&mut self) {
        discard(&mut self.body).await;
    }

    async fn receive_all(&mut self) -> Result<(), Status> {
        while !self.is_ended {
            self.receive().await?;
        }
        Ok(())
    }

    /// Waits for the next frame of the body, and buffers all frames that have arrived.
    async fn receive(&mut self) -> Result<(), Status> {
        let mut part = Some(self.body.frame().await);
        while let Some(frame) = part {
            self.add(frame).await?;
            part = if self.is_ended {
                None
            } else {
                self.arrived().await
            };
        }
        Ok(())
    }

    /// Polls the body once. None if neither a frame nor the end of the body has arrived.
    async fn arrived(&mut self) -> Option<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let poll = |context: &mut Context<'_>| match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Ready(frame) => Poll::Ready(Some(frame)),
            Poll::Pending => Poll::Ready(None),
        };
        poll_fn(poll).await
    }

    async fn add(
        &mut self,
        frame: Option<Result<Frame<Bytes>, hyper::Error>>,
    ) -> Result<(), Status> {
        let Some(frame) = frame else {
            self.is_ended = true;
            return Ok(());
        };

        let frame = frame.map_err(|error| {
            self.is_ended = true;
            Status::invalid(error)
        })?;
        // Ignore trailers, which have no meaning in a request, and the rest of a failed stream.
        let (Ok(data), None) = (frame.into_data(), &self.failed) else {
            return Ok(());
        };

        let bytes = self.received.len() + data.len();
        if bytes > self.bytes_max + HEAD_BYTES {
            if self.is_stream {
                return Err(self.overloaded());
            }
            Box::pin(discard(&mut self.body)).await;
            return Err(REQUEST_TOO_LARGE);
        }

        let bytes = self.bytes_to_reserve(bytes, &data);
        if bytes > SMALL_BYTES && !self.held.as_ref().is_some_and(|held| held.covers(bytes)) {
            // Release the old permit first, because the new one includes its bytes.
            self.held = None;
            self.held = self.account.try_take(bytes);
            if self.held.is_none() {
                return Err(self.overloaded());
            }
        }

        self.received.reserve(bytes - self.received.len());
        self.received.extend_from_slice(&data);
        Ok(())
    }

    /// Drops the buffered data, and returns the overload error after which the client retries.
    fn overloaded(&mut self) -> Status {
        self.received = BytesMut::new();
        self.held = None;
        if self.is_stream {
            STREAM_OVERLOADED
        } else {
            TOO_MANY_REQUESTS
        }
    }

    /// Returns the buffer size to reserve once `bytes` have arrived, ending with `last`. A client
    /// cannot take much memory by only announcing a large message.
    fn bytes_to_reserve(&self, bytes: usize, last: &[u8]) -> usize {
        let start = if self.received.is_empty() {
            last
        } else {
            &self.received
        };
        let (Format::Grpc, &[_, a, b, c, d, ..]) = (&self.format, start) else {
            return bytes;
        };

        let announced = (u32::from_be_bytes([a, b, c, d]) as usize).min(self.bytes_max);
        let wanted = if bytes <= self.received.capacity() {
            self.received.capacity()
        } else {
            GROWTH_MAX * bytes
        };
        wanted.min(HEAD_BYTES + announced).max(bytes)
    }
}

/// Removes the first gRPC message from the buffer, if it has arrived completely.
fn take_frame(received: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    // A gRPC message begins with a compression flag and its length (gRPC over HTTP/2).
    let Some((&[is_compressed, a, b, c, d], rest)) = received.split_first_chunk() else {
        return Ok(None);
    };

    if is_compressed != 0 {
        return Err(Status::invalid("compressed requests are not supported"));
    }

    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > bytes_max {
        return Err(REQUEST_TOO_LARGE);
    }
    if rest.len() < length {
        return Ok(None);
    }

    received.advance(HEAD_BYTES);
    Ok(Some(received.split_to(length).freeze()))
}
