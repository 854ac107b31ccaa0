//! The `status` command, and the requests for the members' status that other commands share.

use std::time::Duration;

use clap::Args;
use raft_kv_api::{Advisor, KvStatus, Problem, bytes_text, counted};
use raft_kv_client::EndpointState;
use raft_kv_client::advanced;
use raft_kv_client::raw::{self, Member, Overview};
use raft_kv_command_line::advice;
use raft_node_client::{Column, member_cell, member_row};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::cluster_options::ClusterOptions;
use crate::context::Context;
use crate::failure::{Exit, Failure, Outcome, no_response_hint, rejects_credentials};
use crate::output::{column_widths, format_table, replace_control_characters};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

pub(super) const SPLIT_BRAIN_HINT: &str = "check --endpoints; if they are right, stop the outdated nodes \
    and keep their data: see \"Split brain\" in docs/operations/recovery.md";

/// Width of the output without `--wide`. Every terminal is at least this wide.
const NARROW_WIDTH: usize = 80;
/// The columns without `--wide`.
const NARROW_COLUMNS: [Column; 6] = [
    Column::Id,
    Column::Address,
    Column::Role,
    Column::Term,
    Column::Applied,
    Column::Lag,
];

/// Show the state of each member
///
/// LAG is the number of committed entries that a member has not yet applied or synced. Below the
/// table are the number of keys, how much of the storage quota they use, and any problems. Long
/// addresses are shortened, so that the table fits 80 columns.
///
/// Query all endpoints and members. Exit with status 10 on split brain: if they belong to two
/// clusters, or if two of them lead independently.
///
/// With --wide, VERSION is the member's release. CLUSTER VERSION is the version of commands and
/// snapshots that is in force: `1 (supports 2)` on every member means that the leader is about to
/// switch to version 2. CERTIFICATE is the time until the member's certificate expires.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raft-cli status --watch")]
pub(crate) struct StatusArgs {
    /// Refresh every second until interrupted
    #[arg(long)]
    pub(super) watch: bool,
    /// Show more columns and full addresses
    #[arg(long)]
    wide: bool,
}

pub(super) async fn status(context: &mut Context, args: &StatusArgs) -> Outcome {
    loop {
        let started = Instant::now();
        let mut overview = if args.watch {
            // Each refresh has its own time limit. The next one asks a slow node again.
            context.restart_deadline();
            let deadline = context.deadline.min(started + context.status_timeout());
            fetch_overview_until(context, deadline).await
        } else {
            fetch_overview_until(context, context.deadline).await
        };
        if context.global.has_default_endpoints {
            drop_unused_endpoints(&mut overview);
        }

        let output = &mut context.output;
        if output.is_json() {
            output.write_json(&overview_json(&overview))?;
        } else {
            if args.watch && output.is_terminal() {
                // Move the cursor to the top left corner, and clear the screen.
                output.write_raw(b"\x1b[H\x1b[2J")?;
            }
            output.write_text(render_status(&overview, args.wide, &output.cluster_options))?;
        }

        if !args.watch {
            // Succeed if any member has responded, because its status shows what is wrong with the
            // others.
            let any_responded = overview.members.iter().any(|member| member.status.is_ok());
            if !any_responded {
                return Err(no_response_failure(&overview).without_json_error());
            }
            if let Some(message) = overview.split_brain() {
                let failure = Failure::new(Exit::Unhealthy, message).without_json_error();
                return Err(failure.hint(SPLIT_BRAIN_HINT));
            }
            return Ok(());
        }
        output.flush()?;

        // Stop refreshing if the client has given up on this cluster for good.
        if let Some(cause) = advanced::permanent_failure(&context.client()) {
            return Err(Failure::unavailable(&cause.into()).without_json_error());
        }
        sleep_until(started + REFRESH_INTERVAL).await;
    }
}

/// Drops the unreachable endpoints that belong to no member, if the members are known. Otherwise,
/// a single node on the first default endpoint would look like a cluster without a quorum.
fn drop_unused_endpoints(overview: &mut Overview) {
    let is_member = |member: &Member| member.membership_entry.is_some();
    if overview.members.iter().any(is_member) {
        overview.members.retain(|member| {
            is_member(member) || !matches!(member.status, Err(EndpointState::Unreachable(_)))
        });
    }
}

/// Asks all members for their status, as one step of a command. A slow member gets half of the
/// remaining time.
pub(super) async fn fetch_overview(context: &Context) -> Overview {
    let now = Instant::now();
    let remaining = context.deadline.saturating_duration_since(now);
    let timeout = context.status_timeout().max(remaining / 2);
    fetch_overview_until(context, now + timeout.min(remaining)).await
}

/// Asks all members for their status. Waits until the deadline, but not for members that seem to be
/// down.
pub(super) async fn fetch_overview_until(context: &Context, deadline: Instant) -> Overview {
    let client = context.client().until(deadline);
    raw::overview_of_live_nodes(&client, context.status_timeout()).await
}

/// Chooses the advice for these nodes: for the key-value store, or for any application.
pub(super) fn advisor(overview: &Overview) -> Advisor {
    if overview.is_store() {
        advice::STORE
    } else {
        advice::ANY_APPLICATION
    }
}

/// Formats a problem of the cluster, with advice on how to fix it.
pub(super) fn describe_problem(overview: &Overview, problem: Problem) -> String {
    advisor(overview).advise(problem).to_string()
}

/// The leader's notes on the replacement of voters by standbys, one line each.
pub(super) fn voter_replacement_notes(overview: &Overview) -> impl Iterator<Item = String> {
    overview
        .standby_replacement_problems()
        .map(|problem| describe_problem(overview, problem))
}

/// The failure of a command to which no member has responded.
pub(super) fn no_response_failure(overview: &Overview) -> Failure {
    let members = overview.members.iter();
    let errors = members.filter_map(|member| member.status.as_ref().err());
    // The nodes work, but do not know this user.
    for state in errors.clone().filter(|state| !rejects_credentials(state)) {
        if let EndpointState::Error(error) = state
            && error.is_authentication_failure()
        {
            return Failure::rejected(error);
        }
    }

    let exit = if errors.clone().any(rejects_credentials) {
        Exit::Rejected
    } else {
        Exit::Unavailable
    };
    Failure::new(exit, overview.no_response_message()).hint(no_response_hint(errors))
}

fn overview_json(overview: &Overview) -> Value {
    let row = |member: &Member| {
        let error = overview.problems_text(member, advisor(overview));
        json!(member_row(
            overview,
            member,
            Some(error).filter(|error| !error.is_empty())
        ))
    };
    json!({
        "members": overview.members.iter().map(row).collect::<Vec<_>>(),
        "leader": overview.leader().map(|status| status.id),
        "cluster_version": overview.leader().map(|status| status.cluster_version),
        "cluster_version_held_back": overview.blocked_upgrade().map(|(_, reason)| reason),
        "split_brain": overview.split_brain(),
        "replacements": voter_replacement_notes(overview).collect::<Vec<_>>(),
    })
}

/// Renders the table of members, with the problems below it. Unless `wide`, it fits
/// [`NARROW_WIDTH`].
fn render_status(overview: &Overview, wide: bool, options: &ClusterOptions) -> String {
    let columns = if wide {
        &Column::ALL[..]
    } else {
        &NARROW_COLUMNS[..]
    };
    let row = |member| {
        let cells = columns
            .iter()
            .map(|column| member_cell(overview, member, *column));
        // The text comes from the nodes, and must not control the terminal.
        cells
            .map(|cell| replace_control_characters(&cell))
            .collect::<Vec<String>>()
    };
    let mut rows: Vec<Vec<String>> = overview.members.iter().map(row).collect();
    if !wide {
        shorten_addresses(&mut rows);
    }

    let heading: Vec<&str> = columns.iter().map(|column| column.heading()).collect();
    let mut text = format_table(&heading, &Column::NUMBERS.map(Column::heading), &rows);
    let usage = storage_usage_text(overview).into_iter();
    let notes: Vec<String> = usage.chain(overview.notes(advisor(overview))).collect();
    if !notes.is_empty() {
        text.push('\n');
    }
    for note in notes {
        let note = replace_control_characters(&options.add_to_commands_in(&note));
        text.push_str(&if wide { note } else { wrap_line(&note) });
        text.push('\n');
    }
    text
}

/// Formats how many keys there are, and how full the store is. None if the nodes have no keys to
/// count, or do not tell this user the size.
fn storage_usage_text(overview: &Overview) -> Option<String> {
    // Prefer the leader's status, because only the leader's storage quota is enforced.
    let members = overview.members.iter();
    let statuses = members.filter_map(|member| member.status.as_ref().ok());
    let newest = statuses.max_by_key(|status| status.applied);
    let status = overview.leader().or(newest)?;
    if status.state_bytes == 0 {
        return None;
    }

    let keys = counted(status.keys()?, "key");
    let used = bytes_text(status.state_bytes);
    let percent = status
        .state_bytes
        .saturating_mul(100)
        .checked_div(status.state_max);
    let Some(percent) = percent else {
        return Some(format!("{keys}, {used}"));
    };
    let limit = bytes_text(status.state_max);
    Some(format!("{keys}, {used} of {limit} ({percent} % full)"))
}

/// Shortens addresses to the width that the other columns leave.
fn shorten_addresses(rows: &mut [Vec<String>]) {
    let column = NARROW_COLUMNS
        .iter()
        .position(|column| *column == Column::Address)
        .expect("the narrow table has an address column");

    let widths = column_widths(&NARROW_COLUMNS.map(Column::heading), rows);
    let total = widths.iter().sum::<usize>() + 2 * (widths.len() - 1);
    let width = widths.get(column).copied().unwrap_or(0);
    // Only the addresses become shorter, by as much as the table is too wide.
    let address_width = width.saturating_sub(total.saturating_sub(NARROW_WIDTH));
    for address in rows.iter_mut().filter_map(|row| row.get_mut(column)) {
        *address = shorten_address(address, address_width);
    }
}

/// Leaves out the end of a long host name, but keeps the port.
fn shorten_address(address: &str, width: usize) -> String {
    if address.chars().count() <= width {
        return address.to_owned();
    }

    let port = address
        .rfind(':')
        .and_then(|colon| address.get(colon..))
        .unwrap_or_default();
    // One column is for the `…`.
    let host_width = width.saturating_sub(port.chars().count() + 1);
    let host: String = address.chars().take(host_width).collect();
    format!("{host}…{port}")
}

/// Wraps a line at [`NARROW_WIDTH`]. A command in backquotes stays on one line, so that it can be
/// copied.
fn wrap_line(line: &str) -> String {
    let mut in_command = false;
    let words = line.split(|c| {
        in_command ^= c == '`';
        c == ' ' && !in_command
    });

    let mut text = String::new();
    let mut column = 0;
    for word in words {
        let length = word.chars().count();
        if column > 0 && column + 1 + length > NARROW_WIDTH {
            text.push_str("\n  ");
            column = 2;
        } else if column > 0 {
            text.push(' ');
            column += 1;
        }
        text.push_str(word);
        column += length;
    }
    text
}

#[cfg(test)]
mod tests {
    use raft_kv_api::{
        Denied, DeniedAction, KvError, MemberStatus, NodeRole, NodeStatus, RequestError,
    };

    use super::*;

    fn example_overview() -> Overview {
        let member_status = |id: u64, match_index| {
            let mut member = MemberStatus::default();
            member.id = id;
            member.address = format!("n{id}:1");
            member.voter = true;
            member.match_index = match_index;
            member.silent_ms = Some(700);
            Some(member)
        };
        let mut leader = NodeStatus::default();
        leader.id = 1;
        leader.role = NodeRole::Leader;
        leader.term = 3;
        leader.commit = 90;
        leader.applied = 88;
        leader.first = 1;
        leader.last = 91;
        leader.disk_bytes = 3 << 20;
        leader.version = "0.1.0".into();
        leader.cluster_version = 1;
        leader.cluster_version_max = 2;
        leader.certificate_days = Some(364);
        leader.held_back = "node 2 does not answer".into();
        leader.election_timeout_ms = 1000;
        leader.members = [member_status(1, 91), member_status(2, 40)]
            .into_iter()
            .flatten()
            .collect();
        let down = Err(EndpointState::Unreachable("connection refused".into()));
        Overview::from_iter([
            Member::new("n1:1".into(), Some(1), member_status(1, 91), Ok(leader)),
            Member::new("n2:1".into(), Some(2), member_status(2, 40), down.clone()),
            Member::new("x:1".into(), None, None, down),
        ])
    }

    #[test]
    fn json_has_a_row_for_each_member() {
        let value = overview_json(&example_overview());
        assert_eq!(value["leader"], json!(1));
        assert_eq!(value["cluster_version"], json!(1));
        assert_eq!(
            value["cluster_version_held_back"],
            json!("node 2 does not answer")
        );
        assert_eq!(value["members"][0]["cluster_version_max"], json!(2));
        assert_eq!(value["members"][0]["lag"], json!(2));
        assert_eq!(value["members"][0]["reachable"], json!(true));
        assert_eq!(value["members"][0]["error"], Value::Null);
        assert_eq!(value["members"][1]["role"], json!("unreachable"));
        assert_eq!(value["members"][1]["term"], Value::Null);
        assert_eq!(value["members"][1]["lag"], Value::Null);
        let error = "connection refused; but it answers the leader";
        assert_eq!(value["members"][1]["error"], json!(error));
        assert_eq!(value["members"][1]["answers_leader"], json!(true));
        assert_eq!(value["members"][2]["id"], Value::Null);
    }

    #[test]
    fn unreachable_endpoint_is_dropped_only_if_it_is_known_to_be_no_member() {
        let kept_addresses = |mut overview: Overview| {
            drop_unused_endpoints(&mut overview);
            let members = overview.members.into_iter();
            members.map(|member| member.address).collect::<Vec<_>>()
        };
        assert_eq!(kept_addresses(example_overview()), ["n1:1", "n2:1"]);

        let mut without_members = example_overview();
        without_members.members.drain(..2);
        assert_eq!(kept_addresses(without_members), ["x:1"]);
    }

    #[test]
    fn problems_are_listed_below_the_table() {
        assert_eq!(
            render_status(&example_overview(), false, &ClusterOptions::default()),
            "ID  ADDRESS  ROLE         TERM  APPLIED  LAG\n \
             1  n1:1     leader          3       88    2\n \
             2  n2:1     unreachable     -        -    -\n \
             ?  x:1      unreachable     -        -    -\n\
             \n\
             node 2: connection refused; but it answers the leader\n\
             x:1: connection refused\n\
             cluster version 1 is in force, and not 2: node 2 does not answer\n"
        );
    }

    #[test]
    fn storage_usage_is_shown_below_the_table() {
        let shown = |state_bytes, state_max| {
            let mut overview = example_overview();
            let leader = overview.members[0].status.as_mut().unwrap();
            leader.set_counts(1200, 0, 0);
            leader.state_bytes = state_bytes;
            leader.state_max = state_max;
            render_status(&overview, false, &ClusterOptions::default())
                .lines()
                .nth(5)
                .unwrap()
                .to_owned()
        };
        let limited = "1200 keys, 512.0 MiB of 2.0 GiB (25 % full)";
        assert_eq!(shown(512 << 20, 2 << 30), limited);
        assert_eq!(shown(512 << 20, 0), "1200 keys, 512.0 MiB");
        assert!(shown(0, 2 << 30).starts_with("node 2: "));
    }

    #[test]
    fn wide_status_shows_all_columns() {
        let text = render_status(&example_overview(), true, &ClusterOptions::default());
        let (table, _) = text.split_once("\n\n").unwrap();
        assert_eq!(
            table,
            "ID  ADDRESS  ROLE         TERM  COMMIT  APPLIED  LOG    LAG     DISK  VERSION  CLUSTER VERSION  CERTIFICATE\n \
             1  n1:1     leader          3      90       88  1..91    2  3.0 MiB  0.1.0    1 (supports 2)   364 days\n \
             2  n2:1     unreachable     -       -        -  -        -        -  -        -                -\n \
             ?  x:1      unreachable     -       -        -  -        -        -  -        -                -"
        );
    }

    #[test]
    fn status_cells_show_an_empty_log_and_an_up_to_date_cluster_version() {
        let mut overview = example_overview();
        let leader = overview.members[0].status.as_mut().unwrap();
        leader.first = leader.last + 1;
        leader.cluster_version_max = leader.cluster_version;

        let cell = |column| member_cell(&overview, &overview.members[0], column);
        assert_eq!(cell(Column::Log), "empty");
        assert_eq!(cell(Column::ClusterVersion), "1");
    }

    /// Seven members with long host names and large numbers. Node 6 is disconnected from the
    /// others.
    fn seven_member_overview() -> Overview {
        let address = |id: u64| format!("raft-kv-{id}.raft-kv.production.svc.cluster.local:7101");
        let member_status = |id: u64| {
            let mut member = MemberStatus::default();
            member.id = id;
            member.address = address(id);
            member.voter = true;
            member.silent_ms = Some(if id == 6 { 12_001 } else { 80 });
            member
        };
        let member = |id: u64| {
            let mut status = NodeStatus::default();
            status.id = id;
            status.role = if id == 1 {
                NodeRole::Leader
            } else {
                NodeRole::Follower
            };
            status.term = 1234;
            status.commit = 12_345_678_901;
            status.applied = 12_345_678_901 - id;
            status.election_timeout_ms = 1000;
            status.members = (1..=7).map(member_status).collect();
            status.problems = vec![Problem::other(match id {
                6 => {
                    "cannot reach nodes 1, 2, 3, 4, 5, 7: connection accepted, but no answer within 200ms"
                }
                _ => "cannot reach node 6: connection accepted, but no answer within 200ms",
            })];
            Member::new(address(id), Some(id), Some(member_status(id)), Ok(status))
        };
        (1..=7).map(member).collect::<Overview>()
    }

    #[test]
    fn seven_members_with_long_names_fit_80_columns() {
        let text = render_status(&seven_member_overview(), false, &ClusterOptions::default());
        assert!(
            text.lines().all(|line| line.chars().count() <= 80),
            "{text}"
        );
        assert!(text.contains(" 7  raft-kv-7.raft-kv.pro"), "{text}");
        assert!(text.contains("…:7101  follower"), "{text}");
        let (_, below) = text.split_once("\n\n").unwrap();
        assert_eq!(
            below,
            "nodes 1, 2, 3, 4, 5, 7: cannot reach node 6: connection accepted, but no answer\n  \
             within 200ms\n\
             node 6: it answers clients, but the leader last heard from it 13 s ago\n\
             node 6: cannot reach nodes 1, 2, 3, 4, 5, 7: connection accepted, but no answer\n  \
             within 200ms\n"
        );
        let wide = render_status(&seven_member_overview(), true, &ClusterOptions::default());
        assert!(wide.contains("cluster.local:7101  follower"), "{wide}");
        assert!(wide.contains("no answer within 200ms\n"), "{wide}");
    }

    #[test]
    fn wrapping_keeps_a_quoted_command_on_one_line() {
        let start = "node 3 came with another data directory, and does not count:";
        let command = "`raft-cli member add 3 127.0.0.1:7103`";
        let text = wrap_line(&format!("{start} {command} takes it in again"));
        assert_eq!(text, format!("{start}\n  {command} takes it in again"));
    }

    #[test]
    fn control_characters_of_nodes_are_not_printed() {
        let mut overview = example_overview();
        overview.members[1].address = "\x1b[31m:1".into();
        overview.members[1].status = Err(EndpointState::Lost("\x07".into()));
        assert!(
            !render_status(&overview, false, &ClusterOptions::default())
                .contains(|c: char| c.is_control() && c != '\n')
        );
    }

    #[test]
    fn an_unknown_user_is_not_told_that_the_cluster_is_down() {
        let denied = KvError::Forbidden(Denied {
            user: "monitor".into(),
            action: DeniedAction::Anything,
        });
        let state = EndpointState::Error(RequestError::App(denied));
        let member = Member::new("n1:1".into(), None, None, Err(state));

        let failure = no_response_failure(&[member].into_iter().collect());
        assert_eq!(failure.exit, Exit::Rejected);
        let hint = failure.hint.unwrap();
        assert!(hint.contains("raft-cli user add monitor"), "{hint}");
    }
}
