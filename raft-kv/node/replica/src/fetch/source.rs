//! A source of a download: a member with its open requests, its window and its adaptive timeout.

use raft_core::MemberId;

use super::FetchConfig;
use crate::wire::{BlockId, FetchRequestId};

/// A request times out after this multiple of the source's usual response time.
const RESPONSE_TIMEOUT_FACTOR: u64 = 4;
/// Limit on how often the timeout doubles while a source does not respond.
const TIMEOUT_DOUBLINGS_MAX: u32 = 3;
/// A source is slow if this many responses in a row have each taken at least
/// [`SLOW_RESPONSE_TICKS`]. With the defaults, that is less than a tenth of the permitted rate.
const CONSECUTIVE_SLOW_RESPONSES_MIN: u32 = 8;
const SLOW_RESPONSE_TICKS: u64 = 3;
/// Limit on the overdue requests that are kept, so that their late responses still count.
const OVERDUE_REQUESTS_MAX: usize = 128;
/// A window grows up to this multiple of its first size.
pub(super) const WINDOW_GROWTH_FACTOR_MAX: usize = 8;

/// A fetch request whose response has not arrived yet.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) id: FetchRequestId,
    pub(super) blocks: Vec<RequestedBlock>,
    /// When the request was sent, in ticks.
    pub(super) sent_at_ticks: u64,
    /// Whether the request has timed out, so that its blocks are requested again.
    pub(super) is_overdue: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedBlock {
    pub(super) id: BlockId,
    /// The position of the block in the download, counted from 0.
    pub(super) position: u64,
}

/// A member that a download fetches blocks from.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) member: MemberId,
    /// The bit that represents this source in a bit set of sources.
    pub(super) source_bit: u64,
    /// The requests that have no response yet, the oldest first.
    requests: Vec<OpenRequest>,
    /// How long the source's last response took, in ticks. None before the first one.
    response_ticks: Option<u64>,
    /// The shortest time from a request to its response, in ticks. None before the first response.
    round_trip_ticks: Option<u64>,
    /// How many responses the window has grown beyond its initial size.
    window_growth: usize,
    /// Whether the last response had none of the requested blocks. Then its speed means nothing.
    pub(super) was_last_response_empty: bool,
    /// The number of consecutive slow responses, up to the latest response.
    slow_responses: u32,
    /// When the source last responded, in ticks.
    responded_at_ticks: u64,
    /// How often the source has timed out since its last response.
    pub(super) consecutive_timeouts: u32,
    /// When the wait for the overdue response began, in ticks. None unless the source has timed
    /// out.
    silent_since_ticks: Option<u64>,
}

impl Source {
    pub(super) fn new(member: MemberId, source_bit: u64) -> Self {
        Self {
            member,
            source_bit,
            requests: Vec::new(),
            response_ticks: None,
            round_trip_ticks: None,
            window_growth: 0,
            was_last_response_empty: false,
            slow_responses: 0,
            responded_at_ticks: 0,
            consecutive_timeouts: 0,
            silent_since_ticks: None,
        }
    }

    /// The requests that are not overdue.
    pub(super) fn awaited_requests(&self) -> impl Iterator<Item = &OpenRequest> {
        self.requests.iter().filter(|request| !request.is_overdue)
    }

    /// Whether the source may get another request. It gets only one at a time until it responds,
    /// because it may be down, or its connection may be slow.
    pub(super) fn has_capacity(&self) -> bool {
        let responds = self.response_ticks.is_some() && self.consecutive_timeouts == 0;
        responds || self.awaited_requests().next().is_none()
    }

    /// How many responses may be in flight while this source is the preferred one.
    pub(super) fn window(&self, config: &FetchConfig) -> usize {
        config.window + self.window_growth
    }

    /// Adapts the window to a response that took `ticks`. A prompt response enlarges the window,
    /// which so doubles in each round trip. A late response shrinks it: that response has waited in
    /// a queue, where more would only delay `AppendEntries` on the same link.
    pub(super) fn adapt_window(&mut self, ticks: u64, config: &FetchConfig) {
        let round_trip = self.round_trip_ticks.unwrap_or(ticks).min(ticks);
        self.round_trip_ticks = Some(round_trip);

        self.window_growth = if ticks < 2 * round_trip {
            (self.window_growth + 1).min((WINDOW_GROWTH_FACTOR_MAX - 1) * config.window)
        } else {
            self.window_growth.saturating_sub(1)
        };
    }

    /// Whether this source is slow, and `other` may be much faster.
    pub(super) fn is_slower_than(&self, other: &Self) -> bool {
        let is_faster = |ticks: u64| 2 * ticks < self.response_ticks.unwrap_or(0);
        self.slow_responses >= CONSECUTIVE_SLOW_RESPONSES_MIN
            && other.consecutive_timeouts == 0
            && !other.was_last_response_empty
            && other.response_ticks.is_none_or(is_faster)
    }

    /// Whether the source has timed out, and has owed a response for at least `ticks`.
    pub(super) fn is_silent_for(&self, ticks: u64, now: u64) -> bool {
        self.silent_since_ticks
            .is_some_and(|since| now - since >= ticks)
    }

    pub(super) fn add_request(&mut self, request: OpenRequest) {
        let overdue = self.requests.len() - self.awaited_requests().count();
        if overdue > OVERDUE_REQUESTS_MAX {
            self.requests.remove(0);
        }
        self.requests.push(request);
    }

    /// Removes and returns the request whose response has arrived, and records the response time.
    pub(super) fn take_request(&mut self, id: FetchRequestId, now: u64) -> Option<OpenRequest> {
        let nth = self.requests.iter().position(|request| request.id == id)?;
        let request = self.requests.remove(nth);

        let ticks = now - self.timeout_start_ticks(&request);
        self.response_ticks = Some(ticks);
        self.slow_responses = if ticks >= SLOW_RESPONSE_TICKS {
            self.slow_responses.saturating_add(1)
        } else {
            0
        };
        self.responded_at_ticks = now;
        self.consecutive_timeouts = 0;
        self.silent_since_ticks = None;
        Some(request)
    }

    /// Stops waiting for the retries of a request that now has its response, and returns their
    /// blocks. The source ignores retries that arrive while it works on the original request.
    pub(super) fn abandon_retries(&mut self, completed: &OpenRequest) -> Vec<RequestedBlock> {
        let first = |request: &OpenRequest| request.blocks.first().map(|block| block.position);

        let mut blocks = Vec::new();
        for request in &mut self.requests {
            if !request.is_overdue && first(request) == first(completed) {
                request.is_overdue = true;
                blocks.extend(&request.blocks);
            }
        }
        blocks
    }

    /// Marks all open requests as overdue if the oldest has timed out, and returns their blocks.
    pub(super) fn expire_requests(
        &mut self,
        config: &FetchConfig,
        now: u64,
    ) -> Option<Vec<RequestedBlock>> {
        let since = self.timeout_start_ticks(self.awaited_requests().next()?);
        let timeout = if self.consecutive_timeouts == 0 {
            // Allow at least a round trip: the responses of one window arrive together, and the
            // next ones a round trip later.
            let usual = self.response_ticks.max(self.round_trip_ticks);
            (RESPONSE_TIMEOUT_FACTOR * usual.unwrap_or(0)).max(config.timeout_ticks)
        } else {
            // Back off from the configured timeout, not from the measured one, so that one slow
            // response does not delay every retry.
            config.timeout_ticks << self.consecutive_timeouts.min(TIMEOUT_DOUBLINGS_MAX)
        };
        if now - since < timeout {
            return None;
        }

        self.consecutive_timeouts += 1;
        self.window_growth = 0;
        self.silent_since_ticks.get_or_insert(since);

        let blocks = self
            .awaited_requests()
            .flat_map(|request| &request.blocks)
            .copied()
            .collect();
        for request in &mut self.requests {
            request.is_overdue = true;
        }
        Some(blocks)
    }

    /// When the timeout of a request begins. A member responds in order, so a request first waits
    /// for the responses before it.
    fn timeout_start_ticks(&self, request: &OpenRequest) -> u64 {
        request.sent_at_ticks.max(self.responded_at_ticks)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;

    fn request(number: u64, sent_at_ticks: u64) -> OpenRequest {
        OpenRequest {
            id: FetchRequestId { boot: 1, number },
            blocks: Vec::new(),
            sent_at_ticks,
            is_overdue: false,
        }
    }

    #[test]
    fn one_slow_response_does_not_delay_later_retries() {
        let config = FetchConfig::new(10);
        let member = MemberId {
            node: NodeId(1),
            incarnation: Incarnation(1),
        };
        let mut source = Source::new(member, 1);
        source.add_request(request(0, 0));
        source.take_request(request(0, 0).id, 300);

        let mut now = 300;
        source.add_request(request(1, now));
        now += RESPONSE_TIMEOUT_FACTOR * 300;
        assert!(source.expire_requests(&config, now).is_some());

        for number in 2..10 {
            source.add_request(request(number, now));
            now += config.timeout_ticks << TIMEOUT_DOUBLINGS_MAX;
            assert!(source.expire_requests(&config, now).is_some());
        }
    }
}
