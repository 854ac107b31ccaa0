//! A member that a download asks: its open requests, and how long to wait for them.

use raft_core::MemberId;

use super::FetchConfig;
use crate::wire::{BlockId, FetchRequestId};

/// A member may take this many times as long as it took for its last response.
const SLOWDOWN_MAX: u64 = 4;
/// How often the wait for a member doubles while it does not respond.
const DOUBLINGS_MAX: u32 = 3;
/// A member is slow if this number of responses in a row have each taken this number of ticks. With
/// the defaults, that is less than a tenth of the permitted rate.
const SLOW_RESPONSES: u32 = 8;
const SLOW_TICKS: u64 = 3;
/// For how many overdue requests a late response still counts.
const OVERDUE_MAX: usize = 128;
/// A window grows up to this multiple of its first size.
pub(super) const WINDOW_GROWTH_MAX: usize = 8;

/// A request without a response.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) id: FetchRequestId,
    pub(super) blocks: Vec<RequestedBlock>,
    /// When it was sent, in ticks.
    pub(super) sent_at: u64,
    /// Whether the wait has ended, so that its blocks are requested again.
    pub(super) is_overdue: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RequestedBlock {
    pub(super) id: BlockId,
    /// The number of blocks before it in the download.
    pub(super) position: u64,
}

#[derive(Debug)]
pub(super) struct Source {
    pub(super) member: MemberId,
    /// Represents it in a set of sources.
    pub(super) bit: u64,
    /// The oldest first.
    requests: Vec<OpenRequest>,
    /// How long its last response took, in ticks. None before the first one.
    response_ticks: Option<u64>,
    /// The shortest time from a request to its response, in ticks. None before the first response.
    round_trip_ticks: Option<u64>,
    /// By how many responses its window has grown.
    window_growth: usize,
    /// Whether its last response had no copy. Then its speed means nothing.
    pub(super) has_lacked_all: bool,
    /// The number of its last responses that were slow.
    slow_responses: u32,
    /// When it last responded, in ticks.
    responded_at: u64,
    /// How often it was overdue since then.
    pub(super) timeouts: u32,
    /// While it is overdue: when the wait for its response began, in ticks.
    silent_since: Option<u64>,
}

impl Source {
    pub(super) fn new(member: MemberId, bit: u64) -> Self {
        Self {
            member,
            bit,
            requests: Vec::new(),
            response_ticks: None,
            round_trip_ticks: None,
            window_growth: 0,
            has_lacked_all: false,
            slow_responses: 0,
            responded_at: 0,
            timeouts: 0,
            silent_since: None,
        }
    }

    /// The requests that are not overdue.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &OpenRequest> {
        self.requests.iter().filter(|request| !request.is_overdue)
    }

    /// Whether it may get another request. It gets only one at a time until it responds, because it
    /// may be down, or its connection may be slow.
    pub(super) fn has_capacity(&self) -> bool {
        let responds = self.response_ticks.is_some() && self.timeouts == 0;
        responds || self.awaited().next().is_none()
    }

    /// How many responses may be under way while it is the preferred source.
    pub(super) fn window(&self, config: &FetchConfig) -> usize {
        config.window + self.window_growth
    }

    /// Notes that a response has arrived after this time. Each prompt one enlarges the window, which
    /// so doubles in a round trip. A late one has waited in a queue, where more would only delay the
    /// appends on the same link.
    pub(super) fn adapt_window(&mut self, ticks: u64, config: &FetchConfig) {
        let round_trip = self.round_trip_ticks.unwrap_or(ticks).min(ticks);
        self.round_trip_ticks = Some(round_trip);

        self.window_growth = if ticks < 2 * round_trip {
            (self.window_growth + 1).min((WINDOW_GROWTH_MAX - 1) * config.window)
        } else {
            self.window_growth.saturating_sub(1)
        };
    }

    /// Whether it is slow, and the other one may be much faster.
    pub(super) fn is_slower_than(&self, other: &Self) -> bool {
        let is_faster = |ticks: u64| 2 * ticks < self.response_ticks.unwrap_or(0);
        self.slow_responses >= SLOW_RESPONSES
            && other.timeouts == 0
            && !other.has_lacked_all
            && other.response_ticks.is_none_or(is_faster)
    }

    /// Whether it has owed a response for this long, in ticks.
    pub(super) fn is_silent_for(&self, ticks: u64, now: u64) -> bool {
        self.silent_since.is_some_and(|since| now - since >= ticks)
    }

    pub(super) fn add_request(&mut self, request: OpenRequest) {
        let overdue = self.requests.len() - self.awaited().count();
        if overdue > OVERDUE_MAX {
            self.requests.remove(0);
        }
        self.requests.push(request);
    }

    /// Takes the request for which a response has arrived.
    pub(super) fn take_request(&mut self, id: FetchRequestId, now: u64) -> Option<OpenRequest> {
        let nth = self.requests.iter().position(|request| request.id == id)?;
        let request = self.requests.remove(nth);

        let ticks = now - self.waits_since(&request);
        self.response_ticks = Some(ticks);
        self.slow_responses = if ticks >= SLOW_TICKS {
            self.slow_responses.saturating_add(1)
        } else {
            0
        };
        self.responded_at = now;
        self.timeouts = 0;
        self.silent_since = None;
        Some(request)
    }

    /// Ends the wait for the repetitions of a request that it has answered. It ignores those that
    /// arrive while it works on the first one. Returns their blocks.
    pub(super) fn give_up_repetitions(&mut self, answered: &OpenRequest) -> Vec<RequestedBlock> {
        let first = |request: &OpenRequest| request.blocks.first().map(|block| block.position);

        let mut blocks = Vec::new();
        for request in &mut self.requests {
            if !request.is_overdue && first(request) == first(answered) {
                request.is_overdue = true;
                blocks.extend(&request.blocks);
            }
        }
        blocks
    }

    /// Ends the wait for all its requests if a response is overdue. Returns their blocks.
    pub(super) fn expire(&mut self, config: &FetchConfig, now: u64) -> Option<Vec<RequestedBlock>> {
        let since = self.waits_since(self.awaited().next()?);
        let timeout = if self.timeouts == 0 {
            // The responses of a window arrive together, and the next ones a round trip later.
            let usual = self.response_ticks.max(self.round_trip_ticks);
            (SLOWDOWN_MAX * usual.unwrap_or(0)).max(config.timeout_ticks)
        } else {
            // One slow response, as after a pause of the process, must not delay every repetition.
            config.timeout_ticks << self.timeouts.min(DOUBLINGS_MAX)
        };
        if now - since < timeout {
            return None;
        }

        self.timeouts += 1;
        self.window_growth = 0;
        self.silent_since.get_or_insert(since);

        let blocks = self.awaited().flat_map(|request| &request.blocks);
        let blocks = blocks.copied().collect();
        for request in &mut self.requests {
            request.is_overdue = true;
        }
        Some(blocks)
    }

    /// A member responds in order, so a request first waits for the responses before it.
    fn waits_since(&self, request: &OpenRequest) -> u64 {
        request.sent_at.max(self.responded_at)
    }
}

#[cfg(test)]
mod tests {
    use raft_core::{Incarnation, NodeId};

    use super::*;

    fn request(number: u64, sent_at: u64) -> OpenRequest {
        OpenRequest {
            id: FetchRequestId { boot: 1, number },
            blocks: Vec::new(),
            sent_at,
            is_overdue: false,
        }
    }

    #[test]
    fn a_slow_response_does_not_delay_later_repetitions() {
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
        now += SLOWDOWN_MAX * 300;
        assert!(source.expire(&config, now).is_some());

        for number in 2..10 {
            source.add_request(request(number, now));
            now += config.timeout_ticks << DOUBLINGS_MAX;
            assert!(source.expire(&config, now).is_some());
        }
    }
}
