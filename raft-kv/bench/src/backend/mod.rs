//! A connection to a cluster of any side. The rest of the load generator is the same for all.

mod etcd;

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use raft_kv_client::Client;
use raft_kv_client::api::KeyRange;

pub(crate) use self::etcd::Etcd;
use self::etcd::proto::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use crate::load::{Connection, ObservedValue, RequestFailure, value};

/// A connection to raft-kv or etcd. Clones share it, and can send requests at the same time.
#[derive(Clone)]
pub(crate) enum Backend {
    /// Our client library, with one TCP connection to the leader. It numbers writes in a session,
    /// and retries them.
    RaftKv(Client),
    /// One HTTP/2 connection to a node of etcd. It does not retry.
    Etcd(Etcd),
}

/// The name of the key with this number.
fn key(number: u64) -> Bytes {
    format!("key-{number:012}").into()
}

/// The failure of a write that may have been applied.
fn unknown_outcome(error: impl ToString) -> RequestFailure {
    RequestFailure {
        message: error.to_string(),
        maybe_applied: true,
    }
}

impl Backend {
    /// Deletes the keys with lower numbers than `end`, with one request. Returns their number.
    pub(crate) async fn delete_below(&mut self, end: u64) -> Result<u64> {
        match self {
            Backend::RaftKv(client) => {
                let keys = KeyRange::Range(key(0), Some(key(end)));
                Ok(client.delete(keys).await?.count)
            }
            Backend::Etcd(client) => {
                let request = DeleteRangeRequest {
                    key: key(0),
                    range_end: key(end),
                    ..Default::default()
                };
                let response: DeleteRangeResponse = client.call("KV/DeleteRange", request).await?;
                Ok(response.deleted.try_into()?)
            }
        }
    }

    /// Ends the session of our client. Has no effect for etcd.
    pub(crate) async fn close(&self) {
        if let Backend::RaftKv(client) = self {
            client.timeout(Duration::from_millis(250)).close().await;
        }
    }
}

impl Connection for Backend {
    type PutError = RequestFailure;

    async fn put(&mut self, number: u64, value: Vec<u8>) -> Result<u64, RequestFailure> {
        match self {
            Backend::RaftKv(client) => Ok(client.put(key(number), value).await?.revision),
            Backend::Etcd(client) => {
                let request = PutRequest {
                    key: key(number),
                    value: value.into(),
                    ..Default::default()
                };
                let response: PutResponse = client
                    .call("KV/Put", request)
                    .await
                    .map_err(unknown_outcome)?;
                Ok(revision(
                    response.header.map_or(0, |header| header.revision),
                ))
            }
        }
    }

    async fn get(&mut self, number: u64) -> Result<Option<ObservedValue>, RequestFailure> {
        match self {
            Backend::RaftKv(client) => {
                let reply = client
                    .get(key(number))
                    .await
                    .map_err(RequestFailure::not_applied)?;
                Ok(reply.kv.map(|kv| ObservedValue {
                    revision: kv.mod_revision,
                    write_number: value::decode(number, &kv.value),
                }))
            }
            Backend::Etcd(client) => {
                let request = RangeRequest {
                    key: key(number),
                    ..Default::default()
                };
                let response = client.call("KV/Range", request).await;
                let response: RangeResponse = response.map_err(RequestFailure::not_applied)?;
                Ok(response.kvs.first().map(|kv| ObservedValue {
                    revision: revision(kv.mod_revision),
                    write_number: value::decode(number, &kv.value),
                }))
            }
        }
    }
}

fn revision(signed: i64) -> u64 {
    u64::try_from(signed).unwrap_or(0)
}
