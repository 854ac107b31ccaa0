//! Follower reads: sends linearizable reads to nodes that need not be the leader. See [`ReadFrom`].
//!
//! A read gets one attempt on a follower, and only if that is possible at once. After any failure,
//! the read goes to the leader. So no error of a follower is final: the follower may lag, have a
//! shorter history, or not know a new permission yet.

use raft_node_protocol::{Freshness, Protocol, Request};

use super::read_and_stream_traits::Read;
use super::{Attempt, AttemptPurpose, Extension, Machine, ReadFrom, RequestKey, Submission, Time};

/// A silent follower gets no reads for this multiple of `Config::pass_on_after`.
const SILENT_FOLLOWER_PAUSE_FACTOR: u32 = 5;

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Builds the first attempt of a new request, if the request is a read that goes to a follower.
    pub(super) fn follower_read_attempt(
        &mut self,
        now: Time,
        key: RequestKey,
        submission: &Submission<P, X::Read>,
    ) -> Option<(Attempt, Request<P>)> {
        let Submission::Read { read, stale: false } = submission else {
            return None;
        };
        if read.needs_leader() || self.is_choosing(now) {
            return None;
        }

        let index = match self.config.read_from {
            ReadFrom::Leader => return None,
            ReadFrom::AllNodes => self.endpoints.next_member_or_configured()?,
            ReadFrom::FirstEndpoint => 0,
        };
        if self.leader.is_some_and(|leader| leader.endpoint == index) {
            return None;
        }

        let endpoint = self.endpoints.get_mut(index)?;
        let Some(connection) = endpoint.connection() else {
            // Connect now, so that later reads can use this endpoint.
            if now >= endpoint.connect_for_reads_at {
                endpoint.connect_for_reads_at = now + self.config.pass_on_after;
                self.connect(index);
            }
            return None;
        };

        let is_full = endpoint.in_flight
            >= endpoint
                .stream_count
                .saturating_add(self.config.in_flight_max);
        if is_full || now < endpoint.reads_paused_until {
            return None;
        }

        endpoint.silent_since.get_or_insert(now);
        let attempt = Attempt {
            endpoint: index,
            connection,
            purpose: AttemptPurpose::Request(key),
            bytes: 0,
            to_leader: false,
        };
        let request = read.to_request(Freshness::LinearizableUnlessLagging, 0);
        Some((attempt, Request::App(request)))
    }

    /// The time at which a follower read falls back to the leader, which gets at least half of the
    /// remaining time.
    pub(super) fn follower_read_deadline(&self, now: Time, deadline: Time) -> Time {
        let half = deadline.saturating_sub(now) / 2;
        now + half.min(self.config.pass_on_after)
    }

    pub(super) fn is_linearizable_read(&self, key: RequestKey) -> bool {
        let open = self.requests.get(&key);
        open.is_some_and(|open| matches!(open.submission, Submission::Read { stale: false, .. }))
    }

    /// Sends a read to the leader, because a follower has not served it in time.
    pub(super) fn redirect_late_read_to_leader(&mut self, now: Time, key: RequestKey, id: u64) {
        // Do nothing if the read has already gone to the leader.
        let Some(&attempt) = self.attempts.get(&id).filter(|attempt| !attempt.to_leader) else {
            return;
        };

        // Pause the follower only if it was completely silent. A read with a short deadline says
        // nothing about the follower, nor does a slow read while other reads are served.
        let timeout = self.config.pass_on_after;
        if let Some(endpoint) = self.endpoints.get_mut(attempt.endpoint)
            && endpoint.silent_since.is_some_and(|at| now >= at + timeout)
        {
            endpoint.reads_paused_until = now + timeout * SILENT_FOLLOWER_PAUSE_FACTOR;
        }

        self.drop_attempt(id);
        self.requeue_request(key, false);
    }
}
