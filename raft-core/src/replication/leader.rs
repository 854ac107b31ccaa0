//! Replication on the leader (paper §5.3): sends `AppendEntries` and heartbeats, and handles their
//! responses.

use alloc::vec::Vec;

use crate::effect::{Effect, Event};
use crate::extensions::health::disk_full::RESERVE_COMMAND_BYTES_MAX;
use crate::extensions::health::peer_health::HealthReport;
use crate::log::entries::Entries;
use crate::log::entry::Entry;
use crate::membership::quorum;
use crate::message::{AppendResult, Message, RequestId};
use crate::raft::Raft;
use crate::replication::apply::FetchPurpose;
use crate::replication::commit::needs_commit_broadcast;
use crate::replication::progress::{Mode, Progress};
use crate::role::Role;
use crate::types::{Index, LogId, MemberId, NodeId};

impl Raft {
    pub(crate) fn on_leader_tick(&mut self) {
        if self.step_down_if_stalled() || self.step_down_if_unable_to_replicate() {
            return;
        }

        self.find_slow_members();
        self.transfer_if_impaired();

        // CheckQuorum: a leader that hears from no majority may have been replaced already. It
        // steps down, so that its clients look for the new leader (thesis §6.2).
        if self.quorum_silent_ticks() >= u64::from(self.config.election_timeout_ticks) {
            self.outbox
                .push(Effect::Event(Event::QuorumLost { term: self.term }));
            self.become_follower(self.term, None);
            return;
        }

        let now = self.now;
        let heartbeat_due = self
            .leadership_mut()
            .is_some_and(|leadership| now >= leadership.next_heartbeat_at);
        self.fail_expired_reads();
        self.on_transfer_tick();

        // Heartbeats also carry a commit index that no `AppendEntries` has carried yet. The steps
        // above may have ended the leadership. Then `send_heartbeats` does nothing.
        if heartbeat_due || needs_commit_broadcast(self) {
            self.send_heartbeats();
        }
    }

    /// For how many ticks this leader has lacked responses from a quorum.
    fn quorum_silent_ticks(&self) -> u64 {
        let Role::Leader(leadership) = &self.role else {
            return 0;
        };

        // This node is not among its peers, and always hears itself.
        let heard_at = |node: NodeId| {
            let peer = leadership.peers.get(&node);
            peer.map_or(self.now, |peer| peer.last_response_at)
        };
        self.now - quorum::majority_value(self.membership(), heard_at)
    }

    /// Sends a heartbeat to all peers. If reads are waiting, the round also confirms the leadership
    /// for them (thesis §6.4).
    pub(crate) fn send_heartbeats(&mut self) {
        let number = self.next_sequence_number();
        let heartbeat_at = self.now + u64::from(self.config.heartbeat_ticks);
        let sent_commit = self.commit_to_send();
        // Use the current commit index as the read index, so that it is not older than the waiting
        // reads.
        let commit = self.commit;
        let starts_reads = self.wants_read_round();
        let reads_deadline = self.read_deadline();
        let Some(leadership) = self.leadership_mut() else {
            return;
        };

        // Read rounds count as heartbeats too, so the next regular one is postponed.
        leadership.next_heartbeat_at = heartbeat_at;
        for peer in leadership.peers.values_mut() {
            peer.sent_commit = commit;
        }

        // The reads are confirmed when a majority has responded to this round.
        if starts_reads {
            leadership.reads.begin_round(number, commit, reads_deadline);
        }

        // Iterate by position, because `send` needs the whole node and must not hold a reference to
        // the peers.
        for nth in 0.. {
            let Some(peer) = self.nth_peer(nth) else {
                return;
            };
            let message = Message::Heartbeat {
                id: self.request_id(number),
                commit: sent_commit,
            };
            self.send(peer, message, None);
        }
    }

    pub(crate) fn on_heartbeat_response(
        &mut self,
        from: MemberId,
        id: RequestId,
        match_index: Index,
        health: HealthReport,
    ) {
        let now = self.now;
        let base = self.log.base().index;
        let last = self.log.last().index;
        let newest_request = self.last_sequence_number;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        let Some(peer) = leadership.peers.get_mut(&from.node) else {
            return;
        };

        peer.record_response(now);
        // Responses can arrive out of order. An older one must not take back a confirmation.
        peer.acknowledged_round = peer.acknowledged_round.max(id.number);
        peer.health.record(health);

        let advanced = peer.record_match(match_index, last, newest_request);
        // Let a heartbeat response confirm that a snapshot has arrived, because the snapshot's own
        // response may be lost.
        if matches!(peer.mode, Mode::Snapshot { .. }) {
            peer.replicate_if_matched(match_index, base);
        }
        let is_overdue = peer.record_heartbeat_response(id.number, match_index, now, &self.config);
        let sent = peer.next_index.previous();

        if is_overdue {
            self.check_for_lost_appends(from, sent);
        }
        // Commit on a heartbeat response too, because the `AppendEntries` response for these
        // entries may have been lost.
        if advanced {
            self.advance_commit();
        }
    }

    /// Sends an empty `AppendEntries` to check that a peer has received the entries up to `sent`.
    /// It travels behind the requests in flight, so the peer rejects it only if one of them is
    /// lost. Sending the entries again would make a slow link slower.
    fn check_for_lost_appends(&mut self, peer: MemberId, sent: Index) {
        let Some(term) = self.log.term_at(sent) else {
            // The entries in flight are compacted, so the peer needs a snapshot in any case.
            self.with_peer(peer.node, |peer| peer.become_probing(sent));
            return;
        };

        let number = self.next_sequence_number();
        let message = Message::AppendEntries {
            id: self.request_id(number),
            prev: LogId { index: sent, term },
            entries: Entries::NONE,
            commit: self.commit_to_send(),
        };
        self.send(peer, message, None);
    }

    pub(crate) fn on_append_entries_response(
        &mut self,
        from: MemberId,
        id: RequestId,
        result: AppendResult,
    ) {
        let now = self.now;
        let base = self.log.base().index;
        let last = self.log.last().index;
        let newest_request = self.last_sequence_number;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        let Some(peer) = leadership.peers.get_mut(&from.node) else {
            return;
        };

        peer.record_response(now);
        match result {
            AppendResult::Matched(index) | AppendResult::Full(index) => {
                // An old response counts too: entries that match once in a term match until its
                // end.
                peer.replicate_if_matched(index, base);
                // Send the commit index again if a heartbeat has overtaken these entries, because
                // the peer could not commit them then.
                if index > peer.match_index && peer.acknowledged_round > id.number {
                    peer.sent_commit = peer.sent_commit.min(peer.match_index);
                }
                let advanced = peer.record_match(index, last, newest_request);
                peer.record_disk_full(matches!(result, AppendResult::Full(_)), id.number);
                // Another replica of an already committed entry cannot advance the commit index.
                if advanced && index > self.commit {
                    self.advance_commit();
                }
            }
            // The logs differ at `prev`. Search for the last common entry from the follower's hint
            // on (paper §5.3). Only the response to a request in flight or to the current probe
            // counts. Other responses are stale.
            AppendResult::Conflict { prev, hint, .. }
                if prev > peer.match_index
                    && (peer.awaits_response_to(id.number) || peer.is_probing_at(prev)) =>
            {
                // The follower's log ends before the compacted part. Nothing in this log can match,
                // so the follower will be sent a snapshot.
                let agreed = if hint.index < base {
                    hint
                } else {
                    self.log.last_possible_match(hint.index, hint.term)
                };

                let next = peer.next_index_after_conflict(prev, agreed);
                peer.become_probing(next);
            }
            // This conflict is stale, but the rejected `AppendEntries` may have to be sent again.
            AppendResult::Conflict { .. } => {
                let has_lost_entries = peer.on_stale_rejection(id.number);
                if has_lost_entries {
                    peer.reset_match_index();
                    self.outbox
                        .push(Effect::Event(Event::EntriesLost { member: from }));
                }
            }
        }
    }

    // ---- sending, when the driver takes the effects ----

    /// Sends each peer the entries that it needs and may receive now.
    pub(crate) fn flush_replication(&mut self) {
        let wants_round = self.wants_read_round();
        let last = self.log.last().index;

        for nth in 0.. {
            let Role::Leader(leadership) = &self.role else {
                return;
            };
            let Some(peer) = leadership.peers.values().nth(nth) else {
                break;
            };

            // Fast path: most peers are up to date.
            if !peer.was_sent_up_to(last) {
                let node = peer.member.node;
                // Send until the peer is up to date, or the limits on requests in flight are
                // reached.
                while self.send_next_append(node) {}
            }
        }

        // Reads do not wait for the next regular heartbeat.
        if wants_round {
            self.send_heartbeats();
        }
        self.serve_reads();
    }

    /// Sends the next `AppendEntries` to a peer, if the peer needs one and flow control allows it.
    /// Returns whether another one may follow.
    fn send_next_append(&mut self, node: NodeId) -> bool {
        let last = self.log.last().index;
        let Role::Leader(leadership) = &self.role else {
            return false;
        };
        let Some(peer) = leadership.peers.get(&node) else {
            return false;
        };

        // Send a probe even if there are no new entries, because it only finds out where the logs
        // match.
        let probing = peer.mode != Mode::Replicate;
        if !peer.may_send(&self.config) || peer.is_fetching || (!probing && peer.next_index > last)
        {
            return false;
        }

        let next = peer.next_index;
        let Some(term) = self.log.term_at(next.previous()) else {
            // The entry has been compacted, so the peer needs a snapshot (paper §7). Don't start
            // the transfer before the peer is reachable.
            let timeout = u64::from(self.config.election_timeout_ticks);
            if peer.has_responded && self.now - peer.last_response_at < timeout {
                self.send_snapshot(node);
            }
            return false;
        };
        let prev = LogId {
            index: next.previous(),
            term,
        };

        // A peer with a full disk gets no commands, unless nothing can be committed without it. A
        // probe still finds out where the logs match, which needs no entries.
        if peer.health.is_disk_full
            && next <= last
            && self.log.may_be_command(next)
            && !self.needs_full_peer(peer)
        {
            if probing {
                self.send_append(node, prev, Entries::NONE, 0);
            }
            return false;
        }

        // Repeat a probe without entries, because those of the first probe may still be on their
        // way.
        if probing && peer.probes_lost > 0 {
            self.send_append(node, prev, Entries::NONE, 0);
            return false;
        }

        let (entries, bytes) = match self.log.slice(next, last, self.config.batch_bytes_max) {
            Some(slice) => slice,
            // A probe without entries avoids reading them from disk, perhaps for nothing.
            None if probing => (Entries::NONE, 0),
            None => {
                // The entries are only on disk. They are sent when the driver has read them. If the
                // last read gave nothing useful, wait before the next one, to avoid a busy loop.
                if self.now >= peer.fetch_not_before {
                    self.with_peer(node, |peer| peer.is_fetching = true);
                    self.request_fetch(FetchPurpose::Peer(node), next, last);
                }
                return false;
            }
        };

        let sent_all = prev.index.plus(entries.count() as u64) >= last;
        self.send_append(node, prev, entries, bytes);
        // After a probe, the next request has to wait for the response.
        !probing && !sent_all
    }

    /// Sends an `AppendEntries` with `entries`, which follow `prev` and have `bytes` in total. A
    /// probe may have no entries.
    fn send_append(&mut self, node: NodeId, prev: LogId, entries: Entries, bytes: usize) {
        let number = self.next_sequence_number();
        let last = entries.last().map_or(prev.index, |entry| entry.id.index);
        let now = self.now;
        let commit = self.commit;
        let sent_commit = self.commit_to_send();
        let Some(leadership) = self.leadership_mut() else {
            return;
        };
        let Some(peer) = leadership.peers.get_mut(&node) else {
            return;
        };

        peer.record_append_sent(number, last, bytes, now);
        peer.sent_commit = commit;

        let member = peer.member;
        let message = Message::AppendEntries {
            id: self.request_id(number),
            prev,
            entries,
            commit: sent_commit,
        };
        // No need to wait for the leader's own disk: it writes the entries at the same time as the
        // followers (thesis §10.2.1).
        self.send(member, message, None);
    }

    /// The commit index to send to the followers (`leaderCommit`).
    ///
    /// A leader that is being removed withholds the commit of its removal, and leaves that to its
    /// successor. Otherwise the followers could ignore it before it has transferred its leadership.
    pub(crate) fn commit_to_send(&self) -> Index {
        if self.membership().contains(self.me()) {
            self.commit
        } else {
            let before_change = self.memberships.current_log_id().index.previous();
            self.commit.min(before_change)
        }
    }

    /// Sends a peer the entries that the driver has read from the log for it, starting at `from`.
    pub(crate) fn on_fetched_for_peer(
        &mut self,
        node: NodeId,
        from: Index,
        entries: Vec<Entry>,
        retry_at: u64,
    ) {
        let bytes = entries.iter().map(Entry::len_bytes).sum();
        let later = self.now + u64::from(self.config.election_timeout_ticks);

        let wanted = self.with_peer(node, |peer| {
            // A peer with a full disk can only store a few commands. If there are more, it has to
            // wait until it has space again.
            let fits = !peer.health.is_disk_full || bytes <= RESERVE_COMMAND_BYTES_MAX;
            peer.is_fetching = false;
            peer.fetch_not_before = if fits { retry_at } else { later };
            // Send the fetched entries only if the peer still needs them next. That may have
            // changed during the read.
            fits && peer.mode == Mode::Replicate && peer.next_index == from
        });

        // The log may have been compacted while the driver was reading. Then the peer needs a
        // snapshot.
        let index = from.previous();
        if wanted == Some(true)
            && !entries.is_empty()
            && let Some(term) = self.log.term_at(index)
        {
            self.send_append(node, LogId { index, term }, entries.into(), bytes);
        }
    }

    fn nth_peer(&self, nth: usize) -> Option<MemberId> {
        match &self.role {
            Role::Leader(leadership) => leadership.peers.values().nth(nth).map(|peer| peer.member),
            _ => None,
        }
    }

    /// Calls `act` with the progress of peer `node`. Returns `None` if this node is not the leader,
    /// or has no such peer.
    pub(crate) fn with_peer<T>(
        &mut self,
        node: NodeId,
        act: impl FnOnce(&mut Progress) -> T,
    ) -> Option<T> {
        self.leadership_mut()?.peers.get_mut(&node).map(act)
    }
}
