//! Leases of either side, renewed as each side's own client does it.
//!
//! Our client renews leases itself. The etcd-client crate leaves that to the program. So this
//! module works like etcd's own client (`clientv3`): a connection has one stream for all leases,
//! and each is renewed after a third of its time to live.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use etcd_client::{LeaseClient, LeaseKeeper};
use raft_kv_client::Client;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::{Backend, unknown};
use crate::load::RequestFailure;

/// Grants leases over one connection.
#[derive(Clone)]
pub(crate) enum Lessor {
    RaftKv(Client),
    /// The sender passes new leases to the task that renews them.
    Etcd(LeaseClient, mpsc::UnboundedSender<Granted>),
}

/// A lease that is renewed automatically.
pub(crate) enum Lease {
    RaftKv(raft_kv_client::Lease),
    /// The time to live, and a channel that receives a message after each renewal. It receives none
    /// when the lease ends.
    Etcd(Duration, mpsc::UnboundedReceiver<()>),
}

/// A new lease of etcd, for the task that renews it.
pub(crate) struct Granted {
    id: i64,
    ttl: Duration,
    holder: mpsc::UnboundedSender<()>,
}

impl Lessor {
    pub(crate) fn new(backend: &Backend) -> Lessor {
        match backend {
            Backend::RaftKv(client) => Lessor::RaftKv(client.clone()),
            Backend::Etcd(client) => {
                let (keeper, granted) = mpsc::unbounded_channel();
                tokio::spawn(keep(client.lease.clone(), granted));
                Lessor::Etcd(client.lease.clone(), keeper)
            }
        }
    }

    /// Grants a lease with this time to live, and starts to renew it.
    pub(crate) async fn grant(&mut self, seconds: u32) -> Result<Lease, RequestFailure> {
        let ttl = Duration::from_secs(seconds.into());
        match self {
            Lessor::RaftKv(client) => Ok(Lease::RaftKv(client.grant(ttl).await?)),
            Lessor::Etcd(client, keeper) => {
                let granted = client.grant(seconds.into(), None).await;
                let id = granted.map_err(unknown)?.id();
                let (holder, renewed) = mpsc::unbounded_channel();
                // If the renewal task has ended, the lease is not renewed, and will be reported as
                // lost.
                let _ = keeper.send(Granted { id, ttl, holder });
                Ok(Lease::Etcd(ttl, renewed))
            }
        }
    }

    /// The number of leases in the cluster.
    pub(crate) async fn count(&mut self) -> Result<usize, RequestFailure> {
        match self {
            Lessor::RaftKv(client) => {
                let leases = client.leases().await.map_err(RequestFailure::not_applied)?;
                Ok(leases.len())
            }
            Lessor::Etcd(client, _) => {
                let response = client.leases().await.map_err(RequestFailure::not_applied)?;
                Ok(response.leases().len())
            }
        }
    }
}

impl Lease {
    /// Waits for the next renewal. Returns false if the lease is lost.
    pub(crate) async fn renewed(&mut self) -> bool {
        match self {
            Lease::RaftKv(lease) => {
                lease.renewed().await;
                !lease.is_lost()
            }
            Lease::Etcd(ttl, renewed) => {
                matches!(timeout(*ttl, renewed.recv()).await, Ok(Some(())))
            }
        }
    }

    /// Drops the lease without revoking it, because the cluster is about to end.
    pub(crate) fn leave(self) {
        if let Lease::RaftKv(lease) = self {
            lease.into_id();
        }
    }
}

/// Renews all leases of a connection to etcd, until no more can be granted or the stream ends. All
/// of them must have the same time to live.
async fn keep(mut client: LeaseClient, mut granted: mpsc::UnboundedReceiver<Granted>) {
    // The stream can only be opened with a lease.
    let Some(first) = granted.recv().await else {
        return;
    };
    let Ok((mut keeper, mut answers)) = client.keep_alive(first.id).await else {
        return;
    };
    let third = first.ttl / 3;
    let mut due = VecDeque::from([(Instant::now() + third, first.id)]);
    let mut holders = HashMap::from([(first.id, first.holder)]);
    loop {
        tokio::select! {
            answer = answers.message() => match answer {
                Ok(Some(answer)) if answer.ttl() > 0 => {
                    if let Some(holder) = holders.get(&answer.id()) {
                        // The holder may have been dropped.
                        let _ = holder.send(());
                    }
                }
                // The lease has ended. Dropping the sender tells its holder.
                Ok(Some(answer)) => drop(holders.remove(&answer.id())),
                Ok(None) | Err(_) => return,
            },
            new = granted.recv() => {
                let Some(Granted { id, holder, .. }) = new else { return };
                due.push_back((Instant::now() + third, id));
                holders.insert(id, holder);
            }
            sent = renew(&mut keeper, due.front()) => {
                if !sent {
                    return;
                }
                if let Some((_, id)) = due.pop_front() {
                    due.push_back((Instant::now() + third, id));
                }
            }
        }
    }
}

/// Waits until the next lease is due, and renews it. Returns false if the stream has ended. The
/// future may be dropped and called again.
async fn renew(keeper: &mut LeaseKeeper, next: Option<&(Instant, i64)>) -> bool {
    let Some((at, id)) = next else {
        return std::future::pending().await;
    };
    sleep_until(*at).await;
    keeper.id = *id;
    keeper.keep_alive().await.is_ok()
}
