//! The `member` command: lists the members, and changes the membership.

use std::cmp::Reverse;
use std::time::Duration;

use clap::Subcommand;
use raft_kv_client::raw::Overview;
use raft_kv_client::{JoinAs, MemberChange, MemberInfo, MemberKind};
use raft_kv_command_line::address::{host_and_port, split_list};
use raft_node_client::{PollPause, member_infos};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::leader::wait_for_leader;
use super::status::{
    describe_problem, fetch_overview, fetch_overview_until, voter_replacement_notes,
};
use crate::arg_parsers::parse_nonzero_duration;
use crate::context::{Context, RETRY_INTERVAL};
use crate::failure::{Exit, Failure, Outcome};
use crate::output::{
    add_json_field, format_table, print_note, replace_control_characters, with_waiting_note,
};

/// How long `member add` waits for a node that may have been started just before.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(2);

/// Add, update, remove or list members
///
/// Each membership change prints the new list of members. Only one change runs at a time. Repeating
/// a change is safe: it does nothing if it has already been made.
#[derive(Subcommand, Debug)]
#[command(after_help = "\
Example:
  # on the new machine, before or after `member add`
  raft-kv serve --id 4 --join --listen 10.0.0.4:7101 --data-dir data --tls-dir node-4
  # anywhere
  raft-cli member add 4 10.0.0.4:7101 --voter
  raft-cli member remove 2")]
pub(crate) enum MemberCommand {
    /// List the members
    #[command(visible_alias = "ls")]
    List,
    /// Add a node, or replace one that lost its disk
    ///
    /// Start the node with --join (in your application: `NodeConfig::joining`), before or after
    /// this command. A node that replaces a member must already be running.
    ///
    /// A new member is a learner by default. With --voter, the command waits until a running node
    /// can vote. A node that is not running yet is listed as unstarted, and has no vote. After you
    /// start it, use `member promote` to wait until it votes.
    Add {
        /// Node id
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        /// Address at which the other members reach the node, HOST:PORT
        address: String,
        /// Make it a voter as soon as it has caught up
        #[arg(long)]
        voter: bool,
        /// Make it a standby, which replaces a dead voter automatically
        #[arg(long, conflicts_with = "voter")]
        standby: bool,
        /// Replace a member even if it still responds
        #[arg(long)]
        force: bool,
    },
    /// Make a learner a voter as soon as it has caught up
    Promote {
        /// Node id
        id: u64,
    },
    /// Make a learner a standby, which replaces a dead voter automatically
    Standby {
        /// Node id
        id: u64,
        /// Make it an ordinary learner again
        #[arg(long)]
        off: bool,
    },
    /// Set the leader priority of a voter
    ///
    /// The leader transfers leadership to a voter with a higher priority once that voter has kept
    /// up for ten election timeouts. When the leader fails, the voters with the highest priority
    /// campaign first. Any voter can still lead if it must.
    /// `member pause` suspends these transfers.
    Priority {
        /// Node id
        id: u64,
        /// Priority from 0 (the default) to 255; a higher number is preferred
        priority: u8,
    },
    /// Add and remove members until the voters match a list
    ///
    /// This is for deployment tools, such as the Helm chart. It first adds the missing voters,
    /// which need not run yet. When all listed nodes vote, it removes the other voters. Other
    /// learners and standbys stay, and no address changes.
    SetVoters {
        /// All voters, as in `raft-kv serve --cluster`
        #[arg(
            value_name = "ID=HOST:PORT,…",
            required = true,
            value_parser = parse_voters
        )]
        voters: Vec<Voters>,
    },
    /// Pause automatic replacements, readmissions and leadership transfers by priority
    Pause {
        /// Length of the pause from now on, at most 24h
        #[arg(value_parser = parse_nonzero_duration)]
        time: Duration,
    },
    /// End a pause from `member pause` early
    Resume,
    /// Change the address of a member
    Update {
        /// Node id
        id: u64,
        /// New address at which the other members reach the node, HOST:PORT
        address: String,
        /// Change the address even if the member does not respond there, still runs at the old
        /// one, or is a leader that the others could not replace
        #[arg(long)]
        force: bool,
    },
    /// Remove a member; its data directory is not deleted
    #[command(visible_alias = "rm")]
    Remove {
        /// Node id
        id: u64,
        /// Remove the member even if the remaining voters could not commit; without this flag, the
        /// command waits for them until --timeout
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn member(context: &mut Context, command: MemberCommand) -> Outcome {
    match command {
        MemberCommand::List => list_members(context, None).await,
        MemberCommand::Add {
            id,
            address,
            voter,
            standby,
            force,
        } => {
            let role = if voter {
                JoinAs::Voter
            } else if standby {
                JoinAs::Standby
            } else {
                JoinAs::Learner
            };
            let add = MemberChange::add(id, host_and_port(&address), role).force(force);
            let (changed, members) = change_membership(context, add).await?;
            let (members, advice) = wait_for_node_start(context, id, members).await;
            if let Some(advice) = advice {
                print_members(context, Some(changed), &members)?;
                return print_notes(context, [format!("node {id}: {advice}")]);
            }

            // Wait for promotion also without --voter if the member is a voter that lost its disk.
            let promotable =
                |member: &MemberInfo| member.id == id && member.kind == MemberKind::Promotable;
            if voter || members.iter().any(promotable) {
                with_waiting_note(
                    format!("node {id} to catch up"),
                    wait_for_promotion(context, id, changed, members),
                )
                .await
            } else {
                print_members(context, Some(changed), &members)
            }
        }
        MemberCommand::Promote { id } => {
            let (changed, members) = change_membership(context, MemberChange::promote(id)).await?;
            with_waiting_note(
                format!("node {id} to catch up"),
                wait_for_promotion(context, id, changed, members),
            )
            .await
        }
        MemberCommand::Standby { id, off } => {
            let (changed, members) =
                change_membership(context, MemberChange::set_standby(id, !off)).await?;
            print_members(context, Some(changed), &members)
        }
        MemberCommand::Priority { id, priority } => {
            let (changed, _) =
                change_membership(context, MemberChange::set_priority(id, priority)).await?;
            list_members(context, Some(changed)).await
        }
        MemberCommand::SetVoters { voters } => set_voters(context, &voters.concat()).await,
        MemberCommand::Pause { time } => pause_replacements(context, time).await,
        MemberCommand::Resume => pause_replacements(context, Duration::ZERO).await,
        MemberCommand::Update { id, address, force } => {
            let update = MemberChange::set_address(id, host_and_port(&address)).force(force);
            let (changed, members) = change_membership(context, update).await?;
            print_members(context, Some(changed), &members)
        }
        MemberCommand::Remove { id, force } => {
            let (changed, members) =
                change_membership(context, MemberChange::remove(id).force(force)).await?;
            print_members(context, Some(changed), &members)
        }
    }
}

/// Prints the members, and any reasons why standbys cannot replace dead voters.
async fn list_members(context: &mut Context, changed: Option<bool>) -> Outcome {
    // Take the members from the leader, because other nodes may have an outdated membership.
    let overview = wait_for_leader(context).await?;
    let members = overview.leader().map_or(&[][..], |leader| &leader.members);
    let members = member_infos(members);
    print_members(context, changed, &members)?;

    let unstarted = members.iter().filter(|member| member.incarnation.is_none());
    let advice = unstarted.map(|member| {
        format!(
            "node {}: {}",
            member.id,
            describe_problem(&overview, overview.unstarted_problem(member))
        )
    });
    let replacements = voter_replacement_notes(&overview);
    print_notes(context, advice.chain(replacements))
}

/// Prints lines below the table of members.
fn print_notes(context: &mut Context, notes: impl IntoIterator<Item = String>) -> Outcome {
    let notes: Vec<String> = notes
        .into_iter()
        .map(|note| context.output.format_advice(&note))
        .collect();
    if !notes.is_empty() && !context.output.is_json() {
        context
            .output
            .write_text(format!("\n{}\n", notes.join("\n")))?;
    }
    Ok(())
}

/// The ids and addresses of voters.
type Voters = Vec<(u64, String)>;

/// Parses `ID=HOST:PORT,…`.
fn parse_voters(list: &str) -> Result<Voters, &'static str> {
    let voters: Voters = split_list(list)
        .map(parse_voter)
        .collect::<Result<_, _>>()?;
    if voters.is_empty() {
        return Err("the list is empty");
    }
    Ok(voters)
}

/// Parses `ID=HOST:PORT`.
fn parse_voter(text: &str) -> Result<(u64, String), &'static str> {
    let parsed = text.split_once('=').and_then(|(id, address)| {
        let id = id.trim().parse().ok().filter(|id| *id > 0)?;
        Some((id, host_and_port(address)))
    });
    parsed.ok_or("use ID=HOST:PORT, with an id of at least 1")
}

async fn set_voters(context: &mut Context, voters: &[(u64, String)]) -> Outcome {
    let overview = wait_for_leader(context).await?;
    let members = overview.leader().map_or(&[][..], |leader| &leader.members);
    let mut members: Vec<MemberInfo> = member_infos(members);
    members.sort_by_key(|member| Reverse(member.id));

    let votes =
        |member: &MemberInfo| matches!(member.kind, MemberKind::Voter | MemberKind::Promotable);
    let is_listed = |member: &MemberInfo| voters.iter().any(|(id, _)| *id == member.id);
    // Require one voter in common, so that a list meant for another cluster cannot dismantle this
    // one.
    let has_listed_address =
        |member: &MemberInfo| voters.contains(&(member.id, member.address.clone()));
    if !members
        .iter()
        .any(|member| votes(member) && has_listed_address(member))
    {
        let message = "the list has none of the present voters with its address";
        return Err(Failure::usage(message).hint("see `raft-cli member list`"));
    }

    let mut changed = false;
    for (id, address) in voters {
        let next = match members.iter().find(|member| member.id == *id) {
            None => MemberChange::add(*id, address, JoinAs::Voter),
            Some(member) if !votes(member) => MemberChange::promote(*id),
            Some(member) => {
                if member.address != *address {
                    let kept = replace_control_characters(&member.address);
                    print_note(format_args!(
                        "node {id} keeps its address {kept}; `raft-cli member update` changes it"
                    ));
                }
                continue;
            }
        };
        changed |= change_membership(context, next).await?.0;
    }

    for member in members
        .iter()
        .filter(|member| votes(member) && !is_listed(member))
    {
        if member.kind == MemberKind::Voter {
            with_waiting_note(
                "the new voters to catch up",
                wait_until_all_vote(context, voters),
            )
            .await?;
        }
        changed |= change_membership(context, MemberChange::remove(member.id))
            .await?
            .0;
    }
    list_members(context, Some(changed)).await
}

/// Waits until all listed nodes are voters, so that a removal cannot leave fewer voters than the
/// list has.
async fn wait_until_all_vote(context: &Context, voters: &[(u64, String)]) -> Outcome {
    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    loop {
        let overview = wait_for_leader(context).await?;
        let members = overview.leader().map_or(&[][..], |leader| &leader.members);
        let votes = |id: u64| members.iter().any(|member| member.id == id && member.voter);
        let Some((id, _)) = voters.iter().find(|(id, _)| !votes(*id)) else {
            return Ok(());
        };

        if Instant::now() + 2 * RETRY_INTERVAL >= context.deadline {
            let message = format!("node {id} cannot vote yet, so the other voters stay");
            return Err(Failure::new(Exit::Other, message)
                .hint("start it, and repeat this command with a longer --timeout"));
        }
        pause.wait().await;
    }
}

async fn pause_replacements(context: &mut Context, time: Duration) -> Outcome {
    let (changed, _) = change_membership(context, MemberChange::pause_replacements(time)).await?;
    list_members(context, Some(changed)).await
}

/// Changes the membership. Returns whether anything changed, and the new members.
async fn change_membership(
    context: &Context,
    change: MemberChange,
) -> Result<(bool, Vec<MemberInfo>), Failure> {
    let after = context.client().change_members(change).await?;
    Ok((after.changed, after.members))
}

/// Waits a moment for the node of an unstarted member. Returns the members, and how to start the
/// node if it still does not run.
async fn wait_for_node_start(
    context: &Context,
    id: u64,
    mut members: Vec<MemberInfo>,
) -> (Vec<MemberInfo>, Option<String>) {
    let is_awaited = |member: &&MemberInfo| member.id == id && member.incarnation.is_none();
    if !members.iter().any(|member| is_awaited(&member)) {
        return (members, None);
    }

    let until = context.deadline.min(Instant::now() + NODE_START_TIMEOUT);
    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    loop {
        let deadline = context.deadline.min(until + context.status_timeout());
        let overview = fetch_overview_until(context, deadline).await;
        if let Some(leader) = overview.leader() {
            members = member_infos(&leader.members);
        }

        let advice = members
            .iter()
            .find(is_awaited)
            .map(|member| describe_problem(&overview, overview.unstarted_problem(member)));
        if advice.is_none() || Instant::now() + RETRY_INTERVAL >= until {
            return (members, advice);
        }
        pause.wait().await;
    }
}

/// Waits until a member votes, then prints the members. If that takes too long, the command fails.
/// Otherwise the operator could stop another voter now, and lose the majority.
async fn wait_for_promotion(
    context: &mut Context,
    id: u64,
    changed: bool,
    mut members: Vec<MemberInfo>,
) -> Outcome {
    let votes = |members: &[MemberInfo]| {
        members
            .iter()
            .any(|member| member.id == id && member.kind == MemberKind::Voter)
    };
    let mut errors = String::new();

    let mut pause = PollPause::up_to(RETRY_INTERVAL);
    while !votes(&members) && Instant::now() + RETRY_INTERVAL < context.deadline {
        pause.wait().await;
        let overview = fetch_overview(context).await;
        if let Some(leader) = overview.leader() {
            members = member_infos(&leader.members);
            // Collect the problems that the member and the leader report, to explain a failed
            // catch-up.
            errors = format_node_problems(&overview, [id, leader.id]);
        }
    }

    // Print the members even after a timeout, because the membership may have changed.
    print_members(context, Some(changed), &members)?;
    if votes(&members) {
        return Ok(());
    }

    let message = format!("node {id} cannot vote yet: it has not caught up{errors}");
    Err(Failure::new(Exit::Other, message).hint(
        "the leader makes it a voter automatically; wait for it with a longer --timeout, or see `raft-cli member list`",
    ))
}

/// Formats the problems that `nodes` report, in parentheses. Empty if there are none.
fn format_node_problems(overview: &Overview, nodes: [u64; 2]) -> String {
    let members = overview.members.iter();
    let errors: Vec<String> = members
        .filter_map(|member| member.status.as_ref().ok())
        .filter(|status| nodes.contains(&status.id) && !status.problems.is_empty())
        .map(|status| format!("node {}: {}", status.id, status.problems_text()))
        .collect();
    if errors.is_empty() {
        String::new()
    } else {
        format!(" ({})", errors.join("; "))
    }
}

fn role_text(member: &MemberInfo) -> &'static str {
    match member.kind {
        MemberKind::Voter => "voter",
        MemberKind::Promotable => "learner, becomes a voter when it has caught up",
        MemberKind::Standby => "standby",
        _ => "learner",
    }
}

fn print_members(context: &mut Context, changed: Option<bool>, members: &[MemberInfo]) -> Outcome {
    let output = &mut context.output;
    if output.is_json() {
        let member = |member: &MemberInfo| {
            json!({
                "id": member.id,
                "address": member.address,
                "voter": member.kind == MemberKind::Voter,
                "promotable": member.kind == MemberKind::Promotable,
                "standby": member.kind == MemberKind::Standby,
                "priority": member.priority,
                "started": member.incarnation.is_some(),
                // The incarnation is a string, because many JSON parsers round 64-bit numbers.
                "incarnation": format!("{:016x}", member.incarnation.unwrap_or(0)),
            })
        };
        let members: Vec<Value> = members.iter().map(member).collect();
        let mut object = json!({ "members": members });
        if let Some(changed) = changed {
            add_json_field(&mut object, "changed", json!(changed));
        }
        output.write_json(&object)?;
        return Ok(());
    }

    let row = |member: &MemberInfo| {
        let mut role = role_text(member).to_owned();
        if member.incarnation.is_none() {
            role.insert_str(0, "unstarted ");
        }
        if member.priority > 0 {
            role += &format!(", priority {}", member.priority);
        }
        vec![member.id.to_string(), member.address.clone(), role]
    };
    let rows: Vec<Vec<String>> = members.iter().map(row).collect();
    output.write_text(format_table(&["ID", "ADDRESS", "ROLE"], &["ID"], &rows))?;
    Ok(())
}
