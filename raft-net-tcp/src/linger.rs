//! The graceful end of a closed connection: sends the last bytes, and waits until the other side
//! has read them.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;

use crate::error::CloseReason;
use crate::transport::Stream;

/// The stream of a closed connection. It keeps reading, because closing a socket with unread bytes
/// resets the connection, and the last frames could be lost.
pub(crate) struct Linger {
    stream: Box<dyn Stream>,
    /// How long each step may make no progress.
    stall_timeout: Duration,
    pub(crate) written_bytes: usize,
}

impl Linger {
    pub(crate) fn new(stream: Box<dyn Stream>, stall_timeout: Duration) -> Linger {
        Linger {
            stream,
            stall_timeout,
            written_bytes: 0,
        }
    }

    /// Writes `chunks`, closes the writing half, and waits for the other side's end of file.
    pub(crate) async fn run(&mut self, chunks: Vec<Bytes>) -> Result<(), CloseReason> {
        for mut chunk in chunks {
            while !chunk.is_empty() {
                let bytes = self
                    .step(|stream, cx| poll_write(stream, cx, &chunk))
                    .await?;
                chunk.advance(bytes);
                self.written_bytes += bytes;
            }
        }
        self.step(|stream, cx| Pin::new(stream).poll_flush(cx))
            .await?;

        // Send no TLS `close_notify`. The other side stops reading at the CLOSE frame, so it would
        // reset the connection, which looks like a loss.
        self.step(|stream, cx| Pin::new(stream.socket()).poll_shutdown(cx))
            .await?;
        self.step(poll_end_of_file).await
    }

    async fn step<T>(
        &mut self,
        mut poll: impl FnMut(&mut Box<dyn Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Result<T, CloseReason> {
        let after = self.stall_timeout;
        match timeout(after, poll_fn(|cx| poll(&mut self.stream, cx))).await {
            Ok(result) => result.map_err(|error| CloseReason::Io(error.kind())),
            Err(_) => Err(CloseReason::Stalled { after }),
        }
    }
}

fn poll_write(
    stream: &mut Box<dyn Stream>,
    cx: &mut Context<'_>,
    bytes: &[u8],
) -> Poll<io::Result<usize>> {
    match Pin::new(&mut *stream).poll_write(cx, bytes) {
        Poll::Ready(Ok(0)) => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        Poll::Ready(result) => Poll::Ready(result),
        // The other side may not read before its own frames are taken. If it has closed its half,
        // it still reads until the end of file.
        Poll::Pending => {
            ready!(poll_end_of_file(stream, cx))?;
            Poll::Pending
        }
    }
}

/// Discards what the other side sends, until it closes its half.
fn poll_end_of_file(stream: &mut Box<dyn Stream>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    let mut scratch = [0; 4096];
    loop {
        let mut buffer = ReadBuf::new(&mut scratch);
        match ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer)) {
            Ok(()) if !buffer.filled().is_empty() => {}
            // With TLS, this is an end of file without a `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Poll::Ready(Ok(()));
            }
            result => return Poll::Ready(result),
        }
    }
}
