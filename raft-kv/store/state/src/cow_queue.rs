//! A copy-on-write queue. Its clones are cheap, so a snapshot can be written from a clone while the
//! queue changes.
//!
//! The elements are in blocks, which the queue shares with its clones. A change copies the block
//! first if it is shared.

use std::collections::VecDeque;
use std::sync::Arc;

/// The most elements in a block.
const BLOCK_LEN: usize = 256;

/// A copy-on-write queue.
#[derive(Clone)]
pub(super) struct CowQueue<T> {
    /// The blocks of elements. No block is empty, and all except the first and the last are full.
    blocks: VecDeque<Arc<VecDeque<T>>>,
    len: usize,
}

impl<T> Default for CowQueue<T> {
    fn default() -> Self {
        Self {
            blocks: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T: Clone> CowQueue<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push_back(&mut self, element: T) {
        self.len += 1;
        match self.blocks.back_mut() {
            Some(last) if last.len() < BLOCK_LEN => Arc::make_mut(last).push_back(element),
            _ => self.blocks.push_back(Arc::new([element].into())),
        }
    }

    pub(super) fn pop_front(&mut self) -> Option<T> {
        let first = self.blocks.front_mut()?;
        let element = Arc::make_mut(first).pop_front();
        if first.is_empty() {
            self.blocks.pop_front();
        }
        self.len -= 1;
        element
    }

    /// The block of the element at this position, and its position in that block.
    fn locate(&self, position: usize) -> (usize, usize) {
        let first_len = self.blocks.front().map_or(0, |first| first.len());
        // All blocks between the first and the last are full.
        match position.checked_sub(first_len) {
            None => (0, position),
            Some(past_first_block) => (
                1 + past_first_block / BLOCK_LEN,
                past_first_block % BLOCK_LEN,
            ),
        }
    }

    pub(super) fn get(&self, position: usize) -> Option<&T> {
        let (block, within) = self.locate(position);
        self.blocks.get(block)?.get(within)
    }

    pub(super) fn get_mut(&mut self, position: usize) -> Option<&mut T> {
        let (block, within) = self.locate(position);
        Arc::make_mut(self.blocks.get_mut(block)?).get_mut(within)
    }

    /// The elements after the first `count`, in order.
    pub(super) fn iter_from(&self, count: usize) -> impl Iterator<Item = &T> {
        let (block, within) = self.locate(count);
        let mut blocks = self.blocks.range(block.min(self.blocks.len())..);
        let first = blocks
            .next()
            .map(|first| first.range(within.min(first.len())..));
        let others = blocks.flat_map(|block| block.iter());
        first.unwrap_or_default().chain(others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// Compares the queue with a `VecDeque`. Clones must not change.
        #[test]
        fn cow_queue_behaves_like_a_vec_deque(
            steps in prop::collection::vec((0..600usize, 0..600usize, any::<bool>()), 1..8),
        ) {
            let mut queue = CowQueue::default();
            let mut plain = VecDeque::new();
            let mut next = 0;
            let mut clones = Vec::new();
            for (pushed, popped, cloned) in steps {
                for _ in 0..pushed {
                    queue.push_back(next);
                    plain.push_back(next);
                    next += 1;
                }
                if cloned {
                    clones.push((queue.clone(), plain.clone()));
                }
                for _ in 0..popped {
                    prop_assert_eq!(queue.pop_front(), plain.pop_front());
                }
                clones.push((queue.clone(), plain.clone()));
            }
            for (queue, plain) in clones {
                prop_assert_eq!(queue.len(), plain.len());
                for count in [0, 1, 255, 256, 257, plain.len().saturating_sub(1), plain.len(), plain.len() + 1] {
                    prop_assert!(queue.iter_from(count).eq(plain.iter().skip(count)));
                }
            }
        }
    }
}
