//! Parses membership changes in scripts.

use bytes::Bytes;
use raft_core::{ChangeStep, Incarnation, MemberId, MemberRole, NodeId};

use super::member;

/// Parses a member: `4`, or `4/9` for incarnation 9.
fn parse_member(text: &str) -> Option<MemberId> {
    let (node, incarnation) = match text.split_once('/') {
        Some((node, incarnation)) => (node, Some(incarnation)),
        None => (text, None),
    };
    let mut id = member(node.parse().ok()?);
    if let Some(incarnation) = incarnation {
        id.incarnation = Incarnation(incarnation.parse().ok()?);
    }
    Some(id)
}

fn add(member: MemberId, role: MemberRole) -> ChangeStep {
    ChangeStep::Add {
        member,
        context: Bytes::new(),
        role,
        priority: 0,
    }
}

/// Parses a step. `voter=4`, `learner=4` and `promotable=4` add a node, and `remove=4` removes it.
/// `vote=4`, `demote=4` and `promote=4` change its role, and `context=4:text` and `priority=4:2`
/// its other data.
pub fn parse_step(key: &str, value: &str) -> Option<ChangeStep> {
    let (name, rest) = value.split_once(':').unwrap_or((value, ""));
    let id = parse_member(name)?;
    Some(match key {
        "voter" => add(id, MemberRole::Voter),
        "learner" => add(id, MemberRole::Learner),
        "promotable" => add(id, MemberRole::Promotable),
        "remove" => ChangeStep::Remove(id),
        "vote" => ChangeStep::Role(id, MemberRole::Voter),
        "demote" => ChangeStep::Role(id, MemberRole::Learner),
        "promote" => ChangeStep::Role(id, MemberRole::Promotable),
        "context" => ChangeStep::Context(id, Bytes::copy_from_slice(rest.as_bytes())),
        "priority" => ChangeStep::Priority(id, rest.parse().ok()?),
        _ => return None,
    })
}

/// Formats a list of nodes.
pub fn format_nodes(nodes: impl IntoIterator<Item = NodeId>) -> String {
    let nodes: Vec<String> = nodes.into_iter().map(|node| node.to_string()).collect();
    nodes.join(",")
}
