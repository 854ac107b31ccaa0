//! The `health` command: checks the health of the cluster, or waits until it is healthy.

use std::borrow::Cow;
use std::time::Duration;

use clap::Args;
use raft_kv_api::{NodeStatus, counted};
use raft_kv_client::raw::{self, Overview};
use raft_kv_client::{Cause, EndpointState, advanced};
use raft_kv_command_line::advice;
use raft_node_client::{Health, PollPause};
use serde_json::json;
use tokio::time::Instant;

use super::status::{SPLIT_BRAIN_HINT, fetch_overview_until, no_response_failure};
use crate::arg_parsers::parse_nonzero_duration;
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{BOOTSTRAP_HINT, Exit, FULL_DISK_HINT, Failure, Outcome};
use crate::output::with_waiting_note;

/// How long `--all` waits without `--wait`, after its first test write. Even a healthy member may
/// lack the newest entries for a moment.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Check the health of the cluster
///
/// The cluster is healthy if it commits a test write, which changes no data and needs no
/// permission. No alarm may be raised, no replica may have diverged, and no node's certificate may
/// be about to expire. There must be no split brain: all endpoints belong to one cluster, and no
/// two nodes lead independently. Exit with status 10 if the cluster is unhealthy. A new fault may
/// take four election timeouts to show.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  raft-cli health || echo 'cluster is down'
  raft-cli health --wait 1m && ./deploy.sh")]
pub(crate) struct HealthArgs {
    /// Wait up to this long for the cluster to become healthy, such as 30s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
    wait: Option<Duration>,
    /// Every member, including learners, must store the test write and have no disk fault, and all
    /// voters must reach each other, quickly and with large packets too. With three or more voters,
    /// any one node may then be stopped
    #[arg(long)]
    all: bool,
}

/// The result of one health check.
struct HealthReport {
    health: Health,
    /// Problems of single members that make the cluster unhealthy: certificates that are about to
    /// expire and, with `--all`, all other problems.
    problems: Vec<String>,
    /// Without `--all`: problems of single members of a cluster that works.
    warnings: Vec<String>,
    hint: Cow<'static, str>,
    /// Whether a node belongs to another cluster than the first one that the client connected to,
    /// or the client has found a copy.
    has_other_cluster: bool,
}

pub(super) async fn health(context: &mut Context, args: &HealthArgs) -> Outcome {
    with_waiting_note("a healthy cluster", check_until_healthy(context, args)).await
}

async fn check_until_healthy(context: &mut Context, args: &HealthArgs) -> Outcome {
    if args.wait.is_none() && !args.all {
        let report = check_health(context, None).await;
        return print_health(context, report);
    }

    // With `--all`: the index of the first test write. Each member has to store and apply all
    // entries up to there.
    let mut committed = None;
    let mut end = Instant::now() + args.wait.unwrap_or(CATCH_UP_TIMEOUT);
    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    loop {
        // Give the last check enough time for all requests. Otherwise it would always fail.
        let remaining = end.saturating_duration_since(Instant::now());
        // Without `--wait`, `--timeout` is the limit.
        if args.wait.is_some() {
            context.deadline = Instant::now()
                + remaining
                    .max(3 * context.status_timeout())
                    .min(context.global.timeout);
        }

        let had_written = committed.is_some();
        let report = check_health(context, args.all.then_some(&mut committed)).await;
        // The statuses of this check are older than its write, so give the members their time.
        if !had_written && committed.is_some() {
            end = end.max(context.deadline.min(Instant::now() + CATCH_UP_TIMEOUT));
        }

        let is_healthy = report.health.is_healthy() && report.problems.is_empty();
        if is_healthy || Instant::now() + RETRY_INTERVAL >= end {
            return print_health(context, report);
        }
        pause.wait().await;

        // Reconnect if another cluster has appeared, because a client stays with its first cluster,
        // which may be about to halt. The shell keeps its client, so that later commands do not
        // write to another cluster unnoticed.
        if report.has_other_cluster && !context.is_shell {
            context.reconnect()?;
            committed = None;
        }
    }
}

/// Checks the cluster once. With `--all`, `committed` keeps the index that all members must reach.
async fn check_health(context: &Context, committed: Option<&mut Option<u64>>) -> HealthReport {
    // A member that does not respond may use up the time limit. Leave some time for the write, and
    // some for finding out why it has failed.
    let remaining = context.deadline.saturating_duration_since(Instant::now());
    let step_time = context.status_timeout().min(remaining / 3);
    let mut overview = fetch_overview_until(context, context.deadline - 2 * step_time).await;
    let mut health = overview.health();

    // Try the write only with a leader and a quorum. Otherwise it would just time out.
    let mut written = None;
    let mut has_write_failed = false;
    if health.is_healthy() {
        let client = context.client().until(context.deadline - step_time);
        match client.confirm_commit().await {
            Ok(index) => written = Some(index),
            // Ask the nodes again, because an idle cluster may have noticed the cause only now.
            Err(error) => {
                has_write_failed = true;
                overview = fetch_overview_until(context, context.deadline).await;
                health = overview.health_after_failed_write(error);
            }
        }
    }

    let mut warnings = Vec::new();
    if written.is_some()
        && let Some(leader) = fetch_leader_status(context, &overview).await
    {
        health.voters_reached = leader.responsive_voters().count();
        // With `--all`, silent or lagging members are reported below, as problems instead of
        // warnings.
        if committed.is_none() {
            warnings = collect_health_warnings(context, &overview, leader).await;
        }
    }
    // With `--all`, disk faults are reported below, as problems instead of warnings.
    if committed.is_none() {
        warnings.extend(overview.disk_faults());
    }
    warnings.extend(overview.divergence_check_gaps());

    let mut problems: Vec<String> = overview.expiring_certificates().collect();
    if let Some(committed) = committed {
        // Keep the index of the first write, because new entries would move the goal.
        *committed = committed.or(written);
        for problem in overview.member_problems(committed.unwrap_or(0)) {
            if !health.failures.contains(&problem.text) {
                problems.push(problem.text);
            }
        }
    }

    let mut statuses = overview.members.iter().map(|member| &member.status);
    let mismatch =
        advanced::permanent_failure(&context.client()).filter(Cause::is_cluster_mismatch);
    HealthReport {
        health,
        problems,
        warnings,
        has_other_cluster: mismatch.is_some()
            || statuses.any(|status| matches!(status, Err(EndpointState::OtherCluster))),
        hint: mismatch
            .and_then(|cause| Failure::unavailable(&cause.into()).hint)
            .unwrap_or_else(|| choose_hint(&overview, has_write_failed)),
    }
}

/// Chooses what to advise if the cluster is unhealthy.
fn choose_hint(overview: &Overview, has_write_failed: bool) -> Cow<'static, str> {
    let has_membership = overview.voter_counts().is_some();
    let mut statuses = overview.members.iter().flat_map(|member| &member.status);

    if !has_membership && overview.forming_nodes().next().is_some() {
        BOOTSTRAP_HINT.into()
    } else if !has_membership {
        no_response_failure(overview).hint.unwrap_or_default()
    } else if overview.split_brain().is_some() {
        SPLIT_BRAIN_HINT.into()
    } else if has_write_failed && statuses.any(NodeStatus::has_full_disk) {
        FULL_DISK_HINT.into()
    } else {
        "`raft-cli status` shows every member".into()
    }
}

/// Fetches the leader's status again. Call it after a write, by which time even a new leader has
/// heard from a quorum.
async fn fetch_leader_status(context: &Context, overview: &Overview) -> Option<NodeStatus> {
    let id = overview.leader()?.id;
    let mut members = overview.members.iter();
    let leader = members.find(|member| member.id == Some(id))?;
    raw::status(&context.client(), &leader.address).await.ok()
}

/// Collects warnings about members that do not respond to the leader or lag behind it, and about a
/// nearly full store.
async fn collect_health_warnings(
    context: &Context,
    overview: &Overview,
    leader: NodeStatus,
) -> Vec<String> {
    let committed = overview.leader().map_or(0, |leader| leader.commit);
    let find_lagging = |leader: &NodeStatus| {
        let responsive = leader
            .members
            .iter()
            .filter(|member| leader.is_responsive(member));
        let lags =
            responsive.map(|member| (member.id, committed.saturating_sub(member.match_index)));
        lags.filter(|(_, lag)| *lag > 0).collect::<Vec<_>>()
    };

    let mut lagging = find_lagging(&leader);
    let mut pause = PollPause::up_to(RETRY_INTERVAL / 4);
    let end = Instant::now() + RETRY_INTERVAL;
    // Under load, the newest entries are still on their way. Look again until they have arrived.
    while !lagging.is_empty() && Instant::now() < end {
        pause.wait().await;
        if let Some(leader) = fetch_leader_status(context, overview).await {
            lagging = find_lagging(&leader);
        }
    }
    format_warnings(&leader, lagging)
}

/// Formats the warnings of a health check. `lagging` has the id of each lagging member, with the
/// number of entries that it lacks.
fn format_warnings(leader: &NodeStatus, lagging: Vec<(u64, u64)>) -> Vec<String> {
    let mut warnings = Vec::new();
    for member in leader
        .members
        .iter()
        .filter(|member| !leader.is_responsive(member))
    {
        warnings.push(format!(
            "node {}: {}",
            member.id,
            member.last_contact_text()
        ));
    }
    for (id, lag) in lagging {
        warnings.push(format!("node {id} is {} behind", counted(lag, "entry")));
    }
    warnings.extend(
        leader
            .state_warning()
            .map(|problem| advice::STORE.advise(problem).to_string()),
    );
    warnings
}

fn print_health(context: &mut Context, report: HealthReport) -> Outcome {
    let HealthReport {
        health,
        problems,
        warnings,
        hint,
        ..
    } = report;
    let reasons: Vec<String> = health.failures.iter().cloned().chain(problems).collect();
    let is_healthy = reasons.is_empty();

    let output = &mut context.output;
    if output.is_json() {
        output.write_json(&json!({
            "healthy": is_healthy,
            "leader": health.leader,
            "voters": health.voters,
            "voters_reachable": health.voters_reached,
            "reasons": reasons,
            "warnings": warnings,
        }))?;
    } else if is_healthy {
        let summary = format!("healthy: {}", health.summary());
        let parts: Vec<String> = [summary].into_iter().chain(warnings).collect();
        output.write_line(parts.join("; "))?;
    }

    if is_healthy {
        return Ok(());
    }
    let message = format!("unhealthy: {}", reasons.join("; "));
    // Print no separate JSON error, because the health report above already has the reasons.
    let failure = Failure::new(Exit::Unhealthy, message).without_json_error();
    Err(failure.hint(hint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_is_nearly_full_is_a_warning() {
        let mut leader = NodeStatus::default();
        leader.state_bytes = 9;
        leader.state_max = 10;
        let lagging = vec![(2, 7)];
        assert_eq!(
            format_warnings(&leader, lagging),
            [
                "node 2 is 7 entries behind",
                "the data takes 90 % of its size limit; for more space, raise --state-max of every node"
            ]
        );
        leader.state_bytes = 7;
        assert!(format_warnings(&leader, Vec::new()).is_empty());
    }
}
