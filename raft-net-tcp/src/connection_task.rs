//! The task of a connection. It moves bytes between the socket and the [`Connection`], and frames
//! between the connection and the queues.
//!
//! One task serves both directions, so the connection needs no lock. All queued frames are sent
//! with one vectored write, and all frames of one read are delivered together.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWrite};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tracing::{debug, warn};

use crate::client::PendingRequests;
use crate::connection::{Connection, Event};
use crate::error::{CloseError, CloseReason};
use crate::frame::Frame;
use crate::handshake::{Hello, Role};
use crate::linger::Linger;
use crate::receive_queue::ReceiveQueue;
use crate::send_queue::{QueuedFrame, SendQueue};
use crate::transport::Stream;

/// The limit on encoded bytes that wait for the socket. Beyond it, frames stay in the send queue,
/// where they can still be dropped.
const TRANSMIT_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of slices in a vectored write.
const WRITE_SLICES_MAX: usize = 64;

/// The timeout for each step of telling the other side why it is refused.
const REFUSAL_STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for all these steps together.
const REFUSAL_TOTAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A frame that was still queued when the connection was closed.
struct LastFrame {
    request_id: u64,
    /// Where the frame ends in the bytes that are left to send.
    end_offset: usize,
}

/// Where received frames go.
pub(crate) enum FrameDestination {
    Queue(Arc<ReceiveQueue>),
    /// Responses go directly to a client's pending requests, without another task.
    Requests(Arc<PendingRequests>),
    /// Received frames are discarded, because the connection is only for sending.
    Discard,
}

/// Drives a sans-I/O [`Connection`] with a socket and a timer.
pub(crate) struct ConnectionTask {
    stream: Box<dyn Stream>,
    connection: Connection,
    pub(crate) time_origin: Instant,
    timer: Pin<Box<Sleep>>,
    outgoing_frames: Vec<QueuedFrame>,
    last_frames: Vec<LastFrame>,
    received_frames: Vec<Frame>,
    /// The number of frames in the last batch, as an estimate for the next one.
    last_batch_len: usize,
    /// Whether the previous loop iteration postponed sending, to batch more frames.
    is_send_postponed: bool,
    /// Whether the stream may still buffer written bytes. TLS does.
    needs_flush: bool,
}

impl ConnectionTask {
    /// Creates the task. All times that `connection` gets are measured from `time_origin`.
    pub(crate) fn new(
        stream: Box<dyn Stream>,
        connection: Connection,
        time_origin: Instant,
    ) -> ConnectionTask {
        ConnectionTask {
            stream,
            connection,
            time_origin,
            // The timer fires at once. `poll_timer` then sets the real deadline.
            timer: Box::pin(sleep_until(time_origin)),
            outgoing_frames: Vec::new(),
            last_frames: Vec::new(),
            received_frames: Vec::new(),
            last_batch_len: 0,
            is_send_postponed: false,
            needs_flush: false,
        }
    }

    /// Moves the connection to the current runtime.
    pub(crate) fn enter_runtime(&mut self) -> io::Result<()> {
        self.stream.socket().enter_runtime()?;
        // A timer belongs to the runtime in which it was made.
        self.timer = Box::pin(sleep_until(self.time_origin));
        Ok(())
    }

    pub(crate) fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    pub(crate) fn now(&self) -> Duration {
        self.time_origin.elapsed()
    }

    /// Waits for the hello of the other side.
    pub(crate) async fn wait_for_hello(&mut self) -> Result<Hello, CloseReason> {
        poll_fn(|cx| {
            loop {
                match self.connection.next_event() {
                    Some(Event::Hello(hello)) => return Poll::Ready(Ok(hello)),
                    Some(Event::Closed(reason)) => return Poll::Ready(Err(reason)),
                    Some(Event::Frame(_)) => {
                        unreachable!("a connection delivers no frame before the hello")
                    }
                    None => ready!(self.poll_io(cx, true)),
                }
            }
        })
        .await
    }

    /// Writes all unsent bytes to the socket. Returns early if the connection closes.
    pub(crate) async fn flush(&mut self) {
        poll_fn(|cx| {
            while self.connection.close_reason().is_none() {
                if self.connection.transmit_bytes() > 0 {
                    ready!(self.poll_write(cx));
                } else if self.needs_flush {
                    // A TLS stream may still hold bytes that it has accepted.
                    ready!(self.poll_flush(cx));
                } else {
                    break;
                }
            }
            Poll::Ready(())
        })
        .await;
    }

    /// Moves frames in both directions until the connection is closed. Call
    /// [`ConnectionTask::linger`] afterwards.
    pub(crate) async fn run(
        &mut self,
        queue: &SendQueue,
        delivery: &FrameDestination,
    ) -> CloseReason {
        // Peers yield less often than clients, so that many clients cannot slow replication.
        if matches!(self.connection.role(), Some(Role::Peer | Role::PeerBulk)) {
            self.stream.socket().exempt_from_byte_budget();
        }
        poll_fn(|cx| self.poll_run(cx, queue, delivery)).await
    }

    fn poll_run(
        &mut self,
        cx: &mut Context<'_>,
        queue: &SendQueue,
        delivery: &FrameDestination,
    ) -> Poll<CloseReason> {
        loop {
            // Deliver first, because frames may have arrived together with the hello.
            if let Some(reason) = self.deliver_received_frames(delivery) {
                return Poll::Ready(reason);
            }

            if !self.postpone_send_once(cx, queue, delivery) {
                self.encode_queued_frames(cx, queue);
            }

            // While the caller is slow, nothing is read. TCP then slows the other side down.
            let reading = match delivery {
                FrameDestination::Queue(receive_queue) => {
                    let received_at = self.connection.last_received_at();
                    receive_queue.last_received.set(received_at);
                    receive_queue.poll_capacity(cx).is_ready()
                }
                FrameDestination::Requests(_) | FrameDestination::Discard => true,
            };
            self.connection
                .set_reading(reading, self.time_origin.elapsed());

            // If the connection is closed, the next iteration returns the reason.
            if self.connection.close_reason().is_none() {
                ready!(self.poll_io(cx, reading));
            }
        }
    }

    /// Decides whether to postpone sending by one loop iteration. Other tasks that are ready to run
    /// may add frames, which then share the write. A `Peer` never postpones, because it rarely has
    /// more to send at the same moment.
    fn postpone_send_once(
        &mut self,
        cx: &Context<'_>,
        queue: &SendQueue,
        delivery: &FrameDestination,
    ) -> bool {
        self.is_send_postponed = !self.is_send_postponed
            && matches!(delivery, FrameDestination::Queue(_))
            && self.connection.transmit_bytes() == 0
            && queue.has_frames();
        if self.is_send_postponed {
            cx.waker().wake_by_ref();
        }
        self.is_send_postponed
    }

    fn encode_queued_frames(&mut self, cx: &Context<'_>, queue: &SendQueue) {
        let budget_bytes = TRANSMIT_BYTES_MAX.saturating_sub(self.connection.transmit_bytes());
        let is_closed = queue.drain(cx, &mut self.outgoing_frames, budget_bytes);
        for frame in self.outgoing_frames.drain(..) {
            let sent = self
                .connection
                .send(frame.kind, frame.request_id, &frame.body);
            if let Err(error) = sent {
                // The queue of a peer outlives its connections, and the next one may have a lower
                // limit.
                warn!(kind = frame.kind, %error, "a frame was dropped");
            }
            if is_closed {
                self.last_frames.push(LastFrame {
                    request_id: frame.request_id,
                    end_offset: self.connection.transmit_bytes(),
                });
            }
        }

        // Close only after the last frames are encoded, because a closed connection accepts none.
        if is_closed {
            match queue.take_refusal() {
                Some(refusal) => self.connection.refuse(refusal),
                None => self.connection.close(),
            }
        }
    }

    /// Passes the received frames to `delivery`. Returns the close reason if the connection closed.
    fn deliver_received_frames(&mut self, delivery: &FrameDestination) -> Option<CloseReason> {
        let mut close_reason = None;
        while let Some(event) = self.connection.next_event() {
            match event {
                Event::Frame(frame) => {
                    if self.received_frames.is_empty() {
                        self.received_frames.reserve(self.last_batch_len);
                    }
                    self.received_frames.push(frame);
                }
                // The reason is returned after the preceding frames are delivered.
                Event::Closed(reason) => close_reason = Some(reason),
                Event::Hello(_) => {}
            }
        }

        if !self.received_frames.is_empty() {
            self.last_batch_len = self.received_frames.len();
            match delivery {
                FrameDestination::Queue(receive_queue) => {
                    receive_queue.deliver(&mut self.received_frames);
                }
                FrameDestination::Requests(requests) => requests.deliver(&mut self.received_frames),
                FrameDestination::Discard => self.received_frames.clear(),
            }
        }
        close_reason
    }

    /// Polls the socket and the timer. Ready when I/O made progress or a deadline has passed.
    fn poll_io(&mut self, cx: &mut Context<'_>, reading: bool) -> Poll<()> {
        // Always try both directions. If both sides only wrote, they would wait for each other.
        let wrote = self.poll_write(cx).is_ready();
        let flushed = self.poll_flush(cx).is_ready();
        let read = reading && self.poll_read(cx).is_ready();

        if wrote || flushed || read {
            return Poll::Ready(());
        }
        // Poll the timer last, so that bytes that have already arrived prevent a timeout.
        self.poll_timer(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.connection.transmit_bytes() == 0 {
            return Poll::Pending;
        }

        let mut slices = [IoSlice::new(&[]); WRITE_SLICES_MAX];
        let count = self.connection.transmit_slices(&mut slices);
        let slices = slices.get(..count).expect("at most all slices are filled");

        match ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices)) {
            // A write of zero bytes is an error, or this task would retry forever.
            Ok(0) => self.connection.handle_error(io::ErrorKind::WriteZero),
            Ok(bytes) => {
                self.connection
                    .handle_written(bytes, self.time_origin.elapsed());
                self.needs_flush = true;
            }
            Err(error) => self.handle_stream_error(&error),
        }
        Poll::Ready(())
    }

    /// Flushes the stream, because TLS buffers the bytes that the socket did not accept. Ready when
    /// that buffer has become empty.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.needs_flush {
            return Poll::Pending;
        }

        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.needs_flush = false;
        if let Err(error) = flushed {
            self.handle_stream_error(&error);
        }
        Poll::Ready(())
    }

    fn handle_stream_error(&mut self, error: &io::Error) {
        match self.stream.explain(error) {
            Some(reason) => self.connection.handle_tls_error(reason),
            None => self.connection.handle_error(error.kind()),
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let read = {
            let mut buffer = self.connection.read_buffer();
            // The future has no state of its own, so a new one for each poll loses nothing.
            ready!(pin!(self.stream.read_buf(&mut buffer)).poll(cx))
        };

        match read {
            Ok(0) => self.connection.handle_end(),
            Ok(bytes) => self
                .connection
                .handle_read(bytes, self.time_origin.elapsed()),
            // The other process was killed, so it sent no TLS `close_notify`. Frames have a length,
            // so truncation is still detected.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                self.connection.handle_end();
            }
            Err(error) => self.handle_stream_error(&error),
        }
        Poll::Ready(())
    }

    /// Polls the timer. Ready after the connection has handled an expired deadline.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some(deadline) = self.connection.deadline() else {
                return Poll::Pending;
            };
            let deadline = self.time_origin + deadline;

            // Most deadlines become later with each frame. Resetting the timer only when it fires
            // is cheaper.
            if self.timer.deadline() > deadline {
                self.timer.as_mut().reset(deadline);
            }
            ready!(self.timer.as_mut().poll(cx));

            let now = Instant::now();
            if deadline <= now {
                self.connection.handle_timeout(self.time_origin.elapsed());
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(deadline);
        }
    }

    /// Closes gracefully: waits until the other side has received the last frames.
    ///
    /// # Errors
    /// The other side may lack frames that were taken from the send queue.
    pub(crate) async fn linger(mut self) -> Result<(), CloseError> {
        let reason = self.connection.close_reason().cloned();
        let reason = reason.expect("only a closed connection lingers");
        let chunks = self.connection.take_transmit(self.time_origin.elapsed());

        let mut written_bytes = 0;
        let result = match reason {
            CloseReason::Local => {
                let stall_timeout = self.connection.negotiated().stall_timeout;
                let mut linger = Linger::new(self.stream, stall_timeout);
                let result = linger.run(chunks).await;
                written_bytes = linger.written_bytes;
                result
            }
            // The other side is refused or at fault, so it must not occupy a socket for long.
            _ if reason.is_other_side_reading() => {
                let mut linger = Linger::new(self.stream, REFUSAL_STALL_TIMEOUT);
                let after = REFUSAL_TOTAL_TIMEOUT;
                let result = timeout(after, linger.run(chunks)).await;
                written_bytes = linger.written_bytes;
                result.unwrap_or(Err(CloseReason::Stalled { after }))
            }
            // The other side has finished, and wants nothing more.
            CloseReason::Remote(_) | CloseReason::Ended if chunks.is_empty() => Ok(()),
            _ => Err(reason),
        };

        result.map_err(|reason| {
            debug!(%reason, "the other side did not take the last bytes");
            let frames = self.last_frames.iter();
            let unsent = frames.filter(|frame| frame.end_offset > written_bytes);
            let unsent = unsent.map(|frame| frame.request_id).collect();
            CloseError { reason, unsent }
        })
    }
}
