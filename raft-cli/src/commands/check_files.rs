//! The `check --files` command: makes the members scrub their files, and prints the reports.

use std::time::Duration;

use clap::Args;
use raft_kv_api::{DamagedFile, FileCheck, RequestError, bytes_text, counted};
use raft_kv_client::raw::{self, Member};
use raft_kv_client::{Client, EndpointState};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::status::{no_answer, overview};
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{printable, waiting_for};
use crate::values::duration;

/// The default of `--wait`: how long a scrub may make no progress.
const WAIT: Duration = Duration::from_secs(60);

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct FileArgs {
    /// Check only the files of this node
    #[arg(long, value_name = "ID", requires = "files")]
    node: Option<u64>,
    /// Stop waiting for a node after this time without progress [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = duration, requires = "files")]
    wait: Option<Duration>,
    /// Do not wait for the result
    #[arg(long, requires = "files", conflicts_with = "wait")]
    no_wait: bool,
    /// Show the result of the last scrub instead of starting a new one
    #[arg(long, requires = "files")]
    last: bool,
}

/// The scrub report of one node, or the reason why there is none.
struct Checked {
    id: u64,
    result: Result<FileCheck, NotChecked>,
}

/// Why a node has no scrub report.
enum NotChecked {
    /// The node has not scrubbed its files since it started.
    NotStarted,
    Failed(EndpointState),
}

pub(super) async fn check_files(context: &mut Context, args: &FileArgs) -> Outcome {
    let overview = overview(context).await;
    if overview.members.iter().all(|member| member.status.is_err()) {
        return Err(no_answer(&overview));
    }

    let mut checks = JoinSet::new();
    for member in &overview.members {
        let is_member = !member.is_unstarted() && overview.is_member(member) != Some(false);
        let is_chosen = |id: &u64| args.node.map_or(is_member, |node| node == *id);
        if let Some(id) = member.id.filter(is_chosen) {
            let check = check_node(context.patient_client(), member.clone(), *args);
            checks.spawn(async move {
                let result = check.await;
                Checked { id, result }
            });
        }
    }
    if checks.is_empty()
        && let Some(id) = args.node
    {
        let failure = Failure::new(Exit::NotFound, format!("node {id} is not a member"));
        return Err(failure.hint("see `raft-cli member list`"));
    }

    let mut nodes = waiting_for("the nodes to scrub their files", checks.join_all()).await;
    nodes.sort_by_key(|node| node.id);
    if let Some(denial) = nodes.iter().find_map(Checked::denial) {
        return Err(Failure::refused(denial));
    }
    print(context, &nodes, args)
}

/// Starts a scrub on a node, and polls it until all corruption is repaired or progress stops.
async fn check_node(client: Client, node: Member, args: FileArgs) -> Result<FileCheck, NotChecked> {
    let id = node.status.map_err(NotChecked::Failed)?.id;
    let ask = async |start| {
        // A load balancer may choose another node if the connection was lost.
        let status = raw::status(&client, &node.address).await;
        if status.map_err(NotChecked::Failed)?.id != id {
            let why = "another node answers at its address now".to_owned();
            return Err(NotChecked::Failed(EndpointState::Lost(why)));
        }

        let check = client.check_files(&node.address, start).await;
        check
            .map_err(NotChecked::Failed)?
            .ok_or(NotChecked::NotStarted)
    };

    let mut check = ask(!args.last).await?;
    let mut progress_at = Instant::now();
    while !args.no_wait && !is_intact(&check) {
        sleep(RETRY_INTERVAL).await;
        let is_overdue = progress_at.elapsed() >= args.wait.unwrap_or(WAIT);

        match ask(false).await {
            Ok(newer) if newer != check => {
                check = newer;
                progress_at = Instant::now();
            }
            Ok(_) if is_overdue => break,
            // An election may make a node reject requests for a moment.
            Ok(_) | Err(NotChecked::Failed(_)) if !is_overdue => {}
            failed => return failed,
        }
    }
    Ok(check)
}

fn is_intact(check: &FileCheck) -> bool {
    check.has_read_all && check.repaired == check.damaged
}

impl Checked {
    fn denial(&self) -> Option<&RequestError> {
        match &self.result {
            Err(NotChecked::Failed(EndpointState::Error(error))) if error.is_denial() => {
                Some(error)
            }
            _ => None,
        }
    }

    fn summary(&self) -> String {
        let check = match &self.result {
            Ok(check) => check,
            Err(NotChecked::Failed(why)) => return format!("not checked: {why}"),
            Err(NotChecked::NotStarted) => return "not checked since its last start".into(),
        };

        let read = format!(
            "{}, {}",
            counted(check.files, "file"),
            bytes_text(check.bytes)
        );
        let read = if check.has_read_all {
            format!("read {read}")
        } else {
            format!("still reading, so far {read}")
        };
        match check.damaged {
            0 => format!("{read}; no corruption"),
            damaged => format!("{read}; {damaged} corrupt, {} repaired", check.repaired),
        }
    }

    fn json(&self) -> Value {
        let Ok(check) = &self.result else {
            return json!({ "id": self.id, "finished": false, "error": self.summary() });
        };

        let file = |file: &DamagedFile| {
            json!({
                "kind": file.kind.name(),
                "name": file.name,
                "what": file.what,
                "repaired": file.is_repaired,
            })
        };
        json!({
            "id": self.id,
            "finished": check.has_read_all,
            "files": check.files,
            "bytes": check.bytes,
            "damaged": check.damaged,
            "repaired": check.repaired,
            "damaged_files": check.damaged_files.iter().map(file).collect::<Vec<_>>(),
        })
    }
}

/// Returns a failure unless all files are known to be intact. With `may_be_running`, an unfinished
/// scrub is no failure.
fn failure(nodes: &[Checked], may_be_running: bool) -> Option<Failure> {
    let ids = |is_named: &dyn Fn(&Checked) -> bool| {
        let named: Vec<_> = nodes
            .iter()
            .filter(|node| is_named(node))
            .map(|node| format!("node {}", node.id))
            .collect();
        (!named.is_empty()).then(|| named.join(" and "))
    };

    let is_damaged = |node: &Checked| {
        node.result
            .as_ref()
            .is_ok_and(|report| report.repaired < report.damaged)
    };
    if let Some(ids) = ids(&is_damaged) {
        let failure = Failure::new(Exit::Unhealthy, format!("corruption remains on {ids}"));
        return Some(failure.hint("`raft-cli status` says what the repair needs"));
    }

    let is_unchecked = |node: &Checked| match &node.result {
        Ok(check) => !check.has_read_all && !may_be_running,
        Err(_) => true,
    };
    let message = format!("the files of {} were not checked", ids(&is_unchecked)?);
    let hint = "see `raft-cli status`, then run `raft-cli check --files` again";
    Some(Failure::new(Exit::Unavailable, message).hint(hint))
}

fn print(context: &mut Context, nodes: &[Checked], args: &FileArgs) -> Outcome {
    let failure = failure(nodes, args.no_wait);
    let output = &mut context.output;

    if output.is_json() {
        let intact = nodes
            .iter()
            .all(|node| node.result.as_ref().is_ok_and(is_intact));
        let members: Vec<_> = nodes.iter().map(Checked::json).collect();
        output.json(&json!({ "intact": intact, "members": members }))?;
        return failure.map_or(Ok(()), |failure| Err(failure.answered()));
    }

    for node in nodes {
        let summary = printable(&node.summary());
        output.line(format_args!("node {}: {summary}", node.id))?;
        for file in node.result.iter().flat_map(|check| &check.damaged_files) {
            let state = if file.is_repaired {
                "repaired"
            } else {
                "not repaired"
            };
            output.line(format_args!("  {state}: {}", printable(&file.what)))?;
        }
    }
    if args.no_wait && !args.last {
        output.line(output.advice("`raft-cli check --files --last` shows the result"))?;
    }
    failure.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_that_is_left_is_status_10_and_an_unfinished_check_is_6() {
        let status = |has_read_all, repaired, may_be_running| {
            let mut check = FileCheck::default();
            check.has_read_all = has_read_all;
            check.damaged = 2;
            check.repaired = repaired;
            let result = Ok(check);
            failure(&[Checked { id: 1, result }], may_be_running).map(|failure| failure.exit as u8)
        };

        assert_eq!(status(true, 2, false), None);
        assert_eq!(status(true, 1, false), Some(10));
        assert_eq!(status(false, 2, false), Some(6));
        assert_eq!(status(false, 2, true), None);
    }
}
