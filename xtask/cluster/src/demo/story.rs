//! The sentences under "What happened". The demo keeps them, so every tab shows the same ones.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde_json::{Value, json};

use super::now_ms;
use super::observed::{Change, Status};

const LINES_MAX: usize = 60;
/// For how many terms an election is remembered.
const ELECTIONS_MAX: usize = 16;
/// Entries that follow each other within this time are a burst.
const BURST_GAP_MS: u64 = 1000;
/// How many entries of a burst get a line each. The others share one.
const BURST_LINES_MAX: u64 = 10;

type LineId = u64;

struct Line {
    id: LineId,
    at: u64,
    text: String,
}

#[derive(Default)]
struct Election {
    /// The nodes that have sent a `PreVote` or a `RequestVote`.
    askers: BTreeSet<u8>,
    /// The voters of each candidate.
    votes: BTreeMap<u8, BTreeSet<u8>>,
    has_winner: bool,
    line: Option<LineId>,
    /// The sentences that were told already, because nodes repeat their messages.
    told: BTreeSet<String>,
}

#[derive(Default)]
struct Burst {
    last_at: u64,
    count: u64,
    shared_line: Option<LineId>,
}

#[derive(Default)]
pub(super) struct Story {
    /// The newest line is the first.
    lines: VecDeque<Line>,
    last_id: LineId,
    elections: BTreeMap<u64, Election>,
    burst: Burst,
}

impl Story {
    /// Adds a line.
    pub(super) fn tell(&mut self, text: String) -> LineId {
        self.last_id += 1;
        self.lines.push_front(Line {
            id: self.last_id,
            at: now_ms(),
            text,
        });
        self.lines.truncate(LINES_MAX);
        self.last_id
    }

    /// Replaces the text of a line. Adds a line if that one is not kept.
    fn retell(&mut self, id: Option<LineId>, text: String) -> LineId {
        let Some(line) = self.lines.iter_mut().find(|line| Some(line.id) == id) else {
            return self.tell(text);
        };
        line.text = text;
        line.id
    }

    pub(super) fn to_json(&self) -> Value {
        let line = |line: &Line| json!({"id": line.id, "at": line.at, "text": line.text});
        self.lines.iter().map(line).collect()
    }

    /// Tells of a change of a process. `status` is the node's status right before it.
    pub(super) fn tell_change(&mut self, id: u8, change: Change, status: Option<&Status>) {
        let did = change.name();
        self.tell(match status {
            Some(status) if status.is_leader() && change != Change::Reconnected => {
                format!("Node {id}, the leader of term {}, was {did}.", status.term)
            }
            _ => format!("Node {id} was {did}."),
        });
    }

    /// Tells of a candidate's request for votes in `term`, or of its `PreVote` for that term.
    pub(super) fn tell_candidate(&mut self, id: u8, term: u64, is_pre_vote: bool) {
        let election = self.election(term);
        let is_first_candidate = !is_pre_vote && election.votes.is_empty();
        election.askers.insert(id);
        if !is_pre_vote {
            // A candidate votes for itself.
            election.votes.entry(id).or_default().insert(id);
        }

        // A `PreVote` changes no term. Only a node that wins it starts an election.
        let text = if election.votes.is_empty() {
            let askers = named("Node", &election.askers);
            format!("{askers} asked whether an election for term {term} could succeed (PreVote).")
        } else {
            let candidates = named("Node", election.votes.keys());
            format!("{candidates} asked for votes in term {term}.")
        };
        let line = election.line;
        if is_first_candidate {
            // The `PreVote` may be long ago, and the election must not take its time and position.
            self.lines.retain(|kept| Some(kept.id) != line);
        }
        self.election(term).line = Some(self.retell(line, text));

        let previous_term = term.saturating_sub(1);
        let previous = self.elections.get(&previous_term);
        let was_split = previous.is_some_and(|votes| !votes.has_winner && votes.votes.len() > 1);
        if was_split && !is_pre_vote {
            let text = format!("Nobody won in term {previous_term}: the votes were split.");
            self.tell_once(term, text);
        }
    }

    pub(super) fn count_vote(&mut self, voter: u8, candidate: u8, term: u64) {
        if let Some(voters) = self.election(term).votes.get_mut(&candidate) {
            voters.insert(voter);
        }
    }

    /// Tells that a node leads, unless that is known.
    pub(super) fn tell_leader(&mut self, id: u8, term: u64) {
        let election = self.election(term);
        if election.has_winner {
            return;
        }
        election.has_winner = true;

        let votes = match election.votes.get(&id) {
            Some(voters) if voters.len() > 1 => {
                format!(", with the votes of {}", named("node", voters))
            }
            _ => String::new(),
        };
        self.tell(format!("Node {id} leads in term {term}{votes}."));
    }

    /// Adds a line about the election of `term`, unless it was told.
    pub(super) fn tell_once(&mut self, term: u64, text: String) {
        if self.election(term).told.insert(text.clone()) {
            self.tell(text);
        }
    }

    fn election(&mut self, term: u64) -> &mut Election {
        if self.elections.len() > ELECTIONS_MAX {
            self.elections.pop_first();
        }
        self.elections.entry(term).or_default()
    }

    /// Tells what has changed between two statuses of a node. `reaches_quorum` says whether the node
    /// is connected to a quorum now.
    pub(super) fn tell_status(
        &mut self,
        id: u8,
        before: &Status,
        now: &Status,
        reaches_quorum: bool,
    ) {
        let is_same_process = before.boot == now.boot;
        if is_same_process && before.is_leader() && !now.is_leader() {
            let reason = if !now.voters.contains(&id) {
                ": it is no longer a voter".to_owned()
            } else if now.term > before.term {
                format!(": it heard of term {}", now.term)
            } else if reaches_quorum {
                String::new()
            } else {
                ": it cannot reach a quorum".to_owned()
            };
            self.tell(format!("Node {id} stopped leading{reason}."));
        }

        let was_dropped = |index: &u64| match (before.term_at(*index), now.term_at(*index)) {
            (Some(old), Some(new)) => old != new,
            // A killed node may lose an entry that others commit. And under load, an entry is soon
            // too old for the status.
            (Some(_), None) => is_same_process && *index > now.last,
            (None, _) => false,
        };
        let uncommitted = before.commit + 1..=before.last;
        let dropped: Vec<u64> = uncommitted.filter(was_dropped).collect();
        let (entries, were) = match dropped.len() {
            0 => return,
            1 => ("entry", "was"),
            _ => ("entries", "were"),
        };
        self.tell(format!(
            "Node {id} dropped {entries} {}, which {were} never committed: the leader has another log.",
            listed(&dropped)
        ));
    }

    /// Tells of an entry that was committed at the time `at`. A flood of entries must not push the
    /// other lines out.
    pub(super) fn tell_committed(&mut self, index: u64, text: &str, at: u64) {
        if at.saturating_sub(self.burst.last_at) > BURST_GAP_MS {
            self.burst = Burst::default();
        }
        self.burst.last_at = at;
        self.burst.count += 1;

        if self.burst.count <= BURST_LINES_MAX {
            self.tell(format!("Entry {index} is committed: {text}."));
        } else {
            let text = format!("More writes are committed, up to entry {index}: {text}.");
            self.burst.shared_line = Some(self.retell(self.burst.shared_line, text));
        }
    }
}

/// Lists numbers as in "1, 2 and 3".
fn listed(numbers: &[impl ToString]) -> String {
    let words: Vec<String> = numbers.iter().map(ToString::to_string).collect();
    match words.as_slice() {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => words.concat(),
    }
}

/// Names nodes as in "node 1" or "nodes 1 and 2".
fn named<'a>(noun: &str, ids: impl IntoIterator<Item = &'a u8>) -> String {
    let ids: Vec<&u8> = ids.into_iter().collect();
    let plural = if ids.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", listed(&ids))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(story: &Story) -> Vec<&str> {
        story.lines.iter().map(|line| &*line.text).collect()
    }

    fn status(role: &str, term: u64, voters: &[u8]) -> Status {
        Status {
            role: role.to_owned(),
            term,
            voters: voters.to_vec(),
            ..Status::default()
        }
    }

    #[test]
    fn reason_for_stepping_down_is_the_observed_one() {
        let leader = status("leader", 2, &[1, 2, 3]);
        for (term, voters, reaches_quorum, reason) in [
            (2, &[2, 3][..], true, ": it is no longer a voter"),
            (3, &[1, 2, 3], true, ": it heard of term 3"),
            (2, &[1, 2, 3], false, ": it cannot reach a quorum"),
            (2, &[1, 2, 3], true, ""),
        ] {
            let mut story = Story::default();
            let follower = status("follower", term, voters);
            story.tell_status(1, &leader, &follower, reaches_quorum);
            assert_eq!(texts(&story), [format!("Node 1 stopped leading{reason}.")]);
        }
    }

    #[test]
    fn election_has_one_line_and_counts_its_votes() {
        let mut story = Story::default();
        story.tell_candidate(1, 2, true);
        story.tell_candidate(1, 2, false);
        story.tell_candidate(2, 2, false);
        story.tell_candidate(3, 3, false);
        story.count_vote(1, 3, 3);
        story.tell_leader(3, 3);
        story.tell_leader(3, 3);

        let expected = [
            "Node 3 leads in term 3, with the votes of nodes 1 and 3.",
            "Nobody won in term 2: the votes were split.",
            "Node 3 asked for votes in term 3.",
            "Nodes 1 and 2 asked for votes in term 2.",
        ];
        assert_eq!(texts(&story), expected);
    }

    #[test]
    fn election_is_told_after_what_happened_since_its_pre_vote() {
        let mut story = Story::default();
        story.tell_candidate(1, 2, true);
        story.tell_change(2, Change::Resumed, None);
        story.tell_candidate(2, 2, false);

        let expected = ["Node 2 asked for votes in term 2.", "Node 2 was resumed."];
        assert_eq!(texts(&story), expected);
    }

    #[test]
    fn flood_of_entries_shares_a_line() {
        let mut story = Story::default();
        for index in 1..=99 {
            story.tell_committed(index, "x", 5000);
        }
        story.tell_committed(100, "y", 7000);

        let expected = [
            "Entry 100 is committed: y.",
            "More writes are committed, up to entry 99: x.",
            "Entry 10 is committed: x.",
        ];
        assert_eq!(texts(&story)[..3], expected);
    }
}
