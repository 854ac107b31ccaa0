//! Health checks. Each path answers one question:
//!
//! - `/livez`: does the node's loop work? If not, restart the process.
//! - `/readyz`: can this node serve requests?
//! - `/health`: does a linearizable read succeed?

use std::fmt::Write;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::routes::{self, HttpResponse, SendRequest};
use crate::node::monitoring::{Liveness, MonitorRequest, NodeState};

/// Time limit for the read of `/health`.
const READ_MAX: Duration = Duration::from_secs(1);
/// Why a node without a loop does not answer.
pub(super) const STOPPING: &str = "the node is stopping";
/// How late a ready node may apply committed entries.
const BEHIND_MAX: Duration = Duration::from_secs(1);

/// The results of all checks: whether each passed, and a line about it.
#[derive(Debug, Default)]
pub(super) struct Report(Vec<(bool, String)>);

impl Report {
    fn add(&mut self, good: bool, line: String) {
        self.0.push((good, line));
    }

    /// The first failed check, or `ok`. If `verbose`, all checks.
    pub(super) fn answer(&self, verbose: bool) -> HttpResponse {
        let wrong = self.0.iter().find(|(good, _)| !good);
        let status = match wrong {
            Some(_) => StatusCode::SERVICE_UNAVAILABLE,
            None => StatusCode::OK,
        };
        if !verbose {
            return routes::text(status, wrong.map_or("ok", |(_, line)| line.as_str()));
        }
        let mut text = String::new();
        for (good, line) in &self.0 {
            let sign = if *good { '+' } else { '-' };
            // Writing to a string cannot fail.
            let _ = writeln!(text, "[{sign}] {line}");
        }
        routes::answer(status, routes::TEXT, text)
    }
}

/// Checks that the node's loop works. This must depend on nothing that a restart cannot fix, such
/// as other members, a leader or the disk.
pub(super) fn livez(liveness: &Liveness) -> Report {
    let mut report = Report::default();
    let silence = liveness.since_last_round();
    report.add(
        liveness.is_live(),
        format!("loop turned {} ago", words(silence)),
    );
    report
}

/// Checks that this node can serve requests. This must not depend on the health of other members,
/// or one failed node would take the others out of service.
pub(super) fn readyz(state: Option<&NodeState>, liveness: &Liveness) -> Report {
    let mut report = livez(liveness);
    let Some(state) = state else {
        report.add(false, routes::NO_RESPONSE.into());
        return report;
    };
    // Fail early, so that load balancers take the node out before it has stopped.
    if state.stopping {
        report.add(false, STOPPING.into());
    }
    match state.member_by {
        Some(entry) => {
            report.add(true, format!("member of the cluster (log entry {entry})"));
        }
        None if state.node.is_forming() => report.add(false, state.node.error.clone()),
        None => report.add(false, "not a member of the cluster".into()),
    }
    let since = words(state.same_leader_for);
    match &state.node.leader {
        Some(leader) => report.add(true, format!("node {} leads for {since}", leader.node)),
        None => report.add(false, format!("no leader for {since}")),
    }
    match state.behind_for {
        Some(late) if late <= BEHIND_MAX => {
            report.add(true, "all known commits are applied".into());
        }
        Some(late) => report.add(false, format!("entries are applied {} late", words(late))),
        None => {
            let left = state.node.last.saturating_sub(state.node.applied);
            let why = format!("the node has just started; {left} log entries are not applied yet");
            report.add(false, why);
        }
    }
    report
}

/// How long a linearizable read took here; or why it failed.
pub(super) async fn read(send: &SendRequest) -> Result<Duration, String> {
    let started = Instant::now();
    let (sender, read) = oneshot::channel();
    send(MonitorRequest::Read(sender));
    match timeout(READ_MAX, read).await {
        Ok(Ok(Ok(()))) => Ok(started.elapsed()),
        Ok(Ok(Err(failure))) => Err(failure.to_string()),
        Ok(Err(_)) => Err(STOPPING.into()),
        Err(_) => Err(format!("it took more than {READ_MAX:?}")),
    }
}

/// Whether the cluster serves requests that come here, according to a [`read`]. The answer has the
/// form of etcd's, which many tools know. If `verbose`, it lists the checks instead.
pub(super) fn health(
    read: &Result<Duration, String>,
    liveness: &Liveness,
    verbose: bool,
) -> HttpResponse {
    if verbose {
        let mut report = livez(liveness);
        let line = match read {
            Ok(time) => format!("linearizable read took {}", words(*time)),
            Err(why) => format!("linearizable read failed: {why}"),
        };
        report.add(read.is_ok(), line);
        return report.answer(true);
    }
    let (status, health, reason) = match read {
        Ok(_) => (StatusCode::OK, "true", String::new()),
        Err(why) => {
            let reason = format!("a linearizable read failed: {why}");
            (StatusCode::SERVICE_UNAVAILABLE, "false", reason)
        }
    };
    // etcd sends "true" and "false" as strings.
    let body = json!({ "health": health, "reason": reason });
    routes::answer(status, routes::JSON, body.to_string())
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

    use super::*;
    use crate::api::{LeaderHint, NodeStatus};

    fn ready() -> NodeState {
        let leader = LeaderHint {
            node: 1,
            address: String::new(),
        };
        NodeState {
            node: NodeStatus {
                leader: Some(leader),
                ..NodeStatus::default()
            },
            election_in: None,
            recent: Vec::new(),
            member_by: Some(1),
            cluster: ClusterId([1; 16]),
            waits_for: None,
            leaders: Vec::new(),
            same_leader_for: Duration::from_secs(1),
            behind_for: Some(BEHIND_MAX),
            stopping: false,
        }
    }

    #[test]
    fn each_failed_check_makes_a_node_unready() {
        let live = Liveness::new();
        let status = |state| readyz(Some(&state), &live).answer(false).status();
        assert_eq!(status(ready()), StatusCode::OK);
        let stopping = NodeState {
            stopping: true,
            ..ready()
        };
        let behind = NodeState {
            behind_for: Some(BEHIND_MAX + Duration::from_millis(10)),
            ..ready()
        };
        let starting = NodeState {
            behind_for: None,
            ..ready()
        };
        let removed = NodeState {
            member_by: None,
            ..ready()
        };
        let without_leader = NodeState {
            node: NodeStatus::default(),
            ..ready()
        };
        for state in [stopping, behind, starting, removed, without_leader] {
            assert_eq!(status(state), StatusCode::SERVICE_UNAVAILABLE);
        }
    }
}
