//! Builds overviews for the tests.

use raft_node_protocol::{MemberStatus, NodeRole, NodeStatus, ProblemKind};

use crate::overview::Member;

pub(super) type Overview = crate::Overview;

/// An overview of three members that all respond. Node 1 leads.
pub(super) fn healthy_overview() -> Overview {
    let members: Vec<MemberStatus> = (1..=3)
        .map(|id| {
            let mut member = MemberStatus::default();
            member.id = id;
            member.incarnation = id;
            member.address = format!("n{id}:1");
            member.voter = true;
            member.match_index = 90;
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
        status.last = 90;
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

pub(super) fn status_mut(overview: &mut Overview, id: usize) -> &mut NodeStatus {
    overview.members[id - 1].status.as_mut().unwrap()
}

pub(super) fn member_problem_pairs(overview: &Overview) -> Vec<(String, ProblemKind)> {
    let problems = overview.member_problems(90).into_iter();
    problems
        .map(|problem| (problem.text, problem.kind))
        .collect()
}
