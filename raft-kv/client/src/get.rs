//! `Client::get`, which reads one key.

use bytes::Bytes;

use super::Client;
use super::read::{ReadError, read};
use super::write::into_future;
use crate::api::{Header, KeyRange, KeyValue, Query, Revision};

/// The result of reading a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Found {
    /// The key-value. None if the key does not exist.
    pub kv: Option<KeyValue>,
    /// The response header, with the store revision of the responding node.
    pub header: Header,
}

/// A request to read a key; `.await` sends it. See [`Client::get`].
#[derive(Debug)]
#[must_use = "it is sent by .await"]
pub struct Get {
    client: Client,
    key: Bytes,
    stale: bool,
    revision: Revision,
}

impl Get {
    /// Reads the state right after a revision, if it is still available; 0 for the newest.
    pub fn at(mut self, revision: Revision) -> Get {
        self.revision = revision;
        self
    }

    /// Makes this a stale read, which any node serves from its local state. The result may be out
    /// of date, but is never older than what this client has already seen.
    #[doc(alias = "serializable")]
    pub fn stale(mut self) -> Get {
        self.stale = true;
        self
    }

    /// Sends the read, and waits for its result.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn send(self) -> Result<Found, ReadError> {
        let query = Query {
            revision: self.revision,
            ..Query::new(KeyRange::Key(self.key))
        };
        let (header, reply) = read(&self.client, query, self.stale).await?;
        Ok(Found {
            kv: reply.kvs.into_iter().next(),
            header,
        })
    }
}

into_future!(Get::send -> Found, ReadError);

impl Client {
    /// Reads a key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get {
            client: self.clone(),
            key: Bytes::copy_from_slice(key.as_ref()),
            stale: false,
            revision: 0,
        }
    }
}
