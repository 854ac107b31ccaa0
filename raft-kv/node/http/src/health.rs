//! Health checks, with the paths, parameters and responses of etcd. Each path tests one thing:
//!
//! - `/livez`: does the node loop work? If not, restart the process.
//! - `/readyz`: can this node serve requests?
//! - `/health`: does the cluster commit writes, does a read succeed, can a write reach the leader,
//!   is no alarm raised, and does the disk of this node work?
//!
//! `?exclude=NAME` leaves out a check, and `/livez/NAME` or `/readyz/NAME` runs only that one.
//!
//! A backlog of entries fails no check while the node works through it. Overload or a slow command
//! delays all nodes at once, so a load balancer would turn a slow cluster into an unavailable one.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hyper::{StatusCode, Uri};
use raft_node_protocol::{
    AlarmKind, Availability, Exclusion, NodeStatus, ProblemKind, format_duration,
};
use raft_node_replica::Freshness;
use raft_node_runtime::monitoring::{Liveness, MonitorRequest, NodeState, SendMonitorRequest};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::routes::{self, HttpResponse, Site};

/// The timeout of the read that a health check performs.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The reason why a check fails after the node loop has stopped.
pub(super) const STOPPING_REASON: &str = "the node is stopping";
/// The maximum apply lag of a ready node, unless the node is working through a backlog.
const APPLY_LAG_MAX: Duration = Duration::from_secs(1);
/// The range of apply lag in which a node counts as busy with a backlog. With less lag, a read is
/// worth waiting for. With more, the database may hang, or the node cannot keep up with the others.
const BACKLOG_APPLY_LAG_RANGE: Range<Duration> =
    Duration::from_millis(200)..Duration::from_secs(60);

/// The checks of `/livez`, by their names. They must depend on nothing that a restart cannot fix,
/// such as other members, a leader or the disk. So etcd's `serializable_read` only checks the node
/// loop here.
const LIVEZ_CHECKS: &[(&str, HealthCheck)] = &[("serializable_read", HealthCheck::NodeLoop)];

/// The checks of `/readyz`. They must depend on no single other member, or one failed node would
/// take the others out of service.
const READYZ_CHECKS: &[(&str, HealthCheck)] = &[
    ("loop", HealthCheck::NodeLoop),
    ("member", HealthCheck::Member),
    ("non_learner", HealthCheck::Voter),
    ("data_corruption", HealthCheck::NotCorrupt),
    ("serializable_read", HealthCheck::SerializableRead),
    ("linearizable_read", HealthCheck::LinearizableRead),
    ("forwarding", HealthCheck::Forwarding),
];

#[derive(Clone, Copy, Debug)]
enum HealthCheck {
    NodeLoop,
    Member,
    Voter,
    NotCorrupt,
    SerializableRead,
    LinearizableRead,
    Forwarding,
}

/// The result of a health check. The error says why the check has failed.
pub(super) type CheckResult = Result<(), String>;

impl HealthCheck {
    /// Runs the check. Returns `None` if the node loop does not respond.
    async fn run(self, site: &Arc<Site>) -> Option<CheckResult> {
        Some(match self {
            Self::NodeLoop => check_liveness(&site.liveness),
            Self::Member => check_is_member(&*site.node_state().await?),
            Self::Voter => check_is_voter(&site.node_state().await?.node),
            Self::NotCorrupt => check_not_corrupt(&*site.node_state().await?),
            Self::SerializableRead => site.try_coalesced_read(Freshness::Stale).await,
            Self::LinearizableRead => {
                // Check the node's state first, which gives a better reason than a read that times
                // out.
                let state = site.node_state().await?;
                match check_keeps_up_with_leader(&state) {
                    Ok(()) => read_linearizably(site, &state).await,
                    Err(reason) => Err(reason),
                }
            }
            Self::Forwarding => site.check_forwarding(&*site.node_state().await?).await,
        })
    }
}

/// Tries a linearizable read, unless it would only wait for a backlog of entries.
async fn read_linearizably(site: &Arc<Site>, state: &NodeState) -> CheckResult {
    // Check for a blocked database first, because the test read ends in the node loop and would
    // miss it.
    if state.is_apply_blocked {
        return Err(reason_with_status_advice(
            site,
            "this node cannot apply entries",
        ));
    }
    if is_applying_backlog(state) {
        return Ok(());
    }

    let Err(reason) = site.try_coalesced_read(Freshness::LinearizableHere).await else {
        return Ok(());
    };

    // Excuse the failed read if a backlog of committed entries has formed just before it.
    match site.node_state().await {
        Some(state) if is_applying_backlog(&state) => Ok(()),
        _ => Err(reason),
    }
}

/// Formats a `reason` that has no details, with the advice on how an operator gets them.
fn reason_with_status_advice(site: &Site, reason: &str) -> String {
    let problem = ProblemKind::DetailsInStatus.with_text(reason);
    site.app_settings.advisor.advise(problem).to_string()
}

/// Whether the node is working through a backlog of committed entries.
fn is_applying_backlog(state: &NodeState) -> bool {
    let is_lagging = state
        .apply_lag
        .is_some_and(|lag| BACKLOG_APPLY_LAG_RANGE.contains(&lag));
    is_lagging && state.is_applying && state.node.leader.is_some()
}

fn check_liveness(liveness: &Liveness) -> CheckResult {
    if liveness.is_live() {
        return Ok(());
    }
    let silence = format_duration(liveness.time_since_last_round());
    Err(format!("the main loop has been stalled for {silence}"))
}

fn check_is_member(state: &NodeState) -> CheckResult {
    // Fail early, so that load balancers take the node out before it has stopped.
    if state.is_stopping {
        return Err(STOPPING_REASON.into());
    }
    match state.membership_index {
        Some(_) => Ok(()),
        None if state.node.is_forming() => Err(state.node.problems_text()),
        None => Err("not a member of the cluster".into()),
    }
}

fn check_is_voter(node: &NodeStatus) -> CheckResult {
    if node.is_learner() {
        return Err("this node has no vote".into());
    }
    Ok(())
}

fn check_not_corrupt(state: &NodeState) -> CheckResult {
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

fn check_keeps_up_with_leader(state: &NodeState) -> CheckResult {
    if state.node.leader.is_none() {
        return Err(format!(
            "no leader for {}",
            format_duration(state.same_leader_for)
        ));
    }

    // Stay unready until the voters have connected to this node. Once it is ready, an orchestrator
    // may stop the leader, and the quorum then relies on these connections.
    if let Some(voter) = state.voter_yet_to_connect {
        return Err(format!(
            "the node has just started; node {voter} has not reached it yet"
        ));
    }

    match state.apply_lag {
        Some(lag) if lag <= APPLY_LAG_MAX || is_applying_backlog(state) => Ok(()),
        Some(lag) => Err(format!("entries are applied {} late", format_duration(lag))),
        None => {
            let unapplied = state.node.last.saturating_sub(state.node.applied);
            Err(format!(
                "the node has just started; {unapplied} log entries are not applied yet"
            ))
        }
    }
}

/// Tries a read at this node, and fails after [`READ_TIMEOUT`].
pub(super) async fn try_local_read(send: &SendMonitorRequest, freshness: Freshness) -> CheckResult {
    let (sender, read) = oneshot::channel();
    send(MonitorRequest::Read(freshness, sender));
    match timeout(READ_TIMEOUT, read).await {
        Ok(Ok(read)) => read.map_err(|failure| failure.to_string()),
        Ok(Err(_)) => Err(STOPPING_REASON.into()),
        Err(_) => Err(format!("it took more than {READ_TIMEOUT:?}")),
    }
}

/// The health checks that the path of a request selects.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe(ProbeScope);

#[derive(Clone, Copy, Debug)]
enum ProbeScope {
    HealthEndpoint,
    AllChecks(&'static [(&'static str, HealthCheck)]),
    SingleCheck(&'static (&'static str, HealthCheck)),
}

impl Probe {
    /// Parses the path of a request. Returns `None` if it is not the path of a health check.
    pub(super) fn from_path(path: &str) -> Option<Self> {
        let single_check = |checks: &'static [(&str, HealthCheck)], wanted| {
            let check = checks.iter().find(|(name, _)| *name == wanted);
            check.map(ProbeScope::SingleCheck)
        };

        let scope = match path.rsplit_once('/')? {
            ("", "health") => ProbeScope::HealthEndpoint,
            ("", "livez") => ProbeScope::AllChecks(LIVEZ_CHECKS),
            ("", "readyz") => ProbeScope::AllChecks(READYZ_CHECKS),
            ("/livez", name) => single_check(LIVEZ_CHECKS, name)?,
            ("/readyz", name) => single_check(READYZ_CHECKS, name)?,
            _ => return None,
        };
        Some(Self(scope))
    }

    /// Runs the selected checks, and returns the HTTP response. As in etcd, unknown parameters and
    /// names have no effect.
    pub(super) async fn respond(self, site: &Arc<Site>, uri: &Uri) -> HttpResponse {
        let mut checks = Vec::new();
        match self.0 {
            ProbeScope::HealthEndpoint => return health_response(check_health(site, uri).await),
            ProbeScope::AllChecks(all) => {
                checks.extend(all.iter().filter(|(name, _)| !is_check_excluded(uri, name)));
            }
            ProbeScope::SingleCheck(check) => checks.push(check),
        }

        let mut lines = String::new();
        let mut has_failed = false;
        for (name, check) in checks {
            let result = check.run(site).await;
            let is_loop_unresponsive = result.is_none();
            let result = result.unwrap_or_else(|| Err(routes::NO_RESPONSE_MESSAGE.into()));
            has_failed |= result.is_err();
            lines += &match &result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(reason) => format!("[-]{name} failed: {reason}\n"),
            };
            // Skip the remaining checks, which would also wait for the unresponsive node loop.
            if is_loop_unresponsive {
                break;
            }
        }

        if has_failed {
            return routes::build_response(
                StatusCode::SERVICE_UNAVAILABLE,
                routes::CONTENT_TYPE_TEXT,
                lines,
            );
        }
        if query_values(uri, "verbose").next().is_none() {
            lines.clear();
        }
        routes::build_response(StatusCode::OK, routes::CONTENT_TYPE_TEXT, lines + "ok\n")
    }
}

/// Runs the checks of `/health`. The reasons match those of etcd, because scripts compare them.
async fn check_health(site: &Arc<Site>, uri: &Uri) -> CheckResult {
    let state = site.node_state().await.ok_or(routes::NO_RESPONSE_MESSAGE)?;
    for kind in [AlarmKind::Corrupt, AlarmKind::NoSpace] {
        let name = kind.name();
        if has_alarm(&state.node, kind) && !is_check_excluded(uri, name) {
            return Err(format!("ALARM {name}"));
        }
    }

    // A serializable check ignores the following faults. Liveness probes restart a node that fails
    // this check, and all nodes may have the same fault.
    let is_serializable = query_values(uri, "serializable").next() == Some("true");
    let mut problems = state.node.problems.iter();
    if !is_serializable && let Some(fault) = problems.find_map(|problem| problem.kind.disk_fault())
    {
        // Report only the kind of the fault, because unauthenticated clients may ask.
        return Err(reason_with_status_advice(site, fault));
    }
    if !is_serializable
        && state
            .node
            .problem(&ProblemKind::ReplicaDivergence)
            .is_some()
    {
        return Err(reason_with_status_advice(site, "replica divergence"));
    }

    // Skip the read where a restart by the probe would not help.
    let outlasts_restart = matches!(
        state.availability,
        Availability::CatchingUp | Availability::Excluded(Exclusion::Outvoted)
    );
    if is_serializable && outlasts_restart {
        return check_liveness(&site.liveness);
    }

    let read = if is_serializable {
        site.try_coalesced_read(Freshness::Stale).await
    } else if state.node.leader.is_some() {
        read_linearizably(site, &state).await
    } else {
        return Err("RAFT NO LEADER".into());
    };
    read.map_err(|reason| format!("RANGE ERROR:{reason}"))?;

    if is_serializable {
        return Ok(());
    }
    site.check_forwarding(&state).await?;

    // The caller has excluded the alarm of this full disk, or the check would have failed above.
    if state.node.has_full_disk() {
        return Ok(());
    }

    if site.is_replication_stalled(&state).await {
        return Err(reason_with_status_advice(
            site,
            "the leader's entries reach no quorum",
        ));
    }

    // Leave out the reason, because it names addresses, and unauthenticated clients may ask.
    let commit = site.check_commit(&state).await;
    commit.map_err(|_| reason_with_status_advice(site, "a test write was not committed"))
}

fn health_response(result: CheckResult) -> HttpResponse {
    // etcd sends "true" and "false" as strings.
    let (status, health, reason) = match result {
        Ok(()) => (StatusCode::OK, "true", String::new()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, "false", reason),
    };
    let body = json!({ "health": health, "reason": reason });
    routes::build_response(status, routes::CONTENT_TYPE_JSON, body.to_string())
}

fn is_check_excluded(uri: &Uri, name: &str) -> bool {
    query_values(uri, "exclude").any(|excluded| excluded == name)
}

/// Returns the values of the query parameter `name`. A parameter without `=` has an empty value.
fn query_values<'a>(uri: &'a Uri, name: &'a str) -> impl Iterator<Item = &'a str> {
    let parameters = uri.query().unwrap_or_default().split('&');
    parameters.filter_map(move |parameter| {
        let (parameter_name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        (parameter_name == name).then_some(value)
    })
}

#[cfg(test)]
mod tests {
    use raft_core::ClusterId;
    use raft_node_protocol::{LeaderHint, NodeRole};

    use super::*;

    fn ready_node_state() -> NodeState {
        let leader = LeaderHint {
            node: 1,
            address: String::new(),
        };
        let mut status = NodeStatus::default();
        status.leader = Some(leader);
        NodeState {
            node: status,
            election_in: None,
            is_pre_candidate: false,
            recent_terms: Vec::new(),
            membership_index: Some(1),
            cluster: ClusterId([1; 16]),
            waits_for: None,
            recent_leaders: Vec::new(),
            same_leader_for: Duration::from_secs(1),
            since_last_commit: Duration::ZERO,
            apply_lag: Some(APPLY_LAG_MAX),
            is_applying: false,
            is_apply_blocked: false,
            is_outvoted: false,
            availability: Availability::Serving,
            voter_yet_to_connect: None,
            is_stopping: false,
        }
    }

    #[test]
    fn node_with_a_backlog_stays_ready_until_its_lag_reaches_a_minute() {
        let late_by = |seconds| NodeState {
            apply_lag: Some(Duration::from_secs(seconds)),
            is_applying: true,
            ..ready_node_state()
        };
        assert_eq!(check_keeps_up_with_leader(&late_by(59)), Ok(()));
        assert!(check_keeps_up_with_leader(&late_by(60)).is_err());
    }

    #[test]
    fn stopping_lagging_leaderless_or_non_voting_node_is_not_ready() {
        let result = |state: &NodeState| {
            check_is_member(state)?;
            check_is_voter(&state.node)?;
            check_keeps_up_with_leader(state)
        };
        assert_eq!(result(&ready_node_state()), Ok(()));

        let changes: [fn(&mut NodeState); 6] = [
            |state| state.is_stopping = true,
            |state| state.apply_lag = Some(APPLY_LAG_MAX + Duration::from_millis(10)),
            |state| state.apply_lag = None,
            |state| state.membership_index = None,
            |state| state.node.leader = None,
            |state| state.node.role = NodeRole::Learner,
        ];
        for change in changes {
            let mut state = ready_node_state();
            change(&mut state);
            assert!(result(&state).is_err(), "{state:?}");
        }
    }
}
