//! `Client::range`, which reads a range of keys.
//!
//! A reply has at most 1 MiB, so a long range is read in pages. All pages read the revision of the
//! first page.

use super::Client;
use super::read::{ReadError, read};
use super::write::into_future;
use crate::api::{Header, KeyRange, KeyValue, Query, QueryReply, Revision, RevisionError, SortBy};

/// How often a paginated read restarts after its revision was compacted. The limit ends a read that
/// takes longer than the cluster keeps its history.
const READ_RESTARTS_MAX: usize = 3;

/// The result of reading a range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    /// The keys, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, regardless of the limit.
    pub count: u64,
    /// Whether keys were left out, because of [`Range::limit`] or [`Range::first_page`].
    pub more: bool,
    /// The response header, with the store revision of the responding node.
    pub header: Header,
}

impl Listed {
    fn new(header: Header, reply: QueryReply) -> Listed {
        let QueryReply { kvs, count, more } = reply;
        Listed {
            kvs,
            count,
            more,
            header,
        }
    }
}

/// A request to read a range of keys; `.await` sends it. See [`Client::range`].
#[derive(Debug)]
#[must_use = "it is sent by .await"]
pub struct Range {
    client: Client,
    query: Query,
    stale: bool,
}

impl Range {
    /// Limits the number of keys; 0 for no limit.
    pub fn limit(mut self, keys: u64) -> Range {
        self.query.limit = keys;
        self
    }

    /// Reads the state right after a revision, if it is still available; 0 for the newest.
    pub fn at(mut self, revision: Revision) -> Range {
        self.query.revision = revision;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Range {
        self.query.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Range {
        self.query.count_only = true;
        self
    }

    /// Sorts by this field instead of the key.
    pub fn sort_by(mut self, field: SortBy) -> Range {
        self.query.sort_by = field;
        self
    }

    /// Sorts in descending order.
    pub fn reverse(mut self) -> Range {
        self.query.reverse = true;
        self
    }

    /// Returns only keys that were created between these revisions. 0 for no bound.
    pub fn created(mut self, min: Revision, max: Revision) -> Range {
        self.query.min_create_revision = min;
        self.query.max_create_revision = max;
        self
    }

    /// Returns only keys that were last changed between these revisions. 0 for no bound.
    pub fn modified(mut self, min: Revision, max: Revision) -> Range {
        self.query.min_mod_revision = min;
        self.query.max_mod_revision = max;
        self
    }

    /// Makes this a stale read, which any node serves from its local state. The result may be out
    /// of date, but is never older than what this client has already seen.
    #[doc(alias = "serializable")]
    pub fn stale(mut self) -> Range {
        self.stale = true;
        self
    }

    /// Reads all keys up to the limit, at one revision. The client's timeout applies to each page
    /// of about 1 MiB. To limit the time for all of them, use [`Client::until`].
    ///
    /// # Errors
    /// See [`ReadError`]. Without [`at`](Range::at), the read restarts if its revision is compacted
    /// meanwhile, up to three times.
    pub async fn send(self) -> Result<Listed, ReadError> {
        for _ in 0..READ_RESTARTS_MAX {
            match self.read_all_pages().await {
                // The revision of the first page was compacted. Restart, because the caller wants
                // no particular revision.
                Err(ReadError::Revision(RevisionError::Compacted { .. }))
                    if self.query.revision == 0 => {}
                result => return result,
            }
        }
        self.read_all_pages().await
    }

    /// Reads only about 1 MiB, for a range that may not fit into memory. Also returns the request
    /// for the remaining keys at the same revision, if there are any. With
    /// [`sort_by`](Range::sort_by), the first page has all keys.
    ///
    /// ```no_run
    /// # use raft_kv_client::{Client, ReadError, api::KeyRange};
    /// # async fn example(client: Client) -> Result<(), ReadError> {
    /// let mut next = Some(client.range(KeyRange::prefix("todo/")));
    /// while let Some(range) = next {
    ///     let (page, rest) = range.first_page().await?;
    ///     println!("{:?}", page.kvs);
    ///     next = rest;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`ReadError`].
    #[doc(alias = "pagination")]
    pub async fn first_page(self) -> Result<(Listed, Option<Range>), ReadError> {
        if self.query.sort_by != SortBy::Key {
            return Ok((self.send().await?, None));
        }

        let (header, page) = read(&self.client, self.query.clone(), self.stale).await?;
        let next_query = next_page_query(&self.query, &page, header.revision);
        let rest = next_query.map(|query| Range { query, ..self });
        Ok((Listed::new(header, page), rest))
    }

    async fn read_all_pages(&self) -> Result<Listed, ReadError> {
        let (header, reply) = match self.query.sort_by {
            SortBy::Key => self.read_in_key_order().await?,
            _ => self.read_sorted().await?,
        };
        Ok(Listed::new(header, reply))
    }

    /// Reads all pages in key order. Returns the header of the first page, so that a watch can
    /// continue after its revision.
    async fn read_in_key_order(&self) -> Result<(Header, QueryReply), ReadError> {
        let query = &self.query;
        let (header, mut reply) = read(&self.client, query.clone(), self.stale).await?;
        while let Some(rest) = next_page_query(query, &reply, header.revision) {
            let (_, mut page) = read(&self.client, rest, self.stale).await?;
            reply.kvs.append(&mut page.kvs);
            reply.more = page.more;
        }
        Ok((header, reply))
    }

    async fn read_sorted(&self) -> Result<(Header, QueryReply), ReadError> {
        let query = &self.query;
        let (header, reply) = read(&self.client, query.clone(), self.stale).await?;
        if !reply.more || reply.kvs.len() as u64 == query.limit {
            return Ok((header, reply));
        }

        // Read all pages in key order and sort them here, because a node paginates only in key
        // order.
        let unsorted = Query {
            sort_by: SortBy::Key,
            reverse: false,
            limit: 0,
            keys_only: query.keys_only && query.sort_by != SortBy::Value,
            ..query.clone()
        };
        let (header, mut reply) = read(&self.client, unsorted.clone(), self.stale).await?;
        let mut rest = next_page_query(&unsorted, &reply, header.revision);

        // With a limit, keep only the top keys so far. One extra key shows whether any are left
        // out.
        let top_keys_query = Query {
            limit: query.limit.saturating_add(1),
            keys_only: false,
            ..query.clone()
        };
        while let Some(next) = rest {
            let (_, mut page) = read(&self.client, next, self.stale).await?;
            rest = next_page_query(&unsorted, &page, header.revision);
            reply.kvs.append(&mut page.kvs);
            if query.limit != 0 {
                top_keys_query.sort_and_limit(&mut reply);
            }
        }

        query.sort_and_limit(&mut reply);
        Ok((header, reply))
    }
}

into_future!(Range::send -> Listed, ReadError);

/// Returns the query for the page after `page`, which was read in key order at the store revision
/// `newest`. Returns `None` if `page` was the last page.
fn next_page_query(query: &Query, page: &QueryReply, newest: Revision) -> Option<Query> {
    let last = page.kvs.last()?;
    let received = page.kvs.len() as u64;
    if !page.more || received == query.limit {
        return None;
    }

    Some(Query {
        keys: query.keys.after(&last.key, query.reverse),
        limit: query.limit.saturating_sub(received),
        revision: if query.revision == 0 {
            newest
        } else {
            query.revision
        },
        ..query.clone()
    })
}

impl Client {
    /// Reads all keys of a range, at one revision.
    pub fn range(&self, keys: KeyRange) -> Range {
        Range {
            client: self.clone(),
            query: Query::new(keys),
            stale: false,
        }
    }
}
