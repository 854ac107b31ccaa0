//! The `Range` and `RangeStream` methods. The store limits the size of its replies, and etcd does
//! not. So a large response is read in pages, all at one revision.
//!
//! gRPC sends the length of a message first. So the pages of a very large response are read twice:
//! to measure them, and to send them. The response is never in memory as a whole.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use raft_kv_api::{
    Header, KEY_BYTES_MAX, KeyRange, KeyValue, Query, QueryReply, Readability, RequestError,
    RevisionError, SortBy, VALUE_BYTES_MAX,
};
use raft_kv_client::raw::{Readable, read, read_first};
use raft_kv_client::{Client, ReadError};
use tokio::sync::{SemaphorePermit, mpsc};
use tokio::time::Instant;

use crate::body::{Chunks, HEAD_BYTES, Messages, first_part, frame, put_frame, without_head};
use crate::error::{
    COMPACTED, COMPACTED_MEANWHILE, MESSAGE_TOO_LARGE, READ_TOO_LARGE, STREAM_FILTER, STREAM_ORDER,
    Status,
};
use crate::keys::{key_value, query, range_response};
use crate::memory::Reservation;
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use crate::unary::{Response, hold};
use crate::{Call, Replies, range_encoding, spawn_stream};

/// The limit on a response that has to be in memory as a whole, in bytes of keys and values.
pub(crate) const READ_BYTES_MAX: usize = 64 << 20;
/// The largest `Range` response in key order that is buffered. Larger ones are sent page by page.
const WHOLE_BYTES_MAX: usize = 8 << 20;
/// The largest page: a reply of the store has 1 MiB, or one key-value.
const PART_BYTES_MAX: usize = VALUE_BYTES_MAX + 2 * KEY_BYTES_MAX;
/// The most keys in the first message of a `RangeStream` that is served from memory, as in etcd.
const FIRST_KEYS_MAX: usize = 10;
/// The bytes of keys and values at which a later message of a `RangeStream` is full.
const MESSAGE_BYTES: usize = 1 << 20;
/// How long a stale read waits until this node has applied what its clients have seen.
const APPLY_MAX: Duration = Duration::from_millis(100);
/// How long this node may take to read a page, before another node is asked.
const PART_MAX: Duration = Duration::from_secs(1);

/// The consistency of a read, which decides which node serves it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// This node serves the read once it has applied the leader's commit index. If it lags, the
    /// leader does.
    Linearizable,
    /// This node serves the read if it can, because it may be partitioned from the other nodes.
    Stale,
    /// Only this node serves the read, from its local state.
    ThisNode,
}

impl Source {
    fn of(request: &RangeRequest) -> Self {
        if request.serializable {
            Self::Stale
        } else {
            Self::Linearizable
        }
    }

    pub(crate) async fn read<R: Readable>(
        self,
        call: &Call,
        query: R,
    ) -> Result<(Header, R::Reply), ReadError> {
        match self {
            Self::Linearizable => read(&call.client, query, false).await,
            // Box these futures, so that they do not enlarge the future of every read.
            Self::ThisNode => Box::pin(read_first(&call.client, query, true)).await,
            Self::Stale => Box::pin(Self::read_stale(call, &call.client, query)).await,
        }
    }

    /// Executes a [`ReadMode::Stale`] read. `local` has the timeout for this node, after which any
    /// node is asked.
    pub(crate) async fn read_stale<R: Readable>(
        call: &Call,
        local: &Client,
        query: R,
    ) -> Result<(Header, R::Reply), ReadError> {
        // Until this node has caught up, read linearizably: another follower may be behind what
        // this node had served before its restart.
        if call.readability() != Readability::Readable {
            tokio::select! {
                answered = read(&call.client, query.clone(), false) => return answered,
                Ok(()) = call.until_readable() => {}
            }
        }

        // The leader may have acknowledged a write that this node applies a moment later. The
        // client expects to read that write.
        let soon = call.client.until(call.ends.min(Instant::now() + APPLY_MAX));
        for (client, has_seen) in [(&soon, true), (local, false)] {
            match read_first(client, query.clone(), has_seen).await {
                // This node may not know yet what the sender may read.
                Err(ReadError::Unavailable(_)) => {}
                answered => return answered,
            }
        }
        read(&call.client, query, true).await
    }
}

/// Reads the keys of a query in key order, one page (one reply of the store) at a time.
pub(crate) struct Parts {
    query: Query,
    source: Source,
    /// The header and the count of the first page. A client can watch the keys from its revision
    /// on.
    first: Option<(Header, u64)>,
    /// Whether to ask this node first for further pages.
    is_local: bool,
    /// The keys that are not read yet.
    rest: Option<KeyRange>,
    returned: u64,
    /// Whether the limit has left out keys.
    more: bool,
}

impl Parts {
    pub(crate) fn new(query: Query, source: Source) -> Self {
        Self {
            rest: Some(query.keys.clone()),
            query,
            source,
            first: None,
            is_local: source != Source::ThisNode,
            returned: 0,
            more: false,
        }
    }

    /// Reads the next page. None after the last page.
    pub(crate) async fn next(&mut self, call: &Call) -> Result<Option<Vec<KeyValue>>, Status> {
        let Some(keys) = self.rest.take() else {
            return Ok(None);
        };

        let left = (self.query.limit != 0).then(|| self.query.limit - self.returned);
        // The store filters only a limited number of keys, so the front end applies the filters.
        let is_filtered = self.query.looks_at_all();
        let reverse = self.query.is_key_order_reversed();
        let part = Query {
            limit: match left {
                Some(left) if !is_filtered => left,
                // A limit of 0 means no limit.
                _ => 0,
            },
            keys_only: self.query.keys_only,
            count_only: self.query.count_only,
            reverse,
            revision: self.query.revision,
            ..Query::new(keys.clone())
        };
        let QueryReply { mut kvs, more, .. } = self.read(call, part).await?;
        if more && let Some(last) = kvs.last() {
            self.rest = Some(keys.after(&last.key, reverse));
        }

        if is_filtered {
            let query = &self.query;
            kvs.retain(|kv| query.is_within_bounds(kv.create_revision, kv.mod_revision));

            // Copy the keys that remain, because a single slice would keep the whole reply in
            // memory.
            for kv in &mut kvs {
                kv.key = Bytes::copy_from_slice(&kv.key);
                kv.value = Bytes::copy_from_slice(&kv.value);
            }
        }

        match left {
            Some(left) if kvs.len() as u64 > left => {
                kvs.truncate(usize::try_from(left).unwrap_or(usize::MAX));
                self.rest = None;
                self.more = true;
            }
            // With a filter, only another matching key shows that there are more.
            Some(left) if kvs.len() as u64 == left && !is_filtered => {
                self.more = self.rest.take().is_some();
            }
            _ => {}
        }
        self.returned += kvs.len() as u64;
        Ok(Some(kvs))
    }

    async fn read(&mut self, call: &Call, part: Query) -> Result<QueryReply, ReadError> {
        // A revision is the same on every node, so the leader need not send further pages.
        if self.first.is_some() && self.is_local {
            let client = call.client.timeout(PART_MAX);
            let mut answer = read_first(&client, part.clone(), false).await;
            if let Err(ReadError::Revision(RevisionError::Future { .. })) = answer {
                answer = read_first(&client, part.clone(), true).await;
            }
            match answer {
                Ok((_, found)) => return Ok(found),
                // This node is behind, or has a shorter history than the others.
                Err(_) => self.is_local = false,
            }
        }

        let (header, found) = self.source.read(call, part).await?;
        self.first.get_or_insert((header, found.count));
        // Pin the revision, because all pages must show the same state.
        if self.query.revision == 0 {
            self.query.revision = header.revision;
        }
        Ok(found)
    }

    /// Reads the first page. If more pages follow, also acquires a permit for a large read. If it
    /// has to wait for the permit, it drops the page, rewinds, and returns no keys.
    async fn begin<'a>(
        &mut self,
        call: &'a Call,
    ) -> Result<(Vec<KeyValue>, Option<SemaphorePermit<'a>>), Status> {
        let kvs = self.next(call).await?.unwrap_or_default();
        if self.is_complete() {
            return Ok((kvs, None));
        }
        if let Some(turn) = call.try_large_read() {
            return Ok((kvs, Some(turn)));
        }

        drop(kvs);
        self.rewind();
        Ok((Vec::new(), call.large_read().await))
    }

    /// Returns the revision of all pages. Valid after the first page is read.
    pub(crate) fn revision(&self) -> u64 {
        self.query.revision
    }

    fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    /// Restarts at the first page, at the same revision.
    fn rewind(&mut self) {
        self.rest = Some(self.query.keys.clone());
        self.returned = 0;
        self.more = false;
    }

    /// Builds the reply from these keys, after all pages are read.
    pub(crate) fn answer(&self, kvs: Vec<KeyValue>) -> (Header, QueryReply) {
        let (header, count) = self.first.unwrap_or_default();
        let more = self.more;
        (header, QueryReply { kvs, count, more })
    }
}

/// The response to `Range` or `RangeStream`.
pub(crate) enum Found {
    Whole(RangeResponse),
    /// All messages of a `RangeStream`.
    Several(Vec<RangeStreamResponse>),
    /// A response whose pages are read while it is sent.
    InParts(Messages),
}

impl Response for Found {
    fn bytes(&self) -> usize {
        match self {
            Self::Whole(message) => message.bytes(),
            Self::Several(messages) => messages.iter().map(Response::bytes).sum(),
            Self::InParts(messages) => messages.bytes(),
        }
    }

    fn encode(self, bytes: usize, memory: Option<Reservation>) -> Messages {
        let messages = match self {
            Self::Whole(message) => {
                let message = range_encoding::frame(message, bytes);
                return Messages::One(hold(memory, message));
            }
            Self::InParts(messages) => return messages,
            Self::Several(messages) => messages,
        };

        // The messages share one buffer, which holds the memory until the last one is sent.
        let mut all = Vec::with_capacity(bytes + messages.len() * HEAD_BYTES);
        for message in &messages {
            put_frame(&mut all, message, message.encoded_len());
        }
        let mut all = hold(memory, all.into());

        let (sender, encoded) = mpsc::channel(messages.len());
        for message in &messages {
            let message = all.split_to(HEAD_BYTES + message.encoded_len());
            // The channel has capacity for all messages.
            let _ = sender.try_send(Ok(Chunks::One(message)));
        }
        Messages::Stream(encoded)
    }
}

/// Serves `Range`.
pub(crate) async fn range(call: Call, request: RangeRequest) -> Result<Found, Status> {
    let call = call.unhurried();
    let source = Source::of(&request);
    let query = query(request)?;
    if !matches!(query.keys, KeyRange::Key(_)) || query.looks_at_all() {
        return Box::pin(list(call, query, source)).await;
    }

    // One key always fits into one reply of the store.
    let answer = source.read(&call, query).await?;
    Ok(whole(&call, answer))
}

async fn list(call: Call, query: Query, source: Source) -> Result<Found, Status> {
    let answer = match query.sort_by {
        SortBy::Key => by_store(&call, &query, source).await?,
        _ => Some(read_all(&call, &query, source).await?),
    };

    match answer {
        Some(answer) => Ok(whole(&call, answer)),
        None => {
            let is_now = query.revision == 0;
            let answer = in_key_order(call, Parts::new(query, source)).await;
            answer.map_err(|error| interrupted(error, is_now))
        }
    }
}

async fn in_key_order(call: Call, mut parts: Parts) -> Result<Found, Status> {
    let (mut kvs, turn) = parts.begin(&call).await?;
    if parts.is_complete() {
        return Ok(whole(&call, parts.answer(kvs)));
    }

    let mut bytes = only_keys(kvs.clone()).encoded_len();
    while bytes <= WHOLE_BYTES_MAX
        && let Some(part) = parts.next(&call).await?
    {
        bytes += only_keys(part.clone()).encoded_len();
        kvs.extend(part);
    }

    if bytes <= WHOLE_BYTES_MAX {
        return Ok(whole(&call, parts.answer(kvs)));
    }
    drop((kvs, turn));

    // Take a permit for each page, so that shorter lists do not wait for the end of this one.
    loop {
        let _turn = call.large_read().await;
        let Some(part) = parts.next(&call).await? else {
            break;
        };
        bytes += only_keys(part).encoded_len();
        // gRPC cannot send more than 4 GiB, so reading the rest would only delay the error.
        u32::try_from(bytes).map_err(|_| MESSAGE_TOO_LARGE)?;
    }

    let answer = response(&call, parts.answer(Vec::new()));
    // Protobuf merges the fields of messages that follow each other.
    let first = first_part(&answer, bytes).ok_or(MESSAGE_TOO_LARGE)?;
    let memory = call.replies();
    let rest = spawn_stream(call, memory, 1, move |call, replies| async move {
        send_parts(&call, &mut parts, &replies, only_keys, without_head).await
    });
    Ok(Found::InParts(Messages::Parts { first, rest }))
}

/// Serves `RangeStream`. Only the last message has the header and the count.
pub(crate) async fn range_stream(call: Call, request: RangeRequest) -> Result<Found, Status> {
    let call = call.unhurried();
    let source = Source::of(&request);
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
    let query = query(request)?;

    // As in etcd, reject sorting and filters. etcd's clients then fall back to `Range`.
    if !is_in_default_order {
        return Err(STREAM_ORDER);
    }
    if bounds != [0; 4] {
        return Err(STREAM_FILTER);
    }

    // A field to sort by is allowed without an order, and then means ascending.
    if query.sort_by != SortBy::Key {
        return Ok(in_messages(&call, read_all(&call, &query, source).await?));
    }

    let mut parts = Parts::new(query, source);
    let kvs = parts.next(&call).await?.unwrap_or_default();
    if parts.is_complete() {
        return Ok(in_messages(&call, parts.answer(kvs)));
    }

    let memory = call.replies();
    let messages = spawn_stream(call, memory, 1, move |call, replies| async move {
        let part = |kvs| stream_message(only_keys(kvs));
        send_parts(&call, &mut parts, &replies, part, |encoded| encoded).await?;
        let last = response(&call, parts.answer(Vec::new()));
        replies.send(&stream_message(last)).await;
        Ok(())
    });
    Ok(Found::InParts(Messages::Stream(messages)))
}

/// Splits a reply that is in memory into the messages of a `RangeStream`.
fn in_messages(call: &Call, (header, mut found): (Header, QueryReply)) -> Found {
    let mut responses = Vec::new();
    let mut bytes = 0;
    for kv in std::mem::take(&mut found.kvs) {
        let is_first_full = responses.is_empty() && found.kvs.len() == FIRST_KEYS_MAX;
        if is_first_full || bytes >= MESSAGE_BYTES {
            responses.push(only_keys(std::mem::take(&mut found.kvs)));
            bytes = 0;
        }
        bytes += kv.key.len() + kv.value.len();
        found.kvs.push(kv);
    }
    responses.push(response(call, (header, found)));
    Found::Several(responses.into_iter().map(stream_message).collect())
}

fn stream_message(response: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse {
        range_response: Some(response),
    }
}

/// Reads and sends all pages from the first one on, as fast as the client receives them.
async fn send_parts<M: Message>(
    call: &Call,
    parts: &mut Parts,
    replies: &Replies,
    message: impl Fn(Vec<KeyValue>) -> M,
    chunk: fn(Bytes) -> Bytes,
) -> Result<(), Status> {
    parts.rewind();
    loop {
        // Reserve before taking the permit, because only clients that read can free this memory.
        let memory = replies.memory.reserve(PART_BYTES_MAX).await;
        let turn = call.large_read().await;
        let Some(kvs) = parts.next(call).await? else {
            return Ok(());
        };
        drop(turn);

        let encoded = memory.hold(frame(&message(kvs)));
        replies.send_encoded(chunk(encoded)).await;
    }
}

/// Reads the whole result of a query into memory, up to [`IN_MEMORY_BYTES_MAX`].
pub(crate) async fn read_all(
    call: &Call,
    query: &Query,
    source: Source,
) -> Result<(Header, QueryReply), Status> {
    if let Some(answer) = by_store(call, query, source).await? {
        return Ok(answer);
    }

    let sorts = query.sort_by != SortBy::Key && !query.count_only;
    let unsorted = Query {
        // Only the sorted keys tell which are within the limit.
        limit: if sorts { 0 } else { query.limit },
        keys_only: query.keys_only && query.sort_by != SortBy::Value,
        ..query.clone()
    };

    let mut parts = Parts::new(unsorted, source);
    let failed = |error| interrupted(error, query.revision == 0);
    let (mut kvs, _turn) = parts.begin(call).await.map_err(failed)?;
    let mut bytes = size(&kvs);
    while let Some(part) = parts.next(call).await.map_err(failed)? {
        bytes += size(&part);
        if bytes > READ_BYTES_MAX {
            return Err(READ_TOO_LARGE);
        }
        kvs.extend(part);
    }

    let (header, mut found) = parts.answer(kvs);
    if sorts {
        query.sort_and_limit(&mut found);
    }
    Ok((header, found))
}

/// Lets the store sort and filter. None if the query does neither, if its result exceeds one reply,
/// or if the store would have to visit too many keys.
async fn by_store(
    call: &Call,
    query: &Query,
    source: Source,
) -> Result<Option<(Header, QueryReply)>, Status> {
    if !query.looks_at_all() {
        return Ok(None);
    }

    match source.read(call, query.clone()).await {
        Ok((header, found)) if !found.more || found.kvs.len() as u64 == query.limit => {
            Ok(Some((header, found)))
        }
        Ok(_) | Err(ReadError::Refused(RequestError::Invalid(_))) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Makes the error "compacted" retryable if a compaction has overtaken a read of the latest
/// revision. etcd's clients do not expect "compacted" for such a read.
pub(crate) fn interrupted(error: Status, is_now: bool) -> Status {
    if is_now && error == COMPACTED {
        COMPACTED_MEANWHILE
    } else {
        error
    }
}

/// Returns the total size of the keys and values, in bytes.
pub(crate) fn size(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum()
}

fn whole(call: &Call, answer: (Header, QueryReply)) -> Found {
    Found::Whole(response(call, answer))
}

fn response(call: &Call, (header, found): (Header, QueryReply)) -> RangeResponse {
    range_response(call.header(&header, header.revision), found)
}

fn only_keys(kvs: Vec<KeyValue>) -> RangeResponse {
    RangeResponse {
        kvs: kvs.into_iter().map(key_value).collect(),
        ..RangeResponse::default()
    }
}
