//! Judges the health of a cluster. `raft-cli` and the web UI show the same texts.
//!
//! A cluster works if a write commits. Many faults prevent that while the leader still hears from
//! all voters, so no list of them is complete. A health check therefore has three steps:
//!
//! 1. [`Overview::health`] finds what a write would only wait for, such as a missing leader, and
//!    what it would not notice, such as a split brain, or the loss of larger packets.
//! 2. [`Client::confirm_commit`](crate::Client::confirm_commit) tries a write. If that fails,
//!    [`Overview::health_after_failed_write`] names the likely causes.
//! 3. Before a node may be stopped, [`Overview::member_problems`] must be empty for that write.

mod member_problems;
mod notes;
mod security_settings;
mod split_brain;
#[cfg(test)]
mod testing;

use std::fmt;

use raft_node_protocol::{AppError, Problem, ProblemKind, RequestError};

use super::overview::Overview;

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
    /// Derives the health of the cluster from the statuses. Only a write proves that the cluster
    /// works, so a caller also tries one.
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

    /// The health of a cluster in which a test write has failed for `reason`. The likely causes
    /// follow that failure, as hints.
    pub fn health_after_failed_write(&self, reason: impl fmt::Display) -> Health {
        let mut failures = vec!["a test write was not committed".to_owned()];
        if let Some(leader) = self.leader() {
            for voter in leader.members.iter().filter(|member| member.voter) {
                failures.extend(self.member_problem(voter, 0).map(|problem| problem.text));
            }
        }
        // The reason comes last, because it lists all endpoints.
        failures.push(format!("its error: {reason}"));

        let mut health = self.health();
        health.failures.append(&mut failures);
        health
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
}

#[cfg(test)]
mod tests {
    use raft_node_protocol::Advisor;

    use super::testing::{healthy_overview, member_problem_pairs, status_mut};
    use super::*;
    use crate::failure::EndpointState;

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
    fn cluster_at_its_quota_is_unhealthy() {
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
    fn failed_write_is_explained_by_the_problems_of_the_voters() {
        let mut overview = healthy_overview();
        let summary = |overview: &Overview| overview.health_after_failed_write("late").summary();
        assert_eq!(
            summary(&overview),
            "a test write was not committed; its error: late"
        );

        status_mut(&mut overview, 1).problems =
            vec![ProblemKind::ReplicationStalled.with_text("stalled")];
        status_mut(&mut overview, 2).problems = vec![ProblemKind::DiskHangs.with_text("hangs")];
        status_mut(&mut overview, 3).problems = vec![ProblemKind::DiskFull.with_text("full")];
        let text = summary(&overview);
        assert!(
            text.starts_with(
                "stalled; a test write was not committed; node 2: hangs; node 3: full;"
            ),
            "{text}"
        );

        // A commit does not need the learners.
        status_mut(&mut overview, 1).members[2].voter = false;
        assert!(!summary(&overview).contains("node 3"));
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
