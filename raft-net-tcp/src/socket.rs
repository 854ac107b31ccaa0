//! A TCP connection that can change its runtime, or a tunnel.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::coop;
use tokio::time::Instant;

use crate::platform;
use crate::tunnel::{ByteStream, Remote, Tunnel};

/// The approximate number of bytes that a connection's task reads and writes before it yields to
/// other tasks, which may include the node loop.
const BYTES_BEFORE_YIELD: usize = 64 * 1024;

/// tokio's cooperative scheduling budget: a task yields after this many operations of any size.
const OPERATIONS_BEFORE_YIELD: usize = 128;

/// A TCP connection that can change its runtime, or a [`Tunnel`].
///
/// Handshakes run in another runtime than the connections afterwards. A socket wakes tasks only
/// through the runtime in which it is registered.
#[derive(Debug)]
pub struct Socket {
    kind: SocketKind,
    /// Measures the other side's silence. Only set during the handshake of an accepted connection.
    silence_timer: Option<Arc<SilenceTimer>>,
    /// Whether the task may transfer more than [`BYTES_BEFORE_YIELD`] without yielding.
    is_exempt_from_byte_budget: bool,
    /// The permit that counts an accepted connection towards `sockets_max`.
    _permit: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum SocketKind {
    /// A TCP connection. It is `None` only within [`Socket::enter_runtime`], or after that fails.
    Tcp(Option<TcpStream>),
    Tunnel(Tunnel),
}

/// Measures how long a handshake has waited for the other side, since this side last sent bytes.
/// Received bytes do not reset the timer: otherwise an occasional byte would keep the slot.
#[derive(Debug)]
pub(crate) struct SilenceTimer {
    start: Instant,
    last_sent_ms: AtomicU64,
}

impl SilenceTimer {
    pub(crate) fn new() -> SilenceTimer {
        SilenceTimer {
            start: Instant::now(),
            last_sent_ms: AtomicU64::new(0),
        }
    }

    fn record_send_at(&self, time: Duration) {
        let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.last_sent_ms.store(ms, Ordering::Relaxed);
    }

    /// Pauses the timer until [`resume`](SilenceTimer::resume). Returns the silence so far.
    pub(crate) fn pause(&self) -> Duration {
        let silence = self.silence();
        self.last_sent_ms.store(u64::MAX, Ordering::Relaxed);
        silence
    }

    /// Resumes the timer at `silence`, the value that `pause` returned.
    pub(crate) fn resume(&self, silence: Duration) {
        self.record_send_at(self.start.elapsed().saturating_sub(silence));
    }

    /// How long this side has waited for the other side.
    pub(crate) fn silence(&self) -> Duration {
        let last = Duration::from_millis(self.last_sent_ms.load(Ordering::Relaxed));
        self.start.elapsed().saturating_sub(last)
    }
}

impl Socket {
    fn new(kind: SocketKind) -> Socket {
        Socket {
            kind,
            silence_timer: None,
            is_exempt_from_byte_budget: false,
            _permit: None,
        }
    }

    pub(crate) fn into_accepted(
        self,
        silence_timer: Arc<SilenceTimer>,
        permit: OwnedSemaphorePermit,
    ) -> Socket {
        Socket {
            silence_timer: Some(silence_timer),
            _permit: Some(permit),
            ..self
        }
    }

    /// The identity that the application has authenticated for a tunnel. `None` for TCP.
    pub(crate) fn tunnel_identity(&self) -> Option<&Remote> {
        match &self.kind {
            SocketKind::Tcp(_) => None,
            SocketKind::Tunnel(tunnel) => Some(&tunnel.remote),
        }
    }

    /// Waits for the first byte, and leaves it in the socket. Returns `None` at the end of file.
    ///
    /// # Errors
    /// Any error of the socket. A tunnel does not support this.
    pub async fn first_byte(&mut self) -> io::Result<Option<u8>> {
        let mut first = [0];
        let count = self.tcp()?.peek(&mut first).await?;
        let [byte] = first;
        Ok((count > 0).then_some(byte))
    }

    /// Registers the socket in the current runtime. A tunnel stays in the runtime where the
    /// application created it.
    ///
    /// # Errors
    /// If the runtime cannot register the socket. The socket is then unusable.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn enter_runtime(&mut self) -> io::Result<()> {
        // The handshake is over, so silence no longer counts.
        self.silence_timer = None;
        let SocketKind::Tcp(slot) = &mut self.kind else {
            return Ok(());
        };

        let tcp = slot.take().ok_or(io::ErrorKind::NotConnected)?;
        // Only a new registration binds the socket to this runtime.
        *slot = Some(TcpStream::from_std(tcp.into_std()?)?);
        Ok(())
    }

    /// The address of the other side. None if the connection has ended, or is a tunnel.
    #[must_use]
    pub fn remote(&self) -> Option<std::net::SocketAddr> {
        match &self.kind {
            SocketKind::Tcp(tcp) => tcp.as_ref()?.peer_addr().ok(),
            SocketKind::Tunnel(_) => None,
        }
    }

    /// Ends the connection when the other side has vanished, or takes no data, for about this time.
    /// The operating system checks that, so the protocol needs no messages for it.
    ///
    /// # Errors
    /// Any error of the socket. A tunnel does not support this.
    pub fn end_after_silence(&mut self, silence_max: Duration) -> io::Result<()> {
        platform::enable_keepalive(self.tcp()?, silence_max)
    }

    /// Lets the connection's task transfer more than [`BYTES_BEFORE_YIELD`] before it yields.
    pub(crate) fn exempt_from_byte_budget(&mut self) {
        self.is_exempt_from_byte_budget = true;
    }

    /// Charges `bytes` to the task's cooperative scheduling budget. When that is used up, all
    /// further I/O of the task waits until it has yielded, even in layers that read as long as
    /// there is data.
    fn consume_budget(&self, bytes: usize, cx: &mut Context<'_>) {
        if self.is_exempt_from_byte_budget {
            return;
        }

        for _ in 0..bytes / (BYTES_BEFORE_YIELD / OPERATIONS_BEFORE_YIELD) {
            match coop::poll_proceed(cx) {
                Poll::Ready(operation) => operation.made_progress(),
                Poll::Pending => return,
            }
        }
    }

    /// Returns the TCP stream. Fails for a tunnel.
    pub(crate) fn tcp(&mut self) -> io::Result<&mut TcpStream> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Ok(tcp.as_mut().ok_or(io::ErrorKind::NotConnected)?),
            SocketKind::Tunnel(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn stream(&mut self) -> io::Result<&mut dyn ByteStream> {
        match &mut self.kind {
            SocketKind::Tcp(tcp) => Ok(tcp.as_mut().ok_or(io::ErrorKind::NotConnected)?),
            SocketKind::Tunnel(tunnel) => Ok(&mut *tunnel.stream),
        }
    }

    /// Writes to the connection, restarts the silence timer, and charges the task's budget.
    fn write(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut dyn ByteStream>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let written = write(Pin::new(self.stream()?), cx);

        // Errors restart the timer too, because they end the connection anyway.
        if written.is_ready()
            && let Some(silence_timer) = &self.silence_timer
        {
            silence_timer.record_send_at(silence_timer.start.elapsed());
        }

        if let Poll::Ready(Ok(bytes)) = written {
            self.consume_budget(bytes, cx);
        }
        written
    }
}

impl From<TcpStream> for Socket {
    fn from(tcp: TcpStream) -> Socket {
        Socket::new(SocketKind::Tcp(Some(tcp)))
    }
}

impl From<Tunnel> for Socket {
    fn from(tunnel: Tunnel) -> Socket {
        Socket::new(SocketKind::Tunnel(tunnel))
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(self.stream()?).poll_read(cx, buffer);
        self.consume_budget(buffer.filled().len().saturating_sub(before), cx);
        read
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The write has already restarted the silence timer, so a flush does not.
        Pin::new(self.stream()?).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.stream()?).poll_shutdown(cx)
    }
}
