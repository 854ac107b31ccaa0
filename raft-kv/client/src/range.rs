//! Reads a range of keys.

use super::Client;
use super::read::{ReadError, read};
use super::write::into_future;
use crate::api::{Header, KeyRange, KeyValue, Query, QueryReply, Revision, SortBy};

/// The result of reading a range.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listed {
    /// The keys, in the requested order.
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, whatever the limit.
    pub count: u64,
    /// Whether a limit left out keys.
    pub more: bool,
    /// The state of the answering node, with the revision of its store.
    pub header: Header,
}

/// A request to read a range of keys; `.await` sends it. See [`Client::range`].
#[must_use = "it is sent by .await"]
pub struct Range {
    client: Client,
    query: Query,
    stale: bool,
}

impl Range {
    /// Limits the number of keys; 0 for as many as fit into one reply.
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

    /// Lets any node answer from its current state. The answer may be old, but not older than what
    /// this client has already seen.
    pub fn stale(mut self) -> Range {
        self.stale = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn send(self) -> Result<Listed, ReadError> {
        let (header, reply) = read(&self.client, self.query, self.stale).await?;
        let QueryReply { kvs, count, more } = reply;
        Ok(Listed {
            kvs,
            count,
            more,
            header,
        })
    }
}

into_future!(Range::send -> Listed, ReadError);

impl Client {
    /// Reads a range of keys.
    pub fn range(&self, keys: KeyRange) -> Range {
        Range {
            client: self.clone(),
            query: Query::new(keys),
            stale: false,
        }
    }
}
