//! A connection to a cluster of either side, with the measured operations: put, get, leases and
//! watches. The rest of the load generator is the same for both sides.

mod leases;
mod watches;

use std::time::Duration;

use anyhow::{Context, Result};
use etcd_client::{DeleteOptions, KvClient, LeaseClient, WatchClient};
use raft_kv_client::api::KeyRange;
use raft_kv_client::{Client, Options};

pub(crate) use self::leases::Lessor;
pub(crate) use self::watches::Watch;

use crate::load::{Connection, Found, RequestFailure, value};

/// A connection. Clones share it, and can send requests at the same time.
#[derive(Clone)]
pub(crate) enum Backend {
    /// Our client library, with one TCP connection to the leader. It numbers writes in a session,
    /// and retries them.
    RaftKv(Client),
    /// The etcd-client crate, with one HTTP/2 connection. It does not retry.
    Etcd(Etcd),
}

/// The parts of an etcd client, which share its connection.
#[derive(Clone)]
pub(crate) struct Etcd {
    kv: KvClient,
    lease: LeaseClient,
    watch: WatchClient,
}

/// The name of the key with this number.
fn key(number: u64) -> Vec<u8> {
    format!("key-{number:012}").into_bytes()
}

/// The failure of a write that may have been applied.
fn unknown(error: impl ToString) -> RequestFailure {
    RequestFailure {
        message: error.to_string(),
        maybe_applied: true,
    }
}

impl Backend {
    /// Creates a client of our library for the cluster at these endpoints.
    pub(crate) fn raft_kv(endpoints: &[String], options: Options) -> Result<Backend> {
        let client = Client::connect(endpoints.iter().cloned(), options)?;
        Ok(Backend::RaftKv(client))
    }

    /// Connects to the etcd node at this endpoint.
    pub(crate) async fn etcd(endpoint: &str, timeout: Duration) -> Result<Backend> {
        let client = etcd_client::Client::connect([endpoint], Some(etcd_options(timeout)))
            .await
            .with_context(|| format!("cannot connect to etcd at {endpoint}"))?;
        let largest = 64 << 20;
        let kv = client.kv_client();
        Ok(Backend::Etcd(Etcd {
            kv: kv
                .max_decoding_message_size(largest)
                .max_encoding_message_size(largest),
            lease: client.lease_client(),
            watch: client.watch_client(),
        }))
    }

    /// Deletes the keys with lower numbers than `end`, with one request. Returns their number.
    pub(crate) async fn delete_below(&mut self, end: u64) -> Result<u64> {
        match self {
            Backend::RaftKv(client) => {
                let keys = KeyRange::Range(key(0).into(), Some(key(end).into()));
                Ok(client.delete_all(keys).await?.count)
            }
            Backend::Etcd(client) => {
                let range = DeleteOptions::new().with_range(key(end));
                let deleted = client.kv.delete(key(0), Some(range)).await?;
                Ok(deleted.deleted().try_into()?)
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
                let written = client
                    .kv
                    .put(key(number), value, None)
                    .await
                    .map_err(unknown)?;
                Ok(revision(written.header().map_or(0, |h| h.revision())))
            }
        }
    }

    async fn get(&mut self, number: u64) -> Result<Option<Found>, RequestFailure> {
        match self {
            Backend::RaftKv(client) => {
                let found = client.get(key(number)).await;
                let found = found.map_err(RequestFailure::not_applied)?;
                Ok(found.kv.map(|kv| Found {
                    revision: kv.mod_revision,
                    write: value::decode(number, &kv.value),
                }))
            }
            Backend::Etcd(client) => {
                let found = client.kv.get(key(number), None).await;
                let found = found.map_err(RequestFailure::not_applied)?;
                Ok(found.kvs().first().map(|kv| Found {
                    revision: revision(kv.mod_revision()),
                    write: value::decode(number, kv.value()),
                }))
            }
        }
    }
}

/// The options for etcd's client, with the same time limits as our client has.
pub(crate) fn etcd_options(timeout: Duration) -> etcd_client::ConnectOptions {
    etcd_client::ConnectOptions::default()
        .with_timeout(timeout)
        .with_connect_timeout(Duration::from_secs(1))
}

fn revision(signed: i64) -> u64 {
    u64::try_from(signed).unwrap_or(0)
}
