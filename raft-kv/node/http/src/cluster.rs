//! Collects the status of all members, for the status page.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, SystemTime};

use raft_node_client::{Client, EndpointState, Health, Member, Options, Overview};
use raft_node_protocol::{
    Advisor, AppError, NodeStatus, Problem, ProblemKind, Protocol, RequestError,
};
use raft_node_replica::Freshness;
use raft_node_runtime::monitoring::{NodeState, SendRequest};
use raft_node_runtime::reachable;
use tokio::time::Instant;

use super::handler::BoxFuture;
use super::health;

/// How long the members may take to respond, as in `raft-cli status`.
const ASK_MAX: Duration = Duration::from_millis(900);
/// The timeout of a connection attempt. It is less than [`REQUEST_TIMEOUT`], so that the page can
/// say why a member did not respond.
const CONNECT_MAX: Duration = Duration::from_millis(750);

/// A function that creates a client in this process for the given endpoints. Returns `None` if that
/// is not possible.
type Connect = dyn Fn(Vec<String>, Options) -> Option<Box<dyn AnyClient>> + Send + Sync;

/// A client whose protocol type is erased. A member that does not respond must not hold up the
/// page, so each call ends after [`REQUEST_TIMEOUT`].
trait AnyClient: Send + Sync {
    /// Fetches the status of all members. `own` is the address and the status of this node.
    fn ask_members(&self, own: (String, NodeStatus)) -> BoxFuture<Overview>;

    /// Tries a linearizable read at the leader.
    fn try_read(&self) -> BoxFuture<Result<(), String>>;
}

impl<P: Protocol> AnyClient for Client<P> {
    fn ask_members(&self, own: (String, NodeStatus)) -> BoxFuture<Overview> {
        let client = self.until(Instant::now() + ASK_MAX);
        Box::pin(async move {
            let overview = client.overview_with(Some(own)).await;
            overview.members.into_iter().map(without_protocol).collect()
        })
    }

    fn try_read(&self) -> BoxFuture<Result<(), String>> {
        let client = self.until(Instant::now() + ASK_MAX);
        Box::pin(async move { client.confirm().await.map_err(|error| error.to_string()) })
    }
}

/// Erases the application's error type from a member. The web UI shows only the text of an error.
fn without_protocol<E: AppError>(member: Member<E>) -> Member {
    let in_words = |state: EndpointState<E>| match state {
        // Only `Unreachable` is kept, because it has advice of its own: to start the node.
        EndpointState::Unreachable(why) => EndpointState::Unreachable(why),
        other => EndpointState::Error(RequestError::NotNow(other.to_string().into())),
    };
    Member::new(
        member.address,
        member.id,
        member.seen,
        member.status.map_err(in_words),
    )
}

/// Asks the members of the cluster for their status.
pub struct Members {
    /// The address on which this node listens.
    pub(super) local_addr: SocketAddr,
    /// The addresses of the nodes in `--cluster`, by node id.
    initial_members: BTreeMap<u64, String>,
    connect: Box<Connect>,
    /// The client, which is created for the first page. `None` if there is no address to ask.
    client: OnceLock<Option<Box<dyn AnyClient>>>,
    memory: Mutex<Memory>,
}

/// The observations from earlier cluster reports, which the next report is compared with.
#[derive(Debug, Default)]
struct Memory {
    /// The leader's commit index in the previous report.
    committed: u64,
    /// When each node last responded.
    answered: BTreeMap<u64, Instant>,
}

/// The settings of the application that the web UI needs for its advice.
#[derive(Clone, Copy, Debug)]
pub(super) struct Program {
    pub(super) advisor: Advisor,
    /// The environment variable from which the application's clients read their endpoints.
    pub(super) endpoints_variable: Option<&'static str>,
}

/// The state of the cluster at one moment, as the status page shows it.
#[derive(Debug)]
pub(super) struct ClusterReport {
    /// The time of the report, since the Unix epoch.
    pub(super) time: Duration,
    /// The state of this node.
    pub(super) state: NodeState,
    /// All members, this node included.
    pub(super) overview: Overview,
    pub(super) health: Health,
    pub(super) problems: Vec<Problem>,
    /// The time since each unresponsive member last responded. Known only if a status page was open
    /// then.
    pub(super) silent_for: BTreeMap<u64, Duration>,
    pub(super) program: Program,
}

impl Members {
    /// Creates the poller. `connect` creates a client for the given endpoints, or returns `None` if
    /// that is not possible.
    pub fn new<P: Protocol>(
        local_addr: SocketAddr,
        initial_members: BTreeMap<u64, String>,
        connect: impl Fn(Vec<String>, Options) -> Option<Client<P>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            local_addr,
            initial_members,
            connect: Box::new(move |endpoints, options| {
                Some(Box::new(connect(endpoints, options)?))
            }),
            client: OnceLock::new(),
            memory: Mutex::default(),
        }
    }

    /// Builds a report: asks every other member for its status, and tries a linearizable read.
    /// `state` is the state of this node.
    pub(super) async fn report(
        &self,
        state: NodeState,
        program: Program,
        send: &SendRequest,
    ) -> ClusterReport {
        let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let own = (self.own_address(&state.node), state.node.clone());
        let overview = match self.client() {
            Some(client) => self.named(client.ask_members(own).await),
            None => Overview::default(),
        };

        let mut health = overview.health();
        // Without a leader or a majority, a read would only wait until it fails.
        if health.works()
            && let Err(why) = self.read(&state, send).await
        {
            health.read_failed(why);
        }

        let (mut problems, silent_for) = self.compare(&overview);
        // Without a membership, the cluster has not formed or this node has not joined. The page
        // then shows what the node waits for.
        if overview.voters().is_none() {
            problems = self.awaited(&overview);
        }

        ClusterReport {
            time,
            state,
            overview,
            health,
            problems,
            silent_for,
            program,
        }
    }

    /// Tries a linearizable read. Prefers the local node loop, because a read through a client
    /// would count in the request metrics.
    async fn read(&self, state: &NodeState, send: &SendRequest) -> Result<(), String> {
        let here = health::read(send, Freshness::LinearizableHere);
        if state.node.leader.is_some() && here.await.is_ok() {
            return Ok(());
        }
        // This node may be cut off while the others serve all clients.
        let client = self.client().ok_or("there is no address to ask")?;
        client.try_read().await
    }

    /// Returns the client, and creates it on first use. Must be called within a tokio runtime.
    fn client(&self) -> Option<&dyn AnyClient> {
        let connect = || {
            let mut endpoints: Vec<String> = self.initial_members.values().cloned().collect();
            // A node that joined a cluster knows the others from the membership.
            if endpoints.is_empty() {
                endpoints.push(reachable(self.local_addr).to_string());
            }

            let mut options = Options::default();
            options.connect_timeout = CONNECT_MAX;
            (self.connect)(endpoints, options)
        };
        self.client.get_or_init(connect).as_deref()
    }

    /// Returns the address at which clients reach this node, as far as the node knows.
    fn own_address(&self, node: &NodeStatus) -> String {
        let member = node.members.iter().find(|member| member.id == node.id);
        member
            .map(|member| &member.address)
            .or_else(|| self.initial_members.get(&node.id))
            .map_or_else(|| reachable(self.local_addr).to_string(), Clone::clone)
    }

    /// Fills in the ids of unresponsive nodes from `--cluster`, as long as there is no membership.
    /// With a membership, removes unresponsive addresses that belong to no member, because they are
    /// outdated.
    fn named(&self, mut overview: Overview) -> Overview {
        if overview.voters().is_some() {
            let matters = |member: &Member| member.id.is_some() || member.status.is_ok();
            overview.members.retain(matters);
            return overview;
        }

        for member in &mut overview.members {
            let mut initial_members = self.initial_members.iter();
            let initial_member = initial_members.find(|(_, address)| **address == member.address);
            member.id = member.id.or(initial_member.map(|(id, _)| *id));
        }

        let by_id = |member: &Member| (member.id.is_none(), member.id);
        overview.members.sort_by_key(by_id);
        overview
    }

    /// Returns the problems that keep this node from bootstrapping or joining a cluster.
    fn awaited(&self, overview: &Overview) -> Vec<Problem> {
        let initial_members = self.initial_members.iter();
        let list: Vec<String> = initial_members
            .map(|(id, at)| format!("{id}={at}"))
            .collect();

        let problem = |member: &Member| {
            let node = member.id?;
            let address = member.address.clone();
            match &member.status {
                Err(_) => {
                    let kind = ProblemKind::InitialMemberDown {
                        node,
                        address,
                        tls: overview.uses_tls(),
                        cluster: list.join(","),
                    };
                    Some(kind.with_text(format!("node {node} does not answer")))
                }
                // Without initial members, this node was started to join a cluster.
                Ok(_) if self.initial_members.is_empty() => {
                    let kind = ProblemKind::Joining {
                        node,
                        address,
                        voter: false,
                    };
                    Some(kind.with_text(format!("node {node} is not a member yet")))
                }
                Ok(_) => None,
            }
        };
        overview.members.iter().filter_map(problem).collect()
    }

    /// Compares `overview` with the previous report. Returns the problems of members, and how long
    /// each unresponsive member has been silent.
    fn compare(&self, overview: &Overview) -> (Vec<Problem>, BTreeMap<u64, Duration>) {
        // Nothing panics under the lock.
        let mut memory = self.memory.lock().unwrap_or_else(PoisonError::into_inner);
        let problems = overview.member_problems(memory.committed);
        memory.committed = overview.leader().map_or(0, |leader| leader.commit);

        let mut silent_for = BTreeMap::new();
        for member in &overview.members {
            let Some(id) = member.id else { continue };
            if member.status.is_ok() {
                memory.answered.insert(id, Instant::now());
            } else if let Some(answered) = memory.answered.get(&id) {
                silent_for.insert(id, answered.elapsed());
            }
        }

        (problems, silent_for)
    }
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::{NodeRole, Opaque};

    use super::*;

    #[test]
    fn before_bootstrap_the_page_shows_what_is_missing() {
        let address = |id: u64| format!("127.0.0.1:{id}");
        let member = |id, status| Member::new(address(id), None, None, status);
        let mut node = NodeStatus::default();
        node.id = 1;
        node.role = NodeRole::Forming;
        let own: Member = Member::new(address(1), Some(1), None, Ok(node));
        let members = |initial_members: &[u64]| {
            let initial_members = initial_members.iter().map(|id| (*id, address(*id)));
            let here = ([127, 0, 0, 1], 1).into();
            Members::new::<Opaque>(here, initial_members.collect(), |_, _| None)
        };
        let awaited = |members: &Members, rows: &[&Member]| {
            let rows = rows.iter().map(|row| (*row).clone());
            let overview = members.named(rows.collect::<Overview>());
            let problems = members.awaited(&overview).into_iter();
            problems.map(|problem| problem.kind).collect::<Vec<_>>()
        };
        let silent = member(2, Err(EndpointState::Silent));
        assert_eq!(
            awaited(&members(&[1, 2]), &[&own, &silent]),
            [ProblemKind::InitialMemberDown {
                node: 2,
                address: address(2),
                tls: false,
                cluster: "1=127.0.0.1:1,2=127.0.0.1:2".into()
            }]
        );
        assert_eq!(
            awaited(&members(&[]), &[&own]),
            [ProblemKind::Joining {
                node: 1,
                address: address(1),
                voter: false
            }]
        );
    }
}
