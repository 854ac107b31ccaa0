//! The client's session and its sequence numbers, which ensure that a write is applied once (thesis
//! §6.3).
//!
//! A write gets a number when it is first sent, and keeps it for all retries. Each write also
//! carries the lowest number that has no reply yet. The cluster can discard all replies below it. A
//! write that was given up can no longer be applied once a later one has been.

use std::collections::BTreeSet;

use raft_node_protocol::SessionId;

/// The session and sequence number that identify a write across retries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WriteNumber {
    pub(super) session: SessionId,
    pub(super) sequence: u64,
}

/// The state of the client's session.
#[derive(Debug)]
pub(super) enum Session {
    /// There is no session.
    None,
    /// The request to register a session is in flight.
    Registering,
    /// The session is open.
    Open(OpenSession),
}

#[derive(Debug)]
pub(super) struct OpenSession {
    id: SessionId,
    next_sequence: u64,
    outstanding: BTreeSet<u64>,
    window: u64,
}

impl OpenSession {
    /// Creates the state of a newly registered session. `window` is the largest distance between
    /// the newest sequence number and the oldest outstanding one.
    pub(super) fn new(id: SessionId, window: u64) -> OpenSession {
        OpenSession {
            id,
            next_sequence: 1,
            outstanding: BTreeSet::new(),
            window: window.max(1),
        }
    }

    pub(super) fn id(&self) -> SessionId {
        self.id
    }

    pub(super) fn first_outstanding(&self) -> u64 {
        self.outstanding
            .first()
            .copied()
            .unwrap_or(self.next_sequence)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outstanding.is_empty()
    }

    /// Whether the window allows another sequence number. The distance counts, and not the number
    /// of outstanding writes, because the cluster keeps all replies from the first outstanding
    /// number on.
    pub(super) fn has_capacity(&self) -> bool {
        self.next_sequence - self.first_outstanding() < self.window
    }

    /// Allocates the sequence number for a new write.
    pub(super) fn assign_sequence(&mut self) -> WriteNumber {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.outstanding.insert(sequence);
        WriteNumber {
            session: self.id,
            sequence,
        }
    }

    /// Releases the sequence number of a write that has its reply or was abandoned.
    pub(super) fn release_sequence(&mut self, number: WriteNumber) {
        // A late response may belong to an earlier session.
        if number.session == self.id {
            self.outstanding.remove(&number.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_outstanding_write_limits_the_session_window() {
        let mut session = OpenSession::new(9, 3);
        assert_eq!(session.first_outstanding(), 1);
        let numbers = [
            session.assign_sequence(),
            session.assign_sequence(),
            session.assign_sequence(),
        ];
        assert_eq!(numbers.map(|n| n.sequence), [1, 2, 3]);
        assert!(!session.has_capacity());

        session.release_sequence(numbers[1]);
        session.release_sequence(numbers[2]);
        assert_eq!(session.first_outstanding(), 1);
        assert!(
            !session.has_capacity(),
            "only one is unanswered, but the span is full"
        );

        session.release_sequence(WriteNumber {
            session: 8,
            sequence: 1,
        });
        assert_eq!(session.first_outstanding(), 1, "another session's number");
        session.release_sequence(numbers[0]);
        assert_eq!(session.first_outstanding(), 4);
        assert!(session.has_capacity() && session.is_idle());
    }
}
