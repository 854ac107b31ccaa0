//! Messages in the bodies of HTTP requests and answers: as gRPC sends them, or as JSON documents.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body as _, Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use prost::Message;
use prost_reflect::MethodDescriptor;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{REQUEST_TOO_LARGE, STOPPING, Status, TIMED_OUT, TOO_MANY_REQUESTS};
use crate::json_response::Document;
use crate::{CAPACITY_BYTES, discard, json};

/// The largest request. The largest command of the store fits, also as Base64.
const REQUEST_BYTES_MAX: usize = 3 << 20;
/// The largest message of a stream. Such messages contain two keys at most.
const STREAM_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Messages up to this size need no reservation. So they work even if there is no memory for larger
/// ones, because clients do not read their answers.
pub(crate) const SMALL_BYTES: usize = 4 << 10;
/// Larger requests in JSON are decoded on another thread.
const LARGE_DOCUMENT_BYTES: usize = 64 << 10;
/// The same for gRPC, whose decoding copies no values.
const LARGE_MESSAGE_BYTES: usize = 128 << 10;
/// The buffer of a request grows by up to this factor, so that a large value is seldom moved.
const GROWTH_MAX: usize = 8;
/// How long a request, or a message of a stream, may take to arrive.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);
/// How long a client may take to read an answer that needs a reservation.
const READING_MAX: Duration = Duration::from_secs(60);
/// A JSON answer is made in parts of about this length.
const DOCUMENT_PART_BYTES: usize = 64 << 10;
/// The length of the head of a gRPC message: whether it is compressed, and its length.
pub const HEAD_BYTES: usize = 5;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_OK: HeaderValue = HeaderValue::from_static("0");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// How the messages of a request are encoded.
#[derive(Clone)]
pub(crate) enum Format {
    Grpc,
    /// None if the method has no messages, because it is not supported.
    Json(Option<MethodDescriptor>),
}

/// The messages of a request.
pub(crate) struct Requests {
    body: Incoming,
    format: Format,
    received: BytesMut,
    is_ended: bool,
    bytes_max: usize,
    /// Checks a message before it is decoded.
    pub(crate) check: fn(&[u8]) -> Result<(), Status>,
    capacity: Arc<Semaphore>,
    /// Held while a large request of this user is decoded.
    decoding: Arc<Semaphore>,
    /// The space that this request uses, until it is answered.
    held: Option<OwnedSemaphorePermit>,
    /// An error of [`receive_during`](Self::receive_during), for the next message.
    failed: Option<Status>,
}

impl Requests {
    pub(crate) fn new(
        body: Incoming,
        format: Format,
        capacity: Arc<Semaphore>,
        decoding: Arc<Semaphore>,
    ) -> Self {
        Self {
            body,
            format,
            received: BytesMut::new(),
            is_ended: false,
            bytes_max: REQUEST_BYTES_MAX,
            check: |_| Ok(()),
            capacity,
            decoding,
            held: None,
            failed: None,
        }
    }

    pub(crate) fn is_grpc(&self) -> bool {
        matches!(self.format, Format::Grpc)
    }

    /// Refuses requests that need a reservation.
    pub(crate) fn only_small(&mut self) {
        self.bytes_max = SMALL_BYTES - HEAD_BYTES;
    }

    /// The only message of the request.
    pub(crate) async fn only<R: Message + Default + 'static>(&mut self) -> Result<R, Status> {
        // Usually all of it has arrived, and no timer is necessary.
        while !self.is_ended
            && let Some(frame) = self.arrived().await
        {
            self.add(frame).await?;
        }
        if !self.is_ended {
            // A client that sends slowly would keep its slot from others.
            let arrival = Box::pin(timeout(ARRIVAL_MAX, self.receive_all()));
            arrival.await.map_err(|_| TIMED_OUT)??;
        }

        let format = self.format.clone();
        let check = self.check;
        let mut received = std::mem::take(&mut self.received);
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

        // This takes milliseconds, in which all others would have to wait.
        let permit = self.decoding.clone().acquire_owned().await;
        // A client can cancel its request, but not this thread, which needs its permit and its
        // space until it is done.
        let held = self.held.take();
        let decoding = spawn_blocking(move || (decode(), held, permit));
        let (decoded, held, _permit) = decoding.await.map_err(|_| STOPPING)?;
        self.held = held;
        decoded
    }

    /// The next message of a stream. None if the client has sent all of them.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> Result<Option<R>, Status> {
        let mut ends = Instant::now() + ARRIVAL_MAX;
        loop {
            let message = match &self.format {
                Format::Grpc => take_frame(&mut self.received, STREAM_MESSAGE_BYTES_MAX)?,
                Format::Json(method) => {
                    match json::first_document(&self.received, self.is_ended)? {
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
            // Only a part of one message is left.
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

    /// Receives messages of a stream while one is served. See [`receive`](Self::receive).
    pub(crate) async fn receive_during<T>(&mut self, served: impl Future<Output = T>) -> T {
        let mut served = pin!(served);
        loop {
            // Otherwise, a client could fill the memory while its request is served.
            let has_capacity = self.received.len() < STREAM_MESSAGE_BYTES_MAX;
            tokio::select! {
                served = &mut served => return served,
                received = self.receive(), if has_capacity && !self.is_ended && self.failed.is_none() => {
                    // `next` reports it after the messages that came before.
                    self.failed = received.err();
                }
            }
        }
    }

    /// Waits until the request has arrived, without looking at its messages.
    pub(crate) async fn discard(&mut self) {
        discard(&mut self.body).await;
    }

    async fn receive_all(&mut self) -> Result<(), Status> {
        while !self.is_ended {
            self.receive().await?;
        }
        Ok(())
    }

    /// Waits for the next part of the body, and takes all parts that have arrived. HTTP/2 closes a
    /// connection on which many small ones wait.
    async fn receive(&mut self) -> Result<(), Status> {
        let mut part = Some(self.body.frame().await);
        while let Some(frame) = part {
            self.add(frame).await?;
            part = if self.is_ended || self.received.len() >= STREAM_MESSAGE_BYTES_MAX {
                None
            } else {
                self.arrived().await
            };
        }
        Ok(())
    }

    /// The next part of the body, if it is there.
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

        let frame = frame.map_err(Status::invalid)?;
        // Trailers have no meaning in a request.
        let Ok(data) = frame.into_data() else {
            return Ok(());
        };

        let bytes = self.received.len() + data.len();
        if bytes > self.bytes_max + HEAD_BYTES {
            Box::pin(discard(&mut self.body)).await;
            return Err(REQUEST_TOO_LARGE);
        }
        let bytes = self.bytes_to_reserve(bytes, &data);

        // Given back first, because the next permit includes these bytes.
        self.held = None;
        if bytes > SMALL_BYTES {
            let bytes = u32::try_from(bytes).map_err(|_| REQUEST_TOO_LARGE)?;
            let held = self.capacity.clone().try_acquire_many_owned(bytes);
            self.held = Some(held.map_err(|_| TOO_MANY_REQUESTS)?);
        }

        self.received.reserve(bytes - self.received.len());
        self.received.extend_from_slice(&data);
        Ok(())
    }

    /// The size of the buffer when `bytes` have arrived, and `last` is their last part. A client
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

/// Takes a gRPC message, if all of it has arrived.
fn take_frame(received: &mut BytesMut, bytes_max: usize) -> Result<Option<Bytes>, Status> {
    // A frame begins with a flag and its length (gRPC over HTTP/2).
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

/// An answer, whose messages are encoded by [`encode`].
pub(crate) enum Messages {
    One(Bytes),
    /// One large message. `first` is from [`first_part`], and the others have no head.
    Parts {
        first: Bytes,
        rest: Encoded,
    },
    Stream(Encoded),
}

/// Encoded messages, or parts of one, until the first error.
pub(crate) type Encoded = mpsc::Receiver<Result<Bytes, Status>>;

/// Data that holds something until it is sent or dropped.
struct Held<T>(Bytes, T);

impl<T> AsRef<[u8]> for Held<T> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The memory for answers that the client of a connection has not read yet.
#[derive(Clone)]
pub(crate) struct ResponseCapacity {
    /// What is left for all connections, in bytes.
    pub(crate) left: Arc<Semaphore>,
    /// Ends the connection, because its client does not read an answer.
    pub(crate) unread: Arc<Notify>,
}

impl ResponseCapacity {
    /// Waits for the memory of a message that does not exist yet.
    pub(crate) async fn reserve(&self, bytes_max: u32) -> Result<OwnedSemaphorePermit, Status> {
        let reserved = self.left.clone().acquire_many_owned(bytes_max).await;
        reserved.map_err(|_| STOPPING)
    }

    /// Encodes a message, which holds its memory until it is sent.
    pub(crate) fn hold(&self, message: &impl Message, held: OwnedSemaphorePermit) -> Bytes {
        let (sending, sent) = oneshot::channel::<Infallible>();
        let unread = self.unread.clone();
        // A client can keep its connection open without reading, and others need the memory.
        tokio::spawn(async move {
            if timeout(READING_MAX, sent).await.is_err() {
                unread.notify_one();
            }
        });
        Bytes::from_owner(Held(frame(message), (held, sending)))
    }
}

/// Encodes a message for gRPC. It keeps its part of the memory until it is sent.
///
/// # Errors
/// There is no memory for a large message, because clients do not read their answers.
pub(crate) fn encode(message: &impl Message, capacity: &ResponseCapacity) -> Result<Bytes, Status> {
    let Some(bytes) = large_bytes(message) else {
        return Ok(frame(message));
    };
    let held = capacity.left.clone().try_acquire_many_owned(bytes);
    Ok(capacity.hold(message, held.map_err(|_| TIMED_OUT)?))
}

/// Like [`encode`], but waits until there is memory.
pub(crate) async fn encode_later(message: &impl Message, capacity: &ResponseCapacity) -> Bytes {
    let held = match large_bytes(message) {
        Some(bytes) => capacity.left.clone().acquire_many_owned(bytes).await.ok(),
        None => None,
    };
    match held {
        Some(held) => capacity.hold(message, held),
        None => frame(message),
    }
}

/// The length of a message that needs a reservation.
fn large_bytes(message: &impl Message) -> Option<u32> {
    let bytes = message.encoded_len();
    (bytes > SMALL_BYTES).then(|| u32::try_from(bytes.min(CAPACITY_BYTES)).unwrap_or(u32::MAX))
}

/// Encodes a message for gRPC.
pub fn frame(message: &impl Message) -> Bytes {
    // Whole messages are much shorter than 4 GiB.
    first_part(message, 0).unwrap_or_default()
}

/// Encodes the first fields of a message, which continues with `rest_bytes`. None if it is too long
/// for gRPC.
pub(crate) fn first_part(fields: &impl Message, rest_bytes: usize) -> Option<Bytes> {
    let length = fields.encoded_len();
    let mut frame = BytesMut::with_capacity(HEAD_BYTES + length);
    // The message is not compressed.
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length + rest_bytes).ok()?);
    // This fails only if the buffer cannot grow.
    let _ = fields.encode(&mut frame);
    Some(frame.freeze())
}

/// The body of an HTTP answer.
pub struct Body {
    content: Content,
    _request: Option<Incoming>,
}

enum Content {
    Whole {
        data: Option<Bytes>,
        trailers: Option<HeaderMap>,
    },
    /// A part of a large JSON answer, and the rest of it.
    Document {
        part: Vec<u8>,
        rest: Document,
        /// The parts of the message that the document does not have yet.
        unread: Option<Encoded>,
        /// The message, with the memory that it holds, and the slot of the request.
        _held: (Bytes, OwnedSemaphorePermit),
    },
    Stream {
        /// Sent before the messages.
        first: Option<Bytes>,
        messages: Encoded,
        /// Whether the messages are the parts of one.
        is_one_message: bool,
        format: Format,
        is_ended: bool,
        /// See [`ClientConnection`](super::ClientConnection).
        _slot: OwnedSemaphorePermit,
    },
}

impl Body {
    /// A body with this content.
    pub fn whole(data: impl Into<Bytes>) -> Self {
        Self::with_trailers(data.into(), None)
    }

    fn with_trailers(data: Bytes, trailers: Option<HeaderMap>) -> Self {
        Self::from(Content::Whole {
            data: Some(data).filter(|data| !data.is_empty()),
            trailers,
        })
    }

    /// Keeps a request until its answer is sent. If HTTP/2 drops a request that has not arrived
    /// completely, it cancels the answer, too.
    pub(crate) fn after(self, request: Incoming) -> Self {
        Self {
            _request: Some(request),
            ..self
        }
    }
}

impl From<Content> for Body {
    fn from(content: Content) -> Self {
        Self {
            content,
            _request: None,
        }
    }
}

impl hyper::body::Body for Body {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let frame = match &mut self.content {
            Content::Whole { data, trailers } => {
                let data = data.take().map(Frame::data);
                data.or_else(|| trailers.take().map(Frame::trailers))
            }
            Content::Document {
                part, rest, unread, ..
            } => {
                // Further parts are written only when they can be sent, so the whole document is
                // never in memory.
                while part.is_empty() && !rest.is_complete() {
                    if let Some(unread) = unread.as_mut().filter(|_| rest.needs_fields()) {
                        let fields = ready!(unread.poll_recv(context)).transpose();
                        rest.add_fields(fields.map_err(|_| interrupted())?);
                    }
                    rest.write(part, DOCUMENT_PART_BYTES);
                }
                (!part.is_empty()).then(|| Frame::data(std::mem::take(part).into()))
            }
            Content::Stream { first, .. } if first.is_some() => first.take().map(Frame::data),
            Content::Stream { is_ended: true, .. } => None,
            Content::Stream {
                messages,
                format,
                is_ended,
                is_one_message,
                ..
            } => {
                let message = ready!(messages.poll_recv(context));
                if *is_one_message && matches!(message, Some(Err(_))) {
                    return Poll::Ready(Some(Err(interrupted())));
                }

                // An error ends the stream, too.
                *is_ended = !matches!(message, Some(Ok(_)));
                format.stream_frame(message)
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Whole { data, trailers } => data.is_none() && trailers.is_none(),
            Content::Document { part, rest, .. } => part.is_empty() && rest.is_complete(),
            Content::Stream { is_ended, .. } => *is_ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Whole {
                data,
                trailers: None,
            } => SizeHint::with_exact(data.as_ref().map_or(0, Bytes::len) as u64),
            // A message of gRPC has its length, so a header for that would only cost time.
            Content::Whole { .. } | Content::Document { .. } | Content::Stream { .. } => {
                SizeHint::default()
            }
        }
    }
}

impl Format {
    /// The HTTP answer with these messages or this error. The request keeps its slot until the
    /// client has read the answer.
    pub(crate) fn response(
        self,
        answer: Result<(Messages, OwnedSemaphorePermit), Status>,
    ) -> Response<Body> {
        let mut status = StatusCode::OK;
        let mut headers = HeaderMap::new();
        let body = match (&self, answer) {
            (Self::Grpc, Ok((Messages::One(message), slot))) => {
                let data = Bytes::from_owner(Held(message, slot));
                Body::with_trailers(data, Some(grpc_trailers(None)))
            }
            // An error without a message has no trailers.
            (Self::Grpc, Err(error)) => {
                headers = grpc_trailers(Some(&error));
                Body::whole("")
            }
            (Self::Json(method), Ok((Messages::One(message), slot))) => {
                let mut rest = json::answer(method.as_ref(), without_head(message.clone()));
                let mut part = Vec::new();
                rest.write(&mut part, DOCUMENT_PART_BYTES);

                // The message holds the memory of the answer.
                let held = (message, slot);
                if rest.is_complete() {
                    Body::whole(Bytes::from_owner(Held(part.into(), held)))
                } else {
                    Body::from(Content::Document {
                        part,
                        rest,
                        unread: None,
                        _held: held,
                    })
                }
            }
            (Self::Json(method), Ok((Messages::Parts { first, rest }, slot))) => {
                let document = json::answer(method.as_ref(), without_head(first));
                Body::from(Content::Document {
                    part: Vec::new(),
                    rest: document.continued(),
                    unread: Some(rest),
                    _held: (Bytes::new(), slot),
                })
            }
            (Self::Grpc, Ok((Messages::Parts { first, rest }, slot))) => {
                self.stream(Some(first), rest, slot)
            }
            (Self::Json(_), Err(error)) => {
                status = error.code.http();
                Body::whole(json::error(&error))
            }
            (_, Ok((Messages::Stream(messages), slot))) => self.stream(None, messages, slot),
        };

        let kind = match self {
            Self::Grpc => GRPC,
            Self::Json(_) => HeaderValue::from_static("application/json"),
        };
        headers.insert(header::CONTENT_TYPE, kind);

        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }

    fn stream(&self, first: Option<Bytes>, messages: Encoded, slot: OwnedSemaphorePermit) -> Body {
        Body::from(Content::Stream {
            is_one_message: first.is_some(),
            first,
            messages,
            format: self.clone(),
            is_ended: false,
            _slot: slot,
        })
    }

    /// The next message of a stream, or its end. Each JSON message is one chunk of HTTP.
    fn stream_frame(&self, message: Option<Result<Bytes, Status>>) -> Option<Frame<Bytes>> {
        Some(match (self, message) {
            (Self::Grpc, Some(Ok(message))) => Frame::data(message),
            // The HTTP status was sent long ago, so gRPC reports the result in trailers.
            (Self::Grpc, Some(Err(error))) => Frame::trailers(grpc_trailers(Some(&error))),
            (Self::Grpc, None) => Frame::trailers(grpc_trailers(None)),
            (Self::Json(method), Some(Ok(message))) => {
                Frame::data(json::result(method.as_ref(), without_head(message)))
            }
            (Self::Json(_), Some(Err(error))) => Frame::data(json::stream_error(&error)),
            (Self::Json(_), None) => return None,
        })
    }
}

/// Ends an answer in the middle of a message, where clients would ignore a status. After this
/// error, they repeat their read.
fn interrupted() -> h2::Error {
    h2::Reason::REFUSED_STREAM.into()
}

/// The message that [`encode`] has encoded.
pub(crate) fn without_head(mut message: Bytes) -> Bytes {
    message.advance(HEAD_BYTES);
    message
}

fn grpc_trailers(error: Option<&Status>) -> HeaderMap {
    let code = error.map_or(GRPC_OK, |error| HeaderValue::from(error.code as u16));
    let mut trailers = HeaderMap::from_iter([(GRPC_STATUS, code)]);
    // Headers are ASCII, so gRPC wants the text percent-encoded.
    if let Some(error) = error
        && let Ok(text) = HeaderValue::from_str(&percent_encoded(&error.text))
    {
        trailers.insert(GRPC_MESSAGE, text);
    }
    trailers
}

/// Encodes a text for the header `grpc-message`.
fn percent_encoded(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b' '..=b'~' if byte != b'%' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::super::proto::etcdserverpb::{KeyValue, RangeResponse};
    use super::*;

    /// A client that answers pings keeps its connection open, although it reads nothing.
    #[tokio::test(start_paused = true)]
    async fn only_an_unread_answer_ends_its_connection() {
        let capacity = ResponseCapacity {
            left: Arc::new(Semaphore::new(CAPACITY_BYTES)),
            unread: Arc::default(),
        };
        let kv = KeyValue {
            value: vec![b'x'; SMALL_BYTES].into(),
            ..KeyValue::default()
        };
        let large = RangeResponse {
            kvs: vec![kv],
            ..RangeResponse::default()
        };
        let ends = async || {
            timeout(2 * READING_MAX, capacity.unread.notified())
                .await
                .is_ok()
        };
        drop(encode(&large, &capacity).unwrap());
        drop(encode_later(&large, &capacity).await);
        assert!(!ends().await);
        let answer = encode(&large, &capacity).unwrap();
        assert!(ends().await);
        drop(answer);
        let event = encode_later(&large, &capacity).await;
        assert!(ends().await);
        drop(event);
        assert_eq!(capacity.left.available_permits(), CAPACITY_BYTES);
    }
}
