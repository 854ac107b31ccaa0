//! Formats effects as lines of a script.

use std::fmt::Write as _;

use raft_core::{Effect, Entry, Envelope, Event, Membership, Message, Outcome, Payload, Snapshot};

use super::format_nodes;

/// Formats an effect.
pub fn describe(id: u64, effect: &Effect) -> String {
    match effect {
        Effect::Send(envelope) => describe_envelope(envelope),
        Effect::Persist(job) => {
            let mut line = format!("n{id} persists #{}", job.id);
            if let Some(state) = job.hard_state {
                let vote = state
                    .voted_for
                    .map_or("none".into(), |vote| format!("n{}", vote.node));
                let _ = write!(
                    line,
                    " term={} vote={vote} commit={}",
                    state.term, state.commit
                );
                if let Some(claim) = state.claim {
                    let _ = write!(line, " claim={claim}");
                }
            }
            if let Some(snapshot) = &job.snapshot {
                let _ = write!(line, " snapshot={}", snapshot.last);
            }
            if let Some(from) = job.truncate_from {
                let _ = write!(line, " truncate={from}");
            }
            if !job.entries.is_empty() {
                let _ = write!(line, " entries={}", describe_entries(&job.entries));
            }
            line
        }
        Effect::Apply(job) => format!("n{id} applies {}", describe_entries(&job.entries)),
        Effect::FetchLog(job) => format!("n{id} fetches {}..{}", job.from, job.to),
        Effect::TakeSnapshot(snapshot) => {
            format!("n{id} takes a snapshot: {}", describe_snapshot(snapshot))
        }
        Effect::SendSnapshot(envelope) => {
            format!("{} (with its file)", describe_envelope(envelope))
        }
        Effect::InstallSnapshot(snapshot) => format!("n{id} installs snapshot {}", snapshot.last),
        Effect::CompactLog { up_to } => format!("n{id} compacts the log up to {}", up_to.index),
        Effect::ReadReady(read) => format!("n{id} answers read {}", read.number),
        Effect::ReadFailed(read) => format!("n{id} fails read {}", read.number),
        Effect::Outcome(proposal, Outcome::Committed(at)) if proposal.entry == *at => {
            format!("n{id} proposal {at} is committed")
        }
        Effect::Outcome(proposal, Outcome::Committed(at)) => {
            format!("n{id} proposal {} is committed at {at}", proposal.entry)
        }
        Effect::Outcome(proposal, Outcome::Unknown) => {
            format!("n{id} proposal {} is unknown", proposal.entry)
        }
        Effect::Event(Event::RoleChanged { term, role, leader }) => {
            let leader = leader.map_or(String::new(), |leader| format!(", led by n{leader}"));
            format!("n{id} is {} in term {term}{leader}", role.as_str())
        }
        Effect::Event(Event::VoteRejected { candidate, reason }) => {
            format!("n{id} rejects n{}: {reason:?}", candidate.node)
        }
        Effect::Forked(fork) => format!("n{id} stops: {fork}"),
        Effect::Event(event) => format!("n{id} reports {event:?}"),
    }
}

pub fn describe_envelope(envelope: &Envelope) -> String {
    let what = match &envelope.message {
        Message::PreVote { last, .. } => format!("PreVote last={last}"),
        Message::PreVoteResponse { granted, .. } => format!("PreVoteResponse granted={granted}"),
        Message::RequestVote { last, transfer, .. } => {
            let transfer = if *transfer { " transfer" } else { "" };
            format!("RequestVote last={last}{transfer}")
        }
        Message::TimeoutNow { slow: Some(_), .. } => "TimeoutNow slow".into(),
        Message::TimeoutNow { .. } => "TimeoutNow".into(),
        Message::NotAMember { at, .. } => format!("NotAMember at={at}"),
        Message::RequestVoteResponse { granted, .. } => {
            format!("RequestVoteResponse granted={granted}")
        }
        Message::AppendEntries {
            prev,
            entries,
            commit,
            ..
        } => {
            format!(
                "AppendEntries prev={prev} entries=[{}] commit={commit}",
                describe_entries(entries)
            )
        }
        Message::AppendEntriesResponse {
            result: raft_core::AppendResult::Matched(index),
            ..
        } => {
            format!("AppendEntriesResponse match_index={index}")
        }
        Message::AppendEntriesResponse {
            result: raft_core::AppendResult::Full(index),
            ..
        } => {
            format!("AppendEntriesResponse match_index={index} full")
        }
        Message::AppendEntriesResponse {
            result:
                raft_core::AppendResult::Conflict {
                    prev,
                    hint,
                    has_claim,
                },
            ..
        } => {
            let claim = if *has_claim { " has_claim" } else { "" };
            format!("AppendEntriesResponse refused prev={prev} hint={hint}{claim}")
        }
        Message::InstallSnapshot { snapshot, .. } => {
            format!("InstallSnapshot {}", describe_snapshot(snapshot))
        }
        Message::Heartbeat { commit, .. } => format!("Heartbeat commit={commit}"),
        Message::SurveyRequest { .. } => "SurveyRequest".into(),
        Message::SurveyResponse { report, .. } => format!(
            "SurveyResponse last={} committed={} acknowledged={}",
            report.last, report.committed, report.acknowledged
        ),
        Message::ReadIndex { .. } => "ReadIndex".into(),
        Message::ReadIndexResponse { index, .. } => {
            let index = index.map_or("none".into(), |index| index.to_string());
            format!("ReadIndexResponse index={index}")
        }
        Message::HeartbeatResponse {
            match_index,
            full,
            unusable,
            ..
        } => {
            let full = if *full { " full" } else { "" };
            let unusable = if *unusable { " unusable" } else { "" };
            format!("HeartbeatResponse match_index={match_index}{full}{unusable}")
        }
    };
    format!(
        "n{}@{} -> n{} {what}",
        envelope.from.member.node, envelope.term, envelope.to.node
    )
}

fn describe_snapshot(snapshot: &Snapshot) -> String {
    let voters = snapshot.membership.voters().iter();
    let voters: Vec<String> = voters.map(|node| format!("n{node}")).collect();
    format!(
        "{} membership={}@{}",
        snapshot.last,
        voters.join(","),
        snapshot.membership_at.index
    )
}

fn describe_entries(entries: &[Entry]) -> String {
    let entry = |entry: &Entry| match &entry.payload {
        Payload::Membership(membership) => {
            format!("{}={}", entry.id, describe_membership(membership))
        }
        _ => entry.id.to_string(),
    };
    entries.iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Formats a membership, such as `(1,2)` for voters, `(1,2)&&(2,3)` for a joint one, and `+4` for a
/// learner. `^` marks a learner that will be promoted, `!` a replaced voter, and `+` an old voter
/// that will be a learner.
pub fn describe_membership(membership: &Membership) -> String {
    let mut text = format!("({})", format_nodes(membership.voters().iter().copied()));
    if membership.is_joint() {
        let outgoing = membership.outgoing().iter().map(|node| {
            let demoted = membership.demoted().contains(node);
            format!("{node}{}", if demoted { "+" } else { "" })
        });
        let replaced = membership
            .replaced()
            .iter()
            .map(|id| format!("{}!", id.node));
        let old: Vec<String> = outgoing.chain(replaced).collect();
        let _ = write!(text, "&&({})", old.join(","));
    }
    for node in membership.learners() {
        let promote = membership.member(node).is_some_and(|member| member.promote);
        let _ = write!(text, "+{node}{}", if promote { "^" } else { "" });
    }
    text
}
