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
use crate::lock_and_waker::{WakerSlot, lock};
use crate::refusal::Refusal;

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
    inner: Mutex<SendQueueState>,
    capacity_freed: Notify,
    overflow: Overflow,
    frames_max: usize,
    bytes_max: usize,
}

#[derive(Debug)]
struct SendQueueState {
    frames: VecDeque<QueuedFrame>,
    queued_bytes: usize,
    body_bytes_max: u32,
    /// Whether the other side discards all frames.
    is_one_way: bool,
    is_closed: bool,
    /// The reason to send to the other side, if the queue was closed with one.
    close_refusal: Option<Refusal>,
    dropped_frames: u64,
    /// The total size of all frames that the connection's task has taken, with headers.
    drained_bytes: u64,
    task_waker: WakerSlot,
    /// The number of callers that wait for capacity.
    waiting_for_capacity: usize,
}

impl SendQueue {
    pub(crate) fn new(limits: &RoleConfig, overflow: Overflow) -> SendQueue {
        SendQueue {
            inner: Mutex::new(SendQueueState {
                frames: VecDeque::new(),
                queued_bytes: 0,
                // This side's limit applies until the handshake reveals the other side's.
                body_bytes_max: limits.frame_bytes_max,
                is_one_way: false,
                is_closed: false,
                close_refusal: None,
                dropped_frames: 0,
                drained_bytes: 0,
                task_waker: WakerSlot::default(),
                waiting_for_capacity: 0,
            }),
            capacity_freed: Notify::new(),
            overflow,
            frames_max: limits.send_queue_frames,
            bytes_max: limits.send_queue_bytes,
        }
    }

    /// Sets the largest allowed body, once the handshake has negotiated it.
    pub(crate) fn set_body_bytes_max(&self, max: u32) {
        lock(&self.inner).body_bytes_max = max;
    }

    /// Rejects all frames, because the other side would discard them.
    pub(crate) fn set_one_way(&self) {
        lock(&self.inner).is_one_way = true;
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
        let waiting = CapacityWaiter::new(self);
        loop {
            // Subscribe before trying to push, so that no notification in between is missed.
            let drained = self.capacity_freed.notified();
            match self.try_push(kind, request_id, body) {
                Ok(()) => break,
                Err((SendError::Full, returned_body)) => body = returned_body,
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
        if let Err(error) = inner.check_frame(kind, body_bytes) {
            return Err((error, body));
        }

        let bytes = HEADER_BYTES + body_bytes;
        while inner.frames.len() >= self.frames_max || inner.queued_bytes + bytes > self.bytes_max {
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

        push_frame_and_wake(inner, kind, request_id, body);
        Ok(())
    }

    /// Queues a frame even if the queue is full. The caller must bound the number of such frames
    /// with [`wait_until_below_limits`](Self::wait_until_below_limits).
    pub(crate) fn push_beyond_limits(
        &self,
        kind: u8,
        request_id: u64,
        body: Body,
    ) -> Result<(), SendError> {
        let inner = lock(&self.inner);
        inner.check_frame(kind, body.len())?;
        push_frame_and_wake(inner, kind, request_id, body);
        Ok(())
    }

    /// Waits until the queue is below its limits, or closed.
    pub(crate) async fn wait_until_below_limits(&self) {
        let is_full = || {
            let inner = lock(&self.inner);
            !inner.is_closed
                && (inner.frames.len() >= self.frames_max || inner.queued_bytes > self.bytes_max)
        };
        if !is_full() {
            return;
        }

        let _waiting = CapacityWaiter::new(self);
        loop {
            // Subscribe before checking the limits, so that no notification in between is missed.
            let drained = self.capacity_freed.notified();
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
        let mut taken_bytes = 0;
        // A closed queue ignores the budget and returns all frames, because this is the last drain.
        while taken_bytes < budget_bytes || inner.is_closed {
            let Some(frame) = inner.frames.pop_front() else {
                break;
            };
            taken_bytes += HEADER_BYTES + frame.body_bytes;
            batch.push(frame);
        }

        inner.queued_bytes -= taken_bytes;
        inner.drained_bytes += taken_bytes as u64;
        inner.task_waker.register(cx);

        let is_closed = inner.is_closed;
        let should_notify = taken_bytes > 0 && inner.waiting_for_capacity > 0;
        drop(inner);

        if should_notify {
            self.capacity_freed.notify_waiters();
        }
        is_closed
    }

    /// Closes the queue for new frames. The queued frames can still be drained.
    pub(crate) fn close(&self) {
        let mut inner = lock(&self.inner);
        inner.is_closed = true;
        let wake = inner.task_waker.take();
        drop(inner);
        wake.wake();

        // The callers that wait for capacity get an error now.
        self.capacity_freed.notify_waiters();
    }

    /// Like [`close`](Self::close), but with a reason for the other side.
    pub(crate) fn close_with(&self, refusal: Refusal) {
        lock(&self.inner).close_refusal.get_or_insert(refusal);
        self.close();
    }

    /// Removes and returns the reason that was passed to [`close_with`](Self::close_with).
    pub(crate) fn take_refusal(&self) -> Option<Refusal> {
        lock(&self.inner).close_refusal.take()
    }

    pub(crate) fn is_closed(&self) -> bool {
        lock(&self.inner).is_closed
    }

    /// Drops all queued frames, and counts them as dropped.
    pub(crate) fn clear(&self) {
        let mut inner = lock(&self.inner);
        inner.dropped_frames += inner.frames.len() as u64;
        inner.frames.clear();
        inner.queued_bytes = 0;
        drop(inner);
        self.capacity_freed.notify_waiters();
    }

    pub(crate) fn dropped_frames(&self) -> u64 {
        lock(&self.inner).dropped_frames
    }

    pub(crate) fn drained_bytes(&self) -> u64 {
        lock(&self.inner).drained_bytes
    }

    /// Whether no frame has been sent or waits to be sent.
    pub(crate) fn is_unused(&self) -> bool {
        let inner = lock(&self.inner);
        inner.drained_bytes == 0 && inner.frames.is_empty()
    }

    /// The request ids of the frames in the queue.
    pub(crate) fn unsent_request_ids(&self) -> Vec<u64> {
        lock(&self.inner)
            .frames
            .iter()
            .map(|frame| frame.request_id)
            .collect()
    }
}

/// Adds a frame, and wakes the connection's task after unlocking the queue.
fn push_frame_and_wake(
    mut inner: MutexGuard<'_, SendQueueState>,
    kind: u8,
    request_id: u64,
    body: Body,
) {
    let body_bytes = body.len();
    inner.queued_bytes += HEADER_BYTES + body_bytes;
    inner.frames.push_back(QueuedFrame {
        kind,
        request_id,
        body,
        body_bytes,
    });

    let wake = inner.task_waker.take();
    drop(inner);
    wake.wake();
}

impl SendQueueState {
    /// Checks that a frame can be sent on this connection.
    fn check_frame(&self, kind: u8, body_bytes: usize) -> Result<(), SendError> {
        if self.is_closed {
            return Err(SendError::Closed);
        }
        if self.is_one_way {
            return Err(SendError::OneWay);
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
            self.queued_bytes -= HEADER_BYTES + frame.body_bytes;
            self.dropped_frames += 1;
        }
    }
}

/// Counts a waiting caller, so that `drain` sends notifications only if necessary.
struct CapacityWaiter<'a>(&'a SendQueue);

impl<'a> CapacityWaiter<'a> {
    fn new(queue: &'a SendQueue) -> Self {
        lock(&queue.inner).waiting_for_capacity += 1;
        CapacityWaiter(queue)
    }
}

impl Drop for CapacityWaiter<'_> {
    fn drop(&mut self) {
        lock(&self.0.inner).waiting_for_capacity -= 1;
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::config::NetworkConfig;

    fn small_queue(overflow: Overflow) -> SendQueue {
        let limits = RoleConfig {
            send_queue_frames: 3,
            send_queue_bytes: 300,
            ..NetworkConfig::default().peer
        };
        SendQueue::new(&limits, overflow)
    }

    fn drain_request_ids(queue: &SendQueue) -> Vec<u64> {
        let mut batch = Vec::new();
        queue.drain(&Context::from_waker(Waker::noop()), &mut batch, usize::MAX);
        batch.iter().map(|frame| frame.request_id).collect()
    }

    /// A queue that is not emptied stays bounded, and keeps the newest frames.
    #[test]
    fn drop_oldest_queue_keeps_the_newest_frames() {
        let queue = small_queue(Overflow::DropOldest);
        for id in 0..10 {
            queue.push(1, id, "x".into()).unwrap();
        }
        assert_eq!(queue.dropped_frames(), 7);
        assert_eq!(drain_request_ids(&queue), [7, 8, 9]);
    }

    #[test]
    fn byte_limit_drops_old_frames_but_one_oversized_frame_fits() {
        let queue = small_queue(Overflow::DropOldest);
        queue.push(1, 1, "small".into()).unwrap();
        queue.push(1, 2, vec![0; 1000].into()).unwrap();
        assert_eq!(drain_request_ids(&queue), [2]);
    }

    #[test]
    fn rejecting_queue_returns_full_and_keeps_queued_frames() {
        let queue = small_queue(Overflow::Reject);
        for id in 0..3 {
            queue.push(1, id, "x".into()).unwrap();
        }
        assert_eq!(queue.push(1, 3, "x".into()), Err(SendError::Full));
        assert_eq!(queue.unsent_request_ids(), [0, 1, 2]);
        queue.close();
        assert_eq!(queue.push(1, 4, "x".into()), Err(SendError::Closed));
        assert_eq!(drain_request_ids(&queue), [0, 1, 2]);
    }

    #[test]
    fn push_rejects_reserved_kinds_and_oversized_bodies() {
        let queue = small_queue(Overflow::Reject);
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
    async fn push_when_ready_waits_until_the_queue_is_drained() {
        let queue = std::sync::Arc::new(small_queue(Overflow::Reject));
        for id in 0..3 {
            queue.push(1, id, "x".into()).unwrap();
        }
        let waiter = tokio::spawn({
            let queue = queue.clone();
            async move { queue.push_when_ready(1, 3, "x".into()).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiter.is_finished());
        assert_eq!(drain_request_ids(&queue), [0, 1, 2]);
        waiter.await.unwrap().unwrap();
        assert_eq!(drain_request_ids(&queue), [3]);
    }
}
