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

use bytes::Buf;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tracing::{debug, warn};

use crate::client::Requests;
use crate::connection::{Connection, Event};
use crate::error::CloseReason;
use crate::frame::Frame;
use crate::handshake::{Hello, Role};
use crate::receive_queue::ReceiveQueue;
use crate::send_queue::{QueuedFrame, SendQueue};
use crate::transport::Stream;

/// While this number of bytes waits for the socket, further frames stay in the queue, where they
/// can still be dropped.
const TRANSMIT_BYTES_MAX: usize = 256 * 1024;

/// The maximum number of slices in a vectored write.
const SLICES_MAX: usize = 64;

/// After a close, the time for the other side to accept more bytes, and then to close its
/// direction.
const LINGER: Duration = Duration::from_secs(1);

/// The total time after a close.
const LINGER_MAX: Duration = Duration::from_secs(30);

/// Where received frames go.
pub(crate) enum Delivery {
    Queue(Arc<ReceiveQueue>),
    /// Answers go directly to the requests, without another task.
    Requests(Arc<Requests>),
    /// The connection is only for sending.
    Discard,
}

pub(crate) struct ConnectionTask {
    stream: Box<dyn Stream>,
    connection: Connection,
    start: Instant,
    timer: Pin<Box<Sleep>>,
    drained: Vec<QueuedFrame>,
    received: Vec<Frame>,
    /// The number of frames in the last batch, as an estimate for the next one.
    received_last: usize,
    /// Whether the last round has delayed sending.
    delayed_send: bool,
    /// Whether the stream may still buffer written bytes. TLS does.
    unflushed: bool,
}

impl ConnectionTask {
    /// `start` is the zero of the connection's time.
    pub(crate) fn new(
        stream: Box<dyn Stream>,
        connection: Connection,
        start: Instant,
    ) -> ConnectionTask {
        ConnectionTask {
            stream,
            connection,
            start,
            // Fires at once. `poll_timer` then sets the right time.
            timer: Box::pin(sleep_until(start)),
            drained: Vec::new(),
            received: Vec::new(),
            received_last: 0,
            delayed_send: false,
            unflushed: false,
        }
    }

    /// Moves the connection to the current runtime.
    pub(crate) fn enter_runtime(&mut self) -> io::Result<()> {
        self.stream.socket().enter_runtime()?;
        // A timer belongs to the runtime in which it was made.
        self.timer = Box::pin(sleep_until(self.start));
        Ok(())
    }

    pub(crate) fn connection(&mut self) -> &mut Connection {
        &mut self.connection
    }

    pub(crate) fn now(&self) -> Duration {
        self.start.elapsed()
    }

    /// Waits for the hello of the other side.
    pub(crate) async fn hello(&mut self) -> Result<Hello, CloseReason> {
        poll_fn(|cx| {
            loop {
                match self.connection.next_event() {
                    Some(Event::Hello(hello)) => return Poll::Ready(Ok(hello)),
                    Some(Event::Closed(reason)) => return Poll::Ready(Err(reason)),
                    Some(Event::Frame(_)) => {
                        unreachable!("the machine delivers no frame before a hello")
                    }
                    None => ready!(self.poll_io(cx, true)),
                }
            }
        })
        .await
    }

    /// Sends everything that waits, or fails.
    pub(crate) async fn flush(&mut self) {
        poll_fn(|cx| {
            while self.connection.close_reason().is_none() {
                if self.connection.transmit_bytes() > 0 {
                    ready!(self.poll_write(cx));
                } else if self.unflushed {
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
    pub(crate) async fn run(&mut self, queue: &SendQueue, delivery: &Delivery) -> CloseReason {
        // Many clients must not slow the replication down.
        if matches!(self.connection.role(), Some(Role::Peer | Role::PeerBulk)) {
            self.stream.socket().take_long_turns();
        }
        poll_fn(|cx| self.poll_run(cx, queue, delivery)).await
    }

    fn poll_run(
        &mut self,
        cx: &mut Context<'_>,
        queue: &SendQueue,
        delivery: &Delivery,
    ) -> Poll<CloseReason> {
        loop {
            // First, because frames may have arrived together with the hello.
            if let Some(reason) = self.deliver(delivery) {
                return Poll::Ready(reason);
            }

            if !self.delays_send(cx, queue, delivery) {
                self.take_queued(cx, queue);
            }

            // While the caller is slow, nothing is read. TCP then slows the other side down.
            let reading = match delivery {
                Delivery::Queue(receive_queue) => receive_queue.poll_capacity(cx).is_ready(),
                Delivery::Requests(_) | Delivery::Discard => true,
            };
            self.connection.set_reading(reading, self.start.elapsed());

            // If it is closed, the next round returns the reason.
            if self.connection.close_reason().is_none() {
                ready!(self.poll_io(cx, reading));
            }
        }
    }

    /// Whether to delay sending by one round. Other tasks that are ready to run may add frames,
    /// which then share the write. Not between peers, which rarely have more to send at the same
    /// moment.
    fn delays_send(&mut self, cx: &Context<'_>, queue: &SendQueue, delivery: &Delivery) -> bool {
        self.delayed_send = !self.delayed_send
            && matches!(delivery, Delivery::Queue(_))
            && self.connection.transmit_bytes() == 0
            && queue.has_frames();
        if self.delayed_send {
            cx.waker().wake_by_ref();
        }
        self.delayed_send
    }

    fn take_queued(&mut self, cx: &Context<'_>, queue: &SendQueue) {
        let budget = TRANSMIT_BYTES_MAX.saturating_sub(self.connection.transmit_bytes());
        let closed = queue.drain(cx, &mut self.drained, budget);
        for frame in self.drained.drain(..) {
            let sent = self
                .connection
                .send(frame.kind, frame.request_id, &frame.body);
            if let Err(error) = sent {
                // The queue of a peer outlives its connections, and the next one may have a lower
                // limit.
                warn!(kind = frame.kind, %error, "a frame was dropped");
            }
        }

        // After the last frames, because `close` accepts none.
        if closed {
            match queue.take_refusal() {
                Some(refusal) => self.connection.refuse(refusal),
                None => self.connection.close(),
            }
        }
    }

    fn deliver(&mut self, delivery: &Delivery) -> Option<CloseReason> {
        let mut over = None;
        while let Some(event) = self.connection.next_event() {
            match event {
                Event::Frame(frame) => {
                    if self.received.is_empty() {
                        self.received.reserve(self.received_last);
                    }
                    self.received.push(frame);
                }
                // Returned at the end, because the frames before it are still delivered.
                Event::Closed(reason) => over = Some(reason),
                Event::Hello(_) => {}
            }
        }

        if !self.received.is_empty() {
            self.received_last = self.received.len();
            match delivery {
                Delivery::Queue(receive_queue) => receive_queue.deliver(&mut self.received),
                Delivery::Requests(requests) => requests.deliver(&mut self.received),
                Delivery::Discard => self.received.clear(),
            }
        }
        over
    }

    /// Ready when bytes were moved or a deadline has passed.
    fn poll_io(&mut self, cx: &mut Context<'_>, reading: bool) -> Poll<()> {
        // Always try both directions. If both sides only wrote, they would wait for each other.
        let wrote = self.poll_write(cx).is_ready();
        let flushed = self.poll_flush(cx).is_ready();
        let read = reading && self.poll_read(cx).is_ready();

        if wrote || flushed || read {
            return Poll::Ready(());
        }
        // Last, because received bytes count before the time that has passed.
        self.poll_timer(cx)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.connection.transmit_bytes() == 0 {
            return Poll::Pending;
        }

        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = self.connection.transmit_slices(&mut slices);
        let slices = slices.get(..count).unwrap_or_default();

        match ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices)) {
            // Otherwise, this task would try again forever.
            Ok(0) => self.connection.handle_error(io::ErrorKind::WriteZero),
            Ok(bytes) => {
                self.connection.handle_written(bytes, self.start.elapsed());
                self.unflushed = true;
            }
            Err(error) => self.failed(&error),
        }
        Poll::Ready(())
    }

    /// TLS buffers what the socket did not accept, and sends it only when it is asked to. Ready
    /// when the buffer has become empty.
    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.unflushed {
            return Poll::Pending;
        }

        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.unflushed = false;
        if let Err(error) = flushed {
            self.failed(&error);
        }
        Poll::Ready(())
    }

    fn failed(&mut self, error: &io::Error) {
        match self.stream.explain(error) {
            Some(why) => self.connection.handle_tls_error(why),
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
            Ok(bytes) => self.connection.handle_read(bytes, self.start.elapsed()),
            // The process was killed, so TLS did not announce the end. Frames have a length, so
            // nothing can be cut off unnoticed.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                self.connection.handle_end();
            }
            Err(error) => self.failed(&error),
        }
        Poll::Ready(())
    }

    /// Ready when a deadline has passed.
    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let Some(deadline) = self.connection.deadline() else {
                return Poll::Pending;
            };
            let deadline = self.start + deadline;

            // Most deadlines move back with each frame. Resetting the timer only when it fires is
            // cheaper.
            if self.timer.deadline() > deadline {
                self.timer.as_mut().reset(deadline);
            }
            ready!(self.timer.as_mut().poll(cx));

            let now = Instant::now();
            if deadline <= now {
                self.connection.handle_timeout(self.start.elapsed());
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(deadline);
        }
    }

    /// Waits until the other side has received the last frames. It continues to read, because
    /// closing a socket with unread bytes resets the connection, and the last frames could be lost.
    pub(crate) async fn linger(mut self) {
        let worthwhile = self
            .connection
            .close_reason()
            .is_some_and(CloseReason::other_side_listens);
        if !worthwhile {
            return;
        }

        if !matches!(timeout(LINGER_MAX, self.finish()).await, Ok(Ok(()))) {
            debug!("the other side did not take the last bytes");
        }
    }
    async fn finish(&mut self) -> io::Result<()> {
        for mut run in self.connection.take_transmit(self.start.elapsed()) {
            // The queue may be long, so only a lack of progress ends this.
            while !run.is_empty() {
                let taken = timeout(LINGER, self.stream.write(&run)).await??;
                run.advance(taken);
            }
        }

        // The other side sees the end and closes its direction, which ends the loop below.
        timeout(LINGER, self.stream.shutdown()).await??;
        let mut scratch = [0; 1024];
        timeout(LINGER, async {
            while self.stream.read(&mut scratch).await? > 0 {}
            io::Result::Ok(())
        })
        .await?
    }
}
