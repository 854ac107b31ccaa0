//! The fetch protocol, which moves data between nodes: a member asks any other member for blocks of
//! an object.
//!
//! An *object* has a name under which its *blocks* are equal on every member that has them. So each
//! block may come from another member. This module knows nothing else about objects:
//! [`fetch_objects`](super::fetch_objects) lists them.
//!
//! ```text
//! member that lacks blocks                          any other member
//! Request(object, blocks 1 to 4) ────────────────►  reads them
//! Request(object, blocks 5 to 8) ────────────────►  (a window of requests)
//!                  ◄──────────────────────────────  Response(1, 2, no copy of 3, 4)
//! asks the next member for block 3
//! ```
//!
//! The side that responds has no state, so any message may be lost, repeated or late. On the other
//! side, a [`Download`] knows which blocks of one object are still missing, and the [`Requester`]
//! limits the rate of all downloads of a node. Neither has a clock or does I/O.

mod download;
mod response;
mod source;
#[cfg(test)]
mod tests;

use raft_core::{Boot, MemberId};

use super::ticks::TICK;
use crate::wire::{FetchRequest, FetchRequestId, FetchResponse};
pub use download::{Block, BlockNotFound, Download};
pub use response::pack_blocks;

/// The bytes that each block counts for in addition to its content. So windows and rates also limit
/// the memory and the work for tiny blocks.
const BLOCK_OVERHEAD_BYTES: u64 = 64;

/// The burst size of the rate limit: an idle node saves up the bytes of this many ticks.
const RATE_LIMIT_BURST_TICKS: i64 = 2;

/// The sizes, rate limit and timeout of downloads from other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FetchConfig {
    /// The approximate size of a response, in bytes. A response has at least one block.
    pub response_bytes: u32,
    /// The initial number of responses of a download that may be in flight or not yet consumed. On
    /// a link with high latency, the window grows up to eightfold.
    pub window: usize,
    /// Limit on the average rate of all downloads of a node. It leaves disk and network bandwidth
    /// for the clients.
    pub bytes_per_tick: u64,
    /// The shortest wait for a response, in ticks. It grows with a slow member.
    pub timeout_ticks: u64,
}

impl FetchConfig {
    /// The defaults: eight responses of 256 KiB, at 128 MiB a second.
    #[must_use]
    pub const fn new(heartbeat_ticks: u32) -> Self {
        Self {
            response_bytes: 256 << 10,
            window: 8,
            bytes_per_tick: (128 << 20) * TICK.as_millis() as u64 / 1000,
            timeout_ticks: 2 * heartbeat_ticks as u64,
        }
    }
}

/// Creates the fetch requests for all downloads of a node, and limits their total rate.
#[derive(Debug)]
pub struct Requester {
    config: FetchConfig,
    next_id: FetchRequestId,
    /// The time since the node started, in ticks.
    now_ticks: u64,
    /// The bytes that the rate limit still permits. Responses that were in flight can make it
    /// negative.
    budget_bytes: i64,
}

impl Requester {
    /// Creates a requester. The node's boot number makes request ids unique across restarts.
    #[must_use]
    pub fn new(config: FetchConfig, boot: Boot) -> Self {
        Self {
            config,
            next_id: FetchRequestId {
                boot: boot.0,
                number: 0,
            },
            now_ticks: 0,
            budget_bytes: 1,
        }
    }

    /// Advances the clock, and refills the budget of the rate limit.
    pub fn tick(&mut self, elapsed_ticks: u32) {
        self.now_ticks += u64::from(elapsed_ticks);

        let per_tick = i64::try_from(self.config.bytes_per_tick).unwrap_or(i64::MAX);
        let earned = per_tick.saturating_mul(elapsed_ticks.into());
        let budget_max = per_tick.saturating_mul(RATE_LIMIT_BURST_TICKS);
        self.budget_bytes = self.budget_bytes.saturating_add(earned).min(budget_max);
    }

    /// Whether the rate limit delays requests until a later tick.
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.budget_bytes <= 0
    }

    /// The next request for a download, with its receiver. Call it until it returns none, after
    /// each tick and after each change of the download.
    pub fn next_request(&mut self, download: &mut Download) -> Option<(MemberId, FetchRequest)> {
        download.expire_requests(&self.config, self.now_ticks);
        if self.is_throttled() {
            return None;
        }

        let request = download.next_request(self.next_id, &self.config, self.now_ticks)?;
        self.next_id.number += 1;
        Some(request)
    }

    /// Passes a response to a download, which ignores responses to requests that it has not sent.
    pub fn receive(&mut self, download: &mut Download, from: MemberId, response: &FetchResponse) {
        let bytes = download.receive(from, response, &self.config, self.now_ticks);
        self.budget_bytes = self.budget_bytes.saturating_sub_unsigned(bytes);
    }
}
