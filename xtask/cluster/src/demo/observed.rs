//! What the demo knows of a node: the state of its process, and its last status.

use serde_json::{Value, json};

use crate::local::NodeState;

/// The state of a node's process, and of its network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) state: NodeState,
    pub(super) isolated: bool,
    pub(super) address: String,
}

/// A change of a node's process or network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Added,
    Removed,
    Started,
    Stopped,
    Paused,
    Resumed,
    Isolated,
    Reconnected,
}

impl Change {
    /// The word that completes "The node was …".
    pub(super) fn name(self) -> &'static str {
        match self {
            Change::Added => "added",
            Change::Removed => "removed",
            Change::Started => "restarted",
            Change::Stopped => "stopped",
            Change::Paused => "paused",
            Change::Resumed => "resumed",
            Change::Isolated => "isolated",
            Change::Reconnected => "reconnected",
        }
    }
}

impl Process {
    /// Whether the node runs, and is not isolated.
    pub(super) fn is_connected(&self) -> bool {
        self.state == NodeState::Running && !self.isolated
    }

    /// The changes that lead from this state to `now`.
    pub(super) fn changes_to(&self, now: &Process) -> Vec<Change> {
        let process = match (self.state, now.state) {
            (before, now) if before == now => None,
            (NodeState::Paused, NodeState::Running) => Some(Change::Resumed),
            (_, NodeState::Running) => Some(Change::Started),
            (_, NodeState::Paused) => Some(Change::Paused),
            (_, NodeState::Down) => Some(Change::Stopped),
        };
        let network = match (self.isolated, now.isolated) {
            (false, true) => Some(Change::Isolated),
            (true, false) => Some(Change::Reconnected),
            _ => None,
        };
        process.into_iter().chain(network).collect()
    }
}

/// The parts of a node's `/status.json` that the demo uses.
#[derive(Clone, Debug, Default)]
pub(super) struct Status {
    pub(super) role: String,
    pub(super) term: u64,
    pub(super) boot: u64,
    pub(super) commit: u64,
    pub(super) last: u64,
    /// The index and the term of the first entry of each term, among the newest entries.
    pub(super) recent: Vec<(u64, u64)>,
    /// The voters, according to this node's log.
    pub(super) voters: Vec<u8>,
    /// When the node's election timer ends, in milliseconds since 1970.
    pub(super) election_at: Option<u64>,
    pub(super) election_timeout_ms: u64,
}

impl Status {
    /// Parses a status that was received at the time `at`, in milliseconds since 1970.
    pub(super) fn parse(status: &Value, at: u64) -> Status {
        let number = |name: &str| status[name].as_u64().unwrap_or(0);
        let role = if status["pre_candidate"] == true {
            "pre-candidate"
        } else {
            status["role"].as_str().unwrap_or("unknown")
        };

        Status {
            role: role.to_owned(),
            term: number("term"),
            boot: number("boot"),
            commit: number("commit"),
            last: number("last"),
            recent: serde_json::from_value(status["recent"].clone()).unwrap_or_default(),
            voters: serde_json::from_value(status["voters"].clone()).unwrap_or_default(),
            election_at: status["election_in_ms"].as_u64().map(|left| at + left),
            election_timeout_ms: number("election_timeout_ms"),
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.role == "leader"
    }

    /// The term of an entry. None if the node does not have the entry, or it is not recent.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index > self.last {
            return None;
        }
        let (_, term) = self.recent.iter().rfind(|(first, _)| *first <= index)?;
        Some(*term)
    }

    /// The term and the index of the last entry. A log with a higher pair is more up to date (paper
    /// section 5.4.1).
    pub(super) fn log_end(&self) -> (u64, u64) {
        (self.term_at(self.last).unwrap_or(0), self.last)
    }
}

/// A node of the demo.
pub(super) struct Observed {
    pub(super) process: Process,
    /// The last status that the node has sent.
    pub(super) status: Option<Status>,
    /// Whether `status` describes the node as it is now. It does not after a change of the process,
    /// or while the node does not respond.
    pub(super) is_current: bool,
    /// Counts the changes of the process, so that a status from before one is recognized.
    pub(super) generation: u64,
}

impl Observed {
    pub(super) fn new(process: Process) -> Observed {
        Observed {
            process,
            status: None,
            is_current: false,
            generation: 0,
        }
    }

    /// The node's status, if it is current.
    pub(super) fn current(&self) -> Option<&Status> {
        if self.is_current {
            self.status.as_ref()
        } else {
            None
        }
    }

    /// The node as the page receives it.
    pub(super) fn to_json(&self, id: u8) -> Value {
        let state = match self.process.state {
            NodeState::Running => "running",
            NodeState::Paused => "paused",
            NodeState::Down => "stopped",
        };
        let last_seen = self.status.clone().unwrap_or_default();

        json!({
            "id": id, "state": state, "isolated": self.process.isolated,
            "address": self.process.address,
            "role": self.current().map(|status| &status.role),
            "term": last_seen.term, "commit": last_seen.commit, "last": last_seen.last,
            "recent": last_seen.recent,
            "election_at": self.current().and_then(|status| status.election_at),
            "election_timeout_ms": last_seen.election_timeout_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pre_candidate_is_not_shown_as_a_candidate() {
        for (is_pre_candidate, role) in [(true, "pre-candidate"), (false, "candidate")] {
            let status = json!({"role": "candidate", "pre_candidate": is_pre_candidate});
            assert_eq!(Status::parse(&status, 0).role, role);
        }
    }
}
