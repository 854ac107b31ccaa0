//! A download: fetches blocks of one object from several members, and delivers them in order.
//!
//! ```text
//!  accepted │ arrived, requested, wanted, arrived, requested  │ not requested yet
//!           └─────────────────── the slots ───────────────────┘
//! ```
//!
//! Each block is requested from the first source that is not known to lack it. A source moves to
//! the end of the list if it is overdue, is slow, or has none of the blocks of a request.

use std::collections::VecDeque;
use std::fmt;

use bytes::Bytes;
use raft_core::{Index, MemberId, NodeId};
use raft_node_protocol::wire::LIST_MAX;

use super::FetchConfig;
use super::response::{cost, unpack};
use super::source::{OpenRequest, RequestedBlock, Source};
use crate::wire::{BlockId, FetchRequest, FetchRequestId, FetchResponse};

/// The number of blocks in a request while their size is unknown.
const FIRST_BATCH: usize = 64;

/// A fetched block of an object, with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub id: BlockId,
    pub content: Bytes,
}

/// A download is stuck, because no responding source has an intact copy of the next block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotFound {
    pub block: BlockId,
    /// The sources that do not respond, and so may still have a copy of the block.
    pub silent: Vec<NodeId>,
}

/// A block that the download is fetching, or that the caller has not accepted yet.
#[derive(Debug)]
struct Slot {
    id: BlockId,
    state: State,
    /// The bit set of the sources that have no intact copy of the block.
    lacking: u64,
}

#[derive(Debug)]
enum State {
    Wanted,
    Asked,
    Arrived { content: Bytes, source: u64 },
}

/// Tracks the blocks of an object that a node still needs. The caller takes the
/// [arrived](Self::arrived) blocks and [accepts](Self::accept) them. Dropping it ends the download.
pub struct Download {
    object: Bytes,
    /// The members to fetch from, in order of preference.
    sources: Vec<Source>,
    /// The state of the next blocks. There is at least one slot until the download is complete.
    slots: VecDeque<Slot>,
    /// The ids of the blocks that have no slot yet.
    rest: Box<dyn Iterator<Item = BlockId> + Send + Sync>,
    /// The number of blocks that the caller has accepted.
    accepted: u64,
    /// The size of the arrived blocks in the slots, including the overhead for each block.
    arrived_bytes: u64,
    /// The number of blocks that probably fill a response.
    batch: usize,
    applied_max: Index,
    /// When the requests were last checked for timeouts, in ticks.
    now: u64,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download")
            .field("object", &self.object)
            .field("accepted", &self.accepted)
            .finish_non_exhaustive()
    }
}

impl Download {
    /// Begins to fetch `blocks` in the given order. `sources` are in order of preference.
    pub fn new(
        object: Bytes,
        blocks: impl Iterator<Item = BlockId> + Send + Sync + 'static,
        sources: &[MemberId],
    ) -> Self {
        let mut download = Self {
            object,
            sources: Vec::new(),
            slots: VecDeque::new(),
            rest: Box::new(blocks.fuse()),
            accepted: 0,
            arrived_bytes: 0,
            batch: FIRST_BATCH,
            applied_max: Index::ZERO,
            now: 0,
        };

        for &member in sources {
            download.add_source(member);
        }
        download.fill_slots(1);
        download
    }

    /// Adds a member to fetch from, unless it is a source already. Sources after the first 64 are
    /// ignored.
    pub fn add_source(&mut self, member: MemberId) {
        let is_new = self.sources.iter().all(|source| source.member != member);
        if is_new && let Some(bit) = 1_u64.checked_shl(self.sources.len() as u32) {
            self.sources.push(Source::new(member, bit));
            self.sources.sort_by_key(|source| source.timeouts);
        }
    }

    /// The next blocks, up to the first one that has not arrived.
    pub fn arrived(&self) -> impl Iterator<Item = Block> {
        self.slots.iter().map_while(|slot| match &slot.state {
            State::Arrived { content, .. } => Some(Block {
                id: slot.id,
                content: content.clone(),
            }),
            State::Wanted | State::Asked => None,
        })
    }

    /// Consumes the next `count` blocks. Each must have arrived, or be
    /// [missing](Self::missing_block).
    pub fn accept(&mut self, count: usize) {
        for slot in self.slots.drain(..count) {
            if let State::Arrived { content, .. } = &slot.state {
                self.arrived_bytes -= cost(content);
            }
        }
        self.accepted += count as u64;
        self.fill_slots(1);
    }

    /// Discards the next block because its content is wrong, and requests it from another source.
    pub fn reject(&mut self) {
        let slot = self.slots.front_mut().expect("a block is left");
        let State::Arrived { content, source } = &slot.state else {
            panic!("only a block that has arrived is rejected");
        };

        self.arrived_bytes -= cost(content);
        slot.lacking |= source;
        slot.state = State::Wanted;
    }

    /// Whether all blocks are accepted.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.slots.is_empty()
    }

    /// Reports the next block as missing if every source lacks it or has been silent for
    /// `timeout_ticks`. The download keeps asking the silent sources.
    #[must_use]
    pub fn not_found(&self, timeout_ticks: u64) -> Option<NotFound> {
        let slot = self.slots.front()?;
        if matches!(slot.state, State::Arrived { .. }) {
            return None;
        }

        let mut silent = Vec::new();
        for source in &self.sources {
            if slot.lacking & source.bit != 0 {
                continue;
            }
            if !source.is_silent_for(timeout_ticks, self.now) {
                return None;
            }
            silent.push(source.member.node);
        }

        Some(NotFound {
            block: slot.id,
            silent,
        })
    }

    /// The highest applied index of the sources that have lacked a block.
    #[must_use]
    pub fn applied_max(&self) -> Index {
        self.applied_max
    }

    fn fill_slots(&mut self, count: usize) {
        let more = self
            .rest
            .by_ref()
            .take(count.saturating_sub(self.slots.len()));
        self.slots.extend(more.map(|id| Slot {
            id,
            state: State::Wanted,
            lacking: 0,
        }));
    }

    /// The slot of a block. None if the block is accepted already.
    fn slot(&mut self, block: RequestedBlock) -> Option<&mut Slot> {
        let nth = block.position.checked_sub(self.accepted)?;
        self.slots.get_mut(nth as usize)
    }

    /// Marks requested blocks as wanted again, unless they have arrived.
    fn release(&mut self, blocks: &[RequestedBlock]) {
        for &block in blocks {
            if let Some(slot) = self.slot(block)
                && matches!(slot.state, State::Asked)
            {
                slot.state = State::Wanted;
            }
        }
    }

    /// Moves a source behind all other sources with the same number of timeouts.
    fn demote(&mut self, bit: u64) {
        self.sources
            .sort_by_key(|source| (source.timeouts, source.bit == bit));
    }

    pub(super) fn expire_requests(&mut self, config: &FetchConfig, now: u64) {
        self.now = now;

        while let Some((bit, blocks)) = (self.sources.iter_mut())
            .find_map(|source| Some((source.bit, source.expire(config, now)?)))
        {
            self.release(&blocks);
            self.demote(bit);
        }
    }

    fn window(&self, config: &FetchConfig) -> usize {
        let preferred = self.sources.first();
        preferred.map_or(config.window, |source| source.window(config))
    }

    fn is_window_full(&self, config: &FetchConfig) -> bool {
        let awaited = self.sources.iter().flat_map(Source::awaited).count();
        let waiting = self.arrived_bytes / u64::from(config.response_bytes);
        awaited + waiting as usize >= self.window(config)
    }

    pub(super) fn next_request(
        &mut self,
        id: FetchRequestId,
        config: &FetchConfig,
        now: u64,
    ) -> Option<(MemberId, FetchRequest)> {
        // Request the first block even if the window is full, because the blocks in the window may
        // all be waiting for it.
        let is_full = self.is_window_full(config);
        if is_full && !matches!(self.slots.front()?.state, State::Wanted) {
            return None;
        }
        let (source, blocks) = self.choose_blocks(config)?;
        if is_full && blocks.first().expect("no request is empty").position != self.accepted {
            return None;
        }

        for &block in &blocks {
            self.slot(block).expect("a chosen block has a slot").state = State::Asked;
        }

        let request = FetchRequest {
            id,
            object: self.object.clone(),
            blocks: blocks.iter().map(|block| block.id).collect(),
            bytes_max: config.response_bytes,
        };
        let source = self.sources.get_mut(source).expect("no source is removed");
        source.add_request(OpenRequest {
            id,
            blocks,
            sent_at: now,
            is_overdue: false,
        });
        Some((source.member, request))
    }

    /// Finds the first block that a source can be asked for now. Returns the position of that
    /// source, and the blocks for it.
    fn choose_blocks(&mut self, config: &FetchConfig) -> Option<(usize, Vec<RequestedBlock>)> {
        // The slots grow by whole batches, so that requests do not get small.
        let window = self.window(config);
        if self.slots.len() <= (window - 1) * self.batch || self.slots.len() == 1 {
            self.fill_slots(window * self.batch);
        }

        let source_of = |slot: &Slot| match slot.state {
            State::Wanted => {
                (self.sources.iter()).position(|source| slot.lacking & source.bit == 0)
            }
            State::Asked | State::Arrived { .. } => None,
        };
        let is_free: Vec<bool> = self.sources.iter().map(Source::has_capacity).collect();
        let mut sources = self.slots.iter().filter_map(source_of);
        let source = sources.find(|&source| is_free.get(source) == Some(&true))?;

        let slots = (self.accepted..).zip(&self.slots);
        let blocks = slots
            .filter(|(_, slot)| source_of(slot) == Some(source))
            .map(|(position, slot)| RequestedBlock {
                id: slot.id,
                position,
            });
        Some((source, blocks.take(self.batch).collect()))
    }

    /// Stores the blocks of a response, if it belongs to this download. Returns the bytes that they
    /// count for in the rate limit.
    pub(super) fn receive(
        &mut self,
        from: MemberId,
        response: &FetchResponse,
        config: &FetchConfig,
        now: u64,
    ) -> u64 {
        let Some(source) = self.sources.iter_mut().find(|source| source.member == from) else {
            return 0;
        };
        let Some(request) = source.take_request(response.id, now) else {
            return 0;
        };
        source.adapt_window(now - request.sent_at, config);
        let bit = source.bit;

        // Treat a malformed response as if the source lacked all requested blocks.
        let ids = request.blocks.iter().map(|block| block.id);
        let contents = unpack(&self.object, ids, &response.blocks)
            .unwrap_or_else(|| vec![None; request.blocks.len()]);
        let copies = contents.iter().flatten().count() as u64;
        let bytes: u64 = contents.iter().flatten().map(|content| cost(content)).sum();
        source.has_lacked_all = copies == 0;

        if request.is_overdue {
            let repeated = source.give_up_repetitions(&request);
            self.release(&repeated);
        } else {
            self.release(&request.blocks);
        }
        for (block, content) in request.blocks.into_iter().zip(contents) {
            if content.is_none() {
                self.applied_max = self.applied_max.max(Index(response.applied));
            }
            self.fill_slot(block, content, bit);
        }

        // Requests stay a little below the size of a response, so that most are served in full.
        if let Some(batch) = (u64::from(config.response_bytes) * copies * 7 / 8).checked_div(bytes)
        {
            self.batch = (batch as usize).clamp(1, LIST_MAX);
        }

        self.sources.sort_by_key(|source| source.timeouts);
        if copies == 0 || self.is_slow(bit) {
            self.demote(bit);
        }
        bytes
    }

    fn is_slow(&self, bit: u64) -> bool {
        let source = self.sources.iter().find(|source| source.bit == bit);
        source.is_some_and(|source| {
            self.sources
                .iter()
                .any(|other| source.is_slower_than(other))
        })
    }

    fn fill_slot(&mut self, block: RequestedBlock, content: Option<Bytes>, source: u64) {
        let Some(slot) = self.slot(block) else { return };

        match content {
            // Another response was faster, or the caller has rejected this source's copy.
            _ if matches!(slot.state, State::Arrived { .. }) || slot.lacking & source != 0 => {}
            Some(content) => {
                let bytes = cost(&content);
                slot.state = State::Arrived { content, source };
                self.arrived_bytes += bytes;
            }
            None => slot.lacking |= source,
        }
    }
}
