//! Decides when the leader records the remaining time of a lease in the log.
//!
//! An election extends each lease by the time since its last checkpoint. But checkpoints cost log
//! entries, and delay the next renewal. So only two kinds of leases get them:
//!
//! - Long leases, at a regular interval.
//! - Leases that nobody has renewed since the election. Otherwise, repeated elections would keep the
//!   lock of a dead client forever. Their checkpoints come the sooner, the shorter recent terms were.

use raft_core::Term;

/// The shortest time between two checkpoints of a lease, in milliseconds.
const INTERVAL_MIN_MS: u64 = 250;
/// The most checkpoints of a lease in its time to live.
const CHECKPOINTS_PER_TTL_MAX: u64 = 100;
/// A term as long as the recent ones has this many checkpoints of a lease that is not renewed.
const CHECKPOINTS_PER_TERM: u64 = 4;

#[derive(Clone)]
pub(super) struct CheckpointSchedule {
    /// See [`Settings::long_ttl_ms`](crate::Settings::long_ttl_ms).
    long_ttl_ms: u64,
    last_election: Option<Election>,
}

/// An election that this node has won.
#[derive(Clone, Copy)]
struct Election {
    term: Term,
    at_ms: u64,
    /// The average length of the terms since this node's previous election, or else its uptime,
    /// because leaders may crash again and again.
    recent_term_ms: u64,
}

impl CheckpointSchedule {
    pub(super) fn new(long_ttl_ms: u64) -> Self {
        Self {
            long_ttl_ms,
            last_election: None,
        }
    }

    pub(super) fn record_election(&mut self, term: Term, now_ms: u64) {
        let recent_term_ms = self.last_election.map_or(now_ms, |previous| {
            let term_count = term.0.saturating_sub(previous.term.0).max(1);
            (now_ms - previous.at_ms) / term_count
        });
        self.last_election = Some(Election {
            term,
            at_ms: now_ms,
            recent_term_ms,
        });
    }

    /// The time from a grant or renewal to the next checkpoint, or `None` for a short lease.
    ///
    /// A leader change may extend a long lease by a minute, or by a tenth of its time to live. The
    /// interval is half of that, because checkpointing many leases takes a while.
    pub(super) fn interval_after_renewal_ms(&self, ttl_ms: u64) -> Option<u64> {
        let min_ms = self.long_ttl_ms / 10;
        let max_ms = self.long_ttl_ms.saturating_mul(2);
        (ttl_ms >= self.long_ttl_ms).then(|| (ttl_ms / 20).clamp(min_ms, max_ms))
    }

    /// The time from the election to the first checkpoint.
    pub(super) fn interval_after_election_ms(&self, ttl_ms: u64) -> u64 {
        let term_ms = self.last_election.map_or(0, |last| last.recent_term_ms);
        (term_ms / CHECKPOINTS_PER_TERM)
            .max(INTERVAL_MIN_MS)
            .max(ttl_ms / CHECKPOINTS_PER_TTL_MAX)
            .min(self.interval_max_ms(ttl_ms))
    }

    /// The time from one checkpoint to the next. It grows with the term, so that a cluster that has
    /// calmed down needs few checkpoints.
    pub(super) fn next_interval_ms(&self, last_interval_ms: u64, ttl_ms: u64, now_ms: u64) -> u64 {
        let term_ms = self.last_election.map_or(0, |last| now_ms - last.at_ms);
        last_interval_ms
            .max(term_ms / CHECKPOINTS_PER_TERM)
            .min(self.interval_max_ms(ttl_ms))
    }

    /// Clients usually renew after a third of the time to live. So after a single election in a
    /// calm cluster, only the short leases of dead clients reach half of it.
    fn interval_max_ms(&self, ttl_ms: u64) -> u64 {
        self.interval_after_renewal_ms(ttl_ms).unwrap_or(ttl_ms / 2)
    }
}
