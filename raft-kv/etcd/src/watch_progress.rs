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
pub(crate) struct WatchProgress {
    watches: HashMap<i64, WatchPosition>,
    /// The newest revision in the header of any message of the stream.
    newest_sent_revision: Revision,
    /// The revision of the pending progress request, which all watches have to reach.
    pending_revision: Option<Revision>,
    /// Whether the store was already asked to report progress up to the requested revision.
    has_asked_store: bool,
    /// The number of watches that have not reached the requested revision.
    lagging_watches: usize,
}

struct WatchPosition {
    /// The first revision that the client wants.
    start_revision: Revision,
    /// The revision up to which the watch has no events left to send.
    seen_revision: Revision,
}

impl WatchProgress {
    pub(crate) fn new() -> Self {
        Self {
            watches: HashMap::new(),
            newest_sent_revision: 0,
            pending_revision: None,
            has_asked_store: false,
            lagging_watches: 0,
        }
    }

    /// Adds a watch that starts at a revision above 0.
    pub(crate) fn add_watch(&mut self, id: i64, start_revision: Revision) {
        let seen_revision = start_revision - 1;
        self.watches.insert(
            id,
            WatchPosition {
                start_revision,
                seen_revision,
            },
        );
        if seen_revision < self.requested_revision() {
            self.lagging_watches += 1;
        }
    }

    /// Records that a watch has sent all events up to a revision.
    pub(crate) fn advance(&mut self, id: i64, seen_revision: Revision) {
        let requested_revision = self.requested_revision();
        let Some(position) = self.watches.get_mut(&id) else {
            return;
        };

        if position.seen_revision < requested_revision && requested_revision <= seen_revision {
            self.lagging_watches -= 1;
        }
        position.seen_revision = position.seen_revision.max(seen_revision);
    }

    pub(crate) fn remove_watch(&mut self, id: i64) {
        if let Some(position) = self.watches.remove(&id)
            && position.seen_revision < self.requested_revision()
        {
            self.lagging_watches -= 1;
        }
    }

    /// Records the revision in the header of a sent message.
    pub(crate) fn record_sent_revision(&mut self, revision: Revision) {
        self.newest_sent_revision = self.newest_sent_revision.max(revision);
    }

    /// Starts a progress request for `revision`, or for the newest revision sent if that is higher.
    pub(crate) fn start_progress_request(&mut self, revision: Revision) {
        let revision = revision.max(self.newest_sent_revision);
        self.lagging_watches = self
            .watches
            .values()
            .filter(|position| position.seen_revision < revision)
            .count();
        self.pending_revision = Some(revision);
        self.has_asked_store = false;
    }

    /// Returns the revision up to which the store must report progress, once for each request.
    pub(crate) fn take_revision_to_request(&mut self) -> Option<Revision> {
        if std::mem::replace(&mut self.has_asked_store, true) {
            return None;
        }
        self.pending_revision
    }

    /// Returns the revision of the progress response, if that response must be sent now.
    pub(crate) fn take_response_revision(&mut self) -> Option<Revision> {
        let requested = self.pending_revision?;
        if self.lagging_watches > 0 {
            return None;
        }

        // One watch has sent newer events meanwhile, so the other watches have to catch up with it.
        if self.newest_sent_revision > requested {
            self.start_progress_request(requested);
            return self.take_response_revision();
        }

        self.pending_revision = None;

        // As in etcd, there is no response while a watch starts in the future. The client asks
        // again.
        let is_in_future = |position: &WatchPosition| position.start_revision > requested + 1;
        if self.watches.values().any(is_in_future) {
            return None;
        }
        Some(requested)
    }

    /// Returns the requested revision. Without a request it is 0, which every watch has reached.
    pub(crate) fn requested_revision(&self) -> Revision {
        self.pending_revision.unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_response_waits_for_all_watches_and_never_regresses() {
        let mut progress = WatchProgress::new();
        progress.add_watch(1, 2);
        progress.start_progress_request(5);
        progress.add_watch(2, 3);
        progress.add_watch(3, 3);
        assert_eq!(progress.take_revision_to_request(), Some(5));
        assert_eq!(progress.take_revision_to_request(), None);

        progress.advance(1, 5);
        progress.advance(1, 7);
        progress.record_sent_revision(7);
        progress.remove_watch(3);
        assert_eq!(progress.take_response_revision(), None);

        progress.advance(2, 5);
        assert_eq!(progress.take_response_revision(), None);
        assert_eq!(progress.take_revision_to_request(), Some(7));

        progress.advance(2, 7);
        assert_eq!(progress.take_response_revision(), Some(7));
        assert_eq!(progress.take_response_revision(), None);
    }

    #[test]
    fn no_progress_response_before_the_start_revision_of_a_watch() {
        let mut progress = WatchProgress::new();
        progress.add_watch(1, 10);
        for (revision, expected) in [(1, None), (8, None), (9, Some(9))] {
            progress.start_progress_request(revision);
            assert_eq!(progress.take_response_revision(), expected);
        }
    }

    /// If each step visited the other watches, this would take many minutes.
    #[test]
    fn adding_and_removing_watches_is_cheap_during_a_progress_request() {
        const WATCHES: i64 = 200_000;
        let mut progress = WatchProgress::new();
        progress.add_watch(0, 1);
        progress.start_progress_request(5);

        for id in 1..WATCHES {
            progress.add_watch(id, 1);
            progress.advance(id, 5);
            assert_eq!(progress.take_response_revision(), None);
        }
        for id in 1..WATCHES {
            progress.remove_watch(id);
            assert_eq!(progress.take_response_revision(), None);
        }

        progress.advance(0, 5);
        assert_eq!(progress.take_response_revision(), Some(5));
    }
}
