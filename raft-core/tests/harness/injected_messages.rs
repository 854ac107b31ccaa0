//! Builds the messages that golden scripts deliver with the command `inject`.

use raft_core::*;

/// The fields that a script can set.
pub struct Fields {
    pub commit: Index,
    pub match_index: Index,
    pub last: LogId,
    pub prev: LogId,
    pub hint: LogId,
    pub entries: Vec<Entry>,
    /// The number of voters in a snapshot's membership. 0 creates an invalid one.
    pub members: u64,
    /// Whether a vote or pre-vote is granted.
    pub granted: bool,
    /// Whether a `RequestVote` belongs to a leadership transfer.
    pub transfer: bool,
}

/// Creates a message. Returns none if there is no such kind.
pub fn handwritten(kind: &str, id: RequestId, fields: Fields) -> Option<Message> {
    let Fields {
        commit,
        match_index,
        last,
        prev,
        hint,
        entries,
        members,
        granted,
        transfer,
    } = fields;
    Some(match kind {
        "append" => Message::AppendEntries {
            id,
            prev,
            entries: entries.into(),
            commit,
        },
        "snapshot" => Message::InstallSnapshot {
            id,
            snapshot: Snapshot {
                last,
                membership: match members {
                    0 => empty_membership(),
                    count => super::membership(1..=count),
                },
                membership_at: hint,
            },
        },
        "heartbeat" => Message::Heartbeat { id, commit },
        "vote" => Message::RequestVote { id, last, transfer },
        "timeout-now" => Message::TimeoutNow { id, slow: None },
        "not-a-member" => Message::NotAMember { id, at: last },
        "survey" => Message::SurveyRequest { id },
        "read" => Message::ReadIndex { id },
        "read-response" => Message::ReadIndexResponse {
            id,
            index: Some(commit),
        },
        "prevote" => Message::PreVote { id, last },
        "vote-response" => Message::RequestVoteResponse { id, granted },
        "prevote-response" => Message::PreVoteResponse { id, granted },
        "append-response" => Message::AppendEntriesResponse {
            id,
            result: AppendResult::Matched(match_index),
        },
        "conflict-response" => Message::AppendEntriesResponse {
            id,
            result: AppendResult::Conflict {
                prev: prev.index,
                hint,
                has_claim: false,
            },
        },
        "heartbeat-response" => Message::HeartbeatResponse {
            id,
            match_index,
            full: false,
            unusable: false,
            stalls: raft_core::health::Stalls::default(),
            delays: raft_core::health::Delays::default(),
        },
        _ => return None,
    })
}

/// The membership of a node that does not know any. No correct peer sends it.
fn empty_membership() -> Membership {
    let new = Raft::join(Config::new(1), super::identity(1)).unwrap();
    new.membership().clone()
}
