//! The `check --files` command: makes the members scrub their files, and prints the reports.

use std::time::Duration;

use clap::Args;
use raft_kv_api::{CorruptFile, RequestError, ScrubReport, bytes_text, counted};
use raft_kv_client::raw::{self, Member};
use raft_kv_client::{Client, EndpointState};
use raft_node_client::PollPause;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::status::{fetch_overview, no_response_failure};
use crate::arg_parsers::parse_nonzero_duration;
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{replace_control_characters, with_waiting_note};

/// The default of `--wait`: how long a scrub may make no progress.
const PROGRESS_TIMEOUT_DEFAULT: Duration = Duration::from_secs(60);

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct ScrubArgs {
    /// Check only the files of this node
    #[arg(long, value_name = "ID", requires = "files")]
    node: Option<u64>,
    /// Stop waiting for a node after this time without progress [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration, requires = "files")]
    wait: Option<Duration>,
    /// Do not wait for the result
    #[arg(long, requires = "files", conflicts_with = "wait")]
    no_wait: bool,
    /// Show the result of the last scrub instead of starting a new one
    #[arg(long, requires = "files")]
    last: bool,
}

/// The scrub report of one node, or the reason why there is none.
struct NodeScrub {
    id: u64,
    result: Result<ScrubReport, NotScrubbed>,
}

/// Why a node has no scrub report.
enum NotScrubbed {
    /// The node has not scrubbed its files since it started.
    NotStarted,
    Failed(EndpointState),
}

pub(super) async fn scrub(context: &mut Context, args: &ScrubArgs) -> Outcome {
    let overview = fetch_overview(context).await;
    if overview.members.iter().all(|member| member.status.is_err()) {
        return Err(no_response_failure(&overview));
    }

    let mut scrubs = JoinSet::new();
    for member in &overview.members {
        let is_member = !member.is_unstarted() && overview.is_member(member) != Some(false);
        let is_chosen = |id: &u64| args.node.map_or(is_member, |node| node == *id);
        if let Some(id) = member.id.filter(is_chosen) {
            let check = scrub_node(context.client_without_deadline(), member.clone(), *args);
            scrubs.spawn(async move {
                let result = check.await;
                NodeScrub { id, result }
            });
        }
    }
    if scrubs.is_empty()
        && let Some(id) = args.node
    {
        let failure = Failure::new(Exit::NotFound, format!("node {id} is not a member"));
        return Err(failure.hint("see `raft-cli member list`"));
    }

    let mut nodes = with_waiting_note("the nodes to scrub their files", scrubs.join_all()).await;
    nodes.sort_by_key(|node| node.id);
    if let Some(denial) = nodes.iter().find_map(NodeScrub::permission_error) {
        return Err(Failure::rejected(denial));
    }
    print_scrub_reports(context, &nodes, args)
}

/// Starts a scrub on a node, and polls it until all corruption is repaired or progress stops.
async fn scrub_node(
    client: Client,
    node: Member,
    args: ScrubArgs,
) -> Result<ScrubReport, NotScrubbed> {
    let id = node.status.map_err(NotScrubbed::Failed)?.id;
    let request_report = async |start| {
        // Check the node's id each time, because a load balancer may reconnect to another node.
        let status = raw::status(&client, &node.address).await;
        if status.map_err(NotScrubbed::Failed)?.id != id {
            let reason = "another node answers at its address now".to_owned();
            return Err(NotScrubbed::Failed(EndpointState::Lost(reason)));
        }

        let report = client.scrub(&node.address, start).await;
        report
            .map_err(NotScrubbed::Failed)?
            .ok_or(NotScrubbed::NotStarted)
    };

    let mut report = request_report(!args.last).await?;
    let mut progress_at = Instant::now();
    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    while !args.no_wait && !is_intact(&report) {
        pause.wait().await;
        let is_overdue = progress_at.elapsed() >= args.wait.unwrap_or(PROGRESS_TIMEOUT_DEFAULT);

        match request_report(false).await {
            Ok(newer) if newer != report => {
                report = newer;
                progress_at = Instant::now();
            }
            Ok(_) if is_overdue => break,
            // Keep polling after a failed request, because an election causes brief rejections.
            Ok(_) | Err(NotScrubbed::Failed(_)) if !is_overdue => {}
            failed => return failed,
        }
    }
    Ok(report)
}

fn is_intact(report: &ScrubReport) -> bool {
    report.has_read_all && report.repaired_count == report.corrupt_count
}

impl NodeScrub {
    fn permission_error(&self) -> Option<&RequestError> {
        match &self.result {
            Err(NotScrubbed::Failed(EndpointState::Error(error))) if error.is_denial() => {
                Some(error)
            }
            _ => None,
        }
    }

    fn summary(&self) -> String {
        let report = match &self.result {
            Ok(report) => report,
            Err(NotScrubbed::Failed(reason)) => return format!("not checked: {reason}"),
            Err(NotScrubbed::NotStarted) => return "not checked since its last start".into(),
        };

        let read = format!(
            "{}, {}",
            counted(report.files, "file"),
            bytes_text(report.bytes)
        );
        let read = if report.has_read_all {
            format!("read {read}")
        } else {
            format!("still reading, so far {read}")
        };
        match report.corrupt_count {
            0 => format!("{read}; no corruption"),
            corrupt => format!(
                "{read}; {corrupt} corrupt, {} repaired",
                report.repaired_count
            ),
        }
    }

    fn json(&self) -> Value {
        let Ok(report) = &self.result else {
            return json!({ "id": self.id, "finished": false, "error": self.summary() });
        };

        let file = |file: &CorruptFile| {
            json!({
                "kind": file.kind.name(),
                "name": file.name,
                "what": file.description,
                "repaired": file.is_repaired,
            })
        };
        json!({
            "id": self.id,
            "finished": report.has_read_all,
            "files": report.files,
            "bytes": report.bytes,
            "damaged": report.corrupt_count,
            "repaired": report.repaired_count,
            "damaged_files": report.corrupt_files.iter().map(file).collect::<Vec<_>>(),
        })
    }
}

/// Returns a failure unless all files are known to be intact. With `may_be_running`, an unfinished
/// scrub is no failure.
fn scrub_failure(nodes: &[NodeScrub], may_be_running: bool) -> Option<Failure> {
    let ids = |is_named: &dyn Fn(&NodeScrub) -> bool| {
        let named: Vec<_> = nodes
            .iter()
            .filter(|node| is_named(node))
            .map(|node| format!("node {}", node.id))
            .collect();
        (!named.is_empty()).then(|| named.join(" and "))
    };

    let is_corrupt = |node: &NodeScrub| {
        node.result
            .as_ref()
            .is_ok_and(|report| report.repaired_count < report.corrupt_count)
    };
    if let Some(ids) = ids(&is_corrupt) {
        let failure = Failure::new(Exit::Unhealthy, format!("corruption remains on {ids}"));
        return Some(failure.hint("`raft-cli status` says what the repair needs"));
    }

    let is_unchecked = |node: &NodeScrub| match &node.result {
        Ok(check) => !check.has_read_all && !may_be_running,
        Err(_) => true,
    };
    let message = format!("the files of {} were not checked", ids(&is_unchecked)?);
    let hint = "see `raft-cli status`, then run `raft-cli check --files` again";
    Some(Failure::new(Exit::Unavailable, message).hint(hint))
}

fn print_scrub_reports(context: &mut Context, nodes: &[NodeScrub], args: &ScrubArgs) -> Outcome {
    let failure = scrub_failure(nodes, args.no_wait);
    let output = &mut context.output;

    if output.is_json() {
        let intact = nodes
            .iter()
            .all(|node| node.result.as_ref().is_ok_and(is_intact));
        let members: Vec<_> = nodes.iter().map(NodeScrub::json).collect();
        output.write_json(&json!({ "intact": intact, "members": members }))?;
        return failure.map_or(Ok(()), |failure| Err(failure.without_json_error()));
    }

    for node in nodes {
        let summary = replace_control_characters(&node.summary());
        output.write_line(format_args!("node {}: {summary}", node.id))?;
        for file in node.result.iter().flat_map(|check| &check.corrupt_files) {
            let state = if file.is_repaired {
                "repaired"
            } else {
                "not repaired"
            };
            output.write_line(format_args!(
                "  {state}: {}",
                replace_control_characters(&file.description)
            ))?;
        }
    }
    if args.no_wait && !args.last {
        output
            .write_line(output.format_advice("`raft-cli check --files --last` shows the result"))?;
    }
    failure.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrepaired_corruption_exits_with_10_and_an_unfinished_scrub_with_6() {
        let status = |has_read_all, repaired, may_be_running| {
            let mut check = ScrubReport::default();
            check.has_read_all = has_read_all;
            check.corrupt_count = 2;
            check.repaired_count = repaired;
            let result = Ok(check);
            scrub_failure(&[NodeScrub { id: 1, result }], may_be_running)
                .map(|failure| failure.exit as u8)
        };

        assert_eq!(status(true, 2, false), None);
        assert_eq!(status(true, 1, false), Some(10));
        assert_eq!(status(false, 2, false), Some(6));
        assert_eq!(status(false, 2, true), None);
    }
}
