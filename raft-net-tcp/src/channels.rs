//! Channels: many [`Link`]s that share one connection, the *carrier*.
//!
//! A proxy needs no socket and no handshake for each of its clients then. Each channel has its own
//! flow control, so one that is not read delays no other. `frame_format` specifies the frames.

use std::collections::HashMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::{Buf, BufMut, Bytes};

use crate::config::RoleConfig;
use crate::error::{CloseError, CloseReason, SendError};
use crate::frame::{Frame, HEADER_BYTES};
use crate::handshake::Hello;
use crate::link::{LastReceived, Link, Receiver, Sender};
use crate::lock_and_waker::{WakerSlot, lock};
use crate::receive_queue::ReceiveQueue;
use crate::refusal::Refusal;
use crate::send_queue::{Overflow, QueuedFrame, SendQueue};
use crate::transport::Security;

const KIND_OPEN: u8 = 1;
const KIND_DATA: u8 = 2;
const KIND_CREDIT: u8 = 3;
const KIND_CLOSE: u8 = 4;

/// The size of the kind and the request id before the body of a channel's frame.
const DATA_PREFIX_BYTES: u32 = 9;
/// A side sends no further frame on a channel while this many bytes of it are unacknowledged.
const WINDOW_BYTES: usize = 1 << 20;
/// The number of bytes after which a side that keeps up acknowledges them.
const CREDIT_BYTES_MIN: usize = WINDOW_BYTES / 8;

/// One side of a connection that carries channels. Both sides need the same `frame_bytes_max`.
#[derive(Debug)]
pub struct Carrier {
    sender: Sender,
    /// The properties of the connection, which its channels inherit.
    hello: Hello,
    version: u16,
    remote: SocketAddr,
    security: Security,
    last_received: Arc<LastReceived>,
    limits: RoleConfig,
    last_id: AtomicU64,
    /// The open channels, or why the connection has ended.
    channels: Mutex<Result<HashMap<u64, Arc<Channel>>, CloseReason>>,
}

#[derive(Debug)]
struct Channel {
    send_queue: Arc<SendQueue>,
    receive_queue: Arc<ReceiveQueue>,
    flow: Mutex<Flow>,
}

#[derive(Debug, Default)]
struct Flow {
    /// The sent bytes that the other side has not acknowledged.
    sent_bytes: usize,
    /// The received bytes that this side has not acknowledged.
    received_bytes: usize,
    /// Whether the other side has closed the channel, or the carrier has ended.
    has_ended: bool,
    task_waker: WakerSlot,
}

/// What the task of a channel does next.
enum Step {
    Acknowledge(usize),
    Send { is_last: bool },
    End,
}

impl Carrier {
    /// Uses a connection for channels, each of which has these limits. The returned future receives
    /// their frames, and must run until the connection ends. It passes the channels that the other
    /// side opens to `accept`. Dropping it closes all channels.
    pub fn new<F: FnMut(Link)>(
        link: Link,
        limits: &RoleConfig,
        mut accept: F,
    ) -> (Arc<Carrier>, impl Future<Output = ()> + use<F>) {
        let mut limits = limits.clone();
        limits.frame_bytes_max = limits.frame_bytes_max.saturating_sub(DATA_PREFIX_BYTES);
        let mut receiver = link.receiver;
        let carrier = Arc::new(Carrier {
            sender: link.sender,
            hello: link.hello,
            version: link.version,
            remote: link.remote,
            security: link.security,
            last_received: receiver.last_received(),
            limits,
            last_id: AtomicU64::new(0),
            channels: Mutex::new(Ok(HashMap::new())),
        });

        let guard = EndOnDrop(carrier.clone());
        let receiving = async move {
            let EndOnDrop(carrier) = &guard;
            let reason = loop {
                let received = receiver.recv_many().await.and_then(|frames| {
                    let mut frames = frames.into_iter();
                    frames.try_for_each(|frame| carrier.on_frame(frame, &mut accept))
                });
                if let Err(reason) = received {
                    break reason;
                }
            };
            carrier.end(&reason);
        };
        (carrier, receiving)
    }

    /// Opens a channel, without waiting for the other side. Its link there has `application` in its
    /// hello. Only the side that has dialed the connection may open channels.
    pub fn open(self: &Arc<Self>, application: Bytes) -> Link {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        self.add_channel(id, self.hello.clone(), Some(application))
    }

    /// Registers a channel, and starts its task, which first sends `opening` if there is one.
    fn add_channel(self: &Arc<Self>, id: u64, hello: Hello, opening: Option<Bytes>) -> Link {
        let receive_queue =
            ReceiveQueue::new(self.limits.receive_queue_bytes, self.last_received.clone());
        let channel = Arc::new(Channel {
            send_queue: Arc::new(SendQueue::new(&self.limits, Overflow::Reject)),
            receive_queue: Arc::new(receive_queue),
            flow: Mutex::default(),
        });
        match &mut *lock(&self.channels) {
            Ok(channels) => {
                channels.insert(id, channel.clone());
            }
            Err(reason) => channel.end(reason.clone()),
        }

        let send_queue = channel.send_queue.clone();
        let receive_queue = channel.receive_queue.clone();
        let carrier = self.clone();
        let task = tokio::spawn(async move {
            // After an error, the carrier has ended, and reports its reason to all channels.
            if carrier.send_frames(id, &channel, opening).await.is_err() {
                let reason = channel.receive_queue.close_reason();
                return Err(CloseError {
                    reason: reason.unwrap_or(CloseReason::Ended),
                    unsent: Vec::new(),
                });
            }
            carrier.remove_channel(id);
            channel.end(CloseReason::Local);
            Ok(())
        });

        Link {
            hello,
            version: self.version,
            remote: self.remote,
            security: self.security.clone(),
            sender: Sender::new(send_queue.clone()),
            receiver: Receiver::new(receive_queue, send_queue, task),
        }
    }

    /// Sends the frames and acknowledgements of a channel, until either side closes it.
    async fn send_frames(
        &self,
        id: u64,
        channel: &Channel,
        opening: Option<Bytes>,
    ) -> Result<(), SendError> {
        if let Some(application) = opening {
            self.sender.send(KIND_OPEN, id, application).await?;
        }

        let mut frames = Vec::new();
        loop {
            let is_last = match poll_fn(|cx| channel.poll_step(cx, &mut frames)).await {
                Step::Acknowledge(bytes) => {
                    let credit = (bytes as u64).to_le_bytes().to_vec();
                    self.sender.send(KIND_CREDIT, id, credit).await?;
                    continue;
                }
                Step::Send { is_last } => is_last,
                Step::End => return Ok(()),
            };

            for frame in std::mem::take(&mut frames) {
                self.sender.send(KIND_DATA, id, data_body(&frame)).await?;
            }
            if is_last {
                let refusal = channel.send_queue.take_refusal();
                let reason = refusal.unwrap_or(Refusal::Finished).encode();
                return self.sender.send(KIND_CLOSE, id, reason).await;
            }
        }
    }

    /// Handles a frame of the carrier. An error ends the connection.
    fn on_frame(
        self: &Arc<Self>,
        frame: Frame,
        accept: &mut impl FnMut(Link),
    ) -> Result<(), CloseReason> {
        let Frame {
            kind,
            request_id: id,
            mut body,
        } = frame;
        let invalid = || CloseReason::Refused(Refusal::UnexpectedKind { kind });

        match (kind, self.find_channel(id)) {
            (KIND_OPEN, None) => {
                let mut hello = self.hello.clone();
                // Copy the bytes, so that a channel does not keep the receive buffer in memory.
                hello.application = Bytes::copy_from_slice(&body);
                accept(self.add_channel(id, hello, None));
            }
            (KIND_DATA, Some(channel)) => {
                channel.deliver(Frame {
                    kind: body.try_get_u8().map_err(|_| invalid())?,
                    request_id: body.try_get_u64_le().map_err(|_| invalid())?,
                    body,
                });
            }
            (KIND_CREDIT, Some(channel)) => {
                let bytes = body.try_get_u64_le().map_err(|_| invalid())?;
                channel.on_credit(bytes.try_into().unwrap_or(usize::MAX));
            }
            (KIND_CLOSE, Some(channel)) => channel.end(CloseReason::Remote(Refusal::decode(body))),
            // This side has closed the channel while the frame was on its way.
            (KIND_DATA | KIND_CREDIT | KIND_CLOSE, None) => {}
            _ => return Err(invalid()),
        }
        Ok(())
    }

    fn find_channel(&self, id: u64) -> Option<Arc<Channel>> {
        lock(&self.channels).as_ref().ok()?.get(&id).cloned()
    }

    fn remove_channel(&self, id: u64) {
        if let Ok(channels) = &mut *lock(&self.channels) {
            channels.remove(&id);
        }
    }

    /// Ends the connection and all its channels.
    fn end(&self, reason: &CloseReason) {
        self.sender.close();
        let channels = std::mem::replace(&mut *lock(&self.channels), Err(reason.clone()));
        for channel in channels.unwrap_or_default().into_values() {
            channel.end(reason.clone());
        }
    }
}

struct EndOnDrop(Arc<Carrier>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end(&CloseReason::Local);
    }
}

impl Channel {
    /// Decides the next step of the channel's task. Moves the frames to send into `frames`.
    fn poll_step(&self, cx: &Context<'_>, frames: &mut Vec<QueuedFrame>) -> Poll<Step> {
        // The lock keeps the channel from ending now, so its list of unsent frames stays true.
        let mut flow = lock(&self.flow);
        flow.task_waker.register(cx);
        if flow.has_ended {
            return Poll::Ready(Step::End);
        }

        let keeps_up = || self.receive_queue.poll_capacity(cx).is_ready();
        if flow.received_bytes >= CREDIT_BYTES_MIN && keeps_up() {
            return Poll::Ready(Step::Acknowledge(std::mem::take(&mut flow.received_bytes)));
        }

        let budget_bytes = WINDOW_BYTES.saturating_sub(flow.sent_bytes);
        let is_last = self.send_queue.drain(cx, frames, budget_bytes);
        if frames.is_empty() && !is_last {
            return Poll::Pending;
        }
        let sizes = frames.iter().map(|frame| HEADER_BYTES + frame.body.len());
        flow.sent_bytes += sizes.sum::<usize>();
        Poll::Ready(Step::Send { is_last })
    }

    fn deliver(&self, frame: Frame) {
        let bytes = HEADER_BYTES + frame.body.len();
        self.receive_queue.deliver(&mut vec![frame]);

        let mut flow = lock(&self.flow);
        flow.received_bytes += bytes;
        if flow.received_bytes >= CREDIT_BYTES_MIN {
            flow.task_waker.take().wake();
        }
    }

    fn on_credit(&self, bytes: usize) {
        let mut flow = lock(&self.flow);
        flow.sent_bytes = flow.sent_bytes.saturating_sub(bytes);
        flow.task_waker.take().wake();
    }

    fn end(&self, reason: CloseReason) {
        let mut flow = lock(&self.flow);
        flow.has_ended = true;
        let wake = flow.task_waker.take();
        drop(flow);

        // The send queue is closed first, so that the list of unsent frames is final once the
        // reason is visible.
        self.send_queue.close();
        self.receive_queue.close(reason);
        wake.wake();
    }
}

/// Builds the body that carries the frame of a channel.
fn data_body(frame: &QueuedFrame) -> Vec<Bytes> {
    let mut prefix = Vec::with_capacity(DATA_PREFIX_BYTES as usize);
    prefix.put_u8(frame.kind);
    prefix.put_u64_le(frame.request_id);

    let chunks = frame.body.chunks().iter().cloned();
    std::iter::once(prefix.into()).chain(chunks).collect()
}
