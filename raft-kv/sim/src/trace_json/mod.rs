//! Writes a trace as JSON lines, for `cargo xtask sim --seed S --trace FILE`.
//!
//! The trace contains every change of a node's state, every message and every write to a disk. You
//! can follow one write from its client to every state machine.
//!
//! With the same version of the code, the same setup produces exactly the same trace. Another
//! version may produce another one.
//!
//! # Fields of every line
//!
//! | field | meaning |
//! |---|---|
//! | `step` | number of the line, from 1 |
//! | `time_ns` | virtual time since the run began, in nanoseconds; never decreases. Nodes do not see it: they have their own clocks, which may run fast or slow, or jump |
//! | `event` | what happened, see [Events](#events) |
//! | `node` | the node where it happened, or null |
//! | `state` | only if `node` is given: the state of the node after the event; null while its process is down or its cluster is not formed |
//!
//! `state` uses the terms of figure 2 in the Raft paper:
//!
//! | field | meaning |
//! |---|---|
//! | `role` | `follower`, `learner`, `pre-candidate`, `candidate` or `leader` |
//! | `term` | currentTerm |
//! | `vote` | votedFor, a member; or null |
//! | `last` | the last entry of its log, as `index` and `term`; 0 and 0 if the log is empty |
//! | `durable` | the index up to which its log is known to be on its disk |
//! | `commit` | commitIndex |
//! | `applied` | lastApplied |
//! | `membership` | the configuration in force: `voters`, `outgoing` (the old voters in a joint configuration; else empty), `learners`: lists of members |
//!
//! A *member* is `node` and `incarnation`. The incarnation is a 64-bit number in hexadecimal, as
//! text, because some JSON readers cannot represent such large numbers. An *entry's id* is `index`
//! and `term`. A *write's id* is a text, `session.sequence`, for example `3.8`: the session of the
//! client, and the number of the write in it (thesis §6.3). All attempts of one write have the same
//! id. It is decoded from the bytes of the command.
//!
//! # Events
//!
//! | event | fields | meaning |
//! |---|---|---|
//! | `started` | `boot`, `log` | a process starts, with its boot number. `log`: the first entry of each term on its disk, and the last entry. This shows which unsynced writes survived a crash |
//! | `refused` | `why` | a process does not start |
//! | `ended` | `how` | a process ends: it is killed, its disk fails, or its machine loses power |
//! | `sent` | `message` | the node sends a message. If it arrives, a `received` line names this step |
//! | `received` | `sent_in`, `message` | the node receives a message that was sent in that step. Two lines with the same `sent_in` mean that the network duplicated the message. Null: the message was sent before the trace began |
//! | `ordered` | `job`, `hard_state`, `snapshot`, `cut`, `entries` | the core requests a write to the disk: `hard_state` with `term`, `vote` and `commit`, if it has changed; `snapshot`, the last entry of a snapshot that is marked, or null (if the log does not contain that entry, the whole log is dropped); `cut`, the index from which the log is truncated, or null; `entries`, appended after that |
//! | `durable` | `job`, `entries`, `writes` | all jobs up to this one are on the disk, including these entries (by id) and these writes |
//! | `role` | `role`, `term` | the node has a new role or term |
//! | `committed` | `first`, `index`, `writes` | the node learns that the entries from `first` to `index` are committed, including these writes |
//! | `applied` | `first`, `index`, `writes` | the state machine of the node has applied everything up to `index`. After a restart, it applies the entries after its snapshot again |
//! | `installed` | `last` | a received snapshot has replaced the state; it covers everything up to the entry `last` |
//! | `fault` | `text` | a fault begins or ends, or an operator requests a membership change. Lost, duplicated and delayed messages have no line of their own; see `received` |
//! | `asked` | `client`, `operation`, `what` | a client starts an operation. Operations are numbered across all clients, from 0 |
//! | `tried` | `client`, `operation`, `to`, `write` | a client sends a request to the node `to` (null: the connection is gone), or sends it again if there was no response. `operation` is null for internal requests, such as finding the leader or opening a session. `write` is the id of a write |
//! | `answered` | `client`, `operation`, `outcome`, `what` | an operation has ended: `answered`; `not_applied`, which is certain; or `unknown`, which means that it may have been applied or may still be |
//!
//! An entry in `entries` of `ordered` and of a message has `index`, `term` and `kind`: `noop`,
//! `membership` (with the `membership` in it), or `command`. A command has `bytes`, its length;
//! `write`, its id; `operation` and `keys`. A command that opens a session has no id yet, so
//! `write` is null. Values are not shown. Commands of a state machine other than the store have
//! only `bytes`.
//!
//! # Messages
//!
//! A message has `kind`, `from` (a member, and its `boot`), `to` (a member), `cluster`, `term` (the
//! sender's) and `request` (`boot` and `number`, which match a response with its request). In
//! addition, it has these fields:
//!
//! | kind | fields |
//! |---|---|
//! | `pre_vote_request` | `last` |
//! | `pre_vote_response` | `granted` |
//! | `vote_request` | `last`, `transfer`: the leader has requested this election |
//! | `vote_response` | `granted` |
//! | `append_request` | `prev`, `entries`, `commit` |
//! | `append_response` | `result`: `matched` (with `match_index`), `full` (the same, but the disk is full), or `conflict` (with `prev`, and `hint`, the last entry that could match) |
//! | `heartbeat_request` | `commit` |
//! | `heartbeat_response` | `match_index`, `full`, `unusable` |
//! | `read_request` | none |
//! | `read_response` | `index`, or null |
//! | `not_a_member` | `at`: the entry of the committed membership that does not contain the receiver |
//! | `snapshot_request` | `snapshot`: `last`, `membership`, `membership_at` |
//! | `survey_request` | none |
//! | `survey_response` | `last` |
//! | `timeout_now` | none |
//!
//! # Follow one write
//!
//! Each of these lines contains the id of the write, in `write`, in an entry, or in `writes`. `grep
//! '"3\.8"'` finds them all:
//!
//! 1. `asked` has the operation; `tried` has the operation and the id.
//! 2. `ordered` at the leader assigns the log entry. `sent` and `received` carry it to the
//!    followers, where `ordered` and `durable` put it on their disks.
//! 3. After `durable` at the leader, the leader counts itself. It may have sent the entry before
//!    that (thesis §10.2.1).
//! 4. `committed` and `applied` at the leader, then `answered` at the client; `committed` and
//!    `applied` at the others.
//!
//! A write that was sent twice may be in the log twice, with the same id. It is applied once.

mod ordered_value;
mod raft_types;
#[cfg(test)]
mod tests;
mod tracker;

use std::io;

use crate::trace::{Outcome, Record, TraceEvent};
use raft_types::write_id;
use tracker::{Tracker, Write};

pub(super) use ordered_value::Field;

/// Writes a trace as JSON lines. Only complete traces have the states of the nodes.
///
/// # Errors
///
/// Returns the errors of `out`.
pub fn write(records: &[Record], out: &mut impl io::Write) -> io::Result<()> {
    let mut lines = Lines::default();
    for record in records {
        serde_json::to_writer(&mut *out, &lines.line(record))?;
        out.write_all(b"\n")?;
    }
    Ok(())
}

/// Converts records to lines, in their order.
#[derive(Debug, Default)]
pub(super) struct Lines {
    tracker: Tracker,
}

impl Lines {
    /// Converts a record to an object.
    pub(super) fn line(&mut self, record: &Record) -> Field {
        let time = u64::try_from(record.at.as_nanos()).unwrap_or(u64::MAX);
        let mut fields = vec![
            ("step", record.step.into()),
            ("time_ns", time.into()),
            ("event", name(&record.what).into()),
            ("node", record.node.into()),
        ];

        fields.extend(self.content(record));
        if record.node.is_some() {
            fields.push(("state", record.state.as_ref().map(Field::from).into()));
        }

        Field::Object(fields)
    }

    /// Returns the fields that only this kind of event has.
    fn content(&mut self, record: &Record) -> Vec<(&'static str, Field)> {
        let node = record.node.unwrap_or_default();
        // A record does not contain everything that its line shows. The tracker derives the rest
        // from earlier events, so it must see them in order.
        match &record.what {
            TraceEvent::Started { boot, log } => {
                let state = record.state.as_ref();
                let indexes = state.map(|state| (state.commit, state.applied));
                let (commit, applied) = indexes.unwrap_or_default();
                self.tracker.started(node, log, commit, applied);
                let log = Field::list(log.iter().copied());
                vec![("boot", (*boot).into()), ("log", log)]
            }
            TraceEvent::Refused { why } => vec![("why", why.clone().into())],
            TraceEvent::Ended { how } => vec![("how", how.clone().into())],
            TraceEvent::Sent(envelope) => {
                self.tracker.sent(record.step, envelope);
                vec![("message", envelope.into())]
            }
            TraceEvent::Received(envelope) => {
                let sent = self.tracker.received(envelope);
                vec![("sent_in", sent.into()), ("message", envelope.into())]
            }
            TraceEvent::Ordered {
                job,
                hard_state,
                snapshot,
                cut,
                entries,
            } => {
                self.tracker.ordered(node, *job, *snapshot, *cut, entries);
                vec![
                    ("job", (*job).into()),
                    ("hard_state", (*hard_state).into()),
                    ("snapshot", (*snapshot).into()),
                    ("cut", (*cut).into()),
                    ("entries", Field::list(entries.iter())),
                ]
            }
            TraceEvent::Durable { job } => {
                let (entries, writes) = self.tracker.durable(node, *job);
                vec![
                    ("job", (*job).into()),
                    ("entries", Field::list(entries)),
                    ("writes", ids(writes)),
                ]
            }
            TraceEvent::Role { role, term } => {
                vec![("role", role.as_str().into()), ("term", (*term).into())]
            }
            TraceEvent::Committed { index } => {
                let (first, writes) = self.tracker.committed(node, *index);
                range(first, *index, writes)
            }
            TraceEvent::Applied { index } => {
                let (first, writes) = self.tracker.applied(node, *index);
                range(first, *index, writes)
            }
            TraceEvent::Installed { last } => {
                self.tracker.installed(node, *last);
                vec![("last", (*last).into())]
            }
            TraceEvent::Fault(text) => vec![("text", text.clone().into())],
            TraceEvent::Asked { .. } | TraceEvent::Tried { .. } | TraceEvent::Answered { .. } => {
                client(&record.what)
            }
        }
    }
}

/// Returns the fields of client events.
fn client(what: &TraceEvent) -> Vec<(&'static str, Field)> {
    match what {
        TraceEvent::Asked {
            client,
            operation,
            what,
        } => vec![
            ("client", (*client).into()),
            ("operation", (*operation).into()),
            ("what", what.clone().into()),
        ],
        TraceEvent::Tried {
            client,
            operation,
            to,
            write,
        } => vec![
            ("client", (*client).into()),
            ("operation", (*operation).into()),
            ("to", (*to).into()),
            ("write", write_id(*write)),
        ],
        TraceEvent::Answered {
            client,
            operation,
            outcome,
            what,
        } => vec![
            ("client", (*client).into()),
            ("operation", (*operation).into()),
            ("outcome", outcome_name(*outcome).into()),
            ("what", what.clone().into()),
        ],
        // `content` handles all other events itself.
        _ => Vec::new(),
    }
}

fn range(
    first: raft_core::Index,
    index: raft_core::Index,
    writes: Vec<Write>,
) -> Vec<(&'static str, Field)> {
    vec![
        ("first", first.into()),
        ("index", index.into()),
        ("writes", ids(writes)),
    ]
}

fn ids(writes: Vec<Write>) -> Field {
    Field::List(writes.into_iter().map(|id| write_id(Some(id))).collect())
}

/// Returns the name of the event.
fn name(what: &TraceEvent) -> &'static str {
    match what {
        TraceEvent::Started { .. } => "started",
        TraceEvent::Refused { .. } => "refused",
        TraceEvent::Ended { .. } => "ended",
        TraceEvent::Sent(_) => "sent",
        TraceEvent::Received(_) => "received",
        TraceEvent::Ordered { .. } => "ordered",
        TraceEvent::Durable { .. } => "durable",
        TraceEvent::Role { .. } => "role",
        TraceEvent::Committed { .. } => "committed",
        TraceEvent::Applied { .. } => "applied",
        TraceEvent::Installed { .. } => "installed",
        TraceEvent::Fault(_) => "fault",
        TraceEvent::Asked { .. } => "asked",
        TraceEvent::Tried { .. } => "tried",
        TraceEvent::Answered { .. } => "answered",
    }
}

fn outcome_name(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Answered => "answered",
        Outcome::NotApplied => "not_applied",
        Outcome::Unknown => "unknown",
    }
}
