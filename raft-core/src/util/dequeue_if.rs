//! A substitute for `VecDeque::pop_front_if`, which the minimum supported Rust version lacks.

use alloc::collections::VecDeque;

pub(crate) trait Dequeue<T> {
    /// Removes and returns the first item, if it meets the condition.
    fn dequeue_if(&mut self, condition: impl FnOnce(&mut T) -> bool) -> Option<T>;
}

impl<T> Dequeue<T> for VecDeque<T> {
    #[inline]
    fn dequeue_if(&mut self, condition: impl FnOnce(&mut T) -> bool) -> Option<T> {
        if condition(self.front_mut()?) {
            self.pop_front()
        } else {
            None
        }
    }
}
