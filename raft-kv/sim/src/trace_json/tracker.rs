//! Derives what a line has in addition to its record: the step in which a message was sent, and
//! which entries became durable, committed or applied.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use raft_core::{Entry, Envelope, Index, LogId, Term};

use super::raft_types::write_in;

type DeterministicMap<K, V> = HashMap<K, V, BuildHasherDefault<DefaultHasher>>;

/// Tracks messages and logs across the records, which it must see in order.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    messages: DeterministicMap<u64, Sends>,
    logs: BTreeMap<u64, NodeLog>,
    writes: DeterministicMap<LogId, (u64, u64)>,
}

/// The steps in which equal messages were sent.
#[derive(Debug, Default)]
struct Sends {
    in_flight: VecDeque<u64>,
    arrived: Option<u64>,
}

/// The log of a node, as far as the records show it.
#[derive(Debug, Default)]
struct NodeLog {
    /// The term of each entry, from index 1 on.
    terms: Vec<Term>,
    /// Requested writes that are not durable yet.
    jobs: VecDeque<(u64, Vec<LogId>)>,
    commit: Index,
    applied: Index,
}

/// The session of a client's write, and its number in the session.
pub(super) type Write = (u64, u64);

impl Tracker {
    fn key(envelope: &Envelope) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(envelope)
    }

    pub(super) fn sent(&mut self, step: u64, envelope: &Envelope) {
        let sends = self.messages.entry(Self::key(envelope)).or_default();
        sends.in_flight.push_back(step);
    }

    /// Returns the step in which the message was sent. If it arrives again, the network has
    /// duplicated it.
    pub(super) fn received(&mut self, envelope: &Envelope) -> Option<u64> {
        let sends = self.messages.get_mut(&Self::key(envelope))?;
        if let Some(step) = sends.in_flight.pop_front() {
            sends.arrived = Some(step);
        }
        sends.arrived
    }

    /// A node has started. `log` has the first entry of each term, and the last entry.
    pub(super) fn started(&mut self, node: u64, log: &[LogId], commit: Index, applied: Index) {
        let mut terms = Vec::new();
        for start in log {
            let fill = terms.last().copied().unwrap_or(start.term);
            terms.resize(length(start.index), fill);
            if let Some(last) = terms.last_mut() {
                *last = start.term;
            }
        }

        let jobs = VecDeque::new();
        self.logs.insert(
            node,
            NodeLog {
                terms,
                jobs,
                commit,
                applied,
            },
        );
    }

    /// A node has installed a snapshot.
    pub(super) fn installed(&mut self, node: u64, last: LogId) {
        self.logs.entry(node).or_default().applied = last.index;
    }

    pub(super) fn ordered(
        &mut self,
        node: u64,
        job: u64,
        snapshot: Option<LogId>,
        cut: Option<Index>,
        entries: &[Entry],
    ) {
        let log = self.logs.entry(node).or_default();

        if let Some(last) = snapshot {
            let end = length(last.index);
            if end.checked_sub(1).and_then(|at| log.terms.get(at)) != Some(&last.term) {
                // The snapshot replaces the log. The terms of the entries that it covers are
                // unknown.
                log.terms = vec![Term::ZERO; end.saturating_sub(1)];
                log.terms.push(last.term);
            }
        }

        if let Some(cut) = cut {
            log.terms.truncate(length(cut).saturating_sub(1));
        }

        for entry in entries {
            // If the beginning of the trace is missing, earlier terms are unknown.
            log.terms
                .resize(length(entry.id.index).saturating_sub(1), Term::ZERO);
            log.terms.push(entry.id.term);
            if let Some(write) = write_in(entry) {
                self.writes.insert(entry.id, write);
            }
        }

        let ids = entries.iter().map(|entry| entry.id).collect();
        log.jobs.push_back((job, ids));
    }

    /// Returns the entries that became durable, and the writes in them.
    pub(super) fn durable(&mut self, node: u64, job: u64) -> (Vec<LogId>, Vec<Write>) {
        let log = self.logs.entry(node).or_default();
        let mut ids = Vec::new();
        while log.jobs.front().is_some_and(|(first, _)| *first <= job) {
            ids.extend(log.jobs.pop_front().map(|(_, ids)| ids).unwrap_or_default());
        }

        let writes = ids
            .iter()
            .filter_map(|id| self.writes.get(id))
            .copied()
            .collect();
        (ids, writes)
    }

    /// Returns the first newly committed index, and the writes from there on.
    pub(super) fn committed(&mut self, node: u64, index: Index) -> (Index, Vec<Write>) {
        let log = self.logs.entry(node).or_default();
        let first = std::mem::replace(&mut log.commit, index).next();
        (first, self.writes_in(node, first, index))
    }

    /// Returns the first newly applied index, and the writes from there on.
    pub(super) fn applied(&mut self, node: u64, index: Index) -> (Index, Vec<Write>) {
        let log = self.logs.entry(node).or_default();
        let first = std::mem::replace(&mut log.applied, index).next();
        (first, self.writes_in(node, first, index))
    }

    fn writes_in(&self, node: u64, first: Index, last: Index) -> Vec<Write> {
        let Some(log) = self.logs.get(&node) else {
            return Vec::new();
        };

        (first.0..=last.0)
            .map(Index)
            .filter_map(|index| {
                let term = *log.terms.get(length(index).checked_sub(1)?)?;
                self.writes.get(&LogId { index, term }).copied()
            })
            .collect()
    }
}

/// Returns the length of a log that ends at `index`.
fn length(index: Index) -> usize {
    usize::try_from(index.0).unwrap_or(usize::MAX)
}
