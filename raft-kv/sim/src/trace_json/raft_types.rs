//! Converts the types of `raft-core` to JSON.

use raft_core::{
    AppendResult, Entry, Envelope, HardState, Index, LogId, MemberId, Membership, Message, NodeId,
    Payload, RequestId, Sender, Snapshot, Term,
};
use raft_kv_api::{Operation, wire};

use super::ordered_value::Field;
use crate::trace::NodeState;

impl From<Index> for Field {
    fn from(index: Index) -> Self {
        Self::Number(index.0)
    }
}

impl From<Term> for Field {
    fn from(term: Term) -> Self {
        Self::Number(term.0)
    }
}

impl From<LogId> for Field {
    fn from(id: LogId) -> Self {
        [("index", id.index.into()), ("term", id.term.into())].into()
    }
}

/// Converts an incarnation to a string. It uses all 64 bits, and many JSON readers lose precision.
fn incarnation(id: MemberId) -> Field {
    Field::Text(format!("{:x}", id.incarnation.0))
}

impl From<MemberId> for Field {
    fn from(id: MemberId) -> Self {
        [("node", id.node.0.into()), ("incarnation", incarnation(id))].into()
    }
}

impl From<Sender> for Field {
    fn from(sender: Sender) -> Self {
        [
            ("node", sender.member.node.0.into()),
            ("incarnation", incarnation(sender.member)),
            ("boot", sender.boot.0.into()),
        ]
        .into()
    }
}

impl From<RequestId> for Field {
    fn from(id: RequestId) -> Self {
        [("boot", id.boot.0.into()), ("number", id.number.into())].into()
    }
}

impl From<HardState> for Field {
    fn from(hard: HardState) -> Self {
        [
            ("term", hard.term.into()),
            ("vote", hard.voted_for.into()),
            ("commit", hard.commit.into()),
        ]
        .into()
    }
}

impl From<&Membership> for Field {
    fn from(membership: &Membership) -> Self {
        let now = |node: &NodeId| {
            let incarnation = membership.member(*node).map(|member| member.incarnation);
            MemberId {
                node: *node,
                incarnation: incarnation.unwrap_or_default(),
            }
        };

        // In a joint configuration, the id may already belong to a new member.
        let before = |node: &NodeId| {
            let mut replaced = membership.replaced().iter();
            replaced
                .find(|id| id.node == *node)
                .copied()
                .unwrap_or_else(|| now(node))
        };

        [
            ("voters", Self::list(membership.voters().iter().map(now))),
            (
                "outgoing",
                Self::list(membership.outgoing().iter().map(before)),
            ),
            (
                "learners",
                Self::list(membership.learners().map(|node| now(&node))),
            ),
        ]
        .into()
    }
}

impl From<&NodeState> for Field {
    fn from(state: &NodeState) -> Self {
        [
            ("role", state.role.as_str().into()),
            ("term", state.hard_state.term.into()),
            ("vote", state.hard_state.voted_for.into()),
            ("last", state.last.into()),
            ("durable", state.durable.into()),
            ("commit", state.commit.into()),
            ("applied", state.applied.into()),
            ("membership", (&state.membership).into()),
        ]
        .into()
    }
}

/// Identifies a client's write from the request to its application: the session, and the number in
/// the session.
pub(super) fn write_id(write: Option<(u64, u64)>) -> Field {
    write
        .map(|(session, sequence)| format!("{session}.{sequence}"))
        .into()
}

/// Returns the session and number of the write in an entry.
pub(super) fn write_in(entry: &Entry) -> Option<(u64, u64)> {
    let Payload::Command(bytes) = &entry.payload else {
        return None;
    };
    let command = wire::decode_command(bytes.clone()).ok()?;
    (command.session > 0).then_some((command.session, command.sequence))
}

impl From<&Entry> for Field {
    fn from(entry: &Entry) -> Self {
        let mut fields = vec![
            ("index", entry.id.index.into()),
            ("term", entry.id.term.into()),
        ];

        match &entry.payload {
            Payload::Noop => fields.push(("kind", "noop".into())),
            Payload::Membership(membership) => {
                fields.push(("kind", "membership".into()));
                fields.push(("membership", membership.into()));
            }
            Payload::Command(bytes) => {
                fields.push(("kind", "command".into()));
                fields.push(("bytes", bytes.len().into()));
                fields.push(("write", write_id(write_in(entry))));
                // Commands of other state machines are unknown bytes.
                if let Ok(command) = wire::decode_command(bytes.clone()) {
                    let keys = command.operation.as_ref().and_then(Operation::keys);
                    fields.push(("operation", command.name().into()));
                    fields.push(("keys", keys.map(|keys| keys.to_string()).into()));
                }
            }
        }

        Self::Object(fields)
    }
}

impl From<&Snapshot> for Field {
    fn from(snapshot: &Snapshot) -> Self {
        [
            ("last", snapshot.last.into()),
            ("membership", (&snapshot.membership).into()),
            ("membership_at", snapshot.membership_at.into()),
        ]
        .into()
    }
}

impl From<&Envelope> for Field {
    fn from(envelope: &Envelope) -> Self {
        let (kind, id, content) = content(&envelope.message);
        let mut fields = vec![
            ("kind", kind.into()),
            ("from", envelope.from.into()),
            ("to", envelope.to.into()),
            ("cluster", envelope.cluster.to_string().into()),
            ("term", envelope.term.into()),
            ("request", id.into()),
        ];

        fields.extend(content);
        Self::Object(fields)
    }
}

/// Returns the kind of a message, the request that it belongs to, and its own fields.
fn content(message: &Message) -> (&'static str, RequestId, Vec<(&'static str, Field)>) {
    match message {
        Message::PreVote { id, last } => ("pre_vote_request", *id, vec![("last", (*last).into())]),
        Message::PreVoteResponse { id, granted } => (
            "pre_vote_response",
            *id,
            vec![("granted", (*granted).into())],
        ),
        Message::RequestVote { id, last, transfer } => (
            "vote_request",
            *id,
            vec![("last", (*last).into()), ("transfer", (*transfer).into())],
        ),
        Message::RequestVoteResponse { id, granted } => {
            ("vote_response", *id, vec![("granted", (*granted).into())])
        }
        Message::AppendEntries {
            id,
            prev,
            entries,
            commit,
        } => (
            "append_request",
            *id,
            vec![
                ("prev", (*prev).into()),
                ("entries", Field::list(entries.iter())),
                ("commit", (*commit).into()),
            ],
        ),
        Message::AppendEntriesResponse { id, result } => {
            ("append_response", *id, append_result_fields(*result))
        }
        Message::InstallSnapshot { id, snapshot } => {
            ("snapshot_request", *id, vec![("snapshot", snapshot.into())])
        }
        Message::ReadIndex { id } => ("read_request", *id, Vec::new()),
        Message::ReadIndexResponse { id, index } => {
            ("read_response", *id, vec![("index", (*index).into())])
        }
        Message::Heartbeat { id, commit } => {
            ("heartbeat_request", *id, vec![("commit", (*commit).into())])
        }
        Message::HeartbeatResponse {
            id,
            match_index,
            full,
            unusable,
            ..
        } => (
            "heartbeat_response",
            *id,
            vec![
                ("match_index", (*match_index).into()),
                ("full", (*full).into()),
                ("unusable", (*unusable).into()),
            ],
        ),
        Message::SurveyRequest { id } => ("survey_request", *id, Vec::new()),
        Message::SurveyResponse { id, report } => {
            ("survey_response", *id, vec![("last", report.last.into())])
        }
        Message::TimeoutNow { id, .. } => ("timeout_now", *id, Vec::new()),
        Message::NotAMember { id, at } => ("not_a_member", *id, vec![("at", (*at).into())]),
    }
}

/// Returns the fields of the result of `AppendEntries`.
fn append_result_fields(result: AppendResult) -> Vec<(&'static str, Field)> {
    match result {
        AppendResult::Matched(match_index) => {
            vec![
                ("result", "matched".into()),
                ("match_index", match_index.into()),
            ]
        }
        AppendResult::Full(match_index) => {
            vec![
                ("result", "full".into()),
                ("match_index", match_index.into()),
            ]
        }
        AppendResult::Conflict { prev, hint, .. } => vec![
            ("result", "conflict".into()),
            ("prev", prev.into()),
            ("hint", hint.into()),
        ],
    }
}
