//! Reads keys from the local node with the permissions of a web UI visitor.
//!
//! The store rejects a range read unless the user may read the whole range. So a reader asks only
//! for the parts that the visitor's grants cover. The store still checks each of these reads.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Denied, DeniedAction, Header, KeyRange, KeyValue, KvError, NodeStatus, Query,
    QueryReply, RequestError, Revision, RevisionError, Transaction,
};
use raft_kv_client::{Cause, Client, EndpointState, Options, ReadError, raw};
use raft_kv_service::KvService;
use raft_kv_state::access::AccessRules;
use raft_node_http::Visitor;
use raft_node_runtime::HttpPort;
use tokio::time::Instant;

use super::Error;

/// The most keys in one read of a scan. The store also limits a reply to 1 MiB.
const SCAN_KEYS_MAX: u64 = 10_000;
/// A scan ends after this many reads, or once its keys have this many bytes. That is enough for a
/// million keys of 32 bytes.
const SCAN_READS_MAX: usize = 250;
const SCAN_BYTES_MAX: usize = 32 << 20;
/// The time limit of a scan. A busy node then shows partial results instead of missing the
/// request's deadline.
const SCAN_TIME_MAX: Duration = Duration::from_secs(2);

/// Creates a [`Reader`] for a visitor, whose reads time out at the given deadline.
pub(super) type ReaderFactory = dyn Fn(Visitor, Instant) -> Result<Reader, Error> + Send + Sync;

/// Returns the function that creates a [`Reader`] of this node for each request.
pub(super) fn reader_factory(port: &HttpPort<KvService>) -> Box<ReaderFactory> {
    let clients = port.clients.clone();
    Box::new(move |visitor, deadline| {
        let not_running = || Error::Unavailable("it is starting or stopping".into());
        let rules = clients.rules().ok_or_else(not_running)?.0;
        // Reject an anonymous visitor, whose reads would run as the node itself and so could see
        // everything.
        if visitor.user.is_empty() && rules.is_auth_enabled() {
            return Err(Error::Denied("it needs a certificate or a token".into()));
        }
        let spans = readable_spans(&rules, &visitor.user);

        let mut options = Options::default();
        options.machine.user = visitor.user.clone().into();
        options.token = visitor.token;
        let node = clients.local_node(&options);
        let client = raw::in_process(node, clients.transport(), [&clients.address], options)
            .map_err(|error| Error::Unavailable(error.to_string()))?;

        Ok(Reader {
            client: client.until(deadline),
            user: visitor.user,
            readable_spans: spans,
        })
    })
}

/// The key ranges that a user's grants allow to read, sorted by their first keys. They may overlap.
///
/// Grants apply even while authentication is disabled. Otherwise, a visit would read keys that the
/// user may not read afterwards, and would keep `raft-cli access close` from succeeding.
fn readable_spans(rules: &AccessRules, name: &str) -> Vec<Span> {
    let all_keys = vec![Span::of_prefix(&Bytes::new())];
    if rules.is_admin(name.as_bytes()) {
        return all_keys;
    }
    let access = rules.access();
    let Some(user) = access.users.get(name) else {
        return if rules.is_auth_enabled() {
            Vec::new()
        } else {
            all_keys
        };
    };

    let roles = user.roles.iter().filter_map(|role| access.roles.get(role));
    let grants = roles.flat_map(|role| &role.grants).chain(&user.grants);
    let mut spans: Vec<Span> = grants
        .filter(|grant| grant.permissions.allows_read())
        .filter_map(|grant| grant.keys.bounds())
        .map(|(from, to)| Span { from, to })
        .collect();
    spans.sort_by(|a, b| a.from.cmp(&b.from));
    spans
}

/// The key range from `from` (inclusive) to `to` (exclusive). If `to` is None, it has no upper
/// bound.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) from: Bytes,
    pub(super) to: Option<Bytes>,
}

impl Span {
    pub(super) fn of_prefix(prefix: &Bytes) -> Self {
        let bounds = KeyRange::Prefix(prefix.clone()).bounds();
        Self {
            from: prefix.clone(),
            to: bounds.and_then(|(_, to)| to),
        }
    }

    /// This span without the keys before `from`. None if nothing is left.
    pub(super) fn part_from_key(&self, from: &Bytes) -> Option<Self> {
        let from = from.max(&self.from).clone();
        let to = self.to.clone();
        let has_keys = to.as_ref().is_none_or(|to| from < *to);
        has_keys.then_some(Self { from, to })
    }

    /// This span without the keys from `to` on. None if nothing is left.
    pub(super) fn part_before_key(&self, to: &Bytes) -> Option<Self> {
        self.intersection(&Self {
            from: Bytes::new(),
            to: Some(to.clone()),
        })
    }

    /// The part of this span after the end of `other`. None if nothing is left.
    pub(super) fn part_after(&self, other: &Self) -> Option<Self> {
        self.part_from_key(other.to.as_ref()?)
    }

    /// The keys that are in both spans. None if there are none.
    fn intersection(&self, other: &Self) -> Option<Self> {
        let both = Self {
            from: self.from.clone(),
            to: self.to.iter().chain(&other.to).min().cloned(),
        };
        both.part_from_key(&other.from)
    }

    fn to_query(&self) -> Query {
        Query::new(KeyRange::Range(self.from.clone(), self.to.clone()))
    }
}

/// One page of keys from an end of a span, and the span that remains.
#[derive(Default)]
pub(super) struct KeyPage {
    pub(super) kvs: Vec<KeyValue>,
    /// The part of the span that may have further keys.
    pub(super) remaining: Option<Span>,
}

/// A client of the local node that reads with the permissions of a web UI visitor.
pub(super) struct Reader {
    client: Client,
    user: String,
    readable_spans: Vec<Span>,
}

impl Reader {
    /// The current revision of this node's store.
    pub(super) async fn revision(&self) -> Result<Revision, Error> {
        let (header, _) = self.read_local(Query::new(raw::NO_KEYS)).await?;
        Ok(header.revision)
    }

    /// The status of this node, without the fields that the visitor may not see.
    pub(super) async fn status(&self) -> Option<NodeStatus> {
        let address = self.client.endpoints().first()?;
        raw::status(&self.client, address).await.ok()
    }

    /// Whether the visitor's grants cover only some keys.
    pub(super) fn may_read_only_some_keys(&self) -> bool {
        !self
            .readable_spans
            .contains(&Span::of_prefix(&Bytes::new()))
    }

    pub(super) async fn query(&self, query: Query) -> Result<QueryReply, Error> {
        self.check_readable(&query.keys)?;
        Ok(self.read_local(query).await?.1)
    }

    /// The revision that deleted a missing key, if it is among the changes in memory. A search of
    /// the history on disk could take too long.
    pub(super) async fn find_deletion_revision(
        &self,
        key: &Bytes,
    ) -> Result<Option<Revision>, Error> {
        // A binary search for the first revision since which the key is known to be unchanged.
        let mut low: Revision = 2;
        let mut high = self.revision().await?;
        while low < high {
            let middle = low.midpoint(high);
            if self.is_unchanged_since(key, middle).await? {
                high = middle;
            } else {
                low = middle + 1;
            }
        }

        match self.get(key, low - 1).await {
            Ok(Some(_)) => Ok(Some(low)),
            Ok(None) | Err(Error::Compacted { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn is_unchanged_since(&self, key: &Bytes, revision: Revision) -> Result<bool, Error> {
        let transaction = Transaction {
            conditions: vec![Condition::unchanged_since(
                KeyRange::Key(key.clone()),
                revision,
            )],
            ..Transaction::default()
        };
        let (_, reply) = raw::read_from_first_endpoint(&self.client, transaction, false).await?;
        let reply = reply.map_err(|rejection| Error::Rejected(rejection.to_string()))?;
        Ok(reply.succeeded)
    }

    /// Reads a key as of `revision`; 0 means the newest revision.
    pub(super) async fn get(
        &self,
        key: &Bytes,
        revision: Revision,
    ) -> Result<Option<KeyValue>, Error> {
        let query = Query {
            revision,
            ..Query::new(KeyRange::Key(key.clone()))
        };
        Ok(self.query(query).await?.kvs.pop())
    }

    /// The first keys of a span that the visitor may read, without their values. Needs one read.
    pub(super) async fn read_keys(&self, span: &Span, limit: u64) -> Result<KeyPage, Error> {
        let query = |part: &Span| Query {
            limit,
            keys_only: true,
            ..part.to_query()
        };
        self.read_page(span, query).await
    }

    /// Like [`read_keys`](Self::read_keys), but from the end of the span backwards.
    pub(super) async fn read_last_keys(&self, span: &Span, limit: u64) -> Result<KeyPage, Error> {
        let parts = self.readable_spans.iter();
        let parts = parts.filter_map(|readable| span.intersection(readable));
        let Some(part) = parts.max_by_key(|part| (part.to.is_none(), part.to.clone())) else {
            return Ok(KeyPage::default());
        };
        let query = Query {
            limit,
            keys_only: true,
            reverse: true,
            ..part.to_query()
        };
        let QueryReply { kvs, more, .. } = self.query(query).await?;

        let remaining = match kvs.last() {
            Some(lowest) if more => span.part_before_key(&lowest.key),
            _ => span.part_before_key(&part.from),
        };
        Ok(KeyPage { kvs, remaining })
    }

    /// Like [`read_keys`](Self::read_keys), with the values.
    pub(super) async fn read_keys_with_values(
        &self,
        span: &Span,
        limit: u64,
    ) -> Result<KeyPage, Error> {
        let query = |part: &Span| Query {
            limit,
            ..part.to_query()
        };
        self.read_page(span, query).await
    }

    /// The number of keys in a span that the visitor may read.
    pub(super) async fn count_keys(&self, span: Span) -> Result<u64, Error> {
        let mut count = 0;
        let mut remaining = Some(span);
        while let Some(span) = remaining
            && let Some(part) = self.first_readable_part(&span)
        {
            let query = Query {
                count_only: true,
                ..part.to_query()
            };
            count += self.query(query).await?.count;
            remaining = span.part_after(&part);
        }
        Ok(count)
    }

    /// Calls `visit` for each key that the visitor may read, starting at `from`, without values.
    /// Stops early if `visit` breaks or a scan limit is reached, and then returns the key at which
    /// to continue.
    pub(super) async fn scan(
        &self,
        from: &Bytes,
        mut visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
    ) -> Result<Option<Bytes>, Error> {
        let mut span = Span {
            from: from.clone(),
            to: None,
        };

        let started_at = Instant::now();
        let mut bytes = 0;
        for _ in 0..SCAN_READS_MAX {
            let chunk = self.read_keys(&span, SCAN_KEYS_MAX).await?;
            if let Some(first_unvisited) = chunk.kvs.iter().find(|kv| visit(kv).is_break()) {
                return Ok(Some(first_unvisited.key.clone()));
            }
            match chunk.remaining {
                Some(remaining) => span = remaining,
                None => return Ok(None),
            }

            bytes += chunk.kvs.iter().map(|kv| kv.key.len()).sum::<usize>();
            if bytes >= SCAN_BYTES_MAX || started_at.elapsed() >= SCAN_TIME_MAX {
                break;
            }
        }
        Ok(Some(span.from))
    }

    /// Reads one page from the first readable part of `span`. `query` builds the query for that
    /// part.
    async fn read_page(
        &self,
        span: &Span,
        query: impl FnOnce(&Span) -> Query,
    ) -> Result<KeyPage, Error> {
        let Some(part) = self.first_readable_part(span) else {
            return Ok(KeyPage::default());
        };
        let QueryReply { kvs, more, .. } = self.query(query(&part)).await?;

        let remaining = match kvs.last() {
            // Continue at the next possible key, which is the last key followed by a zero byte.
            Some(last) if more => span.part_from_key(&[&last.key[..], &[0]].concat().into()),
            _ => span.part_after(&part),
        };
        let remaining = remaining.filter(|remaining| self.first_readable_part(remaining).is_some());
        Ok(KeyPage { kvs, remaining })
    }

    /// Fails unless the visitor's grants cover all of `keys`. The store does not check this while
    /// authentication is disabled.
    fn check_readable(&self, keys: &KeyRange) -> Result<(), Error> {
        let mut remaining = keys.bounds().map(|(from, to)| Span { from, to });
        while let Some(span) = remaining {
            let Some(part) = self
                .first_readable_part(&span)
                .filter(|part| part.from == span.from)
            else {
                let denied = Denied {
                    user: self.user.clone(),
                    action: DeniedAction::Read(Box::new(keys.clone())),
                };
                return Err(Error::Denied(denied.to_string()));
            };
            remaining = span.part_after(&part);
        }
        Ok(())
    }

    fn first_readable_part(&self, span: &Span) -> Option<Span> {
        self.readable_spans
            .iter()
            .find_map(|readable| span.intersection(readable))
    }

    async fn read_local(&self, query: Query) -> Result<(Header, QueryReply), Error> {
        Ok(raw::read_from_first_endpoint(&self.client, query, false).await?)
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Revision(RevisionError::Compacted { oldest }) => Self::Compacted { oldest },
            ReadError::Revision(error) => Self::Rejected(error.to_string()),
            ReadError::Rejected(error) if is_access_denied(&error) => {
                Self::Denied(error.to_string())
            }
            ReadError::Rejected(error) => Self::Rejected(error.to_string()),
            ReadError::Unavailable(failure) => match failure.cause {
                Cause::Endpoint(EndpointState::Error(error)) if is_access_denied(&error) => {
                    Self::Denied(error.to_string())
                }
                cause => Self::Unavailable(cause.to_string()),
            },
            other => Self::Rejected(other.to_string()),
        }
    }
}

fn is_access_denied(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Unauthenticated | RequestError::App(KvError::Forbidden(_))
    )
}
