//! Checks watches (I17). A watcher has to receive every change of its keys once, in order, and not
//! before it was made. All changes of a revision belong together.

use bytes::Bytes;
use raft_kv_api::{Change, Event, KvError, RequestError, Revision};
use raft_kv_client::Cause;
use raft_kv_client::raw::machine::WatchMessage;
use raft_node_protocol::access::Caller;

use super::history_checker::compacted;
use super::oracle::Oracle;
use super::rights::is_proven;
use super::watcher::Stream;
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::{Violation, hold};

const NAME: &str = "I17 a watcher receives every change once and in order";

/// Returns whether a node has rejected the token of a caller, which ends its watches. Checks each
/// rejection against the access document in the state of that node.
pub(super) fn was_revoked(
    caller: &Caller,
    refusals: &[(Caller, u64)],
    oracle: &Oracle,
) -> Result<bool, Violation> {
    let mut was_revoked = false;
    for (_, applied) in refusals
        .iter()
        .filter(|(other, _)| other.user == caller.user)
    {
        let is_valid = is_proven(oracle.access(*applied), caller);
        hold(!is_valid, "I17 only a revoked token is refused", || {
            format!("{caller:?} was refused after entry {applied}")
        })?;
        was_revoked = true;
    }
    Ok(was_revoked)
}

/// Checks everything that a watch received. It has to be up to date, unless its client is
/// stranded: it never got the address of a node that still runs.
pub(super) fn judge(
    stream: &Stream,
    is_stranded: bool,
    was_revoked: bool,
    oracle: &Oracle,
    marks: &mut Marks,
) -> Result<(), Violation> {
    let mut follower = WatchChecker {
        stream,
        oracle,
        was_revoked,
        next: stream.watch.from,
        part: Vec::new(),
        ended: false,
    };

    for (number, (at, message)) in stream.messages.iter().enumerate() {
        follower.hear(*at, message, marks).map_err(|what| Violation {
            invariant: NAME,
            what: format!(
                "{what}; at {at:?}, {:?}, which was requested at {:?}, received {message:?}; before that: {:?}",
                stream.watch,
                stream.at,
                stream.messages.get(number.saturating_sub(3)..number),
            ),
        })?;
    }

    let moved = stream.at.windows(2).any(|pair| pair[0].1 != pair[1].1);
    if moved && !stream.messages.is_empty() {
        marks.hit(Mark::WatchMoved);
    }
    for _ in 0..stream.rested {
        marks.hit(Mark::WatchRested);
    }

    if stream.stopped || follower.ended || is_stranded {
        return Ok(());
    }

    // The cluster has recovered and was idle for some time, so the watch must be up to date.
    match follower.untold(oracle.newest()) {
        None => Ok(()),
        Some(revision) => Err(Violation {
            invariant: "I17 a watcher reaches the newest revision",
            what: format!(
                "revision {revision} of {} never reached {:?}, which was requested at {:?} and last received {:?}",
                oracle.newest(),
                stream.watch,
                stream.at,
                stream.messages.last()
            ),
        }),
    }
}

struct WatchChecker<'a> {
    stream: &'a Stream,
    oracle: &'a Oracle,
    /// Whether a node has rightly rejected the token of the client.
    was_revoked: bool,
    /// The first revision that was not completely received.
    next: Revision,
    /// The events received so far of the incomplete revision.
    part: Vec<Event>,
    ended: bool,
}

impl WatchChecker<'_> {
    fn hear(&mut self, at: Time, message: &WatchMessage, marks: &mut Marks) -> Result<(), String> {
        match message {
            WatchMessage::Started => Ok(()),
            WatchMessage::Changes {
                changes,
                unfinished,
            } => {
                for (number, change) in changes.iter().enumerate() {
                    let unfinished = *unfinished && number + 1 == changes.len();
                    self.change(at, change, unfinished)?;
                    if unfinished {
                        marks.hit(Mark::WatchInParts);
                    }
                }
                Ok(())
            }
            WatchMessage::Progress { revision } => {
                marks.hit(Mark::WatchProgress);

                self.is_made(*revision, at)?;
                if revision + 1 < self.next {
                    return Err(format!("progress went back to revision {revision}"));
                }
                if let Some(untold) = self.untold(*revision) {
                    return Err(format!("revision {untold} was skipped"));
                }

                self.next = revision + 1;
                Ok(())
            }
            WatchMessage::Ended(failure) => {
                self.ended = true;

                // The user has lost the permission to read these keys, or its token.
                let is_denied = match failure.cause {
                    Cause::Refused(RequestError::App(KvError::Forbidden(_))) => true,
                    Cause::Refused(RequestError::Unauthenticated) => self.was_revoked,
                    _ => false,
                };
                if is_denied {
                    marks.hit(Mark::WatchForbidden);
                    return Ok(());
                }

                match compacted(failure) {
                    Some(why) => {
                        marks.hit(Mark::WatchCompacted);
                        let before = self.next.saturating_sub(1);
                        self.oracle.is_compacted(before, why, at)
                    }
                    None => Err(format!("the watch failed: {failure}")),
                }
            }
        }
    }

    fn change(&mut self, at: Time, change: &Change, unfinished: bool) -> Result<(), String> {
        let revision = change.revision;
        self.is_made(revision, at)?;

        if revision < self.next {
            return Err(format!(
                "revision {revision} was received after {}",
                self.next - 1
            ));
        }
        if let Some(untold) = self.untold(revision - 1) {
            return Err(format!("revision {untold} was skipped before {revision}"));
        }

        self.next = revision;
        self.part.extend(change.events.iter().cloned());
        if unfinished {
            return Ok(());
        }

        let mut received = std::mem::take(&mut self.part);
        // The order within a revision does not matter.
        received.sort_by(|a, b| key(a).cmp(key(b)));
        let expected = self.expected(revision);
        self.next = revision + 1;

        if self.oracle.are_events(revision, &received, &expected) {
            Ok(())
        } else {
            Err(format!("revision {revision} has the changes {expected:?}"))
        }
    }

    /// Returns the first revision up to `up_to` that the watch missed.
    fn untold(&self, up_to: Revision) -> Option<Revision> {
        let up_to = up_to.min(self.oracle.newest());
        (self.next..=up_to).find(|revision| !self.expected(*revision).is_empty())
    }

    fn is_made(&self, revision: Revision, at: Time) -> Result<(), String> {
        if self.oracle.is_made(revision, at) {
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
