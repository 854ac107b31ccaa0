//! The `Range` and `RangeStream` methods.
//!
//! gRPC sends the length of a message first. So all pages are read before any is sent, and those
//! for which there is no memory are read a second time.

use bytes::Bytes;
use prost::Message;
use raft_kv_api::{
    Header, KEY_BYTES_MAX, KeyRange, KeyValue, Query, QueryReply, RequestError, SortBy,
    VALUE_BYTES_MAX,
};
use raft_kv_client::ReadError;
use tokio::sync::mpsc;

use crate::error::{
    COMPACTED, COMPACTED_DURING_READ, MESSAGE_TOO_LARGE, RANGE_STREAM_FILTER_UNSUPPORTED,
    RANGE_STREAM_SORT_UNSUPPORTED, Status,
};
use crate::in_memory_results::read_whole_result;
use crate::memory_budgets::{MessageMemory, Reservation};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use crate::put_delete_compact::{range_response, to_etcd_key_value, to_query};
use crate::range_pages::RangePages;
use crate::read_mode::ReadMode;
use crate::response_body::{
    GRPC_PREFIX_BYTES, MessageChunks, ResponseMessages, encode_first_message_part,
    encode_grpc_message, put_grpc_message, strip_grpc_prefix,
};
use crate::unary_calls::{UnaryResponse, attach_reservation};
use crate::{Call, ResponseSender, range_encoding, spawn_stream};

/// The most pages after the first of a list that is sent as a whole. Longer lists are sent in
/// parts, so a stop of the node or a compaction can end them midway.
const WHOLE_LIST_PAGES_MAX: usize = 8;
/// The largest page: a reply of the store has 1 MiB, or one key-value.
const PAGE_BYTES_MAX: usize = VALUE_BYTES_MAX + 2 * KEY_BYTES_MAX;
/// The most keys in the first message of a `RangeStream` that is served from memory, as in etcd.
const FIRST_MESSAGE_KEYS_MAX: usize = 10;
/// The bytes of keys and values at which a later message of a `RangeStream` is full.
const STREAM_MESSAGE_BYTES: usize = 1 << 20;

/// The response to `Range` or `RangeStream`.
pub(crate) enum RangeResult {
    Buffered(RangeResponse),
    /// All messages of a `RangeStream`.
    BufferedStream(Vec<RangeStreamResponse>),
    /// A response whose pages are read while it is sent.
    Paged(ResponseMessages),
}

impl UnaryResponse for RangeResult {
    fn encoded_bytes(&self) -> usize {
        match self {
            Self::Buffered(message) => message.encoded_bytes(),
            Self::BufferedStream(messages) => {
                messages.iter().map(UnaryResponse::encoded_bytes).sum()
            }
            Self::Paged(messages) => messages.encoded_bytes(),
        }
    }

    fn encode(self, bytes: usize, memory: Option<Reservation>) -> ResponseMessages {
        let messages = match self {
            Self::Buffered(message) => {
                let message = range_encoding::encode_range_response(message, bytes);
                return ResponseMessages::One(attach_reservation(memory, message));
            }
            Self::Paged(messages) => return messages,
            Self::BufferedStream(messages) => messages,
        };

        // The messages share one buffer, which holds the memory until the last one is sent.
        let mut buffer = Vec::with_capacity(bytes + messages.len() * GRPC_PREFIX_BYTES);
        for message in &messages {
            put_grpc_message(&mut buffer, message, message.encoded_len());
        }
        let mut buffer = attach_reservation(memory, buffer.into());

        let (sender, encoded) = mpsc::channel(messages.len());
        for message in &messages {
            let message = buffer.split_to(GRPC_PREFIX_BYTES + message.encoded_len());
            // The channel has capacity for all messages.
            let _ = sender.try_send(Ok(MessageChunks::One(message)));
        }
        ResponseMessages::Stream(encoded)
    }
}

/// Serves `Range`.
pub(crate) async fn range(call: Call, request: RangeRequest) -> Result<RangeResult, Status> {
    let call = call.without_default_timeout();
    let mode = ReadMode::for_request(&request);
    let query = to_query(request)?;
    if !matches!(query.keys, KeyRange::Key(_)) || query.scans_whole_range() {
        return Box::pin(read_range(call, query, mode)).await;
    }

    // Read a single key without paging, because it always fits into one reply of the store.
    let result = mode.read(&call, query).await?;
    Ok(buffered_result(&call, result))
}

async fn read_range(call: Call, query: Query, mode: ReadMode) -> Result<RangeResult, Status> {
    let result = match query.sort_by {
        SortBy::Key => try_sort_and_filter_in_store(&call, &query, mode).await?,
        _ => Some(read_whole_result(&call, &query, mode).await?),
    };

    match result {
        Some(result) => Ok(buffered_result(&call, result)),
        None => {
            let reads_latest = query.revision == 0;
            let result = read_in_key_order(call, RangePages::new(query, mode)).await;
            result.map_err(|error| make_compaction_retryable(error, reads_latest))
        }
    }
}

async fn read_in_key_order(call: Call, mut pages: RangePages) -> Result<RangeResult, Status> {
    let (mut kvs, permit) = pages.first_page(&call).await?;
    for _ in 0..WHOLE_LIST_PAGES_MAX {
        kvs.extend(pages.next_page(&call).await?.unwrap_or_default());
    }
    if pages.is_complete() {
        return Ok(buffered_result(&call, pages.build_reply(kvs)));
    }

    let mut kept = KeptPages::new(call.list_memory(), &pages);
    let mut bytes = kept.measure_and_keep(kvs, &pages);
    drop(permit);

    while !pages.is_complete() {
        // Take a permit for each page, so that shorter lists do not wait for the end of this one.
        let _permit = call.acquire_large_read_permit().await;
        let kvs = pages.next_page(&call).await?.unwrap_or_default();
        bytes += kept.measure_and_keep(kvs, &pages);
        // Fail as soon as the response exceeds gRPC's limit of 4 GiB, without reading the rest.
        u32::try_from(bytes).map_err(|_| MESSAGE_TOO_LARGE)?;
    }

    let result = response_with_header(&call, pages.build_reply(Vec::new()));
    // Encode the header and the count first. The pages follow as further fields of that message.
    let first = encode_first_message_part(&result, bytes).ok_or(MESSAGE_TOO_LARGE)?;
    let memory = call.reply_memory();
    let rest = spawn_stream(call, memory, 1, move |call, replies| async move {
        for (page, memory) in kept.encoded {
            replies.send_encoded(memory.attach_to(page)).await;
        }
        let encode = |kvs| {
            let page = response_without_header(kvs);
            let length = page.encoded_len();
            encode_page(page, length)
        };
        send_pages(&call, &mut kept.rest, &replies, encode).await
    });
    Ok(RangeResult::Paged(ResponseMessages::OneInParts {
        first,
        rest,
    }))
}

/// The first pages of a response, which need not be read again when its length is known.
struct KeptPages {
    memory: MessageMemory,
    /// A reservation is attached only when its page is sent, because that marks the page as unread.
    encoded: Vec<(Bytes, Reservation)>,
    has_dropped_page: bool,
    /// Reads the pages after the kept ones.
    rest: RangePages,
}

impl KeptPages {
    fn new(memory: MessageMemory, pages: &RangePages) -> Self {
        let mut rest = pages.clone();
        rest.rewind();
        Self {
            memory,
            encoded: Vec::new(),
            has_dropped_page: false,
            rest,
        }
    }

    /// Returns the encoded length of the page that `pages` has just read. Keeps the page if there
    /// is memory for it, and for all pages before it.
    fn measure_and_keep(&mut self, kvs: Vec<KeyValue>, pages: &RangePages) -> usize {
        // A filter may leave nothing of a page, and clients reject many empty HTTP/2 frames.
        if kvs.is_empty() {
            if !self.has_dropped_page {
                self.rest = pages.clone();
            }
            return 0;
        }
        let page = response_without_header(kvs);
        let length = page.encoded_len();

        if !self.has_dropped_page
            && let Some(memory) = self.memory.try_reserve_spare(length)
        {
            self.encoded.push((encode_page(page, length), memory));
            self.rest = pages.clone();
        } else {
            self.has_dropped_page = true;
        }
        length
    }
}

/// Encodes a page as further fields of a `RangeResponse`. `length` must be its encoded length.
fn encode_page(page: RangeResponse, length: usize) -> Bytes {
    strip_grpc_prefix(range_encoding::encode_range_response(page, length))
}

/// Serves `RangeStream`. Only the last message has the header and the count.
pub(crate) async fn range_stream(call: Call, request: RangeRequest) -> Result<RangeResult, Status> {
    let call = call.without_default_timeout();
    let mode = ReadMode::for_request(&request);
    let is_in_default_order = matches!(
        (request.sort_order(), request.sort_target()),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
    );
    let bounds = [
        request.min_create_revision,
        request.max_create_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ];
    let query = to_query(request)?;

    // As in etcd, reject sorting and filters. etcd's clients then fall back to `Range`.
    if !is_in_default_order {
        return Err(RANGE_STREAM_SORT_UNSUPPORTED);
    }
    if bounds != [0; 4] {
        return Err(RANGE_STREAM_FILTER_UNSUPPORTED);
    }

    // Sort in memory if the request names another field than the key. Without an order, that means
    // ascending.
    if query.sort_by != SortBy::Key {
        return Ok(split_into_stream_messages(
            &call,
            read_whole_result(&call, &query, mode).await?,
        ));
    }

    let mut pages = RangePages::new(query, mode);
    let kvs = pages.next_page(&call).await?.unwrap_or_default();
    if pages.is_complete() {
        return Ok(split_into_stream_messages(&call, pages.build_reply(kvs)));
    }

    let memory = call.reply_memory();
    let messages = spawn_stream(call, memory, 1, move |call, replies| async move {
        let encode = |kvs| encode_grpc_message(&stream_message(response_without_header(kvs)));
        pages.rewind();
        send_pages(&call, &mut pages, &replies, encode).await?;
        let last = response_with_header(&call, pages.build_reply(Vec::new()));
        replies.send(&stream_message(last)).await;
        Ok(())
    });
    Ok(RangeResult::Paged(ResponseMessages::Stream(messages)))
}

/// Splits a reply that is in memory into the messages of a `RangeStream`.
fn split_into_stream_messages(
    call: &Call,
    (header, mut reply): (Header, QueryReply),
) -> RangeResult {
    let mut responses = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut reply.kvs) {
        let is_first_full = responses.is_empty() && reply.kvs.len() == FIRST_MESSAGE_KEYS_MAX;
        if is_first_full || bytes >= STREAM_MESSAGE_BYTES {
            responses.push(response_without_header(std::mem::take(&mut reply.kvs)));
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len();
        reply.kvs.push(kv);
    }
    responses.push(response_with_header(call, (header, reply)));
    RangeResult::BufferedStream(responses.into_iter().map(stream_message).collect())
}

fn stream_message(response: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse {
        range_response: Some(response),
    }
}

/// Reads and sends the remaining pages, as fast as the client receives them.
async fn send_pages(
    call: &Call,
    pages: &mut RangePages,
    replies: &ResponseSender,
    encode: impl Fn(Vec<KeyValue>) -> Bytes,
) -> Result<(), Status> {
    while !pages.is_complete() {
        // Reserve before taking the permit, because only clients that read can free this memory.
        let memory = replies.memory.reserve(PAGE_BYTES_MAX).await;
        let permit = call.acquire_large_read_permit().await;
        let kvs = pages.next_page(call).await?.unwrap_or_default();
        drop(permit);

        if !kvs.is_empty() {
            replies.send_encoded(memory.attach_to(encode(kvs))).await;
        }
    }
    Ok(())
}

/// Lets the store sort and filter. None if the query does neither, if its result exceeds one reply,
/// or if the store would have to visit too many keys.
pub(crate) async fn try_sort_and_filter_in_store(
    call: &Call,
    query: &Query,
    mode: ReadMode,
) -> Result<Option<(Header, QueryReply)>, Status> {
    if !query.scans_whole_range() {
        return Ok(None);
    }

    match mode.read(call, query.clone()).await {
        Ok((header, reply)) if !reply.more || reply.kvs.len() as u64 == query.limit => {
            Ok(Some((header, reply)))
        }
        Ok(_) | Err(ReadError::Rejected(RequestError::Invalid(_))) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes the error "compacted" retryable if a compaction has overtaken a read of the latest
/// revision. etcd's clients do not expect "compacted" for such a read.
pub(crate) fn make_compaction_retryable(error: Status, reads_latest: bool) -> Status {
    if reads_latest && error == COMPACTED {
        COMPACTED_DURING_READ
    } else {
        error
    }
}

fn buffered_result(call: &Call, result: (Header, QueryReply)) -> RangeResult {
    RangeResult::Buffered(response_with_header(call, result))
}

fn response_with_header(call: &Call, (header, reply): (Header, QueryReply)) -> RangeResponse {
    range_response(call.response_header(&header, header.revision), reply)
}

fn response_without_header(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse {
        kvs: kvs.into_iter().map(to_etcd_key_value).collect(),
        ..RangeResponse::default()
    }
}
