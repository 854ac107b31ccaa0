//! Health checks, with the paths, parameters and responses of etcd. Each path tests one thing:
//!
//! - `/livez`: does the node loop work? If not, restart the process.
//! - `/readyz`: can this node serve requests?
//! - `/health`: does a read succeed, can a write reach the leader, is no alarm raised, and does the
//!   disk of this node work?
//!
//! `?exclude=NAME` leaves out a check, and `/livez/NAME` or `/readyz/NAME` runs only that one.
//!
//! A backlog of entries fails no check while the node works through it. Overload or a slow command
//! delays all nodes at once, so a load balancer would turn a slow cluster into an unavailable one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hyper::{StatusCode, Uri};
use raft_node_protocol::{AlarmKind, NodeStatus, ProblemKind, Readability};
use raft_node_replica::Freshness;
use raft_node_runtime::monitoring::{Liveness, MonitorRequest, NodeState, SendRequest};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::routes::{self, HttpResponse, Site};

/// The timeout of the read that a health check performs.
const READ_MAX: Duration = Duration::from_secs(1);
/// The reason why a check fails after the node loop has stopped.
pub(super) const STOPPING: &str = "the node is stopping";
/// The maximum apply lag of a ready node, unless the node is working through a backlog.
const BEHIND_MAX: Duration = Duration::from_secs(1);
/// The range of apply lag in which a node counts as busy with a backlog. With less lag, a read is
/// worth waiting for. With more, the database may hang, or the node cannot keep up with the others.
const BUSY: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(60);

/// The checks of `/livez`, by their names. They must depend on nothing that a restart cannot fix,
/// such as other members, a leader or the disk. So etcd's `serializable_read` only checks the node
/// loop here.
const LIVEZ: &[(&str, Check)] = &[("serializable_read", Check::Loop)];

/// The checks of `/readyz`. They must depend on no single other member, or one failed node would
/// take the others out of service.
const READYZ: &[(&str, Check)] = &[
    ("loop", Check::Loop),
    ("member", Check::Member),
    ("non_learner", Check::Voter),
    ("data_corruption", Check::NotCorrupt),
    ("serializable_read", Check::SerializableRead),
    ("linearizable_read", Check::LinearizableRead),
    ("forwarding", Check::Forwarding),
];

#[derive(Clone, Copy, Debug)]
enum Check {
    Loop,
    Member,
    Voter,
    NotCorrupt,
    SerializableRead,
    LinearizableRead,
    Forwarding,
}

/// The result of a health check. The error says why the check has failed.
pub(super) type Verdict = Result<(), String>;

impl Check {
    /// Runs the check. Returns `None` if the node loop does not respond.
    async fn run(self, site: &Arc<Site>) -> Option<Verdict> {
        Some(match self {
            Self::Loop => is_live(&site.liveness),
            Self::Member => is_member(&*site.node_state().await?),
            Self::Voter => is_voter(&site.node_state().await?.node),
            Self::NotCorrupt => is_not_corrupt(&*site.node_state().await?),
            Self::SerializableRead => site.shared_read(Freshness::Stale).await,
            Self::LinearizableRead => {
                // Check the node's state first, which gives a better reason than a read that times
                // out.
                let state = site.node_state().await?;
                match follows_leader(&state) {
                    Ok(()) => read_linearizably(site, &state).await,
                    Err(why) => Err(why),
                }
            }
            Self::Forwarding => site.reaches_leader(&*site.node_state().await?).await,
        })
    }
}

/// Tries a linearizable read, unless it would only wait for a backlog of entries.
async fn read_linearizably(site: &Arc<Site>, state: &NodeState) -> Verdict {
    // A test read ends in the node loop, so it would not notice a blocked database.
    if state.is_blocked {
        return Err(refer_to_status(site, "this node cannot apply entries"));
    }
    if is_busy(state) {
        return Ok(());
    }

    let Err(why) = site.shared_read(Freshness::LinearizableHere).await else {
        return Ok(());
    };

    // The backlog may have formed just before the read.
    match site.node_state().await {
        Some(state) if is_busy(&state) => Ok(()),
        _ => Err(why),
    }
}

/// Formats a `reason` that has no details, with the advice on how an operator gets them.
fn refer_to_status(site: &Site, why: &str) -> String {
    let problem = ProblemKind::DetailsInStatus.with_text(why);
    site.program.advisor.advise(problem).to_string()
}

/// Whether the node is working through a backlog of committed entries.
fn is_busy(state: &NodeState) -> bool {
    let is_late = state.behind_for.is_some_and(|late| BUSY.contains(&late));
    is_late && state.is_applying && state.node.leader.is_some()
}

fn is_live(liveness: &Liveness) -> Verdict {
    if liveness.is_live() {
        return Ok(());
    }
    let silence = words(liveness.since_last_round());
    Err(format!("the main loop has been stalled for {silence}"))
}

fn is_member(state: &NodeState) -> Verdict {
    // Fail early, so that load balancers take the node out before it has stopped.
    if state.stopping {
        return Err(STOPPING.into());
    }
    match state.member_by {
        Some(_) => Ok(()),
        None if state.node.is_forming() => Err(state.node.problems_text()),
        None => Err("not a member of the cluster".into()),
    }
}

fn is_voter(node: &NodeStatus) -> Verdict {
    if node.is_learner() {
        return Err("this node has no vote".into());
    }
    Ok(())
}

fn is_not_corrupt(state: &NodeState) -> Verdict {
    if has_alarm(&state.node, AlarmKind::Corrupt) {
        return Err(format!("alarm activated: {}", AlarmKind::Corrupt.name()));
    }
    if state.is_outvoted {
        return Err("this node has diverged from a majority".into());
    }
    Ok(())
}

fn has_alarm(node: &NodeStatus, kind: AlarmKind) -> bool {
    let alarms = node.alarms_in_force();
    alarms.iter().any(|alarm| alarm.kind == kind)
}

fn follows_leader(state: &NodeState) -> Verdict {
    if state.node.leader.is_none() {
        return Err(format!("no leader for {}", words(state.same_leader_for)));
    }

    // Once this node is ready, an orchestrator may stop the leader. The quorum then relies on the
    // connection between this node and the other voters.
    if let Some(voter) = state.voter_yet_to_connect {
        return Err(format!(
            "the node has just started; node {voter} has not reached it yet"
        ));
    }

    match state.behind_for {
        Some(late) if late <= BEHIND_MAX || is_busy(state) => Ok(()),
        Some(late) => Err(format!("entries are applied {} late", words(late))),
        None => {
            let left = state.node.last.saturating_sub(state.node.applied);
            Err(format!(
                "the node has just started; {left} log entries are not applied yet"
            ))
        }
    }
}

/// Tries a read at this node, and fails after [`READ_TIMEOUT`].
pub(super) async fn read(send: &SendRequest, freshness: Freshness) -> Verdict {
    let (sender, read) = oneshot::channel();
    send(MonitorRequest::Read(freshness, sender));
    match timeout(READ_MAX, read).await {
        Ok(Ok(read)) => read.map_err(|failure| failure.to_string()),
        Ok(Err(_)) => Err(STOPPING.into()),
        Err(_) => Err(format!("it took more than {READ_MAX:?}")),
    }
}

/// The health checks that the path of a request selects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe(Scope);

#[derive(Clone, Copy, Debug)]
enum Scope {
    Health,
    All(&'static [(&'static str, Check)]),
    One(&'static (&'static str, Check)),
}

impl Probe {
    /// Parses the path of a request. Returns `None` if it is not the path of a health check.
    pub(super) fn of(path: &str) -> Option<Self> {
        let one = |checks: &'static [(&str, Check)], wanted| {
            let check = checks.iter().find(|(name, _)| *name == wanted);
            check.map(Scope::One)
        };

        let scope = match path.rsplit_once('/')? {
            ("", "health") => Scope::Health,
            ("", "livez") => Scope::All(LIVEZ),
            ("", "readyz") => Scope::All(READYZ),
            ("/livez", name) => one(LIVEZ, name)?,
            ("/readyz", name) => one(READYZ, name)?,
            _ => return None,
        };
        Some(Self(scope))
    }

    /// Runs the selected checks, and returns the HTTP response. As in etcd, unknown parameters and
    /// names have no effect.
    pub(super) async fn answer(self, site: &Arc<Site>, uri: &Uri) -> HttpResponse {
        let mut checks = Vec::new();
        match self.0 {
            Scope::Health => return health_response(health(site, uri).await),
            Scope::All(all) => checks.extend(all.iter().filter(|(name, _)| !excludes(uri, name))),
            Scope::One(check) => checks.push(check),
        }

        let mut lines = String::new();
        let mut has_failed = false;
        for (name, check) in checks {
            let verdict = check.run(site).await;
            let is_silent = verdict.is_none();
            let verdict = verdict.unwrap_or_else(|| Err(routes::NO_RESPONSE.into()));
            has_failed |= verdict.is_err();
            lines += &match &verdict {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(why) => format!("[-]{name} failed: {why}\n"),
            };
            // Each further check would wait for the loop in vain.
            if is_silent {
                break;
            }
        }

        if has_failed {
            return routes::build_response(StatusCode::SERVICE_UNAVAILABLE, routes::TEXT, lines);
        }
        if values(uri, "verbose").next().is_none() {
            lines.clear();
        }
        routes::build_response(StatusCode::OK, routes::TEXT, lines + "ok\n")
    }
}

/// Runs the checks of `/health`. The reasons match those of etcd, because scripts compare them.
async fn health(site: &Arc<Site>, uri: &Uri) -> Verdict {
    let state = site.node_state().await.ok_or(routes::NO_RESPONSE)?;
    for kind in [AlarmKind::Corrupt, AlarmKind::NoSpace] {
        let name = kind.name();
        if has_alarm(&state.node, kind) && !excludes(uri, name) {
            return Err(format!("ALARM {name}"));
        }
    }

    // A serializable check ignores the following faults. Liveness probes restart a node that fails
    // this check, and all nodes may have the same fault.
    let is_serializable = values(uri, "serializable").next() == Some("true");
    let mut problems = state.node.problems.iter();
    if !is_serializable && let Some(fault) = problems.find_map(|problem| problem.kind.disk_fault())
    {
        // Report only the kind of the fault, because unauthenticated clients may ask.
        return Err(refer_to_status(site, fault));
    }
    if !is_serializable && state.node.problem(&ProblemKind::DifferentData).is_some() {
        return Err(refer_to_status(site, "replica divergence"));
    }
    if !is_serializable
        && state
            .node
            .problem(&ProblemKind::ReplicationStalled)
            .is_some()
    {
        return Err(refer_to_status(site, "replication has stalled"));
    }

    // Catching up depends on other nodes, and after a restart it would begin again.
    if is_serializable && state.readability == Readability::CatchingUp {
        return is_live(&site.liveness);
    }

    let read = if is_serializable {
        site.shared_read(Freshness::Stale).await
    } else if state.node.leader.is_some() {
        read_linearizably(site, &state).await
    } else {
        return Err("RAFT NO LEADER".into());
    };
    read.map_err(|why| format!("RANGE ERROR:{why}"))?;

    if is_serializable {
        return Ok(());
    }
    site.reaches_leader(&state).await
}

fn health_response(verdict: Verdict) -> HttpResponse {
    // etcd sends "true" and "false" as strings.
    let (status, health, reason) = match verdict {
        Ok(()) => (StatusCode::OK, "true", String::new()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
    };
    let body = json!({ "health": health, "reason": reason });
    routes::build_response(status, routes::JSON, body.to_string())
}

fn excludes(uri: &Uri, name: &str) -> bool {
    values(uri, "exclude").any(|excluded| excluded == name)
}

/// Returns the values of the query parameter `name`. A parameter without `=` has an empty value.
fn values<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = &'a str> {
    let parameters = uri.query().unwrap_or_default().split('&');
    parameters.filter_map(move |parameter| {
        let (found, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        (found == name).then_some(value)
    })
}

/// Formats a duration for people.
fn words(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        seconds => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::ClusterId;
    use raft_node_protocol::{LeaderHint, NodeRole};

    use super::*;

    fn ready() -> NodeState {
        let leader = LeaderHint {
            node: 1,
            address: String::new(),
        };
        let mut status = NodeStatus::default();
        status.leader = Some(leader);
        NodeState {
            node: status,
            election_in: None,
            recent: Vec::new(),
            member_by: Some(1),
            cluster: ClusterId([1; 16]),
            waits_for: None,
            leaders: Vec::new(),
            same_leader_for: Duration::from_secs(1),
            behind_for: Some(BEHIND_MAX),
            is_applying: false,
            is_blocked: false,
            is_outvoted: false,
            readability: Readability::Readable,
            voter_yet_to_connect: None,
            stopping: false,
        }
    }

    #[test]
    fn a_busy_node_is_tolerated_until_it_seems_to_hang() {
        let late_by = |seconds| NodeState {
            behind_for: Some(Duration::from_secs(seconds)),
            is_applying: true,
            ..ready()
        };
        assert_eq!(follows_leader(&late_by(59)), Ok(()));
        assert!(follows_leader(&late_by(60)).is_err());
    }

    #[test]
    fn each_of_these_states_fails_a_check() {
        let verdict = |state: &NodeState| {
            is_member(state)?;
            is_voter(&state.node)?;
            follows_leader(state)
        };
        assert_eq!(verdict(&ready()), Ok(()));

        let changes: [fn(&mut NodeState); 6] = [
            |state| state.stopping = true,
            |state| state.behind_for = Some(BEHIND_MAX + Duration::from_millis(10)),
            |state| state.behind_for = None,
            |state| state.member_by = None,
            |state| state.node.leader = None,
            |state| state.node.role = NodeRole::Learner,
        ];
        for change in changes {
            let mut state = ready();
            change(&mut state);
            assert!(verdict(&state).is_err(), "{state:?}");
        }
    }
}
