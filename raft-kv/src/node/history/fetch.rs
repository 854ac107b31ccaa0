//! Fetches the history files that a node lacks: after it has installed a snapshot, or has found a
//! damaged file.
//!
//! The node requests the newest revision that it lacks from one member after the other, so each
//! file extends what it can read. It requests one chunk at a time, which leaves room for the log on
//! the connection. If no member has the revision, the node treats it as compacted, and tries again
//! less and less often.

use std::collections::BTreeMap;
use std::io;

use raft_core::NodeId;
use tracing::warn;

use super::{HistoryAction, HistoryTask};
use crate::api::Revision;
use crate::wire::{HistoryMessage, Span};

/// How long a member may take to answer, in milliseconds.
const REPLY_MS: u64 = 3000;
/// How often a member may fail to answer before the node stops asking it.
const FAILURES_MAX: u32 = 4;
/// The first and the longest pause after no member had the revision, in milliseconds.
const PAUSE_MS: (u64, u64) = (5000, 3_600_000);

/// The search for the file with one revision.
#[derive(Debug, Default)]
pub(super) struct Fetch {
    pub(super) revision: Revision,
    failures: BTreeMap<NodeId, u32>,
    /// The member that is asked, or was asked last.
    source: Option<NodeId>,
    step: Step,
    /// The file that is being received: its revisions, its length, and how much has arrived.
    file: Option<(Span, u64, u64)>,
    /// The last pause. 0 until all members were asked in vain.
    pause_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Step {
    #[default]
    Idle,
    Asked {
        until_ms: u64,
    },
    Writing,
    Paused {
        until_ms: u64,
    },
}

impl Fetch {
    /// Sets the revision that the node lacks; 0 for none.
    pub(super) fn seek(&mut self, revision: Revision, actions: &mut Vec<HistoryAction>) {
        // The result of a write must not be taken for that of the next search.
        if revision != self.revision && self.step != Step::Writing {
            self.abandon(actions);
            *self = Self {
                revision,
                source: self.source,
                ..Self::default()
            };
        }
    }

    /// The revision that all members were asked for in vain.
    pub(super) fn missing(&self) -> Option<Revision> {
        (self.pause_ms > 0).then_some(self.revision)
    }

    /// Sends the next request, if it is time for that.
    pub(super) fn ask(
        &mut self,
        members: impl Iterator<Item = NodeId>,
        now_ms: u64,
        actions: &mut Vec<HistoryAction>,
    ) {
        match self.step {
            Step::Idle if self.revision > 0 => {}
            Step::Asked { until_ms } if now_ms >= until_ms => self.fail(1, actions),
            Step::Paused { until_ms } if now_ms >= until_ms => self.failures.clear(),
            _ => return,
        }
        let failures = |member: &NodeId| self.failures.get(member).copied().unwrap_or(0);
        let members = members.filter(|member| failures(member) < FAILURES_MAX);
        // Of members with equally few failures, the last source wins, so that a transfer in
        // progress continues.
        let best = members.min_by_key(|member| (failures(member), Some(*member) != self.source));
        // Another member's file may cover other revisions, so it cannot continue this one.
        if best != self.source {
            self.abandon(actions);
        }
        self.source = best;
        let Some(to) = best else {
            return self.pause(now_ms);
        };
        let revision = self.revision;
        let offset = self.file.map_or(0, |(_, _, received)| received);
        let message = HistoryMessage::Request { revision, offset };
        actions.push(HistoryAction::Send { to, message });
        let until_ms = now_ms + REPLY_MS;
        self.step = Step::Asked { until_ms };
    }

    fn pause(&mut self, now_ms: u64) {
        // Warn only once per search, although the node keeps trying.
        if self.pause_ms == 0 {
            warn!(
                oldest = self.revision + 1,
                "no other member can supply older history; this node treats it as compacted"
            );
        }
        self.pause_ms = (2 * self.pause_ms).clamp(PAUSE_MS.0, PAUSE_MS.1);
        let until_ms = now_ms + self.pause_ms;
        self.step = Step::Paused { until_ms };
    }

    /// Whether a message is the reply to the last request. Others are late or repeated.
    pub(super) fn expects(&self, from: NodeId, message: &HistoryMessage) -> bool {
        let received = self.file.map_or(0, |(_, _, received)| received);
        let fits = match message {
            HistoryMessage::Request { .. } => false,
            HistoryMessage::Missing { revision } => *revision == self.revision,
            HistoryMessage::Chunk { span, offset, .. } => {
                span.contains(self.revision) && *offset == received
            }
        };
        fits && self.source == Some(from) && matches!(self.step, Step::Asked { .. })
    }

    /// The expected reply has arrived.
    pub(super) fn on_reply(&mut self, message: HistoryMessage, actions: &mut Vec<HistoryAction>) {
        let HistoryMessage::Chunk {
            span,
            file_bytes,
            offset,
            bytes,
        } = message
        else {
            // The member does not have the revision. Asking it again before the pause is pointless.
            return self.fail(FAILURES_MAX, actions);
        };
        // The member has replaced its file meanwhile.
        if self
            .file
            .is_some_and(|file| file != (span, file_bytes, offset))
        {
            self.abandon(actions);
            return self.fail(1, actions);
        }
        self.file = Some((span, file_bytes, offset + bytes.len() as u64));
        self.step = Step::Writing;
        actions.push(HistoryAction::Do(HistoryTask::Receive {
            span,
            file_bytes,
            offset,
            bytes,
        }));
    }

    /// A chunk was written. `is_whole` tells whether it was the last.
    pub(super) fn on_written(
        &mut self,
        is_whole: Result<bool, &io::Error>,
        now_ms: u64,
        actions: &mut Vec<HistoryAction>,
    ) {
        self.step = Step::Idle;
        match is_whole {
            Ok(true) => self.file = None,
            Ok(false) => {}
            // The fault is on this node. It must not count against the member, or the revisions
            // would be treated as compacted.
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                warn!(%error, "cannot store the history file of another member");
                self.abandon(actions);
                let until_ms = now_ms + REPLY_MS;
                self.step = Step::Paused { until_ms };
            }
            Err(error) => {
                let from = self.source.map(|node| node.0);
                warn!(from, %error, "cannot use the history file of another member");
                // The same member would send the same file again.
                self.fail(FAILURES_MAX, actions);
            }
        }
    }

    /// Counts failures of the member that was asked.
    fn fail(&mut self, count: u32, actions: &mut Vec<HistoryAction>) {
        if let Some(source) = self.source {
            *self.failures.entry(source).or_default() += count;
        }
        if count == FAILURES_MAX {
            self.abandon(actions);
        }
        self.step = Step::Idle;
    }

    fn abandon(&mut self, actions: &mut Vec<HistoryAction>) {
        if self.file.take().is_some() {
            actions.push(HistoryAction::Do(HistoryTask::Abandon));
        }
    }
}
