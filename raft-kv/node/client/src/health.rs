//! Diagnoses the health of a cluster and the problems of its members. `raft-cli` and the web UI
//! show the same texts.

use std::collections::{BTreeMap, BTreeSet};

use raft_node_protocol::{
    AccessMode, Advisor, AppError, MemberStatus, NodeStatus, Problem, ProblemKind, RequestError,
    counted, expires_in,
};

use super::failure::EndpointState;
use super::overview::{Member, Overview, are_rival_leaders, is_same_incarnation};
use super::status_info::{MemberInfo, MemberKind, member_info};

/// The health of a cluster, derived from the statuses of its members.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Health {
    /// The id of the leader, if one has responded.
    pub leader: Option<u64>,
    /// The number of voters; 0 if none of the nodes that responded belongs to a cluster.
    pub voters: usize,
    /// The number of voters that respond to the leader, itself included. Without a leader, the
    /// number that responded to the client.
    pub voters_reached: usize,
    /// Why the cluster does not work. Empty if it does.
    pub failures: Vec<String>,
}

impl Health {
    /// Whether the cluster serves requests, and its members agree.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.failures.is_empty()
    }

    /// Adds a failed linearizable read to the failures.
    pub fn add_read_failure(&mut self, reason: impl std::fmt::Display) {
        self.failures
            .push(format!("a linearizable read failed: {reason}"));
    }

    /// A one-line summary: who leads and how many voters respond, or why the cluster does not work.
    #[must_use]
    pub fn summary(&self) -> String {
        let Self {
            leader,
            voters,
            voters_reached,
            failures,
        } = self;
        match leader {
            Some(leader) if failures.is_empty() => {
                format!("node {leader} leads, {voters_reached} of {voters} voters answer")
            }
            _ => failures.join("; "),
        }
    }
}

impl<E: AppError> Overview<E> {
    /// Derives the health of the cluster from the statuses. Only a linearizable read proves that
    /// the cluster works, so a caller that needs certainty also tries one.
    pub fn health(&self) -> Health {
        let forming: Vec<String> = self
            .forming_nodes()
            .map(|status| format!("node {}: {}", status.id, status.problems_text()))
            .collect();
        let Some((voters, voters_reached)) = self.voter_counts() else {
            // If nodes are still bootstrapping their cluster, report what they wait for.
            let failure = if forming.is_empty() {
                self.no_response_message()
            } else {
                format!("the cluster is not formed yet: {}", forming.join("; "))
            };
            return Health {
                failures: vec![failure],
                ..Health::default()
            };
        };

        let leader = self.leader().map(|leader| leader.id);
        let mut failures = Vec::from_iter(self.split_brain());
        if leader.is_none() {
            failures.push(self.no_leader_message());
        }
        if voters_reached < voters / 2 + 1 {
            failures.push(format!(
                "only {voters_reached} of {voters} voters answer, and a quorum is needed"
            ));
        }
        let stall = self
            .leader()
            .and_then(|leader| leader.problem(&ProblemKind::ReplicationStalled));
        failures.extend(stall.map(Problem::to_string));
        failures.extend(self.hanging_disk_failure(voters, voters_reached));
        failures.extend(self.full_disk_failure());
        failures.extend(self.alarm_failure());
        failures.extend(
            self.reported_divergence()
                .map(|problem| problem.to_string()),
        );

        Health {
            leader,
            voters,
            voters_reached,
            failures,
        }
    }

    /// Describes a split brain, if there is one: the nodes belong to two clusters, or two of them
    /// lead independently. Then clients with the same endpoints may see different data.
    pub fn split_brain(&self) -> Option<String> {
        let evidence = self
            .describe_two_clusters()
            .or_else(|| self.describe_two_leaders())?;
        Some(format!("split brain: {evidence}"))
    }

    /// Names the addresses of two clusters, if both respond. The text takes no side, because the
    /// client stays with the cluster that responded first, which may be the outdated one.
    fn describe_two_clusters(&self) -> Option<String> {
        let mut first = Vec::new();
        let mut others = Vec::new();
        for member in &self.members {
            match &member.status {
                Ok(status) if !status.is_forming() => first.push(member.address.as_str()),
                Err(EndpointState::OtherCluster) => others.push(member.address.as_str()),
                _ => {}
            }
        }

        if first.is_empty() || others.is_empty() {
            return None;
        }
        Some(format!(
            "one cluster answers at {}, and another at {}",
            first.join(", "),
            others.join(", ")
        ))
    }

    /// Names two rival leaders with their addresses, because a copy has the id of its original.
    fn describe_two_leaders(&self) -> Option<String> {
        for (position, first) in self.members.iter().enumerate() {
            for second in self.members.iter().skip(position + 1) {
                if let (Ok(a), Ok(b)) = (&first.status, &second.status)
                    && are_rival_leaders(a, b)
                {
                    return Some(format!(
                        "node {} at {} and node {} at {} both lead",
                        a.id, first.address, b.id, second.address
                    ));
                }
            }
        }
        None
    }

    /// Describes why writes are rejected, if the leader's store is full or an admin has raised an
    /// alarm.
    fn alarm_failure(&self) -> Option<String> {
        let leader = self.leader()?;
        let raised = leader.alarms.iter().map(|alarm| alarm.kind).max();
        if let Some(kind) = raised {
            return Some(kind.to_string());
        }
        if !leader.has_full_state() {
            return None;
        }

        let reported = leader.problem(&ProblemKind::StateFull);
        let full = Problem {
            text: RequestError::<E>::StateFull.to_string(),
            ..reported.cloned().unwrap_or_default()
        };
        Some(full.to_string())
    }

    /// Describes the failure if the `reached` voters form a quorum only with voters whose disks
    /// hang. Such voters still confirm reads, so a read would not show that writes may wait.
    fn hanging_disk_failure(&self, voters: usize, reached: usize) -> Option<String> {
        let members = &self.best_informed_status()?.members;
        let hangs = |id: u64| {
            self.statuses()
                .any(|status| status.id == id && status.problem(&ProblemKind::DiskHangs).is_some())
        };
        let hanging: Vec<String> = members
            .iter()
            .filter(|member| member.voter && hangs(member.id))
            .map(|member| format!("node {}", member.id))
            .collect();

        if hanging.is_empty() || reached.saturating_sub(hanging.len()) > voters / 2 {
            return None;
        }
        Some(format!(
            "writes may wait: the disk hangs on {}",
            hanging.join(" and ")
        ))
    }

    /// Describes why writes are rejected, if the disk of the leader or of a majority is full.
    fn full_disk_failure(&self) -> Option<String> {
        let members = &self.best_informed_status()?.members;
        // Count only voters, because a commit does not need the learners.
        let voters: BTreeSet<u64> = members.iter().filter(|m| m.voter).map(|m| m.id).collect();
        let full_nodes: BTreeSet<u64> = self
            .statuses()
            .filter(|status| status.has_full_disk())
            .map(|status| status.id)
            .collect();
        let full_voters: Vec<u64> = voters.intersection(&full_nodes).copied().collect();

        // With a full disk, a leader rejects all writes, even if the others have space.
        let is_leader_full = self
            .leader()
            .is_some_and(|leader| full_voters.contains(&leader.id));
        // Report no failure if the leader and a majority can still store new entries.
        if !is_leader_full && voters.len() - full_voters.len() > voters.len() / 2 {
            return None;
        }

        let ids: Vec<String> = full_voters.iter().map(u64::to_string).collect();
        let nodes = if full_voters.len() == 1 {
            "node"
        } else {
            "nodes"
        };
        Some(format!(
            "writes are refused: the disk is full on {nodes} {}",
            ids.join(", ")
        ))
    }

    /// Lists the first problem of each unhealthy member. A healthy member responds, follows the
    /// leader, and has applied all entries up to `committed`. Under load, some entries are always
    /// on their way, so this should be the leader's commit index of a moment ago.
    pub fn member_problems(&self, committed: u64) -> Vec<Problem> {
        self.best_informed_status()
            .into_iter()
            .flat_map(|status| &status.members)
            .filter_map(|member| self.member_problem(member, committed))
            .collect()
    }

    fn member_problem(&self, member: &MemberStatus, committed: u64) -> Option<Problem> {
        let id = member.id;
        let address = || member.address.clone();
        let unwell =
            |text| Some(ProblemKind::MemberUnhealthy { address: address() }.with_text(text));
        if member.is_unstarted() {
            let kind = self.unstarted_problem(&member_info(member)).kind;
            return Some(kind.with_text(format!("node {id} has not started yet")));
        }

        let leader = self.leader();
        let statuses: Vec<&NodeStatus> = self.statuses().filter(|status| status.id == id).collect();
        let own_status = statuses
            .iter()
            .find(|status| is_same_incarnation(member, status));
        // If the leader hears the member, it is running, even if another node has responded with
        // its id.
        let is_running = leader.is_some_and(|leader| leader.is_responsive(member));
        if statuses.is_empty() || (own_status.is_none() && is_running) {
            let row = self.members.iter().find(|row| row.id == Some(id));
            let kind = match row.map(|row| &row.status) {
                Some(Err(EndpointState::Unreachable(_))) => ProblemKind::MemberDown {
                    node: id,
                    address: address(),
                    tls: self.uses_tls(),
                },
                // The connection did not fail outright, so the process is probably running.
                _ => ProblemKind::MemberUnhealthy { address: address() },
            };
            return Some(kind.with_text(format!("node {id} does not answer")));
        }
        // The checks below need a leader. `health` reports a missing one.
        let leader = leader?;
        let Some(status) = own_status else {
            let kind = ProblemKind::MemberReplaced {
                node: id,
                address: address(),
                standby: member.standby,
            };
            return Some(kind.with_text(format!(
                "node {id} has a different data directory than before"
            )));
        };
        let follows_leader = status
            .leader
            .as_ref()
            .is_some_and(|hint| hint.node == leader.id);
        if id != leader.id && !follows_leader {
            return unwell(format!("node {id} does not hear from the leader"));
        }
        if !leader.is_responsive(member) {
            return unwell(format!("node {id}: {}", member.last_contact_text()));
        }
        // Report unused certificates and disk faults now. Operators might otherwise notice them
        // only when the old certificate expires, or when the log has filled the disk.
        let unused_certificates = status.problem(&ProblemKind::CertificateReloadFailed);
        if let Some(problem) = unused_certificates.or(status.disk_faults().next()) {
            return unwell(format!("node {id}: {problem}"));
        }
        match committed.saturating_sub(status.applied) {
            0 => None,
            behind => {
                let text = format!("node {id} is {} behind", counted(behind, "entry"));
                Some(ProblemKind::MemberBehind.with_text(text))
            }
        }
    }

    /// Names the nodes whose disk hangs or whose background tasks fail, a line for each fault.
    pub fn disk_faults(&self) -> impl Iterator<Item = String> {
        self.statuses().flat_map(|status| {
            let faults = status.disk_faults();
            faults.map(|fault| format!("node {}: {fault}", status.id))
        })
    }

    /// Builds the problem for a member whose node has not started yet.
    pub fn unstarted_problem(&self, member: &MemberInfo<u64>) -> Problem {
        let promotable = member.kind == MemberKind::Promotable;
        let kind = ProblemKind::MemberUnstarted {
            node: member.id,
            address: member.address.clone(),
            tls: self.uses_tls(),
            promotable,
        };
        kind.with_text(if promotable {
            "not a voter yet, because it has not started"
        } else {
            "not started yet"
        })
    }

    /// Names the nodes whose certificate expires within a week, and should have been renewed.
    pub fn expiring_certificates(&self) -> impl Iterator<Item = String> {
        self.statuses().filter_map(|status| {
            let days = status.certificate_days.filter(|days| *days <= 7)?;
            // Skip an unexpired certificate that its node does not report: its whole lifetime may
            // be less than a week.
            if days > 0 && status.problem(&ProblemKind::CertificateExpires).is_none() {
                return None;
            }
            Some(format!(
                "node {}: the certificate {}",
                status.id,
                expires_in(days)
            ))
        })
    }

    /// Builds the error message that no member responded, with the reason for each.
    pub fn no_response_message(&self) -> String {
        let reasons: Vec<String> = self
            .members
            .iter()
            .map(|member| {
                let problems = Problem::join(&self.problems(member));
                format!("{}: {problems}", member.address)
            })
            .collect();
        format!("no member answered ({})", reasons.join("; "))
    }

    /// Builds the error message that no leader was found. The other nodes may know of a leader that
    /// does not respond to this client.
    pub fn no_leader_message(&self) -> String {
        // Use the status with the highest term, because other nodes may remember a former leader.
        let newest = self.statuses().max_by_key(|status| status.term);
        match newest.and_then(|status| Some((status.id, status.leader.as_ref()?))) {
            Some((id, leader)) => format!(
                "node {} at {} does not answer, but is the leader according to node {id}",
                leader.node, leader.address
            ),
            None if self.is_election_delayed_by_restart() => {
                "there is no leader yet, because a restarted node waits for the other voters \
                 until its survey times out"
                    .to_owned()
            }
            None => "there is no leader".to_owned(),
        }
    }

    /// Whether a restarted node delays the election with its survey: it waits for responses from
    /// the other voters. The survey will time out, because another node is running.
    fn is_election_delayed_by_restart(&self) -> bool {
        let mut problems = self.statuses().flat_map(|status| &status.problems);
        self.statuses().count() > 1
            && problems.any(|problem| problem.kind == ProblemKind::AwaitsVoters)
    }

    /// Lists the problems of a member: first those that the leader and this client observe, then
    /// those that the member reports itself.
    pub fn problems(&self, member: &Member<E>) -> Vec<Problem> {
        if let Some(seen) = member
            .membership_entry
            .as_ref()
            .filter(|seen| seen.is_unstarted())
        {
            return vec![self.unstarted_problem(&member_info(seen))];
        }

        let leader_view = self.leader().and_then(|leader| {
            let listed = leader
                .members
                .iter()
                .find(|listed| Some(listed.id) == member.id)?;
            Some((leader.is_responsive(listed), listed.last_contact_text()))
        });
        let status = match &member.status {
            // Without a response, report whether the leader hears the member. That distinguishes a
            // broken member from a broken network at the client.
            Err(state) => {
                return vec![Problem::other(match leader_view {
                    Some((true, _)) => format!("{state}; but it answers the leader"),
                    Some((false, silence)) => format!("{state}; {silence}"),
                    None => state.to_string(),
                })];
            }
            // Ignore the node's own report, because it wrongly believes that it is the member.
            Ok(status) if member.id.is_none() => {
                return vec![Problem::other(format!(
                    "it has the id of member {}, but is not a member; stop this node",
                    status.id
                ))];
            }
            Ok(status) => status,
        };
        let mut problems = status.problems.clone();
        match (self.is_member(member), leader_view) {
            // If a non-member reports problems itself, those are more precise.
            (Some(false), _) if problems.is_empty() => {
                let text = "not a member of the cluster; stop this node, or add it";
                problems.push(ProblemKind::NotAMember.with_text(text));
            }
            (Some(true), Some((false, silence))) => {
                // List the silence first, because it can be the cause of the other problems.
                problems.insert(
                    0,
                    Problem::other(format!("it answers clients, but {silence}")),
                );
            }
            _ => {}
        }
        problems
    }

    /// The [problems](Self::problems) of a member on one line, with advice.
    pub fn problems_text(&self, member: &Member<E>, advisor: Advisor) -> String {
        let problems: Vec<Problem> = self
            .problems(member)
            .into_iter()
            .map(|problem| advisor.advise(problem))
            .collect();
        Problem::join(&problems)
    }

    /// Lists all problems and notes for operators, one per line. Each problem appears once, with
    /// the nodes that have it.
    pub fn notes(&self, advisor: Advisor) -> Vec<String> {
        // A list and not a map, to keep the order of the members.
        let mut problems: Vec<(Vec<&Member<E>>, String)> = Vec::new();
        for member in &self.members {
            for problem in self.problems(member) {
                let problem = advisor.advise(problem).to_string();
                match problems.iter_mut().find(|(_, listed)| *listed == problem) {
                    Some((members, _)) => members.push(member),
                    None => problems.push((vec![member], problem)),
                }
            }
        }

        let lines = problems
            .iter()
            .map(|(members, problem)| format!("{}: {problem}", format_node_names(members)));

        let active_version = self.leader().map_or(0, |leader| leader.cluster_version);
        let held_back = self.blocked_upgrade().map(|(newest, reason)| {
            if newest > active_version {
                format!("cluster version {active_version} is in force, and not {newest}: {reason}")
            } else {
                format!("the newest toolkit version is not in force: {reason}")
            }
        });

        let access = match self.leader().and_then(|leader| leader.access) {
            Some(AccessMode::AuthDisabled) => Some(
                "authentication is disabled (access is open): any certificate or token has full access",
            ),
            Some(AccessMode::AuthEnabled) => {
                Some("authentication is enabled (access is closed): permissions are enforced")
            }
            _ => None,
        };

        let replacement_problems = self.standby_replacement_problems();
        lines
            .chain(self.split_brain())
            .chain(replacement_problems.map(|problem| advisor.advise(problem).to_string()))
            .chain(held_back)
            .chain(self.mixed_releases_note())
            .chain(access.map(str::to_owned))
            .collect()
    }

    /// Names the release of each member, if they differ. The store is exempt: its releases compute
    /// the same results in each cluster version, while an application's releases may have different
    /// engines.
    fn mixed_releases_note(&self) -> Option<String> {
        let mut releases: BTreeMap<&str, Vec<&Member<E>>> = BTreeMap::new();
        for member in &self.members {
            if let Ok(status) = &member.status
                && self.is_member(member) != Some(false)
            {
                releases.entry(&status.version).or_default().push(member);
            }
        }
        if releases.len() < 2 || self.is_store() {
            return None;
        }

        let listing = releases
            .iter()
            .map(|(release, members)| format!("{release} on {}", format_node_names(members)))
            .collect::<Vec<_>>()
            .join("; ");
        Some(format!("the members run different releases: {listing}"))
    }

    /// Reports whether replacements by standbys are paused, and why silent voters are not replaced
    /// yet, a line each.
    pub fn standby_replacement_problems(&self) -> impl Iterator<Item = Problem> {
        let leader = self.leader().into_iter();
        leader.flat_map(|leader| leader.replacements.clone())
    }

    /// The newest cluster version that the members could use, and why the cluster has not upgraded
    /// to it, or to the newest toolkit version.
    pub fn blocked_upgrade(&self) -> Option<(u16, String)> {
        let leader = self.leader()?;
        if !leader.held_back.is_empty() {
            return Some((leader.cluster_version_max, leader.held_back.clone()));
        }

        // Ask all members for their newest version: a leader with an old release does not know it.
        let members = || {
            self.members
                .iter()
                .filter(|m| self.is_member(m) == Some(true))
        };
        // A member that does not respond may have any release.
        let supported = |member: &Member<E>| Some(member.status.as_ref().ok()?.cluster_version_max);
        let newest = members().filter_map(supported).max()?;

        let is_older = |member: &&Member<E>| supported(member).is_some_and(|max| max < newest);
        let older: Vec<&Member<E>> = members().filter(is_older).collect();
        let is_old = leader.cluster_version_max < newest;
        is_old.then(|| (newest, format!("upgrade {}", format_node_names(&older))))
    }
}

fn format_node_names<E: AppError>(members: &[&Member<E>]) -> String {
    let name = |member: &&Member<E>| match member.id {
        Some(id) => id.to_string(),
        None => member.address.clone(),
    };
    let names: Vec<String> = members.iter().map(name).collect();
    match members {
        [member] if member.id.is_none() => names.concat(),
        [_] => format!("node {}", names.concat()),
        _ => format!("nodes {}", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::NodeRole;

    use super::*;

    type Overview = super::Overview;

    /// An overview of three members that all respond. Node 1 leads.
    fn healthy_overview() -> Overview {
        let members: Vec<MemberStatus> = (1..=3)
            .map(|id| {
                let mut member = MemberStatus::default();
                member.id = id;
                member.incarnation = id;
                member.address = format!("n{id}:1");
                member.voter = true;
                member.silent_ms = Some(80);
                member
            })
            .collect();
        let row = |seen: &MemberStatus| {
            let mut status = NodeStatus::default();
            status.id = seen.id;
            status.incarnation = seen.id;
            status.role = if seen.id == 1 {
                NodeRole::Leader
            } else {
                NodeRole::Follower
            };
            status.leader = Some(raft_node_protocol::LeaderHint {
                node: 1,
                address: "n1:1".into(),
            });
            status.term = 4;
            status.commit = 90;
            status.applied = 90;
            status.election_timeout_ms = 1_000;
            status.members = members.clone();
            Member {
                address: seen.address.clone(),
                id: Some(seen.id),
                membership_entry: Some(seen.clone()),
                status: Ok(status),
            }
        };
        Overview {
            members: members.iter().map(row).collect(),
        }
    }

    fn status_mut(overview: &mut Overview, id: usize) -> &mut NodeStatus {
        overview.members[id - 1].status.as_mut().unwrap()
    }

    fn member_problem_pairs(overview: &Overview) -> Vec<(String, ProblemKind)> {
        let problems = overview.member_problems(90).into_iter();
        problems
            .map(|problem| (problem.text, problem.kind))
            .collect()
    }

    #[test]
    fn a_healthy_cluster_has_no_problems() {
        let overview = healthy_overview();
        let health = overview.health();
        assert!(health.is_healthy());
        assert_eq!(health.summary(), "node 1 leads, 3 of 3 voters answer");
        assert_eq!(member_problem_pairs(&overview), []);
        assert_eq!(overview.notes(Advisor::default()), Vec::<String>::new());
    }

    #[test]
    fn two_leaders_are_a_split_brain_unless_one_is_deposed() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 3).role = NodeRole::Leader;
        let summary = overview.health().summary();
        assert_eq!(
            summary,
            "split brain: node 1 at n1:1 and node 3 at n3:1 both lead"
        );

        status_mut(&mut overview, 3).term = 3;
        assert!(overview.health().is_healthy());
    }

    #[test]
    fn no_leader_message_mentions_a_restarted_node_that_awaits_voters() {
        let mut overview = healthy_overview();
        for id in 1..=3 {
            status_mut(&mut overview, id).leader = None;
        }
        assert_eq!(overview.no_leader_message(), "there is no leader");

        status_mut(&mut overview, 2).problems = vec![ProblemKind::AwaitsVoters.with_text("")];
        assert!(
            overview
                .no_leader_message()
                .contains("a restarted node waits")
        );
    }

    #[test]
    fn each_member_fault_is_reported_with_the_right_problem_kind() {
        let refused = || Err(EndpointState::Unreachable("refused".into()));
        let assert_problem = |change: fn(&mut Overview), text: &str, kind: &ProblemKind| {
            let mut overview = healthy_overview();
            change(&mut overview);
            assert_eq!(
                member_problem_pairs(&overview),
                [(text.to_owned(), kind.clone())]
            );
        };
        let down = |tls| ProblemKind::MemberDown {
            node: 3,
            address: "n3:1".into(),
            tls,
        };
        let mut stopped = healthy_overview();
        stopped.members[2].status = refused();
        assert_eq!(
            member_problem_pairs(&stopped),
            [("node 3 does not answer".to_owned(), down(false))]
        );
        status_mut(&mut stopped, 1).certificate_days = Some(300);
        assert_eq!(member_problem_pairs(&stopped)[0].1, down(true));
        let unwell = &ProblemKind::MemberUnhealthy {
            address: "n3:1".into(),
        };
        assert_problem(
            |cluster| cluster.members[2].status = Err(EndpointState::Silent),
            "node 3 does not answer",
            unwell,
        );
        // The node runs, although it does not accept this client.
        assert_problem(
            |cluster| {
                cluster.members[2].status = Err(EndpointState::TlsMismatch("TLS only".into()));
            },
            "node 3 does not answer",
            unwell,
        );
        assert_problem(
            |cluster| status_mut(cluster, 3).incarnation = 99,
            "node 3 does not answer",
            unwell,
        );
        assert_problem(
            |cluster| {
                status_mut(cluster, 3).incarnation = 99;
                status_mut(cluster, 1).members[2].silent_ms = None;
            },
            "node 3 has a different data directory than before",
            &ProblemKind::MemberReplaced {
                node: 3,
                address: "n3:1".into(),
                standby: false,
            },
        );
        assert_problem(
            |cluster| status_mut(cluster, 3).leader = None,
            "node 3 does not hear from the leader",
            unwell,
        );
        assert_problem(
            |cluster| status_mut(cluster, 1).members[2].silent_ms = Some(12_001),
            "node 3: the leader last heard from it 13 s ago",
            unwell,
        );
        assert_problem(
            |cluster| status_mut(cluster, 3).applied = 88,
            "node 3 is 2 entries behind",
            &ProblemKind::MemberBehind,
        );
    }

    #[test]
    fn a_wiped_standby_is_reported_as_a_standby() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 3).incarnation = 99;
        let seen = &mut status_mut(&mut overview, 1).members[2];
        seen.voter = false;
        seen.standby = true;
        seen.silent_ms = None;
        let kind = ProblemKind::MemberReplaced {
            node: 3,
            address: "n3:1".into(),
            standby: true,
        };
        assert_eq!(member_problem_pairs(&overview)[0].1, kind);
    }

    #[test]
    fn failed_certificate_renewal_is_a_member_problem() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 3).problems =
            vec![ProblemKind::CertificateReloadFailed.with_text("tls.key is old")];
        let text = "node 3: tls.key is old";
        assert_eq!(member_problem_pairs(&overview)[0].0, text);
    }

    #[test]
    fn hanging_disks_fail_the_cluster_only_if_a_quorum_needs_them() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 3).problems = vec![ProblemKind::DiskHangs.with_text("")];
        assert!(overview.health().is_healthy());

        status_mut(&mut overview, 2).problems = vec![ProblemKind::DiskHangs.with_text("")];
        let failure = "writes may wait: the disk hangs on node 2 and node 3";
        assert_eq!(overview.health().failures, [failure]);
    }

    #[test]
    fn disk_fault_is_a_member_problem() {
        for kind in [ProblemKind::DiskHangs, ProblemKind::TaskFailed] {
            let mut overview = healthy_overview();
            status_mut(&mut overview, 3).problems =
                vec![Problem::other("the disk hangs"), kind.with_text("why")];
            let text = "node 3: why";
            assert_eq!(member_problem_pairs(&overview)[0].0, text);
            assert_eq!(overview.disk_faults().collect::<Vec<_>>(), [text]);
        }
    }

    #[test]
    fn an_overdue_certificate_that_expires_within_a_week_is_a_problem() {
        let mut overview = healthy_overview();
        let overdue = ProblemKind::CertificateExpires.with_text("");
        status_mut(&mut overview, 1).certificate_days = Some(8);
        status_mut(&mut overview, 1).problems.push(overdue.clone());
        status_mut(&mut overview, 2).certificate_days = Some(7);
        assert_eq!(overview.expiring_certificates().count(), 0);

        status_mut(&mut overview, 2).problems.push(overdue);
        status_mut(&mut overview, 3).certificate_days = Some(0);
        let warnings: Vec<String> = overview.expiring_certificates().collect();
        let expected = [
            "node 2: the certificate expires in 7 days",
            "node 3: the certificate has expired",
        ];
        assert_eq!(warnings, expected);
    }

    #[test]
    fn cluster_that_rejects_writes_is_unhealthy() {
        let full = |ids: &[usize]| {
            let mut overview = healthy_overview();
            for &id in ids {
                status_mut(&mut overview, id).problems =
                    vec![ProblemKind::DiskFull.with_text("full")];
            }
            overview.health()
        };
        assert!(full(&[2]).is_healthy(), "the others take writes");
        let disk_full_text = "writes are refused: the disk is full on";
        assert_eq!(full(&[1]).summary(), format!("{disk_full_text} node 1"));
        assert_eq!(
            full(&[2, 3]).summary(),
            format!("{disk_full_text} nodes 2, 3")
        );

        let mut overview = healthy_overview();
        let leader = status_mut(&mut overview, 1);
        leader.state_bytes = 10;
        leader.state_max = 10;
        let advisor = Advisor::new(|_| Some("raise --state-max".into()));
        leader.problems = vec![advisor.advise(leader.state_warning().unwrap())];
        let summary = overview.health().summary();
        assert!(summary.contains("raise --state-max"), "{summary}");
    }

    #[test]
    fn cluster_with_stalled_replication_is_unhealthy() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 1).problems =
            vec![ProblemKind::ReplicationStalled.with_text("stalled")];
        assert_eq!(overview.health().failures, ["stalled"]);
    }

    #[test]
    fn notes_name_the_nodes_that_block_a_version_upgrade() {
        let mut overview = healthy_overview();
        for (id, newest) in [(1, 1), (2, 2), (3, 1)] {
            let status = status_mut(&mut overview, id);
            status.cluster_version = 1;
            status.cluster_version_max = newest;
        }
        let note = "cluster version 1 is in force, and not 2: upgrade nodes 1, 3";
        assert_eq!(overview.notes(Advisor::default()), [note]);

        let mut one_is_down = overview.clone();
        one_is_down.members[2].status = Err(EndpointState::Silent);
        let note = "cluster version 1 is in force, and not 2: upgrade node 1";
        assert_eq!(one_is_down.notes(Advisor::default()).last().unwrap(), note);

        status_mut(&mut overview, 1).cluster_version_max = 2;
        status_mut(&mut overview, 1).held_back = "node 3 runs release 1".into();
        let note = "cluster version 1 is in force, and not 2: node 3 runs release 1";
        assert_eq!(overview.notes(Advisor::default()), [note]);
    }

    #[test]
    fn missing_members_are_reported_when_there_is_no_leader() {
        let mut overview = healthy_overview();
        for id in [1, 2] {
            overview.members[id - 1].status = Err(EndpointState::Silent);
        }
        status_mut(&mut overview, 3).leader = None;
        let health = overview.health();
        assert!(!health.is_healthy());
        assert_eq!(
            health.summary(),
            "there is no leader; only 1 of 3 voters answer, and a quorum is needed"
        );
        let missing: Vec<String> = member_problem_pairs(&overview)
            .into_iter()
            .map(|(text, _)| text)
            .collect();
        assert_eq!(
            missing,
            ["node 1 does not answer", "node 2 does not answer"]
        );
    }
}
