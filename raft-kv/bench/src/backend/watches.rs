//! Watches of either side, many on one connection.
//!
//! Our client assigns events to watches itself. The etcd-client crate only offers a stream for many
//! watches. So this module works like etcd's own client (`clientv3`): a connection has one stream
//! for all watches, and a task passes the responses on.

use etcd_client::{EventType, WatchClient, WatchOptions, WatchResponse, WatchResponseStream};
use raft_kv_client::api::{Event, KeyRange};
use tokio::sync::mpsc;

use super::{Backend, key, revision};
use crate::load::{Found, RequestFailure, value};

/// A watch of one key.
pub(crate) struct Watch {
    key: u64,
    told: WatchMessage,
}

enum WatchMessage {
    RaftKv(Box<raft_kv_client::Watch>),
    Etcd(mpsc::UnboundedReceiver<WatchResponse>),
}

impl Backend {
    /// Starts one watch for each key. They report all writes after this call.
    pub(crate) async fn watch(&mut self, keys: &[u64]) -> Result<Vec<Watch>, RequestFailure> {
        match self {
            Backend::RaftKv(client) => {
                let mut watches = Vec::with_capacity(keys.len());
                for &number in keys {
                    let watch = client.watch(KeyRange::Key(key(number).into())).await;
                    let watch = watch.map_err(RequestFailure::not_applied)?;
                    let told = WatchMessage::RaftKv(Box::new(watch));
                    watches.push(Watch { key: number, told });
                }
                Ok(watches)
            }
            Backend::Etcd(client) => watch_etcd(&mut client.watch, keys).await,
        }
    }
}

impl Watch {
    /// Waits for the next writes of the key, in the order of their revisions. Returns none after
    /// any other event, or if the watch has ended.
    pub(crate) async fn next(&mut self) -> Option<Vec<Found>> {
        match &mut self.told {
            WatchMessage::RaftKv(watch) => {
                let update = watch.next().await.ok()?;
                let found = |event: &Event| match event {
                    Event::Put { kv, .. } if kv.mod_revision == update.revision => Some(Found {
                        revision: kv.mod_revision,
                        write: value::decode(self.key, &kv.value),
                    }),
                    _ => None,
                };
                update.events.iter().map(found).collect()
            }
            WatchMessage::Etcd(responses) => {
                let response = responses.recv().await?;
                let found = |event: &etcd_client::Event| match (event.event_type(), event.kv()) {
                    (EventType::Put, Some(kv)) => Some(Found {
                        revision: revision(kv.mod_revision()),
                        write: value::decode(self.key, kv.value()),
                    }),
                    _ => None,
                };
                response.events().iter().map(found).collect()
            }
        }
    }
}

/// Starts all watches on one stream. Their ids start at 1. A task passes the responses on until the
/// stream ends.
async fn watch_etcd(client: &mut WatchClient, keys: &[u64]) -> Result<Vec<Watch>, RequestFailure> {
    let options = |number| Some(WatchOptions::new().with_watch_id(number));
    let mut wanted = (1..).zip(keys.to_vec());
    let Some((number, first)) = wanted.next() else {
        return Ok(Vec::new());
    };
    let stream = client.watch(key(first), options(number)).await;
    let (mut requests, mut responses) = stream.map_err(RequestFailure::not_applied)?.split();
    // Another task sends the requests, because the responses must be read meanwhile.
    let asking = tokio::spawn(async move {
        for (number, wanted) in wanted {
            requests.watch(key(wanted), options(number)).await?;
        }
        Ok::<_, etcd_client::Error>(requests)
    });
    let watch = |&key: &u64| {
        let (watcher, told) = mpsc::unbounded_channel();
        let told = WatchMessage::Etcd(told);
        (watcher, Watch { key, told })
    };
    let (watchers, watches): (Vec<_>, Vec<_>) = keys.iter().map(watch).unzip();
    let mut begun = 0;
    while begun < keys.len() {
        match hand_on(&mut responses, &watchers).await {
            Some(begins) => begun += usize::from(begins),
            None => {
                return Err(RequestFailure::not_applied(
                    "the stream of watches has ended",
                ));
            }
        }
    }
    let asked = asking.await.map_err(RequestFailure::not_applied)?;
    let requests = asked.map_err(RequestFailure::not_applied)?;
    tokio::spawn(async move {
        while hand_on(&mut responses, &watchers).await.is_some() {}
        // Dropping the sender earlier would end the stream.
        drop(requests);
    });
    Ok(watches)
}

/// Passes the next response to its watcher. Returns whether the response confirms a new watch, or
/// none if the stream or one of its watches has ended.
async fn hand_on(
    responses: &mut WatchResponseStream,
    watchers: &[mpsc::UnboundedSender<WatchResponse>],
) -> Option<bool> {
    let response = responses.message().await.ok()??;
    if response.canceled() {
        return None;
    }
    let begins = response.created();
    let number = usize::try_from(response.watch_id()).ok()?;
    if !begins && let Some(watcher) = watchers.get(number.checked_sub(1)?) {
        // The watcher may have been dropped.
        let _ = watcher.send(response);
    }
    Some(begins)
}
