//! A TCP connection that can change its runtime.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::coop;
use tokio::time::Instant;

/// The task of a connection moves about this number of bytes before others get a turn. They may
/// include the node loop.
const TURN_BYTES_MAX: usize = 64 * 1024;

/// tokio ends the turn of a task after this number of operations, whatever their size.
const TURN_OPERATIONS: usize = 128;

/// A TCP connection that can change its runtime.
///
/// Handshakes run in another runtime than the connections afterwards. A socket wakes tasks only
/// through the runtime in which it is registered.
#[derive(Debug)]
pub struct Socket {
    /// Always there, except within [`Socket::enter_runtime`].
    tcp: Option<TcpStream>,
    /// During the handshake of an accepted connection.
    progress: Option<Arc<Progress>>,
    /// Whether [`TURN_BYTES_MAX`] does not apply.
    has_long_turns: bool,
    /// The slot of an accepted connection in the limit for all of them.
    _slot: Option<OwnedSemaphorePermit>,
}

/// When this side last sent something in a handshake. The other side has to answer soon after that.
/// What it sends does not count: a single byte now and then would keep its slot.
#[derive(Debug)]
pub(crate) struct Progress {
    start: Instant,
    at_ms: AtomicU64,
}

impl Progress {
    pub(crate) fn new() -> Progress {
        Progress {
            start: Instant::now(),
            at_ms: AtomicU64::new(0),
        }
    }

    fn sent_at(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.at_ms.store(ms, Ordering::Relaxed);
    }

    /// Time does not count as silence until [`resume`](Progress::resume). Returns the silence so
    /// far.
    pub(crate) fn pause(&self) -> Duration {
        let silence = self.silence();
        self.at_ms.store(u64::MAX, Ordering::Relaxed);
        silence
    }

    /// Continues with this silence.
    pub(crate) fn resume(&self, silence: Duration) {
        self.sent_at(self.start.elapsed().saturating_sub(silence));
    }

    /// How long this side has waited for the other one.
    pub(crate) fn silence(&self) -> Duration {
        let last = Duration::from_millis(self.at_ms.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(last)
    }
}

impl Socket {
    pub(crate) fn accepted(
        tcp: TcpStream,
        progress: Arc<Progress>,
        slot: OwnedSemaphorePermit,
    ) -> Socket {
        Socket {
            tcp: Some(tcp),
            progress: Some(progress),
            has_long_turns: false,
            _slot: Some(slot),
        }
    }

    /// Waits for the first byte, and leaves it in the socket. None if the other side sends none.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn first_byte(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let count = self.tcp()?.peek(&mut first).await?;
        let [byte] = first;
        Ok((count > 0).then_some(byte))
    }

    /// Registers the socket in the current runtime.
    ///
    /// # Errors
    /// The runtime does not take it. Then it cannot be used any more.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn enter_runtime(&mut self) -> io::Result<()> {
        // The handshake is over, so silence no longer counts.
        self.progress = None;
        let tcp = self.tcp.take().ok_or(io::ErrorKind::NotConnected)?;
        // Only a new registration binds the socket to this runtime.
        self.tcp = Some(TcpStream::from_std(tcp.into_std()?)?);
        Ok(())
    }

    /// The address of the other side. None if the connection has ended.
    #[must_use]
    pub fn remote(&self) -> Option<std::net::SocketAddr> {
        self.tcp.as_ref()?.peer_addr().ok()
    }

    /// Ends the connection when the other side has vanished, or takes no data, for about this time.
    /// The operating system checks that, so the protocol needs no messages for it.
    ///
    /// # Errors
    /// Those of the socket.
    pub fn end_after_silence(&mut self, silence_max: Duration) -> io::Result<()> {
        let tcp = self.tcp()?;
        // The first probe comes after half of the time, and up to three more in the rest.
        sockopt::set_tcp_keepidle(&*tcp, silence_max / 2)?;
        sockopt::set_tcp_keepintvl(&*tcp, silence_max / 6)?;

        // Also covers sent data without an acknowledgement, which keepalive does not check.
        #[cfg(target_os = "linux")]
        {
            let ms = u32::try_from(silence_max.as_millis()).unwrap_or(u32::MAX);
            sockopt::set_tcp_user_timeout(&*tcp, ms)?;
        }

        Ok(sockopt::set_socket_keepalive(&*tcp, true)?)
    }

    /// Lets the connection read and write more before others get a turn.
    pub(crate) fn take_long_turns(&mut self) {
        self.has_long_turns = true;
    }

    /// Counts bytes as operations of the task. All further ones wait for its next turn when it has
    /// used up this one, also those of other layers that read as long as there is data.
    fn count(&self, bytes: usize, cx: &mut Context<'_>) {
        if self.has_long_turns {
            return;
        }

        for _ in 0..bytes / (TURN_BYTES_MAX / TURN_OPERATIONS) {
            match coop::poll_proceed(cx) {
                Poll::Ready(operation) => operation.made_progress(),
                Poll::Pending => return,
            }
        }
    }

    /// The TCP connection.
    pub(crate) fn tcp(&mut self) -> io::Result<&mut TcpStream> {
        Ok(self.tcp.as_mut().ok_or(io::ErrorKind::NotConnected)?)
    }

    /// Writes to the TCP connection, and notes progress.
    fn write(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut TcpStream>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = write(Pin::new(self.tcp()?), cx);

        // Errors count too, because they end the connection anyway.
        if written.is_ready()
            && let Some(progress) = &self.progress
        {
            progress.sent_at(progress.start.elapsed());
        }

        if let Poll::Ready(Ok(bytes)) = written {
            self.count(bytes, cx);
        }
        written
    }
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Socket {
        Socket {
            tcp: Some(tcp),
            progress: None,
            has_long_turns: false,
            _slot: None,
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(self.tcp()?).poll_read(cx, buffer);
        self.count(buffer.filled().len().saturating_sub(before), cx);
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |tcp, cx| tcp.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |tcp, cx| tcp.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // TCP does not buffer, so this is no progress.
        Pin::new(self.tcp()?).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.tcp()?).poll_shutdown(cx)
    }
}
