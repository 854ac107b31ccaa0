//! Writes a trace as a TLA+ expression, for `cargo xtask sim --seed S --tla FILE`.
//!
//! `raft-core/spec/Trace.tla` defines the lines, and checks them against the specification. Each
//! line has the number of its step in the [JSON trace](crate::trace_json). A member is a number:
//! its node id, plus 10 for each earlier incarnation.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;

use raft_core::{
    AppendResult, Entry, Envelope, LogId, MemberId, Membership, Message, NodeId, Payload, Raft,
    RoleName, Term,
};

use crate::event_queue::Time;
use crate::trace::{NodeState, Record, TraceEvent};

/// The state of a node without any data.
const EMPTY_STATE: &str = r#"State("follower", 0, None, Id(0, 0), 0, NoMembers)"#;

/// Writes a complete trace as a sequence of lines.
///
/// # Errors
///
/// Returns the errors of `out`.
pub fn write(records: &[Record], out: &mut impl io::Write) -> io::Result<()> {
    let mut lines = Lines::default();

    // The state of a leader shows a new entry before a record shows its content.
    for record in records {
        if let TraceEvent::Ordered { entries, .. } = &record.what {
            let entries = entries.iter().map(|entry| (entry.id, entry));
            lines.entries.extend(entries);
        }
    }
    records.iter().for_each(|record| lines.add(record));

    writeln!(out, "LET")?;
    for (number, membership) in lines.names.memberships.iter().enumerate() {
        writeln!(out, "M{number} == {membership}")?;
    }
    writeln!(out, "IN <<\n{}\n>>", lines.lines.join(",\n"))
}

#[derive(Default)]
struct Lines<'a> {
    lines: Vec<String>,
    names: TlaNotation,
    entries: HashMap<LogId, &'a Entry>,
    sent: HashSet<&'a Envelope>,
    /// The running processes, by node id.
    processes: BTreeMap<u64, Process>,
}

/// The state of a node's process, according to the lines written so far.
#[derive(Default)]
struct Process {
    state: Option<NodeState>,
    /// The writes that are not durable yet.
    jobs: VecDeque<u64>,
    /// The terms and roles that the process has left, with the time and the line.
    former_roles: Vec<(Term, RoleName, Time, usize)>,
    /// The messages since its last change. Checking one of them again would show nothing new.
    checked_messages: HashSet<String>,
}

impl<'a> Lines<'a> {
    fn add(&mut self, record: &'a Record) {
        if let (TraceEvent::Started { .. }, Some(node)) = (&record.what, record.node) {
            self.processes.remove(&node);
        }

        let Some(state) = &record.state else {
            return;
        };

        if self.process(record).state.is_none() {
            self.restart(record, state);
        }
        self.change(record, record.before.as_ref().unwrap_or(state), None);

        match &record.what {
            TraceEvent::Sent(envelope) => self.send(record, envelope),
            // A forged message is left out, so it must change nothing.
            TraceEvent::Received(envelope) => {
                let message = self.sent.contains(envelope).then_some(envelope);
                self.change(record, state, message);
            }
            TraceEvent::Ordered { job, snapshot, .. } => {
                self.process(record).jobs.push_back(*job);
                let snapshot = snapshot.unwrap_or_default().index;
                self.push(record, "Writes", &snapshot.to_string());
            }
            TraceEvent::Durable { job } => {
                let jobs = &mut self.process(record).jobs;
                let count =
                    std::iter::from_fn(|| jobs.pop_front_if(|first| *first <= *job)).count();
                self.push(record, "Syncs", &count.to_string());
            }
            _ => {}
        }
    }

    fn process(&mut self, record: &Record) -> &mut Process {
        let node = record.node.unwrap_or_default();
        self.processes.entry(node).or_default()
    }

    fn line(&mut self, record: &Record, kind: &str, fields: &str) -> String {
        let state = record.state.as_ref();
        let member = state.map_or(0, |state| self.names.member(state.member));
        format!("{kind}({}, {member}, {fields})", record.step)
    }

    /// Adds a line that changes the node or its disk.
    fn push(&mut self, record: &Record, kind: &str, fields: &str) {
        self.process(record).checked_messages.clear();
        let line = self.line(record, kind, fields);
        self.lines.push(line);
    }

    /// Adds the line for what a restarted process has found on its disk. `state` is its first
    /// state.
    fn restart(&mut self, record: &Record, state: &NodeState) {
        let has_data = match &record.what {
            // A single node writes its first entry at once.
            TraceEvent::Started { log, .. } => {
                !log.is_empty() || state.last != Raft::BOOTSTRAP_ENTRY
            }
            _ => false,
        };

        // So far, the process has applied only its snapshot.
        let found = if has_data {
            format!("{}, {}", self.names.state(state), state.applied)
        } else {
            format!("{EMPTY_STATE}, 0")
        };
        self.push(record, "Restarts", &found);
    }

    /// Adds the lines that show a node reaching `state`, by itself or because of a message.
    fn change(&mut self, record: &Record, state: &NodeState, message: Option<&Envelope>) {
        let Some(old) = self.process(record).state.clone() else {
            self.process(record).state = Some(state.clone());
            let fields = format!("{}, <<>>", self.names.state(state));
            return self.push(record, "Changes", &fields);
        };

        let term = old.hard_state.term;
        let role = old.role;
        // A leader steps down in a line of its own, because it may send messages just before.
        if role == RoleName::Leader && state.role != role && state.hard_state.term == term {
            let leading = NodeState {
                role,
                ..state.clone()
            };
            self.add_change(record, &old, &leading, message);
            self.add_change(record, &leading, state, None);
        } else {
            self.add_change(record, &old, state, message);
        }

        self.process(record).state = Some(state.clone());
    }

    fn add_change(
        &mut self,
        record: &Record,
        old: &NodeState,
        new: &NodeState,
        message: Option<&Envelope>,
    ) {
        let state = self.names.state(new);
        let is_same = state == self.names.state(old);
        let fields = format!("{state}, <<{}>>", self.appended(old, new));

        let term = old.hard_state.term;
        let line = self.lines.len();
        match message.map(|message| self.names.message(message)) {
            None if is_same => return,
            None => self.push(record, "Changes", &fields),
            Some(message) if is_same => {
                if self
                    .process(record)
                    .checked_messages
                    .insert(message.clone())
                {
                    let line = self.line(record, "Receives", &format!("{message}, {fields}"));
                    self.lines.push(line);
                }
                return;
            }
            Some(message) => self.push(record, "Receives", &format!("{message}, {fields}")),
        }

        let left = &mut self.process(record).former_roles;
        left.retain(|&(_, _, at, _)| at == record.at);
        left.push((term, old.role, record.at, line));
    }

    /// The entries that a leader has appended between two states.
    fn appended(&mut self, old: &NodeState, new: &NodeState) -> String {
        if new.role != RoleName::Leader {
            return String::new();
        }

        let term = new.last.term;
        let entries = (old.last.index.0 + 1..=new.last.index.0).map(|index| {
            match self.entries.get(&LogId::new(index, term.0)) {
                Some(entry) => self.names.entry(entry),
                // The entry was truncated before it was written. Only its effect is known.
                None if index == new.last.index.0 && old.membership != new.membership => {
                    format!("Change({term}, {})", self.names.membership(&new.membership))
                }
                None => format!("Command({term}, 0)"),
            }
        });
        entries.collect::<Vec<_>>().join(", ")
    }

    /// A node sends its messages at the end of a round. If it has changed its term or its role in
    /// that round, the line for an earlier message comes before that change.
    fn send(&mut self, record: &Record, envelope: &'a Envelope) {
        self.sent.insert(envelope);

        let needs_leader = matches!(
            envelope.message,
            Message::AppendEntries { .. }
                | Message::Heartbeat { .. }
                | Message::InstallSnapshot { .. }
        );
        let fits =
            |term, role| term == envelope.term && (role == RoleName::Leader || !needs_leader);

        let message = self.names.message(envelope);
        let line = self.line(record, "Sends", &message);

        let process = self.process(record);
        let fits_now = (process.state.iter()).any(|now| fits(now.hard_state.term, now.role));
        let mut left = process.former_roles.iter().rev();
        match left.find(|&&(term, role, at, _)| !fits_now && at == record.at && fits(term, role)) {
            Some(&(.., change)) => self.lines[change].insert_str(0, &format!("{line},\n")),
            None if process.checked_messages.insert(message) => self.lines.push(line),
            None => {}
        }
    }
}

/// Writes the types of `raft-core` in the notation of the specification.
#[derive(Default)]
struct TlaNotation {
    members: Vec<MemberId>,
    /// Each membership is written once, and has a name.
    memberships: Vec<String>,
}

impl TlaNotation {
    fn member(&mut self, member: MemberId) -> u64 {
        let known = position(&mut self.members, member);
        let earlier = self.members[..known].iter();
        member.node.0 + 10 * earlier.filter(|other| other.node == member.node).count() as u64
    }

    fn membership(&mut self, membership: &Membership) -> String {
        let mut set = |nodes: &[NodeId], replaced: &[MemberId]| {
            let members = membership
                .members()
                .map(|(member, _)| member)
                .filter(|member| nodes.contains(&member.node))
                .chain(replaced.iter().copied());
            let numbers = members.map(|member| self.member(member).to_string());
            numbers.collect::<Vec<_>>().join(", ")
        };

        let text = format!(
            "[voters |-> {{{}}}, outgoing |-> {{{}}}, learners |-> {{{}}}]",
            set(membership.voters(), &[]),
            set(membership.outgoing(), membership.replaced()),
            set(&membership.learners().collect::<Vec<_>>(), &[]),
        );
        format!("M{}", position(&mut self.memberships, text))
    }

    fn state(&mut self, state: &NodeState) -> String {
        let role = match state.role {
            RoleName::Leader => "leader",
            RoleName::Candidate => "candidate",
            _ => "follower",
        };

        let vote = match state.hard_state.voted_for {
            Some(candidate) => self.member(candidate).to_string(),
            None => "None".into(),
        };
        let term = state.hard_state.term;
        let last = id(state.last);
        let commit = state.commit;
        let members = self.membership(&state.membership);

        format!("State(\"{role}\", {term}, {vote}, {last}, {commit}, {members})")
    }

    fn entry(&mut self, entry: &Entry) -> String {
        let term = entry.id.term;
        match &entry.payload {
            Payload::Noop => format!("Command({term}, None)"),
            Payload::Membership(members) => format!("Change({term}, {})", self.membership(members)),
            // A short hash is enough to tell commands apart.
            Payload::Command(bytes) => {
                let add = |hash: u16, &byte| hash.wrapping_mul(31).wrapping_add(u16::from(byte));
                format!("Command({term}, {})", bytes.iter().fold(0, add))
            }
        }
    }

    fn message(&mut self, envelope: &Envelope) -> String {
        let from = format!("{}, {}", self.member(envelope.from.member), envelope.term);
        match &envelope.message {
            Message::RequestVote { last, .. } => format!("VoteRequestOf({from}, {})", id(*last)),
            Message::RequestVoteResponse { granted: true, .. } => {
                format!("VoteOf({from}, {})", self.member(envelope.to))
            }
            Message::AppendEntries {
                prev,
                entries,
                commit,
                ..
            } => {
                let entries: Vec<_> = entries.iter().map(|entry| self.entry(entry)).collect();
                let prev = id(*prev);
                let entries = entries.join(", ");
                format!("AppendOf({from}, {prev}, <<{entries}>>, {commit})")
            }
            Message::Heartbeat { commit, .. } => format!("HeartbeatOf({from}, {commit})"),
            Message::InstallSnapshot { snapshot, .. } => {
                let members = self.membership(&snapshot.membership);
                format!("SnapshotOf({from}, {}, {members})", id(snapshot.last))
            }
            // The specification has one kind of acknowledgement. A full disk and a heartbeat
            // response also confirm a matching log.
            Message::AppendEntriesResponse {
                result: AppendResult::Matched(index) | AppendResult::Full(index),
                ..
            }
            | Message::HeartbeatResponse {
                match_index: index, ..
            } => format!("AckOf({from}, {index})"),
            // For rejections, pre-votes and reads, only the term matters to the specification.
            _ => format!("OtherOf({from})"),
        }
    }
}

fn id(id: LogId) -> String {
    format!("Id({}, {})", id.index, id.term)
}

/// Returns the position of `value`, and appends it first if it is new.
fn position<T: PartialEq>(known: &mut Vec<T>, value: T) -> usize {
    known
        .iter()
        .position(|other| *other == value)
        .unwrap_or_else(|| {
            known.push(value);
            known.len() - 1
        })
}
