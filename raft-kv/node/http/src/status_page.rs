//! Renders the status page as HTML. The page shows, in this order: whether the cluster works; if
//! not, why, and which command helps; and whether something is about to go wrong.
//!
//! All HTML is rendered here, so the page works without JavaScript. `page.js` only replaces the
//! main element with a newer one. Every value that comes from elsewhere goes through
//! [`escape_html`].

use std::time::Duration;

use raft_core::ClusterId;
use raft_node_client::{Column, Member, Overview, member_cell};
use raft_node_protocol::{Activity, Advisor, NodeStatus, Problem, format_duration, shell_quote};
use raft_node_runtime::monitoring::SeenLeader;

use super::cluster_report::ClusterReport;
use super::html::{copyable_command, count_with_noun, escape_html, with_thousands_separators};
use super::web_ui_tabs::{CLUSTER_TAB, PageLayout, Tab};

/// The number of columns that are known even for an unresponsive member: id, address and role.
const ALWAYS_KNOWN_COLUMNS: usize = 3;

/// Renders the whole status page around the element `main`, with links to the application's `tabs`.
pub(super) fn render_page(main: &str, report: &ClusterReport, tabs: &[Tab]) -> String {
    let layout = PageLayout {
        node_id: report.state.node.id,
        title: &Headline::from_report(report).title(),
        current_tab: CLUSTER_TAB,
        tabs: [CLUSTER_TAB].iter().chain(tabs).copied().collect(),
        user: "",
    };
    layout.render_page(main)
}

/// Renders the `<main>` element, which is the part of the status page that the script refreshes.
pub(super) fn render_main(report: &ClusterReport) -> String {
    let node = report.state.node.id;
    let headline = Headline::from_report(report);
    let title = headline.title();
    let Headline {
        css_class,
        symbol,
        message,
        subtitle,
    } = headline;

    format!(
        r#"<main class="status" data-title="{}" data-node="{node}">
<p class="verdict {css_class}" role="status"><span aria-hidden="true">{symbol}</span> <span>{}</span></p>
<p class="reserve">{subtitle}</p>
{}{}{}{}</main>"#,
        escape_html(&title),
        escape_html(&message),
        render_problems(report),
        render_member_table(report),
        render_notes(&report.overview, report.app_settings.advisor),
        render_statistics(report),
    )
}

/// The headline of the status page, which says whether the cluster works.
struct Headline {
    /// The CSS class for the colour. The colour only repeats the symbol and the message.
    css_class: &'static str,
    symbol: &'static str,
    message: String,
    /// The line below the headline: how many more failures the cluster tolerates, or how long it
    /// has had no leader.
    subtitle: String,
}

impl Headline {
    fn from_report(report: &ClusterReport) -> Self {
        let health = &report.health;
        let summary = health.summary();
        let headline = |css_class, symbol, message, subtitle| Self {
            css_class,
            symbol,
            message,
            subtitle,
        };

        if health.is_healthy() {
            let leader = report.overview.leader();
            let tolerance = leader.and_then(NodeStatus::failure_tolerance).unwrap_or(0);
            let subtitle = describe_failure_tolerance(health.voters, tolerance);
            let has_nothing_to_report = report.problems.is_empty()
                && report
                    .overview
                    .warnings(report.app_settings.advisor)
                    .is_empty();
            let (css_class, symbol) = if has_nothing_to_report {
                ("good", "●")
            } else {
                ("warn", "▲")
            };
            // Only problems and unreachable voters count as degraded, not informational notes.
            let is_degraded = !report.problems.is_empty() || health.voters_reached < health.voters;
            let word = if is_degraded { "Degraded" } else { "Healthy" };
            return headline(css_class, symbol, format!("{word}: {summary}"), subtitle);
        }

        match &report.state.waits_for {
            // Show a cluster that has not formed yet as a warning, not as a failure.
            Some(waits_for) if health.voters == 0 => {
                let message = format!("No cluster yet: {}", waits_for.replace('`', ""));
                headline("warn", "▲", message, String::new())
            }
            _ => {
                let leaderless_time = match report.state.node.leader {
                    None => format!(
                        "No leader for {}.",
                        format_duration(report.state.same_leader_for)
                    ),
                    Some(_) => String::new(),
                };
                headline(
                    "bad",
                    "✕",
                    format!("Does not work: {summary}"),
                    leaderless_time,
                )
            }
        }
    }

    fn title(&self) -> String {
        format!("{} {}", self.symbol, self.message)
    }
}

/// Says that `tolerance` more of the `voters` may fail while the cluster still commits.
fn describe_failure_tolerance(voters: usize, tolerance: usize) -> String {
    match tolerance {
        0 if voters >= 3 => "Tolerates no further failure.".into(),
        0 => "Tolerates no failure.".into(),
        1 => "Tolerates one failure.".into(),
        more => format!("Tolerates {more} failures."),
    }
}

/// Renders the list of the members' problems, with the application's advice.
fn render_problems(report: &ClusterReport) -> String {
    let finding = |problem: &Problem| {
        let description = escape_html(&problem.text);
        let advice = report.app_settings.advisor.advice(&problem.kind);
        let advice = render_advice(&advice.unwrap_or_default());
        format!("<li><span>{description}</span> {advice}</li>\n")
    };
    let findings: String = report.problems.iter().map(finding).collect();
    render_list("findings", &findings)
}

/// Renders the notes of the nodes, which `raft-cli status` prints below its table. For an
/// unresponsive member, the table shows the reason instead.
fn render_notes(overview: &Overview, advisor: Advisor) -> String {
    let has_responded = |member: &&Member| member.status.is_ok();
    let responsive = overview
        .members
        .iter()
        .filter(has_responded)
        .cloned()
        .collect::<Overview>();
    let note = |note: &String| format!("<li>{}</li>\n", render_advice(note));
    let notes: String = responsive.notes(advisor).iter().map(note).collect();
    render_list("notes", &notes)
}

/// Renders a `<ul>` element, even if `items` is empty. `page.js` replaces the whole main element
/// when the number of its children changes, and a screen reader would miss the new headline.
fn render_list(class: &str, items: &str) -> String {
    format!("<ul class=\"{class}\">{items}</ul>\n")
}

fn render_member_table(report: &ClusterReport) -> String {
    let class = |column: Column| {
        if Column::NUMBERS.contains(&column) {
            " class=\"number\""
        } else {
            ""
        }
    };
    let heading = |column: Column| {
        format!(
            "<th scope=\"col\"{}>{}</th>",
            class(column),
            column.heading()
        )
    };
    let headings: String = Column::ALL.into_iter().map(heading).collect();

    let row = |member: &Member| {
        let cell = |(position, column): (usize, Column)| {
            let cell = member_cell(&report.overview, member, column);
            // Cells contain addresses and messages from other nodes, so they are escaped.
            let cell = escape_html(&with_thousands_separators(&cell));
            let class = class(column);
            match position {
                0 => format!("<th scope=\"row\"{class}>{cell}</th>"),
                _ => format!("<td{class}>{cell}</td>"),
            }
        };

        let cells = Column::ALL.into_iter().enumerate().map(cell);
        if member.status.is_ok() {
            let role = escape_html(member.role());
            return format!("<tr class=\"{role}\">{}</tr>\n", cells.collect::<String>());
        }

        // For an unresponsive member, only the first columns are known. The reason fills the rest.
        let known_cells: String = cells.take(ALWAYS_KNOWN_COLUMNS).collect();
        let rest = Column::ALL.len() - ALWAYS_KNOWN_COLUMNS;
        let reason = describe_unresponsive_member(report, member);
        format!("<tr class=\"silent\">{known_cells}<td colspan=\"{rest}\">{reason}</td></tr>\n")
    };

    let rows: String = report.overview.members.iter().map(row).collect();
    let node = report.state.node.id;
    format!(
        r#"<div class="scroll" role="region" aria-label="Members" tabindex="0"><table>
<caption>Members, seen by node {node} at {} UTC</caption>
<thead><tr>{headings}</tr></thead>
<tbody>
{rows}</tbody>
</table></div>
"#,
        time_of_day(report.time)
    )
}

/// Describes why a member does not respond, and since when.
fn describe_unresponsive_member(report: &ClusterReport, member: &Member) -> String {
    let reason = escape_html(
        &report
            .overview
            .problems_text(member, report.app_settings.advisor),
    );
    let leader_knows = member
        .membership_entry
        .as_ref()
        .is_some_and(|seen| seen.silent_ms.is_some());
    let since = member.id.and_then(|id| report.silent_for.get(&id));
    match since.filter(|_| !leader_knows) {
        Some(since) => format!("{reason}; it last answered {} ago", format_duration(*since)),
        None => reason,
    }
}

/// Renders the cluster's statistics: its load, its leases and watches, its recent leaders, and its
/// id.
fn render_statistics(report: &ClusterReport) -> String {
    let state = &report.state;
    let statuses = report.overview.members.iter();
    let statuses: Vec<&NodeStatus> = statuses
        .filter_map(|member| member.status.as_ref().ok())
        .collect();
    let sum = |of: fn(&Activity) -> u64| {
        let all = statuses.iter().map(|status| of(&status.activity));
        all.sum::<u64>()
    };

    let mut load = vec![
        count_with_noun(sum(|activity| activity.writes), "write/s", "writes/s"),
        count_with_noun(sum(|activity| activity.reads), "read/s", "reads/s"),
    ];
    let leader = report.overview.leader();
    if let Some(p99) = leader.and_then(|leader| leader.activity.write_p99_us) {
        let p99 = format_duration(Duration::from_micros(p99));
        load.push(format!("99 % of writes within {p99}"));
    }

    let mut counts = lease_and_watch_counts(&state.node, &statuses);
    let backups = statuses
        .iter()
        .map(|status| status.activity.last_backup_seconds);
    if let Some(Some(backup)) = backups.max() {
        let ago = report.time.saturating_sub(Duration::from_secs(backup));
        counts.push(format!("last backup {} ago", format_duration(ago)));
    }

    // Render no statistics before the cluster has formed, because there is nothing to count.
    if report.health.voters == 0 {
        return "<dl></dl>\n".into();
    }

    let leaders = state
        .recent_leaders
        .iter()
        .map(|seen| describe_seen_leader(report, seen));
    let rows = [
        ("Now", load),
        ("Data", counts),
        ("Leaders", leaders.collect()),
        ("Cluster", render_cluster_id_and_endpoints(report)),
    ];

    let row = |(name, values): &(&str, Vec<String>)| {
        let values: String = values
            .iter()
            .map(|value| format!("<dd>{value}</dd>"))
            .collect();
        format!("<div><dt>{name}</dt>{values}</div>\n")
    };
    let rows = rows.iter().filter(|(_, values)| !values.is_empty());
    format!("<dl>\n{}</dl>\n", rows.map(row).collect::<String>())
}

/// Formats the numbers of leases and watches in the cluster, if the state machine is the key-value
/// store. `own` is the status of this node.
fn lease_and_watch_counts(own: &NodeStatus, all: &[&NodeStatus]) -> Vec<String> {
    let Some(store) = own.store else {
        return Vec::new();
    };

    // Sum the watches of all nodes. Leases are replicated, so this node's count is enough.
    let stores = all.iter().filter_map(|status| status.store);
    let watches = stores.map(|store| store.watches).sum();
    vec![
        count_with_noun(store.leases, "lease", "leases"),
        count_with_noun(watches, "watch", "watches"),
    ]
}

/// Renders the cluster id, once there is one, and the command that sets the endpoints for a client.
fn render_cluster_id_and_endpoints(report: &ClusterReport) -> Vec<String> {
    let id = report.state.cluster;
    let id = (id != ClusterId::UNKNOWN).then(|| format!("{:.8}", id.to_string()));
    let members = report.overview.members.iter();
    let addresses: Vec<&str> = members.map(|member| member.address.as_str()).collect();
    let addresses = shell_quote(addresses.join(","));
    let variable = report.app_settings.endpoints_variable;
    let export_command =
        variable.map(|name| copyable_command(&format!("export {name}={addresses}")));
    id.into_iter().chain(export_command).collect()
}

fn describe_seen_leader(report: &ClusterReport, seen: &SeenLeader) -> String {
    let SeenLeader {
        node,
        term,
        seen_ago,
        leaderless_before,
    } = *seen;
    let since = if seen_ago < DAY {
        time_of_day(report.time.saturating_sub(seen_ago))
    } else {
        format!("{} ago", format_duration(seen_ago))
    };

    let leaderless_before = match leaderless_before {
        Some(gap) if !gap.is_zero() => format!(", after {} without a leader", format_duration(gap)),
        _ => String::new(),
    };
    format!("{since} node {node}, term {term}{leaderless_before}")
}

/// Renders a line of advice as HTML. Each part in backticks becomes a command with a copy button.
fn render_advice(line: &str) -> String {
    let parts = line.split('`').enumerate();
    let part = |(position, part): (usize, &str)| match position % 2 {
        0 => escape_html(part),
        _ => copyable_command(part),
    };
    parts.map(part).collect()
}

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

fn time_of_day(time: Duration) -> String {
    let seconds = time.as_secs() % DAY.as_secs();
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    format!("{hours:02}:{minutes:02}:{:02}", seconds % 60)
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::AccessMode;
    use std::collections::BTreeMap;

    use raft_node_client::EndpointState;
    use raft_node_protocol::{
        Availability, LeaderHint, MemberStatus, NodeRole, ProblemKind, StoreCounts,
    };
    use raft_node_runtime::monitoring::NodeState;

    use super::*;
    use crate::cluster_report::AppSettings;

    const APP_SETTINGS: AppSettings = AppSettings {
        advisor: Advisor::new(|kind| match kind {
            ProblemKind::MemberDown { node, address, .. } => {
                Some(format!("`start {node} {address}`"))
            }
            _ => None,
        }),
        endpoints_variable: Some("RAFT_ENDPOINTS"),
    };

    fn three_members() -> Vec<MemberStatus> {
        (1..=3)
            .map(|id| {
                let mut member = MemberStatus::default();
                member.id = id;
                member.incarnation = id;
                member.address = format!("n{id}:1");
                member.voter = true;
                member.silent_ms = Some(if id == 3 { 12_001 } else { 80 });
                member
            })
            .collect()
    }

    /// Returns a report of three nodes, in which node 2 leads and renders the page, and node 3 is
    /// unreachable.
    fn degraded_report() -> ClusterReport {
        let members = three_members();
        let status = |id| {
            let mut status = NodeStatus::default();
            status.id = id;
            status.incarnation = id;
            status.role = if id == 2 {
                NodeRole::Leader
            } else {
                NodeRole::Follower
            };
            status.term = 7;
            status.commit = 81_220;
            status.applied = 81_220;
            let mut counts = StoreCounts::default();
            counts.keys = 1;
            counts.leases = 1_234;
            counts.watches = 5;
            status.store = Some(counts);
            status.version = "0.1.0".into();
            status.election_timeout_ms = 1_000;
            status.leader = Some(LeaderHint {
                node: 2,
                address: "n2:1".into(),
            });
            status.members = members.clone();
            let mut activity = Activity::default();
            activity.reads = 600;
            activity.writes = 400;
            activity.write_p99_us = (id == 2).then_some(3_200);
            activity.last_backup_seconds = (id == 1).then_some(1_000_000);
            status.activity = activity;
            status
        };
        let member = |seen: &MemberStatus| {
            Member::new(
                seen.address.clone(),
                Some(seen.id),
                Some(seen.clone()),
                match seen.id {
                    3 => Err(EndpointState::Unreachable("connection refused".into())),
                    id => Ok(status(id)),
                },
            )
        };
        let overview = members.iter().map(member).collect::<Overview>();
        let seen = |node, term, ago, after: Option<u64>| SeenLeader {
            node,
            term,
            seen_ago: Duration::from_secs(ago),
            leaderless_before: after.map(Duration::from_millis),
        };
        ClusterReport {
            time: Duration::from_secs(1_000_000 + 5 * 3600),
            state: NodeState {
                node: status(2),
                election_in: None,
                is_pre_candidate: false,
                recent_terms: Vec::new(),
                membership_index: Some(1),
                cluster: ClusterId([0x7f; 16]),
                waits_for: None,
                recent_leaders: vec![seen(2, 7, 61, Some(212)), seen(1, 6, 3 * 86_400, None)],
                same_leader_for: Duration::from_secs(61),
                since_last_commit: Duration::ZERO,
                apply_lag: Some(Duration::ZERO),
                is_applying: false,
                is_apply_blocked: false,
                is_outvoted: false,
                availability: Availability::Serving,
                voter_yet_to_connect: None,
                is_stopping: false,
            },
            health: overview.health(),
            problems: overview.member_problems(0),
            overview,
            silent_for: BTreeMap::new(),
            app_settings: APP_SETTINGS,
        }
    }

    #[track_caller]
    fn assert_contains_all(html: &str, parts: &[&str]) {
        for part in parts {
            assert!(html.contains(part), "{part} is not in {html}");
        }
    }

    #[test]
    fn status_page_shows_health_problems_members_and_metrics() {
        let report = degraded_report();
        let page = render_page(&render_main(&report), &report, &[]);
        assert_contains_all(
            &page,
            &[
                "<title>▲ Degraded: node 2 leads, 2 of 3 voters answer</title>",
                "<span>Degraded: node 2 leads, 2 of 3 voters answer</span>",
                "Tolerates no further failure.",
                "<span>node 3 does not answer</span> <code>start 3 n3:1</code>",
                "Members, seen by node 2 at 18:46:40 UTC",
                "<td class=\"number\">81,220</td>",
                "connection refused; the leader last heard from it 13 s ago",
                "<dd>800 writes/s</dd><dd>1,200 reads/s</dd><dd>99 % of writes within 3.2 ms</dd>",
                "<dd>1,234 leases</dd><dd>10 watches</dd><dd>last backup 5 h ago</dd>",
                "<dd>18:45:39 node 2, term 7, after 212 ms without a leader</dd><dd>3 days ago node 1, term 6</dd>",
                "<dd>7f7f7f7f</dd><dd><code>export RAFT_ENDPOINTS=n1:1,n2:1,n3:1</code>",
            ],
        );
        assert_eq!(page.matches("<tr class=").count(), 3);
    }

    #[test]
    fn enabled_authentication_is_no_warning() {
        for (access, symbol) in [
            (AccessMode::AuthEnabled, "●"),
            (AccessMode::AuthDisabled, "▲"),
        ] {
            let mut report = degraded_report();
            report.problems.clear();
            report.overview.members.retain_mut(|member| {
                let status = member.status.as_mut();
                status.map(|status| status.access = Some(access)).is_ok()
            });
            assert_eq!(Headline::from_report(&report).symbol, symbol);
        }
    }

    #[test]
    fn values_from_nodes_are_html_escaped() {
        let mut report = degraded_report();
        let script = "<script>alert(\"1\")</script>";
        for member in &mut report.overview.members {
            member.address = format!("{script}:1");
            if let Ok(status) = &mut member.status {
                status.version = script.into();
                status.problems = vec![Problem::other(format!("{script} `{script}`"))];
            }
        }
        report.health.failures.push(script.into());
        report.state.waits_for = Some(script.into());
        report.problems.push(Problem {
            kind: ProblemKind::MemberDown {
                node: 3,
                address: script.into(),
                tls: false,
            },
            text: script.into(),
            advice: None,
        });
        for voters in [0, 3] {
            report.health.voters = voters;
            let page = render_page(&render_main(&report), &report, &[]);
            assert_eq!(page.matches("<script").count(), 1, "{page}");
            assert!(!page.contains("alert(\"1"), "{page}");
            assert!(
                page.contains("&lt;script&gt;alert(&quot;1&quot;)"),
                "{page}"
            );
        }
    }

    #[test]
    fn html_style_and_script_take_at_most_40_kib() {
        let mut report = degraded_report();
        let member = report.overview.members[0].clone();
        report.overview.members.resize(7, member);
        let html = render_page(&render_main(&report), &report, &[]);
        let files = [&html, include_str!("page.css"), include_str!("page.js")];
        let bytes: usize = files.iter().map(|file| file.len()).sum();
        assert!(bytes <= 40 << 10, "{bytes} bytes");
    }

    #[test]
    fn status_page_says_how_many_voters_may_fail() {
        let cases = [
            (1, 0, "Tolerates no failure."),
            (3, 1, "Tolerates one failure."),
            (3, 0, "Tolerates no further failure."),
            (5, 2, "Tolerates 2 failures."),
        ];
        for (voters, tolerance, message) in cases {
            assert_eq!(describe_failure_tolerance(voters, tolerance), message);
        }
    }

    #[test]
    fn numbers_get_separators() {
        let numbers = ["0", "999", "1000", "1234567", "1..99999"].map(with_thousands_separators);
        assert_eq!(numbers, ["0", "999", "1,000", "1,234,567", "1..99999"]);
    }
}
