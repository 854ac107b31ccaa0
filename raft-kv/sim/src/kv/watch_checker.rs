//! Checks watches (I17). A watcher has to receive every change of its keys once, in order, and not
//! before it was made. All changes of a revision belong together.

use bytes::Bytes;
use raft_kv_api::{Change, Event, KvError, RequestError, Revision};
use raft_kv_client::Cause;
use raft_kv_client::raw::machine::WatchMessage;
use raft_node_protocol::access::Caller;

use super::history_checker::revision_error;
use super::oracle::Oracle;
use super::permissions::is_authenticated;
use super::watch_user::WatchRecord;
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::{Violation, check_invariant};

const EVERY_CHANGE_IN_ORDER: &str = "I17 a watcher receives every change once and in order";

/// Returns whether a node has rejected the token of a caller, which ends its watches. Checks each
/// rejection against the access document in the state of that node.
pub(super) fn was_revoked(
    caller: &Caller,
    rejections: &[(Caller, u64)],
    oracle: &Oracle,
) -> Result<bool, Violation> {
    let mut was_revoked = false;
    for (_, applied) in rejections
        .iter()
        .filter(|(other, _)| other.user == caller.user)
    {
        let is_valid = is_authenticated(oracle.access(*applied), caller);
        check_invariant(!is_valid, "I17 only a revoked token is refused", || {
            format!("{caller:?} was refused after entry {applied}")
        })?;
        was_revoked = true;
    }
    Ok(was_revoked)
}

/// Checks everything that a watch received. It has to be up to date, unless its client is
/// stranded: it never got the address of a node that still runs.
pub(super) fn check_watch(
    stream: &WatchRecord,
    is_stranded: bool,
    was_revoked: bool,
    oracle: &Oracle,
    marks: &mut Marks,
) -> Result<(), Violation> {
    let mut checker = WatchChecker {
        stream,
        oracle,
        was_revoked,
        next_revision: stream.watch.from,
        partial_events: Vec::new(),
        ended: false,
    };

    for (number, (at, message)) in stream.messages.iter().enumerate() {
        checker.check_message(*at, message, marks).map_err(|what| Violation {
            invariant: EVERY_CHANGE_IN_ORDER,
            what: format!(
                "{what}; at {at:?}, {:?}, which was requested at {:?}, received {message:?}; before that: {:?}",
                stream.watch,
                stream.requests,
                stream.messages.get(number.saturating_sub(3)..number),
            ),
        })?;
    }

    let moved = stream
        .requests
        .windows(2)
        .any(|pair| pair[0].1 != pair[1].1);
    if moved && !stream.messages.is_empty() {
        marks.hit(Mark::WatchMoved);
    }
    for _ in 0..stream.pause_count {
        marks.hit(Mark::WatchRested);
    }

    if stream.stopped || checker.ended || is_stranded {
        return Ok(());
    }

    // The cluster has recovered and was idle for some time, so the watch must be up to date.
    match checker.first_missed_revision(oracle.newest_revision()) {
        None => Ok(()),
        Some(revision) => Err(Violation {
            invariant: "I17 a watcher reaches the newest revision",
            what: format!(
                "revision {revision} of {} never reached {:?}, which was requested at {:?} and last received {:?}",
                oracle.newest_revision(),
                stream.watch,
                stream.requests,
                stream.messages.last()
            ),
        }),
    }
}

struct WatchChecker<'a> {
    stream: &'a WatchRecord,
    oracle: &'a Oracle,
    /// Whether a node has rightly rejected the token of the client.
    was_revoked: bool,
    /// The first revision that was not completely received.
    next_revision: Revision,
    /// The events received so far of the incomplete revision.
    partial_events: Vec<Event>,
    ended: bool,
}

impl WatchChecker<'_> {
    fn check_message(
        &mut self,
        at: Time,
        message: &WatchMessage,
        marks: &mut Marks,
    ) -> Result<(), String> {
        match message {
            WatchMessage::Started => Ok(()),
            WatchMessage::Changes {
                changes,
                unfinished,
            } => {
                for (number, change) in changes.iter().enumerate() {
                    let unfinished = *unfinished && number + 1 == changes.len();
                    self.check_change(at, change, unfinished)?;
                    if unfinished {
                        marks.hit(Mark::WatchInParts);
                    }
                }
                Ok(())
            }
            WatchMessage::Progress { revision } => {
                marks.hit(Mark::WatchProgress);

                self.check_revision_existed(*revision, at)?;
                if revision + 1 < self.next_revision {
                    return Err(format!("progress went back to revision {revision}"));
                }
                if let Some(missed) = self.first_missed_revision(*revision) {
                    return Err(format!("revision {missed} was skipped"));
                }

                self.next_revision = revision + 1;
                Ok(())
            }
            WatchMessage::Ended(failure) => {
                self.ended = true;

                // The user has lost the permission to read these keys, or its token.
                let is_denied = match failure.cause {
                    Cause::Rejected(RequestError::App(KvError::Forbidden(_))) => true,
                    Cause::Rejected(RequestError::Unauthenticated) => self.was_revoked,
                    _ => false,
                };
                if is_denied {
                    marks.hit(Mark::WatchForbidden);
                    return Ok(());
                }

                match revision_error(failure) {
                    Some(why) => {
                        marks.hit(Mark::WatchCompacted);
                        let before = self.next_revision.saturating_sub(1);
                        self.oracle.check_compacted_error(before, why, at)
                    }
                    None => Err(format!("the watch failed: {failure}")),
                }
            }
        }
    }

    fn check_change(&mut self, at: Time, change: &Change, unfinished: bool) -> Result<(), String> {
        let revision = change.revision;
        self.check_revision_existed(revision, at)?;

        if revision < self.next_revision {
            return Err(format!(
                "revision {revision} was received after {}",
                self.next_revision - 1
            ));
        }
        if let Some(missed) = self.first_missed_revision(revision - 1) {
            return Err(format!("revision {missed} was skipped before {revision}"));
        }

        self.next_revision = revision;
        self.partial_events.extend(change.events.iter().cloned());
        if unfinished {
            return Ok(());
        }

        let mut received = std::mem::take(&mut self.partial_events);
        // The order within a revision does not matter.
        received.sort_by(|a, b| key(a).cmp(key(b)));
        let expected = self.expected(revision);
        self.next_revision = revision + 1;

        if self.oracle.events_match(revision, &received, &expected) {
            Ok(())
        } else {
            Err(format!("revision {revision} has the changes {expected:?}"))
        }
    }

    /// Returns the first revision up to `up_to` that the watch missed.
    fn first_missed_revision(&self, up_to: Revision) -> Option<Revision> {
        let up_to = up_to.min(self.oracle.newest_revision());
        (self.next_revision..=up_to).find(|revision| !self.expected(*revision).is_empty())
    }

    fn check_revision_existed(&self, revision: Revision, at: Time) -> Result<(), String> {
        if self.oracle.existed_at(revision, at) {
            Ok(())
        } else {
            Err(format!("revision {revision} did not exist yet"))
        }
    }

    /// Returns the changes of a revision that the watch should receive.
    fn expected(&self, revision: Revision) -> Vec<Event> {
        let watch = &self.stream.watch;
        let all = self.oracle.changes(revision).iter();
        let mut events: Vec<Event> = all
            .filter(|event| watch.keys.contains(key(event)))
            .cloned()
            .collect();

        if !watch.want_previous {
            for event in &mut events {
                match event {
                    Event::Put { previous, .. } => *previous = None,
                    Event::Deleted { previous } => previous.value = Bytes::new(),
                }
            }
        }

        events.sort_by(|a, b| key(a).cmp(key(b)));
        events
    }
}

/// Returns the key of an event.
pub(super) fn key(event: &Event) -> &Bytes {
    match event {
        Event::Put { kv, .. } => &kv.key,
        Event::Deleted { previous } => &previous.key,
    }
}
