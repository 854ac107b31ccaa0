//! Encodes the bodies of HTTP responses, as gRPC messages or as JSON documents.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use prost::Message;
use prost_reflect::MethodDescriptor;
use raft_node_protocol::budget::Permit;
use tokio::sync::mpsc;

use crate::error::{COMPRESSION_UNSUPPORTED, Status};
use crate::json_gateway;
use crate::json_response::JsonDocument;
use crate::memory_budgets::with_guard;

/// The largest message that needs no memory reservation, because that of its request covers it.
pub(crate) const SMALL_MESSAGE_BYTES_MAX: usize = 4 << 10;
/// The approximate size of the chunks in which a large JSON response is written.
const JSON_CHUNK_BYTES: usize = 64 << 10;
/// The length of the prefix of a gRPC message: the compression flag and the message length.
pub const GRPC_PREFIX_BYTES: usize = 5;

const GRPC_CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_OK: HeaderValue = HeaderValue::from_static("0");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The wire format of a request and its response.
#[derive(Clone)]
pub(crate) enum WireFormat {
    Grpc,
    /// JSON, with the descriptor of the method. None if the method is not supported.
    Json(Option<MethodDescriptor>),
}

/// The messages of a response, encoded for gRPC.
pub(crate) enum ResponseMessages {
    One(Bytes),
    /// One large message that is sent in parts. `first` is from [`encode_first_message_part`], and
    /// the other parts have no gRPC prefix.
    OneInParts {
        first: Bytes,
        rest: EncodedReceiver,
    },
    Stream(EncodedReceiver),
}

/// Receives the encoded messages of a response, or the parts of one message, until the first error.
pub(crate) type EncodedReceiver = mpsc::Receiver<Result<MessageChunks, Status>>;

/// The bytes of one item of a response stream. No other data may be sent between its chunks.
pub(crate) enum MessageChunks {
    One(Bytes),
    /// A large message, whose chunks are encoded only when they can be sent.
    Lazy(Box<dyn Iterator<Item = Bytes> + Send>),
}

impl MessageChunks {
    pub(crate) fn into_bytes(self) -> Bytes {
        match self {
            Self::One(chunk) => chunk,
            Self::Lazy(chunks) => chunks.collect::<Vec<_>>().concat().into(),
        }
    }
}

/// Encodes a message for gRPC.
pub fn encode_grpc_message(message: &impl Message) -> Bytes {
    encode_grpc_message_with_length(message, message.encoded_len())
}

/// Like [`encode_grpc_message`], for a message whose encoded length is already known.
pub(crate) fn encode_grpc_message_with_length(message: &impl Message, length: usize) -> Bytes {
    let mut frame = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
    put_grpc_message(&mut frame, message, length);
    frame.into()
}

/// Encodes the gRPC prefix and the first fields of a message, of which `rest_bytes` more will
/// follow. None if the message is too long for gRPC.
pub(crate) fn encode_first_message_part(fields: &impl Message, rest_bytes: usize) -> Option<Bytes> {
    let length = fields.encoded_len();
    u32::try_from(length + rest_bytes).ok()?;

    let mut frame = BytesMut::with_capacity(GRPC_PREFIX_BYTES + length);
    put_grpc_message(&mut frame, fields, length + rest_bytes);
    Some(frame.freeze())
}

/// Appends the gRPC prefix for a message of `length` bytes, and then `fields`.
pub(crate) fn put_grpc_message(out: &mut impl BufMut, fields: &impl Message, length: usize) {
    // The message is not compressed.
    out.put_u8(0);
    out.put_u32(u32::try_from(length).expect("a message in memory is shorter than 4 GiB"));
    fields.encode_raw(out);
}

/// The body of an HTTP response of the etcd API.
pub struct Body {
    content: BodyContent,
    _request: Option<Incoming>,
}

enum BodyContent {
    Whole {
        data: Option<Bytes>,
        trailers: Option<HeaderMap>,
    },
    /// A large JSON response: the next chunk to send, and the document that produces the rest.
    JsonDocument {
        next_chunk: Vec<u8>,
        rest: JsonDocument,
        /// The parts of the protobuf message that were not yet added to the document.
        pending_parts: Option<EncodedReceiver>,
        /// Keeps the memory of the message and of the request reserved until the body is sent.
        _reservations: (Bytes, Permit),
    },
    Stream {
        /// The unsent chunks of the current message.
        current_chunks: Option<Box<dyn Iterator<Item = Bytes> + Send>>,
        messages: EncodedReceiver,
        /// Whether the stream carries the parts of a single message.
        is_one_message: bool,
        format: WireFormat,
        is_ended: bool,
        /// Keeps the memory of the request reserved until the stream ends.
        _memory: Permit,
    },
}

impl Body {
    /// Creates a body that is completely in memory.
    pub fn whole(data: impl Into<Bytes>) -> Self {
        Self::with_trailers(data.into(), None)
    }

    fn with_trailers(data: Bytes, trailers: Option<HeaderMap>) -> Self {
        Self::from(BodyContent::Whole {
            data: Some(data).filter(|data| !data.is_empty()),
            trailers,
        })
    }

    /// Keeps a request alive until its response is sent. Dropping an HTTP/2 request that has not
    /// arrived completely would cancel the response too.
    pub(crate) fn keep_request_alive(self, request: Incoming) -> Self {
        Self {
            _request: Some(request),
            ..self
        }
    }
}

impl From<BodyContent> for Body {
    fn from(content: BodyContent) -> Self {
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
            BodyContent::Whole { data, trailers } => {
                let data = data.take().map(Frame::data);
                data.or_else(|| trailers.take().map(Frame::trailers))
            }
            BodyContent::JsonDocument {
                next_chunk,
                rest,
                pending_parts,
                ..
            } => {
                // Further chunks are written only when they can be sent, so the whole document is
                // never in memory.
                while next_chunk.is_empty() && !rest.is_complete() {
                    if let Some(pending_parts) =
                        pending_parts.as_mut().filter(|_| rest.needs_fields())
                    {
                        let fields = ready!(pending_parts.poll_recv(context)).transpose();
                        rest.add_fields(
                            fields
                                .map_err(|_| mid_message_error())?
                                .map(MessageChunks::into_bytes),
                        );
                    }
                    rest.write(next_chunk, JSON_CHUNK_BYTES);
                }
                (!next_chunk.is_empty()).then(|| Frame::data(std::mem::take(next_chunk).into()))
            }
            BodyContent::Stream { is_ended: true, .. } => None,
            BodyContent::Stream {
                current_chunks,
                messages,
                format,
                is_ended,
                is_one_message,
                ..
            } => loop {
                if let Some(chunk) = current_chunks.as_mut().and_then(Iterator::next) {
                    break Some(Frame::data(chunk));
                }
                *current_chunks = None;

                let message = match (ready!(messages.poll_recv(context)), &format) {
                    (Some(Ok(MessageChunks::Lazy(chunks))), WireFormat::Grpc) => {
                        *current_chunks = Some(chunks);
                        continue;
                    }
                    (message, _) => message.map(|message| message.map(MessageChunks::into_bytes)),
                };
                if *is_one_message && matches!(message, Some(Err(_))) {
                    return Poll::Ready(Some(Err(mid_message_error())));
                }

                // An error ends the stream, too.
                *is_ended = !matches!(message, Some(Ok(_)));
                break format.stream_frame(message);
            },
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            BodyContent::Whole { data, trailers } => data.is_none() && trailers.is_none(),
            BodyContent::JsonDocument {
                next_chunk, rest, ..
            } => next_chunk.is_empty() && rest.is_complete(),
            BodyContent::Stream { is_ended, .. } => *is_ended,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            BodyContent::Whole {
                data,
                trailers: None,
            } => SizeHint::with_exact(data.as_ref().map_or(0, Bytes::len) as u64),
            // Give no size for other bodies. A gRPC message contains its length, so
            // `Content-Length` would only cost time.
            BodyContent::Whole { .. }
            | BodyContent::JsonDocument { .. }
            | BodyContent::Stream { .. } => SizeHint::default(),
        }
    }
}

impl WireFormat {
    /// Builds the HTTP response for these messages or this error. The memory of the request stays
    /// reserved until the client has read the response.
    pub(crate) fn response(
        self,
        result: Result<(ResponseMessages, Permit), Status>,
    ) -> Response<Body> {
        let mut status = StatusCode::OK;
        let mut headers = HeaderMap::new();
        let body = match (&self, result) {
            (Self::Grpc, Ok((ResponseMessages::One(message), memory))) => {
                let data = with_guard(message, memory);
                Body::with_trailers(data, Some(grpc_trailers(None)))
            }
            // An error before the first message has its status in the headers, not in trailers.
            (Self::Grpc, Err(error)) => {
                headers = grpc_trailers(Some(&error));
                Body::whole("")
            }
            (Self::Json(method), Ok((ResponseMessages::One(message), memory))) => {
                let mut rest = json_gateway::response_document(
                    method.as_ref(),
                    strip_grpc_prefix(message.clone()),
                );
                let mut next_chunk = Vec::new();
                rest.write(&mut next_chunk, JSON_CHUNK_BYTES);

                // Keep the protobuf message alive, because it owns the memory reservation of the
                // response.
                let reservations = (message, memory);
                if rest.is_complete() {
                    Body::whole(with_guard(next_chunk.into(), reservations))
                } else {
                    Body::from(BodyContent::JsonDocument {
                        next_chunk,
                        rest,
                        pending_parts: None,
                        _reservations: reservations,
                    })
                }
            }
            (Self::Json(method), Ok((ResponseMessages::OneInParts { first, rest }, memory))) => {
                let document =
                    json_gateway::response_document(method.as_ref(), strip_grpc_prefix(first));
                Body::from(BodyContent::JsonDocument {
                    next_chunk: Vec::new(),
                    rest: document.expecting_more_fields(),
                    pending_parts: Some(rest),
                    _reservations: (Bytes::new(), memory),
                })
            }
            (Self::Grpc, Ok((ResponseMessages::OneInParts { first, rest }, memory))) => {
                self.stream_body(Some(first), rest, memory)
            }
            (Self::Json(_), Err(error)) => {
                status = error.code.http_status();
                Body::whole(json_gateway::encode_error(&error))
            }
            (_, Ok((ResponseMessages::Stream(messages), memory))) => {
                self.stream_body(None, messages, memory)
            }
        };

        let content_type = match self {
            Self::Grpc => GRPC_CONTENT_TYPE,
            Self::Json(_) => HeaderValue::from_static("application/json"),
        };
        headers.insert(header::CONTENT_TYPE, content_type);

        let mut response = Response::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }

    fn stream_body(&self, first: Option<Bytes>, messages: EncodedReceiver, memory: Permit) -> Body {
        Body::from(BodyContent::Stream {
            is_one_message: first.is_some(),
            current_chunks: first.map(|first| Box::new(std::iter::once(first)) as _),
            messages,
            format: self.clone(),
            is_ended: false,
            _memory: memory,
        })
    }

    /// Returns the HTTP frame for the next message of a stream, or for its end. Each JSON message
    /// is one HTTP chunk.
    fn stream_frame(&self, message: Option<Result<Bytes, Status>>) -> Option<Frame<Bytes>> {
        Some(match (self, message) {
            (Self::Grpc, Some(Ok(message))) => Frame::data(message),
            // The HTTP status was sent long ago, so gRPC reports the result in trailers.
            (Self::Grpc, Some(Err(error))) => Frame::trailers(grpc_trailers(Some(&error))),
            (Self::Grpc, None) => Frame::trailers(grpc_trailers(None)),
            (Self::Json(method), Some(Ok(message))) => {
                let document = json_gateway::encode_stream_message(
                    method.as_ref(),
                    strip_grpc_prefix(message.clone()),
                );
                // The protobuf message owns the memory reservation, so keep it alive.
                Frame::data(with_guard(document, message))
            }
            (Self::Json(_), Some(Err(error))) => {
                Frame::data(json_gateway::encode_stream_error(&error))
            }
            (Self::Json(_), None) => return None,
        })
    }
}

/// Returns the HTTP/2 error that aborts a response in the middle of a message, where clients would
/// ignore a gRPC status. After this error, they retry their read.
fn mid_message_error() -> h2::Error {
    h2::Reason::REFUSED_STREAM.into()
}

/// Strips the gRPC prefix from a message that [`encode_grpc_message`] has encoded.
pub(crate) fn strip_grpc_prefix(mut message: Bytes) -> Bytes {
    message.advance(GRPC_PREFIX_BYTES);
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
    // gRPC wants this error to list the encodings that the server supports.
    if error == Some(&COMPRESSION_UNSUPPORTED) {
        trailers.insert("grpc-accept-encoding", HeaderValue::from_static("identity"));
    }
    trailers
}

/// Encodes a text for the header `grpc-message`.
fn percent_encoded(text: &str) -> String {
    // Bytes outside of ASCII are always encoded.
    const ENCODED_BYTES: &AsciiSet = &CONTROLS.add(b'%');
    utf8_percent_encode(text, ENCODED_BYTES).to_string()
}
