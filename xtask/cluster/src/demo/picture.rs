//! Everything that the page shows. The page keeps no copy, but draws all of it anew from each
//! response to `GET /feed`. `page/types.d.ts` describes that response.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

use super::entries::{Entries, Origin};
use super::now_ms;
use super::observed::{Change, Observed, Process, Status};
use super::story::Story;
use crate::local::{Message, MessageReport};

/// How many messages, actions and finished writes are kept, each.
const MESSAGES_MAX: usize = 256;
const ACTIONS_MAX: usize = 64;
const FINISHED_WRITES_MAX: usize = 16;

/// A write that the page has asked for.
struct Write {
    number: u64,
    key: String,
    /// The highest commit index when the write began. An entry up to there is an older write.
    after_index: u64,
    /// Whether the demo isolates nodes during the write.
    isolates: bool,
    outcome: Option<Result<(), String>>,
    /// The index and the term of each attempt that has reached a log.
    entries: Vec<(u64, u64)>,
}

#[derive(Default)]
pub(super) struct Picture {
    /// The number of the last message, action or write.
    pub(super) last: u64,
    pub(super) nodes: BTreeMap<u8, Observed>,
    /// Whether the cluster has started. Entries before that may be from an earlier run.
    pub(super) is_ready: bool,
    entries: Entries,
    story: Story,
    messages: VecDeque<(u64, Value)>,
    /// The changes of nodes, and the commands of the page that have failed.
    actions: VecDeque<Value>,
    writes: Vec<Write>,
    write_count: u64,
}

impl Picture {
    /// The voters according to the most up-to-date log. Empty until a node has responded.
    pub(super) fn voters(&self) -> &[u8] {
        let statuses = self.nodes.values().filter_map(|node| node.status.as_ref());
        let newest = statuses.max_by_key(|status| status.log_end());
        newest.map_or(&[], |status| &status.voters)
    }

    /// Whether a quorum of the voters runs and is connected.
    pub(super) fn has_quorum(&self) -> bool {
        let connected = self.voters().iter().filter(|id| self.is_connected(**id));
        connected.count() > self.voters().len() / 2
    }

    fn is_connected(&self, id: u8) -> bool {
        let node = self.nodes.get(&id);
        node.is_some_and(|node| node.process.is_connected())
    }

    /// Updates the processes. Returns the ids of the new nodes.
    pub(super) fn set_processes(&mut self, processes: BTreeMap<u8, Process>) -> Vec<u8> {
        let is_first_call = self.nodes.is_empty();
        let is_gone = |id: &u8| !processes.contains_key(id);
        for id in Vec::from_iter(self.nodes.keys().copied().filter(is_gone)) {
            self.nodes.remove(&id);
            self.add_change(id, Change::Removed);
        }

        let mut new_ids = Vec::new();
        for (id, process) in processes {
            let changes = match self.nodes.get(&id) {
                Some(node) => node.process.changes_to(&process),
                None if is_first_call => Vec::new(),
                None => vec![Change::Added],
            };
            for change in changes {
                self.add_change(id, change);
            }

            let node = self.nodes.entry(id).or_insert_with(|| {
                new_ids.push(id);
                Observed::new(process.clone())
            });
            if node.process.state != process.state {
                node.is_current = false;
                node.generation += 1;
            }
            node.process = process;
        }
        new_ids
    }

    fn add_change(&mut self, id: u8, change: Change) {
        let status = self.nodes.get(&id).and_then(Observed::current);
        self.story.tell_change(id, change, status);

        self.last += 1;
        self.add_action(json!({"n": self.last, "node": id, "was": change.name()}));
    }

    /// Reports that a command of the page has failed.
    pub(super) fn add_failure(&mut self, command: &str, error: &str) {
        self.story
            .tell(format!("The command `{command}` failed: {error}."));

        self.last += 1;
        self.add_action(json!({"n": self.last, "command": command, "error": error}));
    }

    fn add_action(&mut self, action: Value) {
        self.actions.push_back(action);
        if self.actions.len() > ACTIONS_MAX {
            self.actions.pop_front();
        }
    }

    /// Takes the response of a node to a request that was sent in this `generation` of its process.
    /// `status` is none if the node has not responded.
    pub(super) fn set_status(&mut self, id: u8, generation: u64, status: Option<Status>) {
        let reaches_quorum = self.is_connected(id) && self.has_quorum();
        let node = self.nodes.get_mut(&id);
        let Some(node) = node.filter(|node| node.generation == generation) else {
            return;
        };
        node.is_current = status.is_some();
        let Some(status) = status else {
            return;
        };

        if let Some(before) = &node.status {
            self.story.tell_status(id, before, &status, reaches_quorum);
        }
        self.entries.note_committed(&status);
        node.status = Some(status);
        self.tell_committed_entries();
    }

    pub(super) fn add_message(&mut self, report: &MessageReport) {
        self.tell_of_message(report);

        self.last += 1;
        let message = report.message;
        let shown = json!({
            "at": now_ms(), "type": message.number, "from": report.from, "to": report.to,
            "term": message.term, "granted": message.granted, "count": report.count,
            "lost": report.lost,
        });
        self.messages.push_back((self.last, shown));
        if self.messages.len() > MESSAGES_MAX {
            self.messages.pop_front();
        }
    }

    fn tell_of_message(&mut self, report: &MessageReport) {
        let MessageReport { from, to, .. } = *report;
        let Message { term, granted, .. } = report.message;

        match report.message.number {
            // A `PreVote` and its response are about the next term.
            Message::PRE_VOTE => self.story.tell_candidate(from, term + 1, true),
            Message::REQUEST_VOTE => self.story.tell_candidate(from, term, false),
            Message::APPEND_ENTRIES | Message::HEARTBEAT => self.story.tell_leader(from, term),
            _ if report.lost => {}
            Message::TIMEOUT_NOW => {
                let text = format!("Node {from} asked node {to} to start an election at once.");
                self.story.tell_once(term + 1, text);
            }
            Message::REQUEST_VOTE_RESPONSE if granted == Some(true) => {
                self.story.count_vote(from, to, term);
            }
            // A response carries no reason, and the statuses may be older or newer than it.
            Message::REQUEST_VOTE_RESPONSE if granted == Some(false) => {
                let text = format!("Node {from} refused to vote for node {to}.");
                self.story.tell_once(term, text);
            }
            Message::PRE_VOTE_RESPONSE if granted == Some(false) => {
                let text = format!("Node {from} said it would not vote for node {to} (PreVote).");
                self.story.tell_once(term + 1, text);
            }
            _ => {}
        }
    }

    /// Adds a line that a node has printed about an entry of its log.
    pub(super) fn add_entry(&mut self, line: &Value) {
        let (Some(index), Some(term)) = (line["index"].as_u64(), line["term"].as_u64()) else {
            return;
        };

        let key = line.pointer("/keys/key").and_then(Value::as_str);
        let is_attempt_of = |write: &&mut Write| {
            line["operation"] == "put" && key == Some(&write.key) && index > write.after_index
        };
        let write = self.writes.iter_mut().find(is_attempt_of);
        let origin = match write {
            Some(_) => Origin::Page,
            None if self.is_ready => Origin::Other,
            None => Origin::Startup,
        };
        if let Some(write) = write
            && !write.entries.contains(&(index, term))
        {
            write.entries.push((index, term));
        }

        self.entries.add(index, term, line, origin);
        self.tell_committed_entries();
    }

    fn tell_committed_entries(&mut self) {
        for (index, text) in self.entries.take_committed_news() {
            self.story.tell_committed(index, &text, now_ms());
        }
    }

    /// Adds a write of the page, and returns its key. `node` is the only node that its client
    /// knows, if the user has chosen one.
    pub(super) fn begin_write(&mut self, node: Option<u8>, isolates: bool) -> String {
        self.write_count += 1;
        let key = format!("demo{}", self.write_count);

        let status = node.and_then(|id| self.nodes.get(&id)?.current());
        self.story.tell(match (node, status) {
            (None, _) => format!("A client writes the key {key}."),
            (Some(id), Some(status)) if !status.is_leader() => format!(
                "A new client brings the key {key} to node {id}. Only a leader takes writes, so \
                 the client asks node {id} for the other members, and looks for the leader."
            ),
            (Some(id), _) => format!(
                "A new client brings the key {key} to node {id}. It first opens a session, which \
                 is an entry too."
            ),
        });

        let statuses = self.nodes.values().filter_map(|node| node.status.as_ref());
        self.last += 1;
        self.writes.push(Write {
            number: self.last,
            key: key.clone(),
            after_index: statuses.map(|status| status.commit).max().unwrap_or(0),
            isolates,
            outcome: None,
            entries: Vec::new(),
        });
        key
    }

    pub(super) fn end_write(&mut self, key: &str, outcome: Result<(), String>) {
        self.story.tell(match &outcome {
            Ok(()) => format!("The write of {key} is committed: a quorum stores it."),
            Err(error) => format!("The client gave up on the write of {key}: {error}."),
        });
        if let Some(write) = self.writes.iter_mut().find(|write| write.key == key) {
            write.outcome = Some(outcome);
        }

        // An exercise may still follow the newest write that has isolated the leader.
        let followed = self.writes.iter().rposition(|write| write.isolates);
        let mut finished = Vec::new();
        for (at, write) in self.writes.iter().enumerate() {
            if write.outcome.is_some() && Some(at) != followed {
                finished.push(at);
            }
        }
        if finished.len() > FINISHED_WRITES_MAX
            && let Some(&oldest) = finished.first()
        {
            self.writes.remove(oldest);
        }
    }

    /// Whether a node has stored the write of this key.
    pub(super) fn is_in_a_log(&self, key: &str) -> bool {
        let is_stored = |write: &Write| write.key == key && !write.entries.is_empty();
        self.writes.iter().any(is_stored)
    }

    /// The whole picture, with the messages after number `after`.
    pub(super) fn to_json(&self, after: u64, slow_ms: u128) -> Value {
        let nodes = self.nodes.iter().map(|(id, node)| node.to_json(*id));
        let messages = self.messages.iter().filter(|(number, _)| *number > after);
        let writes = self.writes.iter().map(|write| self.write_to_json(write));

        json!({
            "last": self.last,
            "slow_ms": slow_ms,
            "nodes": nodes.collect::<Value>(),
            "voters": self.voters(),
            "entries": self.entries.to_json(),
            "writes": writes.collect::<Value>(),
            "actions": self.actions,
            "story": self.story.to_json(),
            "messages": messages.map(|(_, message)| message).collect::<Vec<_>>(),
        })
    }

    fn write_to_json(&self, write: &Write) -> Value {
        let attempt = |&(index, term): &(u64, u64)| {
            let committed = self.entries.is_committed(index, term);
            json!({"index": index, "term": term, "committed": committed})
        };

        json!({
            "n": write.number, "key": write.key, "isolates": write.isolates,
            "waits": write.outcome.is_none(),
            "error": write.outcome.as_ref().and_then(|outcome| outcome.as_ref().err()),
            "attempts": write.entries.iter().map(attempt).collect::<Value>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::NodeState::{self, Down, Paused, Running};

    fn processes(states: &[NodeState]) -> BTreeMap<u8, Process> {
        let process = |&state| Process {
            state,
            isolated: false,
            address: String::new(),
        };
        (1..).zip(states.iter().map(process)).collect()
    }

    fn leader_of(voters: &[u8], last: u64) -> Option<Status> {
        Some(Status {
            role: "leader".to_owned(),
            voters: voters.to_vec(),
            last,
            ..Status::default()
        })
    }

    #[test]
    fn quorum_counts_the_voters_of_the_newest_log_and_not_the_processes() {
        let mut picture = Picture::default();
        picture.set_processes(processes(&[Running, Running, Down, Down]));
        picture.set_status(1, 0, leader_of(&[1, 2, 3], 5));
        assert!(picture.has_quorum());

        picture.set_status(2, 0, leader_of(&[1, 2, 3, 4], 6));
        assert!(!picture.has_quorum());
    }

    #[test]
    fn status_from_before_a_restart_is_not_shown_as_current() {
        let role = |picture: &Picture| picture.to_json(0, 0)["nodes"][0]["role"].clone();
        let mut picture = Picture::default();
        picture.set_processes(processes(&[Running]));
        picture.set_status(1, 0, leader_of(&[1], 5));
        assert_eq!(role(&picture), "leader");

        picture.set_processes(processes(&[Down]));
        picture.set_processes(processes(&[Running]));
        picture.set_status(1, 0, leader_of(&[1], 5));
        assert_eq!(role(&picture), Value::Null);
    }

    #[test]
    fn rejected_pre_vote_and_vote_are_told_apart_and_once_each() {
        let mut picture = Picture::default();
        for number in [Message::PRE_VOTE_RESPONSE, Message::REQUEST_VOTE_RESPONSE] {
            let report = MessageReport {
                from: 1,
                to: 2,
                message: Message {
                    number,
                    term: 3,
                    granted: Some(false),
                },
                count: 1,
                lost: false,
            };
            picture.add_message(&report);
            picture.add_message(&report);
        }

        let story = picture.story.to_json();
        let lines = story.as_array().unwrap().iter();
        let texts: Vec<&str> = lines.map(|line| line["text"].as_str().unwrap()).collect();
        let expected = [
            "Node 1 refused to vote for node 2.",
            "Node 1 said it would not vote for node 2 (PreVote).",
        ];
        assert_eq!(texts, expected);
    }

    #[test]
    fn each_change_of_a_process_is_an_action() {
        let mut picture = Picture::default();
        for states in [
            &[Running][..],
            &[Paused],
            &[Running],
            &[Down, Running],
            &[Running],
        ] {
            picture.set_processes(processes(states));
        }

        let actions = picture.actions.iter();
        let actions: Vec<&Value> = actions.map(|action| &action["was"]).collect();
        let expected = "paused resumed stopped added removed restarted";
        assert_eq!(actions, Vec::from_iter(expected.split(' ')));
    }
}
