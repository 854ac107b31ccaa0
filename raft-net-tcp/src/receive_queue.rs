//! The bounded queue of received frames that wait for the caller, one for each connection.
//!
//! When the queue is full, the connection's task stops reading. TCP then slows the other side down.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use crate::error::CloseReason;
use crate::frame::{Frame, HEADER_BYTES};
use crate::link::LastReceived;
use crate::lock_and_waker::{WakerSlot, lock};

#[derive(Debug)]
pub(crate) struct ReceiveQueue {
    inner: Mutex<ReceiveQueueState>,
    bytes_max: usize,
    pub(crate) last_received: Arc<LastReceived>,
}

#[derive(Debug, Default)]
struct ReceiveQueueState {
    frames: Vec<Frame>,
    queued_bytes: usize,
    close_reason: Option<CloseReason>,
    consumer_waker: WakerSlot,
    task_waker: WakerSlot,
}

impl ReceiveQueue {
    pub(crate) fn new(bytes_max: usize, last_received: Arc<LastReceived>) -> ReceiveQueue {
        ReceiveQueue {
            inner: Mutex::default(),
            bytes_max,
            last_received,
        }
    }

    /// Moves all `frames` to the queue.
    pub(crate) fn deliver(&self, frames: &mut Vec<Frame>) {
        let mut inner = lock(&self.inner);
        inner.queued_bytes += frames
            .iter()
            .map(|frame| HEADER_BYTES + frame.body.len())
            .sum::<usize>();

        // Usually the queue is empty, and a swap avoids moving the frames.
        if inner.frames.is_empty() {
            std::mem::swap(&mut inner.frames, frames);
        } else {
            inner.frames.append(frames);
        }

        let wake = inner.consumer_waker.take();
        drop(inner);
        wake.wake();
    }

    /// Ready if the queue is not full. Otherwise, the connection's task is woken when it has
    /// capacity again.
    pub(crate) fn poll_capacity(&self, cx: &Context<'_>) -> Poll<()> {
        let mut inner = lock(&self.inner);
        if inner.queued_bytes < self.bytes_max {
            return Poll::Ready(());
        }
        inner.task_waker.register(cx);
        Poll::Pending
    }

    pub(crate) fn close(&self, reason: CloseReason) {
        let mut inner = lock(&self.inner);
        inner.close_reason.get_or_insert(reason);
        let wake = inner.consumer_waker.take();
        drop(inner);
        wake.wake();
    }

    pub(crate) fn close_reason(&self) -> Option<CloseReason> {
        lock(&self.inner).close_reason.clone()
    }

    /// Returns all waiting frames, at least one. Returns the close reason only after the last
    /// frame.
    pub(crate) fn poll_take(&self, cx: &Context<'_>) -> Poll<Result<Vec<Frame>, CloseReason>> {
        let mut inner = lock(&self.inner);
        if inner.frames.is_empty() {
            if let Some(reason) = &inner.close_reason {
                return Poll::Ready(Err(reason.clone()));
            }
            inner.consumer_waker.register(cx);
            return Poll::Pending;
        }

        let frames = std::mem::take(&mut inner.frames);
        inner.queued_bytes = 0;

        let wake = inner.task_waker.take();
        // Unlock first, so that the woken task does not have to wait for the lock.
        drop(inner);
        wake.wake();
        Poll::Ready(Ok(frames))
    }
}
