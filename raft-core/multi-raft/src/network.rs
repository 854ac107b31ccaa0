//! Batches the messages of all groups, and knows which hosts are alive.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use raft_core::NodeId;
use raft_net_tcp::{AdmitAll, Dial, Inbox, Listener, NetworkConfig, Overflow, Peer, Role};

use crate::protocol::{BATCH, Batch, GroupId, GroupMessage, Hosts, encode, handshake};

const HEARTBEAT_TICKS: u64 = 20;
/// A host that is silent for this long counts as dead.
const SILENCE_TICKS: u64 = 100;
/// The most messages in a batch. Even this many of the largest `AppendEntries` fit into a frame.
const MESSAGES_PER_BATCH: usize = 1024;

pub(crate) struct Network {
    me: NodeId,
    process: u64,
    remotes: BTreeMap<NodeId, Remote>,
    ticks: u64,
    has_liveness_changed: bool,
}

/// Another host.
struct Remote {
    peer: Peer,
    outbox: Vec<Vec<u8>>,
    sent_at: u64,
    heard_at: u64,
    /// The random id of the host's current process. `None` while the host counts as dead.
    process: Option<u64>,
}

impl Network {
    pub async fn connect(me: NodeId, hosts: &Hosts) -> Result<(Self, Inbox)> {
        let local = move || handshake(me);
        let address = hosts.get(&me).context("this host is not in the list")?;
        let listener = Listener::bind(address, NetworkConfig::default(), local, AdmitAll).await?;

        let dial = Dial::new(NetworkConfig::default(), Role::Peer, local);
        let mut remotes = BTreeMap::new();
        for (&id, address) in hosts.iter().filter(|(id, _)| **id != me) {
            let remote = Remote {
                peer: Peer::spawn(address, dial.clone(), Overflow::DropOldest, me.0)?,
                outbox: Vec::new(),
                sent_at: 0,
                heard_at: 0,
                process: None,
            };
            remotes.insert(id, remote);
        }

        let network = Self {
            me,
            process: fastrand::u64(..),
            remotes,
            ticks: 0,
            has_liveness_changed: false,
        };
        Ok((network, Inbox::new(listener)))
    }

    /// Queues a message until the next [`flush`](Self::flush).
    pub fn send(&mut self, to: NodeId, group: GroupId, message: GroupMessage) {
        if let Some(remote) = self.remotes.get_mut(&to) {
            remote.outbox.push(encode(&(group, message)));
        }
    }

    pub fn flush(&mut self) {
        for remote in self.remotes.values_mut() {
            while !remote.outbox.is_empty() || self.ticks >= remote.sent_at + HEARTBEAT_TICKS {
                let count = remote.outbox.len().min(MESSAGES_PER_BATCH);
                let mut messages: Vec<_> = remote.outbox.drain(..count).collect();
                // A dead host gets only heartbeats. Raft repeats what is lost.
                if remote.process.is_none() {
                    messages.clear();
                }

                let batch = Batch {
                    from: self.me,
                    process: self.process,
                    messages,
                };
                let _ = remote.peer.try_send_bulk(BATCH, 0, encode(&batch));
                remote.sent_at = self.ticks;
            }
        }
    }

    pub fn record_received(&mut self, batch: &Batch) {
        if let Some(remote) = self.remotes.get_mut(&batch.from) {
            self.has_liveness_changed |= remote.process != Some(batch.process);
            remote.process = Some(batch.process);
            remote.heard_at = self.ticks;
        }
    }

    pub fn is_alive(&self, host: NodeId) -> bool {
        self.remotes
            .get(&host)
            .is_some_and(|remote| remote.process.is_some())
    }

    /// Returns whether a host has fallen silent, returned or restarted since the last tick.
    pub fn tick(&mut self) -> bool {
        self.ticks += 1;
        for remote in self.remotes.values_mut() {
            if remote.process.is_some() && self.ticks >= remote.heard_at + SILENCE_TICKS {
                remote.process = None;
                self.has_liveness_changed = true;
            }
        }
        std::mem::take(&mut self.has_liveness_changed)
    }
}
