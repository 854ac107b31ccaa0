//! The problems and notes that `raft-cli status` and the web UI show below their table of members.

use std::collections::BTreeMap;

use raft_node_protocol::{
    AccessMode, Advisor, AppError, MemberStatus, NodeStatus, Problem, ProblemKind,
};

use crate::overview::{Member, Overview};
use crate::status_info::member_info;

impl<E: AppError> Overview<E> {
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
        let reported = status.problems.iter();
        let mut problems: Vec<Problem> = reported
            .filter_map(|problem| self.merge_reports_of_wiped_member(status, problem))
            .collect();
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

    /// Returns the problem that `reporter` has reported, unless it is about a wiped member that waits
    /// to be added. That member and the others each know only half of this, so their advice would
    /// conflict. The member's own report is replaced, and the others are left out.
    fn merge_reports_of_wiped_member(
        &self,
        reporter: &NodeStatus,
        problem: &Problem,
    ) -> Option<Problem> {
        if let ProblemKind::MemberWiped { node, .. } = problem.kind
            && self.waiting_wiped_member(node).is_some()
        {
            return None;
        }
        if is_waiting_to_be_added(problem)
            && let Some(member) = self.waiting_wiped_member(reporter.id)
        {
            let kind = ProblemKind::MemberReplaced {
                node: member.id,
                address: member.address.clone(),
                standby: member.standby,
            };
            return Some(kind.with_text("it has a new data directory, and is waiting to be added"));
        }
        Some(problem.clone())
    }

    /// The leader's entry for member `id`, if another member reports it as wiped, and its node waits
    /// to be added.
    fn waiting_wiped_member(&self, id: u64) -> Option<&MemberStatus> {
        let row = self.members.iter().find(|row| row.id == Some(id))?;
        let own_problems = &row.status.as_ref().ok()?.problems;
        let is_wiped = self.statuses().flat_map(|status| &status.problems).any(
            |problem| matches!(problem.kind, ProblemKind::MemberWiped { node, .. } if node == id),
        );
        if !is_wiped || !own_problems.iter().any(is_waiting_to_be_added) {
            return None;
        }
        self.leader()?.members.iter().find(|member| member.id == id)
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
        let mut notes = self.warnings(advisor);
        if self.access_mode() == Some(AccessMode::AuthEnabled) {
            notes.push(
                "authentication is enabled (access is closed): permissions are enforced".into(),
            );
        }
        notes
    }

    /// `None` without a leader, and where users are neither defined nor possible.
    fn access_mode(&self) -> Option<AccessMode> {
        let leader = self.leader()?;
        match leader.access {
            None if leader.store.is_some() && leader.certificate_days.is_some() => {
                Some(AccessMode::AuthDisabled)
            }
            mode => mode,
        }
    }

    /// Like [`notes`](Self::notes), but only those that need an operator's attention.
    pub fn warnings(&self, advisor: Advisor) -> Vec<String> {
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

        let open_access = (self.access_mode() == Some(AccessMode::AuthDisabled)).then(|| {
            advisor.advise(ProblemKind::AccessOpen.with_text(
                "authentication is disabled (access is open): any certificate or token has full access",
            ))
        });

        let cluster_problems = self
            .standby_replacement_problems()
            .chain(self.differing_security_settings());
        lines
            .chain(self.split_brain())
            .chain(cluster_problems.map(|problem| advisor.advise(problem).to_string()))
            .chain(held_back)
            .chain(self.mixed_releases_note())
            .chain(open_access.as_ref().map(Problem::to_string))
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

fn is_waiting_to_be_added(problem: &Problem) -> bool {
    matches!(
        problem.kind,
        ProblemKind::NotAMember | ProblemKind::Joining { .. }
    )
}

pub(super) fn format_node_names<E: AppError>(members: &[&Member<E>]) -> String {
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
    use raft_node_protocol::StoreCounts;

    use super::*;
    use crate::failure::EndpointState;
    use crate::health::testing::{healthy_overview, status_mut};

    #[test]
    fn store_with_tls_and_without_users_is_reported_as_open() {
        let mut overview = healthy_overview();
        status_mut(&mut overview, 1).certificate_days = Some(300);
        status_mut(&mut overview, 1).store = None;
        assert_eq!(overview.warnings(Advisor::default()), Vec::<String>::new());

        status_mut(&mut overview, 1).store = Some(StoreCounts::default());
        let warnings = overview.warnings(Advisor::default()).concat();
        assert!(warnings.ends_with("has full access"), "{warnings}");
    }

    #[test]
    fn wiped_member_that_waits_to_be_added_gets_one_note() {
        let mut overview = healthy_overview();
        let wiped = ProblemKind::MemberWiped {
            node: 3,
            address: "n3:1".into(),
        };
        for id in [1, 2] {
            status_mut(&mut overview, id).problems = vec![wiped.clone().with_text("wiped")];
        }
        status_mut(&mut overview, 3).incarnation = 99;
        let notes = overview.notes(Advisor::default());
        assert_eq!(notes[0], "nodes 1, 2: wiped");

        status_mut(&mut overview, 3).problems = vec![ProblemKind::NotAMember.with_text("waits")];
        assert_eq!(
            overview.notes(Advisor::default()),
            ["node 3: it has a new data directory, and is waiting to be added"]
        );
        let replaced = ProblemKind::MemberReplaced {
            node: 3,
            address: "n3:1".into(),
            standby: false,
        };
        assert_eq!(overview.problems(&overview.members[2])[0].kind, replaced);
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
}
