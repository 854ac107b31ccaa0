//! The client: reads and increments counters, creates groups, and moves their replicas.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_core::{MemberId, NodeId};
use raft_net_tcp::{Client as Connection, Dial, NetworkConfig, RequestError, Role};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::protocol::{
    GroupId, GroupRequest, HostStatus, Hosts, REQUEST, Request, Response, encode, handshake,
};

/// How long a request may take, with all its attempts.
const TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CREATIONS_AT_ONCE: usize = 100;

/// A client of all hosts. Only [`increment`](Self::increment) is unsafe to repeat after an error.
pub struct Client(BTreeMap<NodeId, Endpoint>);

struct Endpoint {
    address: String,
    connection: Mutex<Option<Connection>>,
}

impl Client {
    pub fn new(hosts: &Hosts) -> Self {
        let endpoint = |address: &String| Endpoint {
            address: address.clone(),
            connection: Mutex::default(),
        };
        Self(
            hosts
                .iter()
                .map(|(id, address)| (*id, endpoint(address)))
                .collect(),
        )
    }

    /// Creates the groups 1 to `count`, with replicas on the hosts 1, 2 and 3. A group that exists
    /// keeps its data, but may get a replica back that was moved away.
    pub async fn create_groups(&self, count: u64) -> Result<()> {
        let creations = stream::iter(1..=count).map(|group| self.create(group));
        creations
            .buffer_unordered(CREATIONS_AT_ONCE)
            .try_collect()
            .await
    }

    /// Creates a group with three replicas. It begins with one voter, so the hosts need not agree
    /// on an initial membership.
    async fn create(&self, group: GroupId) -> Result<()> {
        let [first, second, third] = [0, 1, 2].map(|step| NodeId((group + step) % 3 + 1));
        // The first host alone cannot tell a new group from one that it has lost with its disk.
        if self.find(group, second).await?.is_none() && self.find(group, third).await?.is_none() {
            self.ask_host(first, Request::Create(group)).await?;
        }
        self.add_replica(group, second).await?;
        self.add_replica(group, third).await
    }

    /// Returns the host's replica of the group, if it has one.
    async fn find(&self, group: GroupId, host: NodeId) -> Result<Option<MemberId>> {
        match self.ask_host(host, Request::Find(group)).await? {
            Response::Member(member) => Ok(member),
            other => bail!("expected a member, but got {other:?}"),
        }
    }

    async fn add_replica(&self, group: GroupId, host: NodeId) -> Result<()> {
        let Response::Member(Some(member)) = self.ask_host(host, Request::Join(group)).await?
        else {
            bail!("host {host} has not named its replica");
        };
        self.ask_group(group, GroupRequest::AddVoter(member))
            .await?;
        Ok(())
    }

    /// Moves a replica: adds the new one, then removes the old one. Move a group only from one
    /// client at a time, and repeat a move that has failed.
    pub async fn move_replica(&self, group: GroupId, from: NodeId, to: NodeId) -> Result<()> {
        ensure!(
            from != to && self.0.contains_key(&from),
            "name two different hosts"
        );
        // An empty replica of an unknown group would keep its host from creating that group.
        self.get(group).await?;

        self.add_replica(group, to).await?;
        self.ask_group(group, GroupRequest::RemoveHost(from))
            .await?;
        if let Some(old) = self.find(group, from).await? {
            self.ask_host(from, Request::Delete(group, old)).await?;
        }
        Ok(())
    }

    /// Increments a counter, and returns the new count. After an error, the outcome is unknown.
    pub async fn increment(&self, group: GroupId) -> Result<u64> {
        expect_count(self.ask_group(group, GroupRequest::Increment).await?)
    }

    /// Reads the counter of a group. The read is linearizable.
    pub async fn get(&self, group: GroupId) -> Result<u64> {
        expect_count(self.ask_group(group, GroupRequest::Get).await?)
    }

    pub async fn status(&self, host: NodeId) -> Result<HostStatus> {
        match self.ask_host(host, Request::Status).await? {
            Response::Status(status) => Ok(status),
            other => bail!("expected a status, but got {other:?}"),
        }
    }

    async fn ask_host(&self, host: NodeId, request: Request) -> Result<Response> {
        let endpoint = self
            .0
            .get(&host)
            .with_context(|| format!("host {host} is not in the list"))?;
        ask_any(&[endpoint], request).await
    }

    /// Sends a request to each host until the group's leader serves it. A real service would cache
    /// the leader of each group.
    async fn ask_group(&self, group: GroupId, request: GroupRequest) -> Result<Response> {
        ask_any(
            &Vec::from_iter(self.0.values()),
            Request::Group(group, request),
        )
        .await
    }
}

fn expect_count(response: Response) -> Result<u64> {
    match response {
        Response::Count(count) => Ok(count),
        other => bail!("expected a count, but got {other:?}"),
    }
}

/// Asks one host after the other, until one has carried out the request.
async fn ask_any(endpoints: &[&Endpoint], request: Request) -> Result<Response> {
    let may_repeat = !matches!(request, Request::Group(_, GroupRequest::Increment));
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut reasons = Vec::new();
        for endpoint in endpoints {
            match endpoint.ask(request).await {
                Response::Retry(reason) => reasons.push(reason),
                Response::Unknown if may_repeat => reasons.push("no response".into()),
                Response::Unknown => bail!("the outcome is unknown"),
                Response::Rejected(reason) => bail!(reason),
                response => return Ok(response),
            }
        }

        ensure!(
            Instant::now() < deadline,
            "{request:?} has timed out: {}",
            reasons.join("; ")
        );
        sleep(RETRY_PAUSE).await;
    }
}

impl Endpoint {
    async fn ask(&self, request: Request) -> Response {
        let connection = match self.connect().await {
            Ok(connection) => connection,
            Err(error) => return Response::retry(error),
        };

        let sent = connection.request(REQUEST, encode(&request));
        let Ok(result) = timeout(ATTEMPT_TIMEOUT, sent).await else {
            return Response::Unknown;
        };
        match result {
            Ok(frame) => postcard::from_bytes(&frame.body).unwrap_or(Response::Unknown),
            Err(RequestError::NotSent(reason)) => Response::retry(reason),
            Err(_) => Response::Unknown,
        }
    }

    async fn connect(&self) -> Result<Connection> {
        let mut slot = self.connection.lock().await;
        if let Some(open) = &*slot
            && open.close_reason().is_none()
        {
            return Ok(open.clone());
        }

        let dial = Dial::new(NetworkConfig::default(), Role::Client, || {
            handshake(NodeId(0))
        });
        Ok(slot
            .insert(Connection::connect(&self.address, &dial).await?)
            .clone())
    }
}
