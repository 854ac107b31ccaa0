//! Passes the applied commands to the subscribers of a state machine.
//!
//! The node never waits for a subscriber. All subscribers share one backlog, which keeps a command
//! until each of them has read it.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::watch;

/// How far a subscriber may fall behind. This is four times the limit on uncommitted entries, so
/// that the largest burst of commands fits.
const BACKLOG_BYTES_MAX: usize = 256 << 20;

/// The memory that a command needs in the backlog, apart from its bytes.
const ITEM_OVERHEAD_BYTES: usize = 192;

/// A command that the state machine has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AppliedCommand {
    /// The command, as the state machine received it.
    pub command: Bytes,
    /// The encoded output of the command.
    pub output: Bytes,
}

/// Why a stream of applied commands has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ChangesEnd {
    /// The unread commands and outputs took more than 256 MiB. Call `follow` again.
    #[error("the reader has fallen more than {} MiB behind", BACKLOG_BYTES_MAX >> 20)]
    FellBehind,
    /// The node has skipped commands by installing a snapshot. Call `follow` again.
    #[error("a snapshot has replaced the state")]
    Snapshot,
    /// The node was removed from the cluster, or was outvoted after replica divergence.
    #[error("the node was removed or outvoted")]
    Excluded,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The output of a command cannot be decoded as the state's `Output`.
    #[error("the output of a command cannot be decoded")]
    UndecodableOutput,
}

/// The sending side. A state machine shares it with the instances that may replace it.
#[derive(Clone, Default)]
pub(super) struct Publisher {
    backlog: Arc<Mutex<Backlog>>,
    /// Wakes the subscribers. It closes when the last instance is dropped.
    changed: watch::Sender<()>,
}

/// Receives the commands that a state machine applies.
#[derive(Debug)]
pub struct Subscriber {
    backlog: Arc<Mutex<Backlog>>,
    changed: watch::Receiver<()>,
    /// The position of the next item to read.
    position: u64,
}

#[derive(Debug, Default)]
struct Backlog {
    items: VecDeque<Item>,
    /// The position of the first item.
    start: u64,
    bytes: usize,
    /// The number of subscribers that have read all items.
    readers_at_end: usize,
}

#[derive(Debug)]
struct Item {
    change: Result<AppliedCommand, ChangesEnd>,
    bytes: usize,
    /// The number of subscribers that read this item next.
    readers: usize,
}

impl Publisher {
    pub(super) fn subscribe(&self) -> Subscriber {
        let mut backlog = lock(&self.backlog);
        backlog.readers_at_end += 1;
        Subscriber {
            backlog: self.backlog.clone(),
            changed: self.changed.subscribe(),
            position: backlog.start + backlog.items.len() as u64,
        }
    }

    pub(super) fn has_subscribers(&self) -> bool {
        !self.changed.is_closed()
    }

    pub(super) fn publish(&self, command: &[u8], output: Bytes) {
        let bytes = command.len() + output.len();
        // Copy the command, which would otherwise keep a whole receive buffer in memory.
        let command = Bytes::copy_from_slice(command);
        self.push(Ok(AppliedCommand { command, output }), bytes);
    }

    /// Ends the streams of the present subscribers, after the commands so far.
    pub(super) fn report_snapshot(&self) {
        self.push(Err(ChangesEnd::Snapshot), 0);
    }

    fn push(&self, change: Result<AppliedCommand, ChangesEnd>, content_bytes: usize) {
        let bytes = content_bytes + ITEM_OVERHEAD_BYTES;
        let mut backlog = lock(&self.backlog);
        let readers = std::mem::take(&mut backlog.readers_at_end);
        backlog.bytes += bytes;
        backlog.items.push_back(Item {
            change,
            bytes,
            readers,
        });
        backlog.trim();
        drop(backlog);

        self.changed.send_replace(());
    }
}

impl Backlog {
    /// The number of subscribers at `position`. `None` if the item there was dropped.
    fn readers_at(&mut self, position: u64) -> Option<&mut usize> {
        let offset = position.checked_sub(self.start)?;
        Some(match self.items.get_mut(offset as usize) {
            Some(item) => &mut item.readers,
            None => &mut self.readers_at_end,
        })
    }

    /// Drops the items that no subscriber needs, and the oldest ones beyond the limit.
    fn trim(&mut self) {
        while let Some(oldest) = self.items.front()
            && (oldest.readers == 0 || self.bytes > BACKLOG_BYTES_MAX)
        {
            self.bytes -= oldest.bytes;
            self.items.pop_front();
            self.start += 1;
        }
    }

    fn leave(&mut self, position: u64) {
        if let Some(readers) = self.readers_at(position) {
            *readers -= 1;
        }
        self.trim();
    }
}

impl Subscriber {
    /// Waits for the next command. Dropping the future loses none.
    ///
    /// # Errors
    /// The stream has ended, and the subscriber should be dropped.
    pub async fn next(&mut self) -> Result<AppliedCommand, ChangesEnd> {
        loop {
            if let Some(change) = self.try_next() {
                return change;
            }
            // A change before the close is reported first.
            if self.changed.changed().await.is_err() {
                return Err(ChangesEnd::Stopped);
            }
        }
    }

    fn try_next(&mut self) -> Option<Result<AppliedCommand, ChangesEnd>> {
        let mut backlog = lock(&self.backlog);
        let Some(offset) = self.position.checked_sub(backlog.start) else {
            return Some(Err(ChangesEnd::FellBehind));
        };
        let change = backlog.items.get(offset as usize)?.change.clone();

        let next = backlog.readers_at(self.position + 1);
        *next.expect("the item before it exists") += 1;
        backlog.leave(self.position);
        self.position += 1;
        Some(change)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        lock(&self.backlog).leave(self.position);
    }
}

fn lock(backlog: &Mutex<Backlog>) -> MutexGuard<'_, Backlog> {
    // No holder of the lock panics.
    backlog.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn poll_next(subscriber: &mut Subscriber) -> Poll<Result<Bytes, ChangesEnd>> {
        let next = pin!(subscriber.next()).poll(&mut Context::from_waker(Waker::noop()));
        next.map_ok(|applied| applied.command)
    }

    #[test]
    fn only_the_subscriber_beyond_the_limit_falls_behind_and_its_backlog_is_freed() {
        let publisher = Publisher::default();
        let mut reading = publisher.subscribe();
        let mut stalled = publisher.subscribe();
        let output = Bytes::from(vec![0; 1 << 20]);
        for _ in 0..BACKLOG_BYTES_MAX / output.len() {
            publisher.publish(b"put", output.clone());
            assert_eq!(poll_next(&mut reading), Poll::Ready(Ok("put".into())));
        }

        assert_eq!(lock(&publisher.backlog).bytes, 0);
        assert_eq!(poll_next(&mut reading), Poll::Pending);
        let end = Err(ChangesEnd::FellBehind);
        assert_eq!(poll_next(&mut stalled), Poll::Ready(end));
    }

    #[test]
    fn commands_before_a_snapshot_or_a_stop_are_delivered_first() {
        let publisher = Publisher::default();
        let mut early = publisher.subscribe();
        publisher.publish(b"one", Bytes::new());
        publisher.report_snapshot();
        let mut late = publisher.subscribe();
        publisher.publish(b"two", Bytes::new());
        drop(publisher);

        assert_eq!(poll_next(&mut early), Poll::Ready(Ok("one".into())));
        assert_eq!(
            poll_next(&mut early),
            Poll::Ready(Err(ChangesEnd::Snapshot))
        );
        assert_eq!(poll_next(&mut late), Poll::Ready(Ok("two".into())));
        assert_eq!(poll_next(&mut late), Poll::Ready(Err(ChangesEnd::Stopped)));
    }
}
