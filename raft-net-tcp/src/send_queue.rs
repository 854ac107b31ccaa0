//! The bounded queue of frames that wait to be sent on one connection. Many callers add frames, and
//! the connection's task takes them.
//!
//! A frame that was taken may have been sent. A frame that is still in the queue was not.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard};
use std::task::Context;

use tokio::sync::Notify;

use crate::config::RoleConfig;
use crate::error::SendError;
use crate::frame::{Body, HEADER_BYTES, KIND_MAX};
use crate::refusal::Refusal;
use crate::sync::{WakerSlot, lock};

/// What a full queue does with a new frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overflow {
    /// Drops the oldest frames, for protocols that repeat lost messages and need the newest.
    DropOldest,
    /// Rejects the new frame with [`SendError::Full`].
    Reject,
}

#[derive(Debug)]
pub(crate) struct QueuedFrame {
    pub(crate) kind: u8,
    pub(crate) request_id: u64,
    pub(crate) body: Body,
    body_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct SendQueue {
    inner: Mutex<Inner>,
    drained: Notify,
    overflow: Overflow,
    frames_max: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct Inner {
    frames: VecDeque<QueuedFrame>,
    bytes: usize,
    body_bytes_max: u32,
    closed: bool,
    /// The reason to send to the other side, if the queue was closed with one.
    refusal: Option<Refusal>,
    dropped: u64,
    /// The total size of all frames that the connection's task has taken, with headers.
    drained_bytes: u64,
    task: WakerSlot,
    /// The number of callers that wait for capacity.
    waiting_for_capacity: usize,
}

impl SendQueue {
    pub(crate) fn new(limits: &RoleConfig, overflow: Overflow) -> SendQueue {
        SendQueue {
            inner: Mutex::new(Inner {
                frames: VecDeque::new(),
                bytes: 0,
                // This side's limit applies until the handshake reveals the other side's.
                body_bytes_max: limits.frame_bytes_max,
                closed: false,
                refusal: None,
                dropped: 0,
                drained_bytes: 0,
                task: WakerSlot::default(),
                waiting_for_capacity: 0,
            }),
            drained: Notify::new(),
            overflow,
            frames_max: limits.send_queue_frames,
            bytes_max: limits.send_queue_bytes,
        }
    }

    /// Sets the largest allowed body, once the handshake has negotiated it.
    pub(crate) fn set_body_bytes_max(&self, max: u32) {
        lock(&self.inner).body_bytes_max = max;
    }

    pub(crate) fn push(&self, kind: u8, request_id: u64, body: Body) -> Result<(), SendError> {
        self.try_push(kind, request_id, body)
            .map_err(|(error, _)| error)
    }

    /// Queues a frame, and first waits while the queue is full.
    pub(crate) async fn push_when_ready(
        &self,
        kind: u8,
        request_id: u64,
        mut body: Body,
    ) -> Result<(), SendError> {
        // The caller counts as waiting until this future completes or is dropped.
        let waiting = Waiting::new(self);
        loop {
            // Subscribe before trying to push, so that no notification in between is missed.
            let drained = self.drained.notified();
            match self.try_push(kind, request_id, body) {
                Ok(()) => break,
                Err((SendError::Full, back)) => body = back,
                Err((error, _)) => return Err(error),
            }
            drained.await;
        }

        drop(waiting);
        Ok(())
    }

    fn try_push(&self, kind: u8, request_id: u64, body: Body) -> Result<(), (SendError, Body)> {
        let body_bytes = body.len();
        let mut inner = lock(&self.inner);

        // An error returns the body, so that a waiting caller can try again without a copy.
        if let Err(error) = inner.check(kind, body_bytes) {
            return Err((error, body));
        }

        let bytes = HEADER_BYTES + body_bytes;
        while inner.frames.len() >= self.frames_max || inner.bytes + bytes > self.bytes_max {
            // An empty queue accepts a frame above its byte limit, which could otherwise never be
            // sent.
            if inner.frames.is_empty() {
                break;
            }
            match self.overflow {
                Overflow::DropOldest => inner.drop_oldest(),
                Overflow::Reject => return Err((SendError::Full, body)),
            }
        }

        enqueue(inner, kind, request_id, body);
        Ok(())
    }

    /// Queues a frame even if the queue is full. The caller must bound the number of such frames
    /// with [`below_limits`](Self::below_limits).
    pub(crate) fn push_beyond_limits(
        &self,
        kind: u8,
        request_id: u64,
        body: Body,
    ) -> Result<(), SendError> {
        let inner = lock(&self.inner);
        inner.check(kind, body.len())?;
        enqueue(inner, kind, request_id, body);
        Ok(())
    }

    /// Waits until the queue is below its limits, or closed.
    pub(crate) async fn below_limits(&self) {
        let is_full = || {
            let inner = lock(&self.inner);
            !inner.closed && (inner.frames.len() >= self.frames_max || inner.bytes > self.bytes_max)
        };
        if !is_full() {
            return;
        }

        let _waiting = Waiting::new(self);
        loop {
            // Subscribe before checking the limits, so that no notification in between is missed.
            let drained = self.drained.notified();
            if !is_full() {
                return;
            }
            drained.await;
        }
    }

    /// Whether frames wait to be sent.
    pub(crate) fn has_frames(&self) -> bool {
        !lock(&self.inner).frames.is_empty()
    }

    /// Moves frames to `batch`, up to `budget_bytes`. After this, the next new frame wakes the
    /// connection's task. Returns whether the queue is closed.
    pub(crate) fn drain(
        &self,
        cx: &Context<'_>,
        batch: &mut Vec<QueuedFrame>,
        budget_bytes: usize,
    ) -> bool {
        let mut inner = lock(&self.inner);
        let mut taken = 0;
        // A closed queue ignores the budget and returns all frames, because this is the last drain.
        while taken < budget_bytes || inner.closed {
            let Some(frame) = inner.frames.pop_front() else {
                break;
            };
            taken += HEADER_BYTES + frame.body_bytes;
            batch.push(frame);
        }

        inner.bytes -= taken;
        inner.drained_bytes += taken as u64;
        inner.task.register(cx);

        let closed = inner.closed;
        let notify = taken > 0 && inner.waiting_for_capacity > 0;
        drop(inner);

        if notify {
            self.drained.notify_waiters();
        }
        closed
    }

    /// Closes the queue for new frames. The queued frames can still be drained.
    pub(crate) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.closed = true;
        let wake = inner.task.take();
        drop(inner);
        wake.wake();

        // The callers that wait for capacity get an error now.
        self.drained.notify_waiters();
    }

    /// Like [`close`](Self::close), but with a reason for the other side.
    pub(crate) fn close_with(&self, refusal: Refusal) {
        lock(&self.inner).refusal.get_or_insert(refusal);
        self.close();
    }

    /// Removes and returns the reason that was passed to [`close_with`](Self::close_with).
    pub(crate) fn take_refusal(&self) -> Option<Refusal> {
        lock(&self.inner).refusal.take()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.inner).closed
    }

    /// Drops all queued frames, and counts them as dropped.
    pub(crate) fn clear(&self) {
        let mut inner = lock(&self.inner);
        inner.dropped += inner.frames.len() as u64;
        inner.frames.clear();
        inner.bytes = 0;
        drop(inner);
        self.drained.notify_waiters();
    }

    pub(crate) fn dropped(&self) -> u64 {
        lock(&self.inner).dropped
    }

    pub(crate) fn drained_bytes(&self) -> u64 {
        lock(&self.inner).drained_bytes
    }

    /// The request ids of the frames in the queue.
    pub(crate) fn unsent(&self) -> Vec<u64> {
        lock(&self.inner)
            .frames
            .iter()
            .map(|frame| frame.request_id)
            .collect()
    }
}

/// Adds a frame, and wakes the connection's task after unlocking the queue.
fn enqueue(mut inner: MutexGuard<'_, Inner>, kind: u8, request_id: u64, body: Body) {
    let body_bytes = body.len();
    inner.bytes += HEADER_BYTES + body_bytes;
    inner.frames.push_back(QueuedFrame {
        kind,
        request_id,
        body,
        body_bytes,
    });

    let wake = inner.task.take();
    drop(inner);
    wake.wake();
}

impl Inner {
    /// Checks that a frame can be sent on this connection.
    fn check(&self, kind: u8, body_bytes: usize) -> Result<(), SendError> {
        if self.closed {
            return Err(SendError::Closed);
        }
        if kind > KIND_MAX {
            return Err(SendError::ReservedKind { kind });
        }
        let max = self.body_bytes_max;
        if body_bytes > max as usize {
            return Err(SendError::TooLarge { body_bytes, max });
        }
        Ok(())
    }

    fn drop_oldest(&mut self) {
        if let Some(frame) = self.frames.pop_front() {
            self.bytes -= HEADER_BYTES + frame.body_bytes;
            self.dropped += 1;
        }
    }
}

/// Counts a waiting caller, so that `drain` sends notifications only if necessary.
struct Waiting<'a>(&'a SendQueue);

impl<'a> Waiting<'a> {
    fn new(queue: &'a SendQueue) -> Self {
        lock(&queue.inner).waiting_for_capacity += 1;
        Waiting(queue)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        lock(&self.0.inner).waiting_for_capacity -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::config::NetworkConfig;

    fn queue(overflow: Overflow) -> SendQueue {
        let limits = RoleConfig {
            send_queue_frames: 3,
            send_queue_bytes: 300,
            ..NetworkConfig::default().peer
        };
        SendQueue::new(&limits, overflow)
    }

    fn drained(queue: &SendQueue) -> Vec<u64> {
        let mut batch = Vec::new();
        queue.drain(&Context::from_waker(Waker::noop()), &mut batch, usize::MAX);
        batch.iter().map(|frame| frame.request_id).collect()
    }

    /// A queue that is not emptied stays bounded, and keeps the newest frames.
    #[test]
    fn drop_oldest_keeps_the_newest() {
        let queue = queue(Overflow::DropOldest);
        for id in 0..10 {
            queue.push(1, id, "x".into()).unwrap();
        }
        assert_eq!(queue.dropped(), 7);
        assert_eq!(drained(&queue), [7, 8, 9]);
    }

    #[test]
    fn bytes_are_bounded_too_but_one_frame_always_fits() {
        let queue = queue(Overflow::DropOldest);
        queue.push(1, 1, "small".into()).unwrap();
        queue.push(1, 2, vec![0; 1000].into()).unwrap();
        assert_eq!(drained(&queue), [2]);
    }

    #[test]
    fn reject_says_so() {
        let queue = queue(Overflow::Reject);
        for id in 0..3 {
            queue.push(1, id, "x".into()).unwrap();
        }
        assert_eq!(queue.push(1, 3, "x".into()), Err(SendError::Full));
        assert_eq!(queue.unsent(), [0, 1, 2]);
        queue.close();
        assert_eq!(queue.push(1, 4, "x".into()), Err(SendError::Closed));
        assert_eq!(drained(&queue), [0, 1, 2]);
    }

    #[test]
    fn limits_are_checked_before_anything_else() {
        let queue = queue(Overflow::Reject);
        queue.set_body_bytes_max(10);
        assert_eq!(
            queue.push(0xF0, 1, "x".into()),
            Err(SendError::ReservedKind { kind: 0xF0 })
        );
        assert_eq!(
            queue.push(1, 1, vec![0; 11].into()),
            Err(SendError::TooLarge {
                body_bytes: 11,
                max: 10
            })
        );
    }

    #[tokio::test]
    async fn waiting_for_capacity() {
        let queue = std::sync::Arc::new(queue(Overflow::Reject));
        for id in 0..3 {
            queue.push(1, id, "x".into()).unwrap();
        }
        let waiter = tokio::spawn({
            let queue = queue.clone();
            async move { queue.push_when_ready(1, 3, "x".into()).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        assert_eq!(drained(&queue), [0, 1, 2]);
        waiter.await.unwrap().unwrap();
        assert_eq!(drained(&queue), [3]);
    }
}
