//! The `leader` command: shows the leader, or transfers leadership.

use clap::{Args, Subcommand};
use raft_kv_client::advanced;
use raft_kv_client::api::ProblemKind;
use raft_kv_client::raw::{Member, Overview, begin_leadership_transfer};
use raft_node_client::PollPause;
use serde_json::json;
use tokio::time::Instant;

use super::status::{fetch_overview, no_response_failure};
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{BOOTSTRAP_HINT, COPIED_NODE_HINT, Exit, Failure, Outcome};

/// Show the leader, or transfer leadership
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raft-cli leader\n  raft-cli leader move 2")]
pub(crate) struct LeaderArgs {
    /// Action; without one, show the leader
    #[command(subcommand)]
    command: Option<LeaderCommand>,
}

/// Actions on the leader.
#[derive(Subcommand, Debug)]
enum LeaderCommand {
    /// Transfer leadership, and print the new leader
    ///
    /// The transfer is temporary if another voter has a higher priority. To keep the new leader
    /// during maintenance, run `member pause` first.
    Move {
        /// Id of the new leader [default: the most up-to-date voter]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
    },
}

pub(super) async fn leader(context: &mut Context, args: LeaderArgs) -> Outcome {
    match args.command {
        None => {
            let overview = wait_for_leader(context).await?;
            print_leader(context, &overview)
        }
        Some(LeaderCommand::Move { id }) => transfer_leadership(context, id).await,
    }
}

/// Transfers leadership, and waits until the new leader says that it leads.
async fn transfer_leadership(context: &mut Context, to: Option<u64>) -> Outcome {
    let to = begin_leadership_transfer(&context.client(), to).await?;

    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    loop {
        let overview = fetch_overview(context).await;
        let leader = overview.leader().map(|leader| leader.id);
        if leader == Some(to) {
            return print_leader(context, &overview);
        }

        if Instant::now() + RETRY_INTERVAL >= context.deadline {
            let message = match leader {
                Some(id) => format!("node {to} did not take over; node {id} leads"),
                None => format!("node {to} did not take over in time, and there is no leader yet"),
            };
            return Err(Failure::new(Exit::Other, message)
                .hint("`raft-cli status` shows how far behind each member is"));
        }
        pause.wait().await;
    }
}

/// Prints the id and address of the leader. `overview` must have a leader.
fn print_leader(context: &mut Context, overview: &Overview) -> Outcome {
    let leader = overview
        .leader()
        .expect("the caller has waited for a leader");

    let id = leader.id;
    let term = leader.term;
    let in_membership = leader.members.iter().find(|member| member.id == id);
    // Fall back to the queried address, because a just removed leader is not in its own membership.
    let queried = overview.members.iter().find(|member| member.id == Some(id));
    let address = in_membership
        .map(|member| &member.address)
        .or(queried.map(|member| &member.address))
        .map_or("", String::as_str);

    let json = json!({ "id": id, "address": address, "term": term });
    Ok(context
        .output
        .write_result(format!("{id} {address}"), &json)?)
}

/// Waits until there is a leader. Returns the status of all members.
pub(super) async fn wait_for_leader(context: &Context) -> Result<Overview, Failure> {
    context.choose_cluster().await?;

    let mut previous_overview = None;
    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    loop {
        let overview = fetch_overview(context).await;
        if overview.leader().is_some() {
            return Ok(overview);
        }

        // Report the previous attempt, if any: one that the deadline cut short says less about the
        // members.
        if Instant::now() >= context.deadline {
            return Err(no_leader_failure(&previous_overview.unwrap_or(overview)));
        }

        let is_late = Instant::now() + RETRY_INTERVAL >= context.deadline;
        // Give up at the deadline, or at once if the cluster has rejected this client permanently.
        if is_late || advanced::permanent_failure(&context.client()).is_some() {
            return Err(no_leader_failure(&overview));
        }

        previous_overview = Some(overview);
        pause.wait().await;
    }
}

fn no_leader_failure(overview: &Overview) -> Failure {
    if overview.members.iter().all(|member| member.status.is_err()) {
        return no_response_failure(overview);
    }

    let descriptions = overview
        .members
        .iter()
        .map(|member| format!("{}: {}", member.address, describe_member(member)))
        .collect::<Vec<_>>()
        .join("; ");
    let mut statuses = overview.members.iter().flat_map(|member| &member.status);
    let hint = if statuses.all(|status| status.problem(&ProblemKind::DuplicateProcess).is_some()) {
        COPIED_NODE_HINT
    } else if overview.forming_nodes().next().is_some() && overview.voter_counts().is_none() {
        BOOTSTRAP_HINT
    } else {
        "start enough members for a quorum and check their network; see `raft-cli status`"
    };
    let message = format!("{} ({descriptions})", overview.no_leader_message());
    Failure::new(Exit::Unavailable, message).hint(hint)
}

/// Describes a member for an error message: its role and problems, or why it has no status.
fn describe_member(member: &Member) -> String {
    match &member.status {
        Err(state) => state.to_string(),
        Ok(status) if status.problems.is_empty() => status.role.name().to_owned(),
        Ok(status) => format!("{}, {}", status.role.name(), status.problems_text()),
    }
}
