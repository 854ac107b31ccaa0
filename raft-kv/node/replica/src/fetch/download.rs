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
use raft_node_protocol::wire::REQUEST_LIST_MAX;

use super::FetchConfig;
use super::response::{block_cost_bytes, unpack_blocks};
use super::source::{OpenRequest, RequestedBlock, Source};
use crate::wire::{BlockId, FetchRequest, FetchRequestId, FetchResponse};

/// The number of blocks in a request while their size is unknown.
const INITIAL_BLOCKS_PER_REQUEST: usize = 64;

/// A fetched block of an object, with its content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    pub id: BlockId,
    pub content: Bytes,
}

/// A download is stuck, because no responding source has an intact copy of the next block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockNotFound {
    pub block: BlockId,
    /// The sources that do not respond, and so may still have a copy of the block.
    pub silent_sources: Vec<NodeId>,
}

/// A block that the download is fetching, or that the caller has not accepted yet.
#[derive(Debug)]
struct Slot {
    id: BlockId,
    state: SlotState,
    /// The bit set of the sources that have no intact copy of the block.
    lacking_sources: u64,
}

#[derive(Debug)]
enum SlotState {
    Wanted,
    Requested,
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
    remaining_blocks: Box<dyn Iterator<Item = BlockId> + Send + Sync>,
    /// The number of blocks that the caller has accepted.
    accepted_blocks: u64,
    /// The size of the arrived blocks in the slots, including the overhead for each block.
    arrived_bytes: u64,
    /// The number of blocks that probably fill a response.
    blocks_per_request: usize,
    highest_source_applied_index: Index,
    /// When the requests were last checked for timeouts, in ticks.
    now_ticks: u64,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download")
            .field("object", &self.object)
            .field("accepted", &self.accepted_blocks)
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
            remaining_blocks: Box::new(blocks.fuse()),
            accepted_blocks: 0,
            arrived_bytes: 0,
            blocks_per_request: INITIAL_BLOCKS_PER_REQUEST,
            highest_source_applied_index: Index::ZERO,
            now_ticks: 0,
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
            self.sources
                .sort_by_key(|source| source.consecutive_timeouts);
        }
    }

    /// The next blocks, up to the first one that has not arrived.
    pub fn arrived(&self) -> impl Iterator<Item = Block> {
        self.slots.iter().map_while(|slot| match &slot.state {
            SlotState::Arrived { content, .. } => Some(Block {
                id: slot.id,
                content: content.clone(),
            }),
            SlotState::Wanted | SlotState::Requested => None,
        })
    }

    /// Consumes the next `count` blocks. Each must have arrived, or be
    /// [missing](Self::missing_block).
    pub fn accept(&mut self, count: usize) {
        for slot in self.slots.drain(..count) {
            if let SlotState::Arrived { content, .. } = &slot.state {
                self.arrived_bytes -= block_cost_bytes(content);
            }
        }
        self.accepted_blocks += count as u64;
        self.fill_slots(1);
    }

    /// Discards the next block because its content is wrong, and requests it from another source.
    pub fn reject(&mut self) {
        let slot = self.slots.front_mut().expect("a block is left");
        let SlotState::Arrived { content, source } = &slot.state else {
            panic!("only a block that has arrived is rejected");
        };

        self.arrived_bytes -= block_cost_bytes(content);
        slot.lacking_sources |= source;
        slot.state = SlotState::Wanted;
    }

    /// Whether all blocks are accepted.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.slots.is_empty()
    }

    /// Reports the next block as missing if every source lacks it or has been silent for
    /// `timeout_ticks`. The download keeps asking the silent sources.
    #[must_use]
    pub fn missing_block(&self, timeout_ticks: u64) -> Option<BlockNotFound> {
        let slot = self.slots.front()?;
        if matches!(slot.state, SlotState::Arrived { .. }) {
            return None;
        }

        let mut silent_sources = Vec::new();
        for source in &self.sources {
            if slot.lacking_sources & source.source_bit != 0 {
                continue;
            }
            if !source.is_silent_for(timeout_ticks, self.now_ticks) {
                return None;
            }
            silent_sources.push(source.member.node);
        }

        Some(BlockNotFound {
            block: slot.id,
            silent_sources,
        })
    }

    /// The highest applied index of the sources that have lacked a block.
    #[must_use]
    pub fn highest_source_applied_index(&self) -> Index {
        self.highest_source_applied_index
    }

    fn fill_slots(&mut self, count: usize) {
        let more = self
            .remaining_blocks
            .by_ref()
            .take(count.saturating_sub(self.slots.len()));
        self.slots.extend(more.map(|id| Slot {
            id,
            state: SlotState::Wanted,
            lacking_sources: 0,
        }));
    }

    /// The slot of a block. None if the block is accepted already.
    fn slot(&mut self, block: RequestedBlock) -> Option<&mut Slot> {
        let nth = block.position.checked_sub(self.accepted_blocks)?;
        self.slots.get_mut(nth as usize)
    }

    /// Marks requested blocks as wanted again, unless they have arrived.
    fn mark_for_retry(&mut self, blocks: &[RequestedBlock]) {
        for &block in blocks {
            if let Some(slot) = self.slot(block)
                && matches!(slot.state, SlotState::Requested)
            {
                slot.state = SlotState::Wanted;
            }
        }
    }

    /// Moves a source behind all other sources with the same number of timeouts.
    fn demote_source(&mut self, bit: u64) {
        self.sources
            .sort_by_key(|source| (source.consecutive_timeouts, source.source_bit == bit));
    }

    pub(super) fn expire_requests(&mut self, config: &FetchConfig, now: u64) {
        self.now_ticks = now;

        while let Some((bit, blocks)) = (self.sources.iter_mut())
            .find_map(|source| Some((source.source_bit, source.expire_requests(config, now)?)))
        {
            self.mark_for_retry(&blocks);
            self.demote_source(bit);
        }
    }

    fn window(&self, config: &FetchConfig) -> usize {
        let preferred = self.sources.first();
        preferred.map_or(config.window, |source| source.window(config))
    }

    fn is_window_full(&self, config: &FetchConfig) -> bool {
        let awaited = self
            .sources
            .iter()
            .flat_map(Source::awaited_requests)
            .count();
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
        if is_full && !matches!(self.slots.front()?.state, SlotState::Wanted) {
            return None;
        }
        let (source, blocks) = self.choose_blocks(config)?;
        if is_full && blocks.first().expect("no request is empty").position != self.accepted_blocks
        {
            return None;
        }

        for &block in &blocks {
            self.slot(block).expect("a chosen block has a slot").state = SlotState::Requested;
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
            sent_at_ticks: now,
            is_overdue: false,
        });
        Some((source.member, request))
    }

    /// Finds the first block that a source can be asked for now. Returns the position of that
    /// source, and the blocks for it.
    fn choose_blocks(&mut self, config: &FetchConfig) -> Option<(usize, Vec<RequestedBlock>)> {
        // Add slots only when there is capacity for a whole request, so that requests do not get
        // small.
        let window = self.window(config);
        if self.slots.len() <= (window - 1) * self.blocks_per_request || self.slots.len() == 1 {
            self.fill_slots(window * self.blocks_per_request);
        }

        let source_of = |slot: &Slot| match slot.state {
            SlotState::Wanted => (self.sources.iter())
                .position(|source| slot.lacking_sources & source.source_bit == 0),
            SlotState::Requested | SlotState::Arrived { .. } => None,
        };
        let is_free: Vec<bool> = self.sources.iter().map(Source::has_capacity).collect();
        let mut sources = self.slots.iter().filter_map(source_of);
        let source = sources.find(|&source| is_free.get(source) == Some(&true))?;

        let slots = (self.accepted_blocks..).zip(&self.slots);
        let blocks = slots
            .filter(|(_, slot)| source_of(slot) == Some(source))
            .map(|(position, slot)| RequestedBlock {
                id: slot.id,
                position,
            });
        Some((source, blocks.take(self.blocks_per_request).collect()))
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
        source.adapt_window(now - request.sent_at_ticks, config);
        let bit = source.source_bit;

        // Treat a malformed response as if the source lacked all requested blocks.
        let ids = request.blocks.iter().map(|block| block.id);
        let contents = unpack_blocks(&self.object, ids, &response.blocks)
            .unwrap_or_else(|| vec![None; request.blocks.len()]);
        let copies = contents.iter().flatten().count() as u64;
        let bytes: u64 = contents
            .iter()
            .flatten()
            .map(|content| block_cost_bytes(content))
            .sum();
        source.was_last_response_empty = copies == 0;

        if request.is_overdue {
            let repeated = source.abandon_retries(&request);
            self.mark_for_retry(&repeated);
        } else {
            self.mark_for_retry(&request.blocks);
        }
        for (block, content) in request.blocks.into_iter().zip(contents) {
            if content.is_none() {
                self.highest_source_applied_index = self
                    .highest_source_applied_index
                    .max(Index(response.applied));
            }
            self.fill_slot(block, content, bit);
        }

        // Size the next request at 7/8 of a response, so that most requests are served in full.
        if let Some(batch) = (u64::from(config.response_bytes) * copies * 7 / 8).checked_div(bytes)
        {
            self.blocks_per_request = (batch as usize).clamp(1, REQUEST_LIST_MAX);
        }

        self.sources
            .sort_by_key(|source| source.consecutive_timeouts);
        if copies == 0 || self.is_source_slow(bit) {
            self.demote_source(bit);
        }
        bytes
    }

    fn is_source_slow(&self, bit: u64) -> bool {
        let source = self.sources.iter().find(|source| source.source_bit == bit);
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
            _ if matches!(slot.state, SlotState::Arrived { .. })
                || slot.lacking_sources & source != 0 => {}
            Some(content) => {
                let bytes = block_cost_bytes(&content);
                slot.state = SlotState::Arrived { content, source };
                self.arrived_bytes += bytes;
            }
            None => slot.lacking_sources |= source,
        }
    }
}
