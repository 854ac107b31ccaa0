//! The nodes of the B+ tree. All leaves have the same depth, and only the root may be empty.

use std::ops::Range;
use std::sync::Arc;

use super::sorted_vec::{Keyed, SortedVec};

/// The most items of a leaf, and the most children of a branch. A larger node is split. With a
/// higher limit, the tree would be flatter, but the first write to a shared node would be slower.
pub(super) const WIDTH_MAX: usize = 64;

/// Two neighbouring nodes are merged if they have at most this width together. It is far below the
/// limit of one node, so that the next insertion does not split it again.
pub(super) const MERGED_WIDTH_MAX: usize = WIDTH_MAX / 2;

#[derive(Clone)]
pub(super) enum Node<T> {
    Leaf(Arc<SortedVec<T>>),
    Branch(Arc<SortedVec<Child<T>>>),
}

/// A child of a branch: a node with its lower key bound and its number of items.
#[derive(Clone)]
pub(super) struct Child<T> {
    /// The separator key. No key in this subtree is lower, and all keys in the preceding subtrees
    /// are lower.
    pub(super) start: Arc<[u8]>,
    /// The number of items below the node.
    pub(super) len: usize,
    pub(super) node: Node<T>,
}

/// How an insertion finds the position of its item.
#[derive(Clone, Copy)]
pub(super) enum InsertPosition {
    /// Search for the item's key.
    ByKey,
    /// Append the item without a search, because its key is higher than all others.
    Last,
}

impl<T> Default for Node<T> {
    fn default() -> Self {
        Self::Leaf(Arc::default())
    }
}

impl<T> Keyed for Child<T> {
    fn key(&self) -> &[u8] {
        &self.start
    }
}

impl<T: Keyed + Clone> Child<T> {
    /// # Panics
    /// If the node is empty.
    pub(super) fn from_node(node: Node<T>) -> Self {
        let (start, len) = match &node {
            Node::Leaf(items) => (items.first().map(|item| item.key().into()), items.len()),
            Node::Branch(children) => (
                children.first().map(|child| child.start.clone()),
                children.iter().map(|child| child.len).sum(),
            ),
        };
        let start = start.expect("only the root may be empty");
        Self { start, len, node }
    }
}

impl<T: Keyed + Clone> Node<T> {
    /// Creates a new root above the two halves of a split root.
    pub(super) fn new_root(first: Child<T>, second: Child<T>) -> Self {
        let mut children = SortedVec::default();
        children.insert_at(0, first);
        children.insert_at(1, second);
        Self::Branch(Arc::new(children))
    }

    /// The number of items of a leaf, or of children of a branch.
    pub(super) fn width(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Branch(children) => children.len(),
        }
    }

    /// The leaf that contains a key, or into which the key would be inserted.
    pub(super) fn leaf_for_key(&self, key: &[u8]) -> &SortedVec<T> {
        let mut node = self;
        loop {
            match node {
                Self::Leaf(items) => return items,
                Self::Branch(children) => {
                    node = &children.child(children.child_index_for_key(key)).node;
                }
            }
        }
    }

    pub(super) fn last(&self) -> Option<&T> {
        match self {
            Self::Leaf(items) => items.last(),
            Self::Branch(children) => children.last()?.node.last(),
        }
    }

    /// The number of items with a lower key.
    pub(super) fn count_items_before(&self, key: &[u8]) -> usize {
        match self {
            Self::Leaf(items) => items.position_for(key),
            Self::Branch(children) => {
                let at = children.child_index_for_key(key);
                let items_before: usize = children.iter().take(at).map(|child| child.len).sum();
                items_before + children.child(at).node.count_items_before(key)
            }
        }
    }

    /// The items of the leaf that contains `position`, limited to the positions in `within`.
    pub(super) fn leaf_items_at(&self, position: usize, within: &Range<usize>) -> &[T] {
        let mut node = self;
        // The position of the first item below `node`.
        let mut offset = 0;
        loop {
            match node {
                Self::Leaf(items) => return items.slice(overlap(within, offset, items.len())),
                Self::Branch(children) => {
                    let (at, items_before) = children.child_index_for_position(position - offset);
                    node = &children.child(at).node;
                    offset += items_before;
                }
            }
        }
    }

    /// The item of a key, for a change that keeps the key. Copies the shared nodes on its path.
    pub(super) fn get_mut(&mut self, key: &[u8]) -> Option<&mut T> {
        match self {
            Self::Leaf(items) => {
                let at = items.find(key).ok()?;
                Arc::make_mut(items).get_mut(at)
            }
            Self::Branch(children) => {
                let at = children.child_index_for_key(key);
                Arc::make_mut(children).child_mut(at).node.get_mut(key)
            }
        }
    }

    /// Inserts an item. If the node becomes too wide, splits it and returns the new right sibling.
    pub(super) fn insert(&mut self, item: T, position: InsertPosition) -> Option<Child<T>> {
        let split_off = match self {
            Self::Leaf(items) => {
                let items = Arc::make_mut(items);
                let at = match position {
                    InsertPosition::ByKey => items.position_for(item.key()),
                    InsertPosition::Last => items.len(),
                };
                items.insert_at(at, item);
                Self::Leaf(split_if_too_wide(items, at)?)
            }
            Self::Branch(children) => {
                let children = Arc::make_mut(children);
                let at = children.insert_into_child(item, position)?;
                Self::Branch(split_if_too_wide(children, at)?)
            }
        };
        Some(Child::from_node(split_off))
    }

    /// Removes the items at these positions, and passes them to `on_removed` in ascending order.
    pub(super) fn remove_positions(
        &mut self,
        positions: Range<usize>,
        on_removed: &mut impl FnMut(T),
    ) {
        match self {
            Self::Leaf(items) => Arc::make_mut(items).drain(positions).for_each(on_removed),
            Self::Branch(children) => {
                Arc::make_mut(children).remove_from_children(positions, on_removed);
            }
        }
    }

    /// Collapses the root while it is a branch with fewer than two children.
    pub(super) fn collapse_root(&mut self) {
        while let Self::Branch(children) = self
            && children.len() < 2
        {
            let only = children.first().map(|child| child.node.clone());
            *self = only.unwrap_or_default();
        }
    }

    /// Appends the content of the next node at the same depth.
    fn append(&mut self, next: Self) {
        match (self, next) {
            (Self::Leaf(items), Self::Leaf(next)) => {
                Arc::make_mut(items).append(Arc::unwrap_or_clone(next));
            }
            (Self::Branch(children), Self::Branch(next)) => {
                Arc::make_mut(children).append(Arc::unwrap_or_clone(next));
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// Operations on the children of a branch.
impl<T: Keyed + Clone> SortedVec<Child<T>> {
    fn child(&self, at: usize) -> &Child<T> {
        self.get(at).expect("a branch has this child")
    }

    fn child_mut(&mut self, at: usize) -> &mut Child<T> {
        self.get_mut(at).expect("a branch has this child")
    }

    /// The index of the child that contains a key, or into which the key would be inserted.
    fn child_index_for_key(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|next| next.saturating_sub(1))
    }

    /// The index of the child that has the item at a position, and the number of items before that
    /// child.
    fn child_index_for_position(&self, position: usize) -> (usize, usize) {
        let mut items_before = 0;
        for (at, child) in self.iter().enumerate() {
            if position < items_before + child.len {
                return (at, items_before);
            }
            items_before += child.len;
        }
        unreachable!("a branch knows the number of its items")
    }

    /// Inserts an item below a child. If that child is split, returns the index of the new child.
    fn insert_into_child(&mut self, item: T, position: InsertPosition) -> Option<usize> {
        let at = match position {
            InsertPosition::ByKey => self.child_index_for_key(item.key()),
            InsertPosition::Last => self.len() - 1,
        };
        if at == 0 && item.key() < self.child(0).key() {
            self.change_first(|first| first.start = item.key().into());
        }

        let child = self.child_mut(at);
        child.len += 1;
        let split_off = child.node.insert(item, position)?;
        child.len -= split_off.len;

        self.insert_at(at + 1, split_off);
        // Try to merge the new child with the next one, because a split at the end leaves it tiny.
        self.merge_with_next(at + 1);
        Some(at + 1)
    }

    fn remove_from_children(&mut self, positions: Range<usize>, on_removed: &mut impl FnMut(T)) {
        let (first, mut offset) = self.child_index_for_position(positions.start);
        let mut at = first;
        while offset < positions.end {
            let child = self.child_mut(at);
            let within = overlap(&positions, offset, child.len);
            offset += child.len;
            child.len -= within.len();
            child.node.remove_positions(within, on_removed);

            if child.len == 0 {
                self.remove(at);
            } else {
                at += 1;
            }
        }

        // Merge the children at both ends of the removed range, which may be small now or have new
        // neighbours.
        for at in (first.saturating_sub(1)..at).rev() {
            self.merge_with_next(at);
        }
    }

    /// Merges a child with the next child if both are small.
    fn merge_with_next(&mut self, at: usize) {
        let (Some(child), Some(next)) = (self.get(at), self.get(at + 1)) else {
            return;
        };

        if child.node.width() + next.node.width() <= MERGED_WIDTH_MAX {
            let next = self.remove(at + 1);
            let child = self.child_mut(at);
            child.len += next.len;
            child.node.append(next.node);
        }
    }
}

/// Splits off the second part of a node, if the node is too wide after an insertion.
fn split_if_too_wide<E: Keyed>(
    node: &mut SortedVec<E>,
    inserted_at: usize,
) -> Option<Arc<SortedVec<E>>> {
    if node.len() <= WIDTH_MAX {
        return None;
    }

    // If keys are inserted in ascending order, leave full nodes behind.
    let kept = if inserted_at == WIDTH_MAX {
        WIDTH_MAX
    } else {
        WIDTH_MAX / 2
    };
    Some(Arc::new(node.split_off(kept)))
}

/// The part of `positions` in a node with `len` items, counted from its first item at `offset`.
fn overlap(positions: &Range<usize>, offset: usize, len: usize) -> Range<usize> {
    positions.start.saturating_sub(offset)..len.min(positions.end - offset)
}
