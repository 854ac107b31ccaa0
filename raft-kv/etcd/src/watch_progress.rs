//! Decides when a watch stream responds to a progress request, and with which revision.
//!
//! The response is for all watches of the stream, and a client resumes each of them after its
//! revision. So every watch must have sent all events up to that revision, none may have sent a
//! later event, and none may start after the next revision.
//!
//! Only a progress request and its response visit all watches. Everything else takes constant time.

use std::collections::HashMap;

use raft_kv_api::Revision;

/// The progress of the watches of a stream.
pub(crate) struct Progress {
    watches: HashMap<i64, Position>,
    /// The newest revision in the header of any message of the stream.
    newest: Revision,
    /// The revision of the pending progress request, which all watches have to reach.
    requested: Option<Revision>,
    /// Whether the store was already asked to report progress up to the requested revision.
    is_asked: bool,
    /// The number of watches that have not reached the requested revision.
    behind: usize,
}

struct Position {
    /// The first revision that the client wants.
    start: Revision,
    /// The revision up to which the watch has no events left to send.
    seen: Revision,
}

impl Progress {
    pub(crate) fn new() -> Self {
        Self {
            watches: HashMap::new(),
            newest: 0,
            requested: None,
            is_asked: false,
            behind: 0,
        }
    }

    /// Adds a watch that starts at a revision above 0.
    pub(crate) fn add(&mut self, id: i64, start: Revision) {
        let seen = start - 1;
        self.watches.insert(id, Position { start, seen });
        if seen < self.wanted() {
            self.behind += 1;
        }
    }

    /// Records that a watch has sent all events up to a revision.
    pub(crate) fn advance(&mut self, id: i64, seen: Revision) {
        let wanted = self.wanted();
        let Some(position) = self.watches.get_mut(&id) else {
            return;
        };

        if position.seen < wanted && wanted <= seen {
            self.behind -= 1;
        }
        position.seen = position.seen.max(seen);
    }

    pub(crate) fn remove(&mut self, id: i64) {
        if let Some(position) = self.watches.remove(&id)
            && position.seen < self.wanted()
        {
            self.behind -= 1;
        }
    }

    /// Records the revision in the header of a sent message.
    pub(crate) fn note(&mut self, revision: Revision) {
        self.newest = self.newest.max(revision);
    }

    /// Starts a progress request for `revision`, or for the newest revision sent if that is higher.
    pub(crate) fn request(&mut self, revision: Revision) {
        let revision = revision.max(self.newest);
        self.behind = self
            .watches
            .values()
            .filter(|position| position.seen < revision)
            .count();
        self.requested = Some(revision);
        self.is_asked = false;
    }

    /// Returns the revision up to which the store must report progress, once for each request.
    pub(crate) fn take_question(&mut self) -> Option<Revision> {
        if std::mem::replace(&mut self.is_asked, true) {
            return None;
        }
        self.requested
    }

    /// Returns the revision of the progress response, if that response must be sent now.
    pub(crate) fn take_answer(&mut self) -> Option<Revision> {
        let requested = self.requested?;
        if self.behind > 0 {
            return None;
        }

        // One watch has sent newer events meanwhile, so the other watches have to catch up with it.
        if self.newest > requested {
            self.request(requested);
            return self.take_answer();
        }

        self.requested = None;

        // As in etcd, there is no response while a watch starts in the future. The client asks
        // again.
        let is_in_future = |position: &Position| position.start > requested + 1;
        if self.watches.values().any(is_in_future) {
            return None;
        }
        Some(requested)
    }

    /// Returns the requested revision. Without a request it is 0, which every watch has reached.
    pub(crate) fn wanted(&self) -> Revision {
        self.requested.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_waits_for_all_watches_and_does_not_go_back() {
        let mut progress = Progress::new();
        progress.add(1, 2);
        progress.request(5);
        progress.add(2, 3);
        progress.add(3, 3);
        assert_eq!(progress.take_question(), Some(5));
        assert_eq!(progress.take_question(), None);

        progress.advance(1, 5);
        progress.advance(1, 7);
        progress.note(7);
        progress.remove(3);
        assert_eq!(progress.take_answer(), None);

        progress.advance(2, 5);
        assert_eq!(progress.take_answer(), None);
        assert_eq!(progress.take_question(), Some(7));

        progress.advance(2, 7);
        assert_eq!(progress.take_answer(), Some(7));
        assert_eq!(progress.take_answer(), None);
    }

    #[test]
    fn there_is_no_answer_before_the_start_of_a_watch() {
        let mut progress = Progress::new();
        progress.add(1, 10);
        for (revision, answer) in [(1, None), (8, None), (9, Some(9))] {
            progress.request(revision);
            assert_eq!(progress.take_answer(), answer);
        }
    }

    /// If each step visited the other watches, this would take many minutes.
    #[test]
    fn many_watches_come_and_go_while_a_request_waits() {
        const WATCHES: i64 = 200_000;
        let mut progress = Progress::new();
        progress.add(0, 1);
        progress.request(5);

        for id in 1..WATCHES {
            progress.add(id, 1);
            progress.advance(id, 5);
            assert_eq!(progress.take_answer(), None);
        }
        for id in 1..WATCHES {
            progress.remove(id);
            assert_eq!(progress.take_answer(), None);
        }

        progress.advance(0, 5);
        assert_eq!(progress.take_answer(), Some(5));
    }
}
