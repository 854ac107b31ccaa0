//! The loop that drives all replicas of a host, on one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use postcard::from_bytes;
use raft_core::{Incarnation, MemberId, NodeId, RoleName};
use raft_net_tcp::Incoming;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::network::Network;
use crate::protocol::{BATCH, Batch, GroupId, HostStatus, Hosts, Request, Response};
use crate::replica::Replica;
use crate::storage::{Placement, SharedLog};

const TICK: Duration = Duration::from_millis(10);

struct Host {
    me: NodeId,
    log: Rc<SharedLog>,
    network: Network,
    replicas: BTreeMap<GroupId, Box<Replica>>,
    /// The groups that have had an input, and may have effects.
    touched: BTreeSet<GroupId>,
}

/// Runs a host until an error occurs.
pub async fn serve(me: NodeId, dir: &Path, hosts: &Hosts) -> Result<()> {
    let log = SharedLog::open(dir)?;
    let (network, mut inbox) = Network::connect(me, hosts).await?;
    let mut host = Host {
        me,
        log,
        network,
        replicas: BTreeMap::new(),
        touched: BTreeSet::new(),
    };
    for group in host.log.groups()? {
        host.start_replica(group)?;
    }
    host.log.sync()?;

    let mut tick_at = Instant::now();
    loop {
        for incoming in timeout_at(tick_at, inbox.recv_many())
            .await
            .unwrap_or_default()
        {
            host.receive(incoming)?;
        }
        if Instant::now() >= tick_at {
            tick_at = Instant::now() + TICK;
            host.tick();
        }
        host.run_effects().await?;
    }
}

impl Host {
    /// Runs the effects of all groups, with one batch for each host and one sync in each round.
    async fn run_effects(&mut self) -> Result<()> {
        loop {
            let mut writers = Vec::new();
            for group in mem::take(&mut self.touched) {
                if let Some(replica) = self.replicas.get_mut(&group)
                    && replica.run_effects(&mut self.network)?
                {
                    writers.push(group);
                }
            }

            // Let the connections send first, so that all hosts sync at the same time.
            self.network.flush();
            yield_now().await;
            // Other changes, such as a compaction, can wait for the next sync.
            if writers.is_empty() {
                return Ok(());
            }

            self.log.sync()?;
            for group in writers {
                self.touch(group)
                    .expect("it has just written")
                    .on_synced()?;
            }
        }
    }

    fn tick(&mut self) {
        // A sleeping group would notice neither a dead leader nor a follower that has returned.
        if self.network.tick() {
            self.replicas
                .values_mut()
                .for_each(|replica| replica.wake());
        }

        for (&group, replica) in &mut self.replicas {
            if replica.is_awake() {
                replica.tick(&mut self.network);
                self.touched.insert(group);
            }
        }
    }

    /// Returns the replica of a group, and marks the group so that its effects are run.
    fn touch(&mut self, group: GroupId) -> Option<&mut Replica> {
        self.touched.insert(group);
        Some(self.replicas.get_mut(&group)?)
    }

    fn receive(&mut self, incoming: Incoming) -> Result<()> {
        if incoming.frame.kind != BATCH {
            return self.serve(incoming);
        }
        let Ok(batch) = from_bytes::<Batch>(&incoming.frame.body) else {
            return Ok(());
        };

        self.network.record_received(&batch);
        for message in batch.messages {
            if let Ok((group, message)) = from_bytes(&message)
                && let Some(replica) = self.touch(group)
            {
                replica.receive(message)?;
            }
        }
        Ok(())
    }

    fn serve(&mut self, client: Incoming) -> Result<()> {
        let response = match from_bytes(&client.frame.body) {
            Ok(Request::Group(group, request)) => match self.touch(group) {
                Some(replica) => {
                    replica.serve(request, client);
                    return Ok(());
                }
                None => Response::retry("the host has no replica of this group"),
            },
            Ok(Request::Create(0) | Request::Join(0)) => {
                Response::Rejected("the first group is 1".into())
            }
            Ok(Request::Create(group)) => self.create(group)?,
            Ok(Request::Join(group)) => self.join(group)?,
            Ok(Request::Find(group)) => Response::Member(self.member_of(group)),
            Ok(Request::Delete(group, member)) => self.delete(group, member)?,
            Ok(Request::Status) => Response::Status(self.status()),
            Err(error) => Response::Rejected(error.to_string()),
        };
        response.send_to(&client);
        Ok(())
    }

    fn create(&mut self, group: GroupId) -> Result<Response> {
        if self.log.group(group).placement()?.is_none() {
            self.place(group, Placement::Created(Incarnation(fastrand::u64(1..))))?;
        }
        Ok(Response::Done)
    }

    fn join(&mut self, group: GroupId) -> Result<Response> {
        if !self.replicas.contains_key(&group) {
            self.place(group, Placement::Joined(Incarnation(fastrand::u64(1..))))?;
        }
        Ok(Response::Member(self.member_of(group)))
    }

    fn member_of(&self, group: GroupId) -> Option<MemberId> {
        Some(self.replicas.get(&group)?.raft.status().identity.member)
    }

    fn delete(&mut self, group: GroupId, member: MemberId) -> Result<Response> {
        // A delayed request must not delete a later replica of the same group.
        if self.member_of(group) == Some(member) {
            self.replicas.remove(&group);
            self.log.group(group).delete()?;
            self.log.sync()?;
        }
        Ok(Response::Done)
    }

    fn place(&mut self, group: GroupId, placement: Placement) -> Result<()> {
        self.log.group(group).set_placement(placement)?;
        self.start_replica(group)?;
        self.log.sync()
    }

    fn start_replica(&mut self, group: GroupId) -> Result<()> {
        if let Some(replica) = Replica::start(self.me, self.log.group(group))? {
            self.replicas.insert(group, Box::new(replica));
        }
        Ok(())
    }

    fn status(&self) -> HostStatus {
        let replicas = || self.replicas.values();
        HostStatus {
            replicas: replicas().count(),
            leaders: replicas()
                .filter(|replica| replica.raft.role() == RoleName::Leader)
                .count(),
            awake: replicas().filter(|replica| replica.is_awake()).count(),
        }
    }
}
